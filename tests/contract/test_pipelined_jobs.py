"""Adding and completing jobs in a shared request has the same effects as in separate ones."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from pathlib import Path

from raftkv.client import Client, ClientError, Queue
from raftkv.client.transport.connections import Connections, NoResponse
from raftkv.config.limits import Limits
from tests.contract.audit_log import start, stop_and_read_log
from tests.contract.callers import client_with
from tests.contract.conftest import Node, start_node
from tests.contract.pipelining import ADD, no_hedging, statuses, url_of, wait_for_the_probe
from tests.contract.tokens import install_token, make_token

__all__ = ["no_hedging", "wait_for_the_probe"]


async def outcomes(calls) -> list[object]:
    results = await asyncio.gather(*calls, return_exceptions=True)
    return [result.problem.code if isinstance(result, ClientError) else result for result in results]


async def take(queue: Queue, count: int) -> list:
    """Returns the calls that complete the jobs."""
    blocks = [queue.take() for _ in range(count)]
    for block in blocks:
        await block.__aenter__()
    return [block.__aexit__(None, None, None) for block in blocks]


async def test_each_call_has_its_own_permission_quota_and_audit_record(tmp_path: Path) -> None:
    async def audit(*, pipelining: bool) -> Counter[str]:
        node = await start(tmp_path / f"audit-{pipelining}")
        async with client_with(node, ("admin", b"")) as admin:
            await admin.set_prefix_quota("app/full/", keys_max=0)
        token = install_token(make_token(("read", b"app/"), ("write", b"app/")), node).text
        async with Client(url_of(node), token=token, timeout_s=100, pipelining=pipelining) as client:
            queue = client.queue("app/q", ttl_s=3600)
            await queue.put("")
            puts = (client.queue(name).put("") for name in ("hr/q", "app/full", "app/q"))
            assert await outcomes(puts) == ["forbidden", "over_quota", 2]
            completions = await take(queue, 2)
            await queue.delete(1)
            assert await outcomes(completions) == ["lock_lost", False]
        batches = node.api.metrics.requests.get(("/v1/multiplex", "POST"))
        records = await stop_and_read_log(node)
        assert (sum(batches.buckets) if batches else 0) == 3 * pipelining  # One is the probe.
        return Counter(re.sub(r"[0-9a-f]{10,}", "ID", str(record)) for record in records)

    assert await audit(pipelining=True) == await audit(pipelining=False) != Counter()


async def test_each_call_counts_against_the_rate_and_a_claim_is_declined(
    tmp_path: Path, frozen_rate_limits
) -> None:
    node = await start(tmp_path / "audit")
    headers = install_token(make_token(("read", b""), ("write", b""), rate=2), node).headers
    claim = {**ADD, "target": "/v1/queues/claim?queue=q"}
    complete = {**ADD, "target": "/v1/queues/complete?queue=q&lease=1&token=1"}
    calls = claim, {**ADD, "method": "GET"}, ADD, complete, ADD
    assert await statuses(node.http, *calls, **headers) == [None, None, 201, 412, 429]
    await stop_and_read_log(node)


async def test_calls_whose_responses_are_lost_are_applied_once(node: Node, monkeypatch) -> None:
    async def lose_responses(*arguments, link, on_lines, multiplex=Connections.multiplex):
        lines = bytearray()
        response = await multiplex(*arguments, link=link, on_lines=lambda _, data: not lines.extend(data))
        if not lines:  # This is the probe.
            return response
        lost.append(lines.count(b'"status":20'))
        raise NoResponse("reset", connected=True)

    lost: list[int] = []
    monkeypatch.setattr(Connections, "multiplex", lose_responses)
    monkeypatch.setattr("raftkv.client.transport.pipelining.PAUSE_S_FIRST", 0)
    async with Client(url_of(node), timeout_s=100) as client:
        await client.revision()
        queue = client.queue("q", ttl_s=3600)
        assert await outcomes(queue.put("") for _ in range(3)) == [1, 2, 3]
        await asyncio.gather(*await take(queue, 3))
        assert ([job async for job in queue.jobs()], lost) == ([], [3, 3])


async def test_a_follower_passes_each_job_to_the_leader(node: Node) -> None:
    follower = await start_node(Limits(), "n2")
    follower.consensus.connect(node.consensus)
    follower.consensus.follow("n1", url_of(node))
    assert await statuses(follower.http, ADD, ADD) == [201, 201]
    assert (await node.http("GET", "/v1/kv/q/last")).body == b"2"
    await follower.close()
