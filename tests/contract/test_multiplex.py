"""The server's side of `/v1/multiplex`: its limits, and what its choice to decline a request reveals."""

from __future__ import annotations

import json

import pytest

from raftkv.api.pipeline import time_slices
from raftkv.api.rest.keyspace.multiplex import BYTES_MAX
from raftkv.config.limits import Limits
from raftkv.service.kv_service import LONG_BYTES
from tests.contract.conftest import start_node
from tests.contract.plain import Http, Reply
from tests.contract.teams import admin, http_with, node, shop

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
    lines = (b'{"key": "hr/%d", "value": ""}\n' % number for number in range(time_slices.RANGE_KEYS_LONG + 1))
    await admin("POST", "/v1/batch", b"".join(lines))
    writes = [f"PUT shop/a?lock={name}&token=1" for name in ("hr", "none")]
    assert statuses(await multiplex(shop, *writes)) == [403, 403]
    assert statuses(await multiplex(admin, *writes)) == [412, 412]


@pytest.mark.parametrize("header", [("Idempotency-Key", "k"), ("If-Match", '"9"'), ("If-None-Match", "*")])
async def test_an_outer_header_that_would_not_protect_a_write_is_rejected(http: Http, name, header) -> None:
    reply = await multiplex(http, f"GET {name}", f"POST {name}?op=incr", outer=dict([header]))
    assert (reply.status, reply.json["outcome"]) == (400, "not_applied")
    assert (await http("GET", f"/v1/kv/{name}")).status == 404


async def test_an_outer_idempotency_key_is_accepted_if_a_retry_is_safe(shop: Http) -> None:
    key = {"Idempotency-Key": "k"}
    assert statuses(await multiplex(shop, "GET shop/a", outer=key)) == [404]
    for _ in range(2):
        assert statuses(await multiplex(shop, "POST shop/a?op=incr", outer=key, headers=key)) == [200]
    assert (await shop("GET", "/v1/kv/shop/a")).body == b"1"


async def test_a_lower_body_limit_applies() -> None:
    node = await start_node(Limits(body_bytes_max=1024))
    fits, exceeds = [
        await node.http("POST", "/v1/multiplex", b'{"requests": []}'.ljust(size)) for size in (1024, 1025)
    ]
    await node.close()
    assert (fits.status, exceeds.status, exceeds.json["flag"]) == (200, 413, "--body-bytes-max")
