"""Which long polls count against a token's rate limit."""

from __future__ import annotations

import asyncio
import json
import math
from dataclasses import replace

import pytest

from tests.contract.conftest import Node
from tests.contract.plain import Http
from tests.contract.teams import admin, node
from tests.contract.tokens import install_token, make_token
from tests.support.waiting import until

__all__ = ["admin", "node"]

EMPTY_STATUS = {"queue": 200, "key": 304, "prefix": 304, "locks": 409, "elections": 409}
THRESHOLD = "raftkv.api.pipeline.request.FREE_WAIT_S_MIN"


@pytest.fixture
async def limited(node: Node, admin: Http, monkeypatch, frozen_rate_limits) -> Http:
    """Its token has one operation, which time does not replenish. It is queued for a held lock."""
    monkeypatch.setattr(THRESHOLD, 1e-9)
    await admin("POST", "/v1/locks/lock", b'{"ttl": "1h"}')
    token = install_token(make_token(("read", b""), ("write", b""), rate=2), node)
    http = replace(node.http, headers=tuple(token.headers.items()))
    assert await poll(node, http, "locks", 0) == 409
    return http


async def poll(node: Node, http: Http, kind: str, wait: str | int, lease: str | None = "57") -> int:
    if kind in ("key", "prefix"):
        query = f"{kind}=q/last&after={node.service.machine.revision}&timeout={wait}&consistency=stale"
        return (await http("GET", f"/v1/kv?{query}")).status
    path = "/v1/queues/claim?queue=q" if kind == "queue" else f"/v1/{kind}/lock"
    body = {"wait": wait, "ttl": "1h"} | ({"lease": lease} if lease and kind != "queue" else {})
    return (await http("POST", path, json.dumps(body).encode())).status


async def is_used_up(http: Http) -> bool:
    return (await http("GET", "/v1/kv/any")).status == 429


@pytest.mark.parametrize("kind", EMPTY_STATUS)
async def test_a_poll_that_waits_in_vain_is_free(node: Node, limited: Http, kind: str, monkeypatch) -> None:
    monkeypatch.setattr(THRESHOLD, 0)  # On a busy machine, the wait may be over before it begins.
    assert await poll(node, limited, kind, "20ms") == EMPTY_STATUS[kind]
    assert [await is_used_up(limited), await is_used_up(limited)] == [False, True]


@pytest.mark.parametrize("kind", EMPTY_STATUS)
async def test_a_brief_poll_counts(node: Node, limited: Http, kind: str, monkeypatch) -> None:
    monkeypatch.setattr(THRESHOLD, math.inf)
    assert await poll(node, limited, kind, "20ms") == EMPTY_STATUS[kind]
    assert await is_used_up(limited)


@pytest.mark.parametrize("kind", ["queue", "locks"])
async def test_an_immediate_poll_counts(node: Node, limited: Http, kind: str) -> None:
    assert await poll(node, limited, kind, 0) == EMPTY_STATUS[kind]
    assert await is_used_up(limited)


@pytest.mark.parametrize("kind", EMPTY_STATUS)
async def test_a_poll_with_a_result_counts(node: Node, admin: Http, limited: Http, kind: str) -> None:
    holder = (await admin("GET", "/v1/locks/lock")).json["lease"]
    waiter = asyncio.create_task(poll(node, limited, kind, "60s"))
    await until(lambda: any(usage.waiters for usage in node.api.pipeline.accounting.usage().values()))
    await admin("POST", "/v1/queues/add?queue=q", b"job")
    await admin("DELETE", f"/v1/leases/{holder}")
    assert await waiter == 200
    assert await is_used_up(limited)


@pytest.mark.parametrize("lease", [None, "58"])
async def test_a_poll_that_joins_the_queue_of_a_lock_counts(node: Node, limited: Http, lease) -> None:
    assert await poll(node, limited, "locks", "20ms", lease) == 409
    assert await is_used_up(limited)
