"""Adds and claims jobs over HTTP."""

from __future__ import annotations

import hashlib
import json

from raftkv.kv.operations.values import Move, MoveValues, ReserveObject, TrimHistory
from tests.contract.cold_values import write
from tests.contract.conftest import Node
from tests.contract.plain import Reply


async def add(node: Node, value: bytes = b"job") -> Reply:
    return await node.http("POST", "/v1/queues/add?queue=q", value)


async def claim(node: Node, headers: dict[str, str] | None = None, **body: object) -> Reply:
    return await node.http(
        "POST", "/v1/queues/claim?queue=q", json.dumps({"ttl": "1h", **body}).encode(), headers or {}
    )


async def offload(node: Node, key: bytes, *, is_lost: bool) -> None:
    """Moves the key's value to the backup store of a `running_node`."""
    item = node.service.machine.get(key)
    await write(node, TrimHistory(node.service.machine.revision))
    number = (await write(node, ReserveObject(item.size, 60_000))).object
    if not is_lost:
        node.store.objects.write(number, item.value)
    move = Move(key, item.mod_revision, 0, item.size, hashlib.sha256(item.value).digest())
    assert (await write(node, MoveValues(number, item.size, (move,)))).count == 1


async def first_of(node: Node, *values: bytes) -> dict:
    for value in values:
        await add(node, value)
    return (await claim(node)).json["job"]
