"""Calls that share a batch keep their own outcomes, whatever happens to the batch."""

from __future__ import annotations

import asyncio
import json

import msgspec
import pytest

from raftkv.client import BadRequest, OutcomeUnknown, Unavailable, Written
from raftkv.client.responses import Response
from raftkv.client.transport import pipelining
from raftkv.client.transport.connections import NoResponse
from raftkv.client.transport.requests import requests_of
from tests.unit.client.virtual import N1, N2, NEVER_S, Nodes, in_virtual_time, now_s, ok, refusal

LINES = Response(200, {"content-type": "application/x-ndjson"}, b"")
ALONE = ok({"raftkv-multiplex": "1"}, revision=1)


class Multiplexing(Nodes):
    """A batch connects after `connect_s`, and after `batch_s` has the outcome `failure`, or succeeds."""

    def __init__(self, *later: Response | None, connect_s=0.0, batch_s=0.0, failure=None) -> None:
        super().__init__(ALONE, *later)
        self.probe = 0.0, LINES  # its latency and its response
        self.batches: list[list[dict]] = []
        self._connect_s, self._batch_s, self._failure = connect_s, batch_s, failure
        requests_of(self.client).connections.multiplex = self._multiplex

    async def _multiplex(self, url, body, headers, *, link, on_lines) -> Response:
        if not (calls := len(json.loads(body)["requests"])):
            return await asyncio.sleep(*self.probe)
        await asyncio.sleep(self._connect_s)
        link.established = True
        self.batches.append(json.loads(body)["requests"])
        await asyncio.sleep(self._batch_s)
        if isinstance(self._failure, Exception):
            raise self._failure
        for index in range(0 if self._failure else calls):
            on_lines({}, msgspec.json.encode({"index": index, "status": 200, "body": b'{"revision":2}'}))
        return self._failure or LINES

    async def put(self, *timeouts_s: float) -> list[type]:
        if not self.attempts:
            await self.client.put("first", "")
        puts = (self.client.put(f"k{n}", "", timeout_s=each) for n, each in enumerate(timeouts_s))
        return list(map(type, await asyncio.gather(*puts, return_exceptions=True)))


@in_virtual_time
async def test_concurrent_calls_share_batches_and_none_waits() -> None:
    asyncio.get_running_loop().set_task_factory(getattr(asyncio, "eager_task_factory", None))
    nodes = Multiplexing()
    assert {*await nodes.put(*[9] * (2 * pipelining.CALLS_MAX + 1))} == {Written}
    assert (list(map(len, nodes.batches)), len(nodes.attempts), now_s()) == ([pipelining.CALLS_MAX] * 2, 2, 0)


@in_virtual_time
async def test_a_call_that_is_reported_as_not_sent_is_never_sent() -> None:
    nodes = Multiplexing(connect_s=1)
    assert await nodes.put(0.5, 9, 9) == [Unavailable, Written, Written]
    assert [call["target"] for batch in nodes.batches for call in batch] == ["/v1/kv/k1", "/v1/kv/k2"]


@pytest.mark.parametrize(("blocked_at", "code"), [(3, "no_leader"), (0, "client_limit")])
@in_virtual_time
async def test_the_loop_is_blamed_only_if_it_was_blocked(blocked_at: float, code: str) -> None:
    """The first call to time out moves the others to a new batch, just before their own deadlines."""
    nodes = Multiplexing(refusal(503, "no_leader", retryable=True), connect_s=NEVER_S)
    await nodes.client.put("first", "")
    loop = asyncio.get_running_loop()
    calls = [asyncio.create_task(nodes.client.get("k", timeout_s=each)) for each in (3, 3.001, 3.001)]
    loop.call_at(blocked_at, loop._selector.select, 3.002 - blocked_at)
    assert {error.problem.code for error in await asyncio.gather(*calls, return_exceptions=True)} == {code}


@pytest.mark.parametrize("batch_s", [1, 4])
@in_virtual_time
async def test_each_call_has_its_own_deadline_and_a_late_response_counts(batch_s: float) -> None:
    nodes = Multiplexing(None, batch_s=batch_s)
    assert (await nodes.put(0.5, 9), now_s()) == ([OutcomeUnknown, Written], batch_s)


@pytest.mark.parametrize(
    ("failure", "error"),
    [
        (Response(403, {}, b"a proxy"), Unavailable),
        (refusal(503, "not_ready"), Unavailable),
        (NoResponse("refused", connected=False), Unavailable),
        (NoResponse("reset", connected=True), OutcomeUnknown),
        (Response(502, {}, b"a proxy"), OutcomeUnknown),
        (refusal(500, "internal"), OutcomeUnknown),
        (ok(), OutcomeUnknown),
    ],
)
@in_virtual_time
async def test_a_failed_batch_is_retried_under_the_same_keys_and_may_have_been_applied(
    failure, error
) -> None:
    nodes = Multiplexing(refusal(503, "no_leader", retryable=True), failure=failure)
    assert await nodes.put(1, 1) == [error, error]
    keys = {call["headers"]["Idempotency-Key"] for call in nodes.batches[0]}
    assert {each.headers["Idempotency-Key"] for each in nodes.attempts[1:]} == keys


@in_virtual_time
async def test_a_proxy_that_rejects_batches_gets_fewer_and_fewer() -> None:
    nodes = Multiplexing(failure=Response(404, {}, b""))
    for _ in range(16):
        assert await nodes.put(9, 9) == [Written, Written]
        await asyncio.sleep(1)
    assert len(nodes.batches) == len([0, 1, 3, 7, 15])


@in_virtual_time
async def test_a_call_survives_the_cancellation_of_all_other_tasks() -> None:
    nodes, own = Multiplexing(), asyncio.current_task()
    asyncio.get_running_loop().call_soon(lambda: [task.cancel() for task in asyncio.all_tasks() - {own}])
    assert (await nodes.client.put("a", "")).revision == 1


@pytest.mark.parametrize(
    "probe",
    [
        (0, Response(503, {}, b"")),
        (NEVER_S, LINES),
    ],
    ids=["503", "silence"],
)
@in_virtual_time
async def test_no_call_is_entrusted_to_a_proxy_that_does_not_forward_batches(probe) -> None:
    nodes = Multiplexing(refusal(403, "forbidden"))
    nodes.probe = probe
    assert (await nodes.put(9, 9), nodes.batches) == ([BadRequest, BadRequest], [])
    assert now_s() <= 0.25


@pytest.mark.parametrize(("round_trip_s", "timeout_s"), [(0.08, 1), (0.2, 0.9), (0.2, 2), (0.3, 15)])
@in_virtual_time
async def test_the_first_burst_on_a_slow_link_is_pipelined(round_trip_s: float, timeout_s: float) -> None:
    nodes = Multiplexing(batch_s=round_trip_s)
    nodes.delay_s, nodes.probe = round_trip_s, (2 * round_trip_s, LINES)
    assert {*await nodes.put(*[timeout_s] * 2 * pipelining.CALLS_MAX)} == {Written}
    assert (len(nodes.batches), len(nodes.attempts)) == (2, 1)


@in_virtual_time
async def test_a_slow_probe_serves_later_calls() -> None:
    nodes = Multiplexing()
    nodes.probe = 1, LINES
    for count in range(2):
        assert (await nodes.put(0.5, 0.5), len(nodes.batches)) == ([Written, Written], count)
        await asyncio.sleep(1)


@pytest.mark.parametrize(("individual_s", "batches"), [(0, 1), (3, 2)])
@in_virtual_time
async def test_a_slow_batch_pauses_pipelining_only_if_individual_requests_are_faster(individual_s, batches):
    nodes = Multiplexing(batch_s=3)
    nodes.delay_s = individual_s
    for _ in range(2):
        assert await nodes.put(9, 9) == [Written, Written]
    assert len(nodes.batches) == batches


@in_virtual_time
async def test_a_slow_call_holds_only_its_own_slot() -> None:
    async def answer_all_but_the_first(url, body, headers, *, link, on_lines) -> Response:
        link.established, calls = True, json.loads(body)["requests"]
        for index in range(1, len(calls)):
            on_lines({"etag": "1"}, msgspec.json.encode({"index": index, "status": 200}))
        return await asyncio.sleep(NEVER_S if calls else 0, LINES)

    nodes = Multiplexing(None)
    requests_of(nodes.client).connections.multiplex = answer_all_but_the_first
    await nodes.put()
    for _ in range(100):
        _, *fast = (asyncio.create_task(nodes.client.get("k")) for _ in range(pipelining.CALLS_MAX))
        await asyncio.gather(*fast)
    assert now_s() == 0


async def burst(nodes: Nodes, count: int = 200, timeout_s: float = 15) -> None:
    await asyncio.gather(*(nodes.client.put(f"k{n}", "", timeout_s=timeout_s) for n in range(count)))


@pytest.mark.parametrize("connect_s", [0, 0.3, 2])
@in_virtual_time
async def test_the_burst_of_a_new_client_is_pipelined(connect_s: float) -> None:
    nodes = Multiplexing()
    nodes.delay_s = connect_s
    await burst(nodes)
    assert (len(nodes.attempts), now_s()) == (pipelining.FIRST_CALLS, connect_s)


@pytest.mark.parametrize(
    ("count", "timeout_s", "ends_at"), [(pipelining.FIRST_CALLS, 15, 0.7), (200, 15, 1.4), (200, 1, 0.95)]
)
@in_virtual_time
async def test_a_first_burst_reaches_a_slow_endpoint_without_the_route_in_time(
    count, timeout_s, ends_at
) -> None:
    nodes = Nodes(ok(revision=1))
    requests_of(nodes.client).connections.multiplex = lambda *_, **__: pytest.fail("it has no such route")
    nodes.delay_s = 0.7
    await burst(nodes, count, timeout_s)
    assert (len(nodes.attempts), now_s()) == (count, ends_at)


@in_virtual_time
async def test_a_first_burst_leaves_a_paused_node_as_soon_as_a_single_call_does() -> None:
    nodes = Nodes(endpoints=(N1, N2))
    nodes.respond = lambda attempt: ALONE if attempt.node == N2 else None
    await burst(nodes)
    assert now_s() < 2.6


@pytest.mark.parametrize(("probe_s", "batches", "ends_at"), [(0.9, 1, 0.9), (NEVER_S, 0, 1.25)])
@in_virtual_time
async def test_a_probe_gets_time_to_connect(probe_s: float, batches: int, ends_at: float) -> None:
    async def connect_first(*arguments, link, **options) -> Response:
        link.note_dequeued()
        return await nodes._multiplex(*arguments, link=link, **options)

    nodes = Multiplexing()
    nodes.probe, requests_of(nodes.client).connections.multiplex = (probe_s, LINES), connect_first
    assert (await nodes.put(9, 9), len(nodes.batches), now_s()) == ([Written] * 2, batches, ends_at)


@pytest.mark.parametrize("declined", ["/v1/queues", "/v1/kv"])
@in_virtual_time
async def test_a_declined_call_is_sent_alone_and_later_calls_still_share_a_request(declined: str) -> None:
    async def decline(url, body, headers, *, link, on_lines) -> Response:
        link.established = True
        for index, call in enumerate(json.loads(body)["requests"]):
            targets.append(call["target"])
            result = {} if call["target"].startswith(declined) else {"status": 200, "body": added.body}
            on_lines({}, msgspec.json.encode({"index": index, **result}))
        return LINES

    added, targets = ok({"raftkv-multiplex": "1"}, revision=1, id=1), []
    nodes = Multiplexing(added)
    requests_of(nodes.client).connections.multiplex = decline
    queue = nodes.client.queue("q")
    for _ in range(2):
        assert await nodes.put(9, 9) == [Written, Written]
        assert await asyncio.gather(queue.put(""), queue.put("")) == [1, 1]
    assert targets == ["/v1/kv/k0", "/v1/kv/k1", *["/v1/queues/add?queue=q"] * 2] * 2
