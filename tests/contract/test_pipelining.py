"""Neither a program nor the audit log can tell whether calls have shared a request."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from contextvars import ContextVar
from functools import partialmethod
from pathlib import Path

import aiohttp
import pytest

from raftkv.api.rest.keyspace.multiplex import BYTES_MAX, REQUESTS_MAX
from raftkv.client import BadRequest, Client
from raftkv.client.transport.connections import Connections
from raftkv.config.limits import Limits
from raftkv.kv.operations import Delete, Put
from tests.contract.audit_log import start, stop_and_read_log
from tests.contract.callers import client_with
from tests.contract.concurrent_program import Program
from tests.contract.conftest import Node, start_node
from tests.contract.pipelining import statuses, url_of, wait_for_the_probe
from tests.contract.tokens import install_token, make_token
from tests.support.seeds import seeds
from tests.support.waiting import HANG_S

__all__ = ["wait_for_the_probe"]

GET = {"method": "GET", "target": "/v1/kv/a"}
PUT = {"method": "PUT", "target": "/v1/kv/a"}


@pytest.mark.parametrize("cancels", [False, True])
@pytest.mark.parametrize("seed", seeds(5))
async def test_a_program_gets_the_same_results(tmp_path: Path, monkeypatch, seed: int, cancels: bool) -> None:
    # On a busy machine, the client would otherwise hedge, and the node would count some requests twice.
    monkeypatch.setattr("raftkv.client.transport.requests.ATTEMPT_SECONDS_FIRST", HANG_S)

    async def observe(*, pipelining: bool) -> list[object]:
        node = await start(tmp_path / f"audit-{pipelining}")
        async with client_with(node, ("admin", b"")) as admin:
            await admin.set_prefix_quota("app/full/", keys_max=0)
        token = install_token(make_token(("read", b"app/"), ("write", b"app/")), node).text
        options = {"timeout_s": 100, "cache_bytes_max": seed % 2 << 24, "pipelining": pipelining}
        async with Client(url_of(node), token=token, **options) as client:
            transcript = await Program(seed, steps=15, cancels=cancels).run(client)
        counts = {route: sum(times.buckets) for route, times in node.api.metrics.requests.items()}
        assert bool(counts.pop(("/v1/multiplex", "POST"), 0)) == pipelining
        audited = Counter(map(str, await stop_and_read_log(node)))
        # Only the timing decides whether a cancelled call reaches the node.
        return [transcript] if cancels else [transcript, +Counter(counts), audited]

    assert await observe(pipelining=True) == await observe(pipelining=False)


async def test_each_inner_request_counts_once_against_the_rate_limit(
    tmp_path: Path, frozen_rate_limits
) -> None:
    node = await start(tmp_path / "audit")
    headers = install_token(make_token(("read", b""), rate=5), node).headers
    assert await statuses(node.http, **headers) == []  # An outer request that runs nothing is not free.
    assert await statuses(node.http, GET, PUT, **headers) == [404, 403]
    assert await statuses(node.http, GET, GET, GET, **headers) == [404, 404, 429]
    await stop_and_read_log(node)


async def test_a_slow_request_does_not_delay_the_others(node: Node) -> None:
    async with Client(url_of(node), timeout_s=100) as client:
        await client.put("a", "", idempotency_key="known")
        node.consensus.hold()
        slow, fast = (asyncio.create_task(client.put("a", "", idempotency_key=k)) for k in ("new", "known"))
        assert (await fast).replayed
        node.consensus.release()
        assert (await slow).revision > fast.result().revision
    assert ("/v1/multiplex", "POST") in node.api.metrics.requests


@pytest.mark.parametrize("library", ["adds hooks", "wraps the method", None])
async def test_calls_share_a_request_only_within_one_trace(node: Node, monkeypatch, library) -> None:
    async def handle(name: str) -> None:
        trace.set(name)
        await asyncio.gather(client.put(name, ""), client.put(name, ""))

    def record(connections, method, url, data, *arguments, start=Connections._start):
        if url.name == "multiplex" and (calls := json.loads(data)["requests"]):
            sent[trace.get()] = "".join(call["target"][-1] for call in calls)
        return start(connections, method, url, data, *arguments)

    trace, sent, session = ContextVar("trace"), {}, aiohttp.ClientSession
    monkeypatch.setattr(Connections, "_start", record)
    if library == "adds hooks":
        hooks = [aiohttp.TraceConfig()]
        monkeypatch.setattr(session, "__init__", partialmethod(session.__init__, trace_configs=hooks))
    elif library:
        monkeypatch.setattr(session, "_request", partialmethod(session._request))
    async with Client(url_of(node), timeout_s=100) as client:
        await client.put("first", "")
        await asyncio.gather(handle("a"), handle("b"))
    assert sent == ({"a": "aa", "b": "bb"} if library else {"a": "aabb"})


async def test_unsuitable_requests_are_declined_without_an_effect(node: Node) -> None:
    await node.http("PUT", "/v1/kv/a", bytes(BYTES_MAX // 8))
    unsuitable = [
        *(
            {**GET, "target": target}
            for target in ("/v1/status", "/v1/kv?prefix=a", "/v1/kv/b?after=1", "x y")
        ),
        {**PUT, "target": "/v1/kv/a?unknown=1"},
        {**PUT, "headers": {"Content-Type": "text/plain\r\nX: y"}},
        {**PUT, "headers": {"Idempotency-Key": ""}},
    ]
    assert await statuses(node.http, *unsuitable) == [None] * len(unsuitable)
    assert await statuses(node.http, *[GET] * 9) == [200] * 8 + [None]
    for invalid in ([PUT] * (REQUESTS_MAX + 1), [PUT, {**PUT, "headers": {"Authorization": "x"}}]):
        assert (
            await node.http("POST", "/v1/multiplex", json.dumps({"requests": invalid}).encode())
        ).status == 400
    assert len(node.consensus.proposed) == 1


async def test_a_follower_relays_each_write(node: Node) -> None:
    follower = await start_node(Limits(), "n2")
    follower.consensus.connect(node.consensus)
    follower.consensus.follow("n1", url_of(node))
    assert sorted(await statuses(follower.http, PUT, PUT)) == [200, 201]
    await follower.close()


@pytest.mark.parametrize("limits", [Limits(), Limits(transaction_operations_max=2, list_bytes_max=1000)])
async def test_get_many_reads_one_revision_within_any_limits(node: Node, monkeypatch) -> None:
    async def change_after_reading(*arguments: object, run=node.service.queries.run) -> object:
        result, machine = await run(*arguments), node.service.machine
        for command in (Put(b"changed", b"new"), Put(b"created", b"new"), Delete(b"deleted")):
            machine.apply(machine.applied_index + 1, 0, command)
        return result

    stored = {"\udcff": b"\xff", "empty": b"", "long": bytes(2000), "deleted": b"old", "changed": b"old"}
    async with Client(url_of(node), timeout_s=100) as client:
        for key, value in stored.items():
            await client.put(key, value)
        expected = [(key, await client.get(key)) for key in stored]
        monkeypatch.setattr(node.service.queries, "run", change_after_reading)
        assert list((await client.get_many([*stored, "created", "missing", "empty"])).items()) == expected
        assert await client.get_many([]) == {}
        with pytest.raises(TypeError, match="for one key, use get"):
            await client.get_many("key")
        with pytest.raises(BadRequest, match="empty"):
            await client.get_many([""])
