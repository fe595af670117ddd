"""`/v1/queues/next` in a shared request has the same effects as in a separate one."""

from __future__ import annotations

import asyncio
import json
import re
from base64 import b64decode
from collections import Counter
from pathlib import Path

import pytest

from raftkv.api.pipeline.telemetry.request_log import RequestLog
from raftkv.client import Client, Job, Queue
from raftkv.client.transport.connections import Connections, NoResponse
from raftkv.client.transport.pipelining import CALL_BYTES_MAX
from raftkv.config.limits import Limits
from tests.contract.audit_log import start, stop_and_read_log
from tests.contract.conftest import Node, start_node
from tests.contract.pipelining import ADD, no_hedging, statuses, url_of, wait_for_the_probe
from tests.contract.plain import request
from tests.contract.queues import add, claim, first_of
from tests.contract.spans import TRACE_ID, TRACEPARENT, Collector, exporter_for
from tests.contract.tokens import install_token, make_token
from tests.support.waiting import until

__all__ = ["no_hedging", "wait_for_the_probe"]


def next_after(job: dict, queue: str = "q") -> dict:
    return {**ADD, "target": f"/v1/queues/next?queue={queue}&lease={job['lease']}&token={job['token']}"}


def batches_of(node: Node) -> int:
    times = node.api.metrics.requests.get(("/v1/multiplex", "POST"))
    return sum(times.buckets) if times else 0


async def work_in_step(queue: Queue, workers: int, rounds: int, size: int = 0) -> list[tuple[bytes, int]]:
    """All handlers of a round return together. Returns each job's value and attempt."""
    barrier, stop, seen = asyncio.Barrier(workers), asyncio.Event(), []

    async def handle(job: Job) -> None:
        seen.append((job.value.strip(), job.attempt))
        if len(seen) == workers * rounds:
            stop.set()
        await barrier.wait()

    for number in range(workers * rounds):
        await queue.put(str(number).ljust(size))
    await asyncio.gather(*(queue.work(handle, stop=stop) for _ in range(workers)))
    assert [job async for job in queue.jobs()] == []
    return sorted(seen)


ONCE_EACH = [(b"%d" % number, 1) for number in range(9)]


async def test_each_call_has_its_own_audit_record(tmp_path: Path) -> None:
    async def audit(*, pipelining: bool) -> Counter[str]:
        node = await start(tmp_path / f"audit-{pipelining}")
        token = install_token(make_token(("read", b"app/"), ("write", b"app/")), node).text
        async with Client(url_of(node), token=token, timeout_s=100, pipelining=pipelining) as client:
            assert await work_in_step(client.queue("app/q", ttl_s=3600), 3, 3) == ONCE_EACH
        assert batches_of(node) == 4 * pipelining  # the probe, two of `next`, and one of `complete`
        return Counter(re.sub(r"[0-9a-f]{10,}", "ID", str(each)) for each in await stop_and_read_log(node))

    assert await audit(pipelining=True) == await audit(pipelining=False) != Counter()


async def test_each_call_has_its_own_permission_and_counts_against_the_rate(
    tmp_path: Path, frozen_rate_limits
) -> None:
    node = await start(tmp_path / "audit")
    headers = install_token(make_token(("read", b"q/"), ("write", b"q/"), rate=2), node).headers
    mine, other = (next_after({"lease": 1, "token": 1}, queue) for queue in ("q", "hr"))
    invalid = [{**mine, "headers": {name: "*"}, "body": "e30="} for name in ("If-Match", "Content-Type")]
    calls = {**mine, "method": "GET"}, *invalid, other, mine, mine
    assert await statuses(node.http, *calls, **headers) == [None, None, None, 403, 412, 429]
    await stop_and_read_log(node)


async def test_calls_whose_responses_are_lost_are_applied_once(node: Node, monkeypatch) -> None:
    async def lose_responses(*arguments, link, on_lines, multiplex=Connections.multiplex):
        lines = bytearray()
        response = await multiplex(*arguments, link=link, on_lines=lambda _, data: not lines.extend(data))
        if not lines:  # This is the probe.
            return response
        lost.append(lines.count(b'"status":200'))
        raise NoResponse("reset", connected=True)

    lost: list[int] = []
    monkeypatch.setattr(Connections, "multiplex", lose_responses)
    monkeypatch.setattr("raftkv.client.transport.pipelining.PAUSE_S_FIRST", 0)
    async with Client(url_of(node), timeout_s=100) as client:
        assert await work_in_step(client.queue("q", ttl_s=3600), 3, 3) == ONCE_EACH
    assert lost == [3, 3, 3]


@pytest.mark.parametrize(("size", "batches"), [(CALL_BYTES_MAX, 4), (CALL_BYTES_MAX + 1, 2)])
async def test_after_a_large_job_the_next_is_requested_alone(node: Node, size: int, batches: int) -> None:
    async with Client(url_of(node), timeout_s=100) as client:
        assert await work_in_step(client.queue("q", ttl_s=3600), 3, 3, size) == ONCE_EACH
    assert batches_of(node) == batches


async def test_each_call_is_a_span_of_the_callers_trace() -> None:
    spans = exporter_for("n1", collector := Collector())
    node = await start_node(Limits(), requests=RequestLog(spans=spans))
    calls = [next_after(await first_of(node, b"", b"")) for _ in range(2)]
    assert await statuses(node.http, *calls, Traceparent=TRACEPARENT) == [200, 200]
    await node.close()
    await asyncio.to_thread(spans.close)
    collector.close()
    traces = [span.trace_id.hex() for _, span in collector.spans if span.name == "POST /v1/queues/next"]
    assert traces == [TRACE_ID] * 2


@pytest.mark.parametrize("half_close", [False, True])
async def test_a_client_that_leaves_costs_the_next_job_no_attempt(node: Node, half_close: bool) -> None:
    body = json.dumps({"requests": [next_after(await first_of(node, b"1", b"2"))]}).encode()
    before = len(node.consensus.proposed)
    node.consensus.hold()
    async with node.http.connect() as connection:
        connection.send(request("POST", "/v1/multiplex", [], body))
        await until(lambda: len(node.consensus.proposed) == before + 2)
        connection.end() if half_close else connection.writer.transport.abort()
        await node.http("GET", "/livez")  # By its response, the node has seen the end of the connection.
        node.consensus.release()
        await until(lambda: len(node.consensus.proposed) == before + 3)
        await until(lambda: not node.api.requests_in_flight and not node.service.machine.leases.count)
    job = (await claim(node)).json["job"]
    assert (job["id"], job["attempt"]) == (2, 1)


async def test_a_canceled_worker_costs_no_attempt_and_spares_the_others(node: Node) -> None:
    barrier, stop, seen = asyncio.Barrier(3), asyncio.Event(), []

    async def handle(job: Job) -> None:
        seen.append((job.id, job.attempt))
        if job.id <= 3:
            await barrier.wait()
            node.consensus.hold()
        elif len(seen) == 6:
            stop.set()

    async with Client(url_of(node), timeout_s=100) as client:
        queue = client.queue("q", ttl_s=3600)
        await asyncio.gather(*(queue.put("") for _ in range(6)))
        before = len(node.consensus.proposed)
        canceled, *others = (asyncio.create_task(queue.work(handle, stop=stop)) for _ in range(3))
        await until(lambda: len(node.consensus.proposed) == before + 3 + 6)
        canceled.cancel()
        await until(lambda: len(node.consensus.proposed) > before + 3 + 6)
        await asyncio.sleep(0)  # Otherwise `LocalConsensus` could apply the newest proposal first.
        node.consensus.release()
        await asyncio.gather(*others)
        await asyncio.wait([canceled])
    assert sorted(seen) == [(id, 1) for id in range(1, 7)]


async def test_values_beyond_the_limit_of_a_response_are_left_out(node: Node) -> None:
    for value in [b""] * 12 + [b"x" * 60_000] * 12:
        await add(node, value)
    calls = [next_after((await claim(node)).json["job"]) for _ in range(12)]
    reply = await node.http("POST", "/v1/multiplex", json.dumps({"requests": calls}).encode())
    jobs = [json.loads(b64decode(line["body"]))["job"] for line in reply.lines]
    assert Counter("value" in job for job in jobs) == {True: 8, False: 4}


@pytest.mark.parametrize("relays", [False, True])
async def test_a_follower_passes_each_call_to_the_leader(node: Node, relays: bool) -> None:
    calls = [next_after(await first_of(node, b"", b"")) for _ in range(2)]
    follower = await start_node(Limits(), "n2")
    if not relays:
        follower.consensus.connect(node.consensus)
    follower.consensus.follow("n1", url_of(node))
    assert await statuses(follower.http, *calls) == [200, 200]
    assert (await node.http("GET", "/v1/kv/q/jobs/000000000002")).status == 404
    await follower.close()
