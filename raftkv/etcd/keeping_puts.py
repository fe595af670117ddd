"""Puts that keep a value or a lease, alone or in a transaction.

With `ignore_value` or `ignore_lease`, etcd's put **keeps** the key's value or lease. The log has no such
command. So the node reads the key, and writes a copy on the condition that the key has not changed since.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from raftkv.api.request import Request
from raftkv.api.writes import write
from raftkv.errors import Overloaded
from raftkv.etcd import messages_pb2 as pb
from raftkv.etcd.keys import Find, encode_put, find_nothing, put_command
from raftkv.kv.operations import (
    Command,
)
from raftkv.kv.operations.put import Written
from raftkv.model import Result
from raftkv.service.reads import LINEARIZABLE
from raftkv.wire.problems import ConditionFailed

ATTEMPTS_MAX: Final = 100  # to write a key that others change concurrently


async def put_keeping(request: Request, message: pb.PutRequest) -> bytes:
    """A put that keeps the key's value or lease."""
    make = partial(put_command, message, request.limits)
    result = await write_keeping(request, make, size_bytes=len(message.value))
    assert isinstance(result, Written)
    return encode_put(request, result).body


async def write_keeping(request: Request, make: Callable[[Find], Command], *, size_bytes: int) -> Result:
    """Writes a command with puts that keep a value or a lease. `make` builds it from the keys' current items,
    and is called again whenever one of them has changed before the write."""
    service = request.service
    for attempt in range(ATTEMPTS_MAX):
        request.check_writable()
        await service.read_barrier(LINEARIZABLE, deadline=request.deadline)
        command = await _make_with_values(request, make)
        requested = make(find_nothing)
        try:
            return await write(request, command, size_bytes=size_bytes, requested=requested, attempt=attempt)
        except ConditionFailed as failed:
            if not failed.current:  # the key does not exist
                raise
    raise Overloaded("other clients keep changing the key; nothing was written")


async def _make_with_values(request: Request, make: Callable[[Find], Command]) -> Command:
    """Calls `make` once to learn which keys it copies, and again once their cold values are fetched."""
    service = request.service
    puts: list[pb.PutRequest] = []
    make(puts.append)
    items = {put.key: service.machine.get(put.key) for put in puts}
    copied = {put.key: items[put.key] for put in puts if put.ignore_value}
    resolved = await service.resolver.items(list(copied.values()), request.deadline)
    items.update(zip(copied, resolved, strict=True))
    return make(lambda put: items[put.key])
