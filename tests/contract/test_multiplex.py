"""The server's side of `/v1/multiplex`: its limits, and what its choice to decline a request reveals."""

from __future__ import annotations

import json

import pytest

from raftkv.api import turns
from raftkv.rest.keyspace.multiplex import BYTES_MAX
from raftkv.service.kv_service import LONG_BYTES
from tests.contract.plain import Http, Reply
from tests.contract.test_data_access import admin, http_with, node, shop

__all__ = ["admin", "node", "shop"]


async def multiplex(http: Http, *lines: str, outer: dict | None = None, **fields: object) -> Reply:
    requests = [
        {"method": method, "target": f"/v1/kv/{key}", **fields} for method, key in map(str.split, lines)
    ]
    return await http("POST", "/v1/multiplex", json.dumps({"requests": requests}).encode(), outer or {})


def statuses(reply: Reply) -> list[int | None]:
    return [line.get("status") for line in sorted(reply.lines, key=lambda line: line["index"])]


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_previous_values_count_toward_the_size_limit(admin: Http, method: str) -> None:
    fitting = BYTES_MAX // LONG_BYTES
    sizes = {"long": LONG_BYTES + 1} | dict.fromkeys(range(fitting), LONG_BYTES) | {"last": 1}
    for key, size in sizes.items():
        await admin("PUT", f"/v1/kv/{key}", b"x" * size)
    reply = await multiplex(admin, *(f"{method} {key}?prev" for key in sizes))
    assert statuses(reply) == [None, *[200] * fitting, None]
    for declined in ("long", "last"):
        assert len((await admin("GET", f"/v1/kv/{declined}")).body) == sizes[declined]
    assert statuses(await multiplex(admin, f"{method} long?prev=false")) == [200]


async def test_the_size_of_an_unreadable_value_has_no_effect(node, admin: Http) -> None:
    await admin("PUT", "/v1/kv/hr/long", bytes(LONG_BYTES + 1))
    writer = http_with(node, ("write", b"hr/"))
    reply = await multiplex(writer, "GET hr/long", "GET hr/none", "PUT hr/long?prev", "PUT hr/long?prev=0")
    assert statuses(reply) == [403, 403, 403, 200]


async def test_the_number_of_keys_in_a_forbidden_lock_has_no_effect(admin: Http, shop: Http) -> None:
    lines = (b'{"key": "hr/%d", "value": ""}\n' % number for number in range(turns.RANGE_KEYS_LONG + 1))
    await admin("POST", "/v1/batch", b"".join(lines))
    writes = [f"PUT shop/a?lock={name}&token=1" for name in ("hr", "none")]
    assert statuses(await multiplex(shop, *writes)) == [403, 403]
    assert statuses(await multiplex(admin, *writes)) == [None, 412]
