"""A backlog or a slow call neither blocks other kinds of calls nor reduces the client's throughput."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from raftkv.access.caller import TokenBucket
from raftkv.client import ClientError, Unavailable, retry
from raftkv.client.responses import Response, transient
from raftkv.client.transport import requests
from raftkv.client.transport.slots import Slots
from raftkv.errors import RateLimited
from tests.unit.client.virtual import N1, N2, NEVER_S, Network, in_virtual_time, now_s, ok, refusal

SLOTS = 4
RATE = 10  # calls per second
TIMEOUT_S = 5
RESULT = ok({"etag": "1"}, revision=1, token=1, deleted=1)


@pytest.fixture(autouse=True)
def few_slots(monkeypatch) -> None:
    monkeypatch.setattr(requests, "BRIEF_REQUESTS_MAX", SLOTS)
    monkeypatch.setattr(requests, "IN_FLIGHT_MAX", SLOTS)


def busy_cluster(timeout_s: float = TIMEOUT_S) -> Network:
    """Works on one request at a time, even if the client has abandoned it."""
    busy_until, random = 0.0, Random(1)

    async def serve(_attempt, _link) -> Response:
        nonlocal busy_until
        busy_until = max(busy_until, now_s()) + random.uniform(0.5, 1.5) / RATE
        return await asyncio.sleep(busy_until - now_s(), RESULT)

    return Network(serve, N1, N2, timeout_s=timeout_s)


async def succeeds(call) -> bool:
    try:
        await call
    except (ClientError, TimeoutError):
        return False
    return True


@in_virtual_time
async def test_a_burst_that_fits_its_timeout_sends_each_call_once_and_in_order() -> None:
    nodes = busy_cluster(timeout_s=15)
    await asyncio.gather(*(nodes.client.get(str(n)) for n in range(12 * RATE)))
    assert [(each.node, each.url.name) for each in nodes.attempts] == [(N1, str(n)) for n in range(12 * RATE)]


@pytest.mark.parametrize(
    "call",
    [lambda c: c.get("k"), lambda c: c.put("k", ""), lambda c: asyncio.wait_for(c.get("k", timeout_s=60), 5)],
    ids=["read", "write", "the caller's own timeout"],
)
@pytest.mark.parametrize("interval_s", [0.05, TIMEOUT_S], ids=["steady", "bursts"])
@in_virtual_time
async def test_tenfold_overload_keeps_the_throughput_and_the_locks(call, interval_s: float) -> None:
    nodes, calls = busy_cluster(), []
    async with nodes.client.lock("jobs", ttl_s=6):
        while now_s() < 20:
            count = round(10 * RATE * interval_s)
            calls += [asyncio.create_task(succeeds(call(nodes.client))) for _ in range(count)]
            await asyncio.sleep(interval_s)
        assert sum(each.done() and each.result() for each in calls) >= 0.8 * RATE * 20
    assert "DELETE" in {attempt.method for attempt in nodes.attempts}, "the lock was not released"


@pytest.mark.parametrize("bottleneck", ["the node", "the distance", "hanging calls"])
@in_virtual_time
async def test_slots_are_withdrawn_only_while_calls_queue_inside_the_node(monkeypatch, bottleneck) -> None:
    async def serve(attempt, _link) -> Response:
        if attempt.url.name == "hangs" or bottleneck == "the distance":
            return await asyncio.sleep(NEVER_S if attempt.url.name == "hangs" else 0.8, RESULT)
        async with worker:
            return await asyncio.sleep(0.1 if bottleneck == "the node" else 0, RESULT)

    monkeypatch.setattr(requests, "BRIEF_REQUESTS_MAX", 40)
    rate = {"the node": 10, "the distance": 40 / 0.8, "hanging calls": 40 / 1.5}[bottleneck]
    client, worker, calls, random = Network(serve, timeout_s=1.5).client, asyncio.Lock(), [], Random(1)
    while now_s() < 15:
        key = random.choice(["k", "hangs"]) if bottleneck == "hanging calls" else "k"
        calls.append(asyncio.create_task(succeeds(client.get(key))))
        await asyncio.sleep(0.01)
    assert sum(await asyncio.gather(*calls)) >= 0.8 * rate * 15
    *_, last = await asyncio.gather(*(succeeds(client.get(key)) for key in ["hangs"] * 39 + ["k"]))
    assert last


@pytest.mark.parametrize(("blocked_s", "nodes_asked"), [(3, [N1]), (6, [])])
@in_virtual_time
async def test_a_blocked_loop_is_no_evidence_against_the_node(blocked_s: float, nodes_asked) -> None:
    nodes, loop = busy_cluster(), asyncio.get_running_loop()
    loop.call_soon(loop._selector.select, blocked_s)
    assert await succeeds(nodes.client.put("k", "")) == bool(nodes_asked)
    assert ([attempt.node for attempt in nodes.attempts], nodes.client.node) == (nodes_asked, N1)


@pytest.mark.parametrize("blocked_s", [0, 0.002], ids=["in the queue", "just after it"])
@in_virtual_time
async def test_a_call_that_an_outage_has_kept_in_the_queue_names_the_outage(blocked_s: float) -> None:
    """A call that gets its slot at the last moment must not blame the event loop either."""

    async def serve(attempt, _link) -> Response:
        if attempt.at_s == 0:
            return refusal(503, "no_leader", retryable=True)
        return await asyncio.sleep(2 - loop.time(), RESULT)

    client, loop = Network(serve).client, asyncio.get_running_loop()

    async def hold_a_slot() -> None:
        await client.get("k")
        loop.call_soon(loop._selector.select, blocked_s)

    calls = [*(hold_a_slot() for _ in range(SLOTS)), client.get("k", timeout_s=2.001 if blocked_s else 1)]
    *_, error = await asyncio.gather(*calls, return_exceptions=True)
    assert (type(error), error.outcome) == (Unavailable, "not_applied")
    assert "concurrency limit (another call was retried after no_leader" in str(error)


@in_virtual_time
async def test_a_queued_call_does_not_name_an_outage_that_ended_before_it() -> None:
    async def serve(attempt, _link) -> Response:
        is_early = attempt.at_s < 1
        return refusal(503, "no_leader", retryable=True) if is_early else await asyncio.sleep(2, RESULT)

    client = Network(serve).client
    await client.get("k")
    calls = [client.get("k", timeout_s=each) for each in (*[15] * SLOTS, 1)]
    *_, error = await asyncio.gather(*calls, return_exceptions=True)
    assert str(error).endswith("which is its concurrency limit")


@in_virtual_time
async def test_slow_reads_delay_no_write_renewal_or_long_poll() -> None:
    async def serve(attempt, _link) -> Response:
        return await asyncio.sleep(NEVER_S if attempt.url.name == "slow" else 0, RESULT)

    client = Network(serve).client
    slow = [asyncio.create_task(succeeds(client.get("slow"))) for _ in range(2 * SLOTS)]
    await asyncio.gather(
        client.put("k", ""), client.keep_lease("1"), client.changed("", after=1, timeout_s=1)
    )
    assert now_s() == 0
    with pytest.raises(Unavailable, match="client_limit"):
        await client.get("k", timeout_s=1)
    assert (now_s(), any(await asyncio.gather(*slow)), now_s()) == (1, False, 15)


@in_virtual_time
async def test_long_polls_take_no_slot() -> None:
    async def serve(attempt, _link) -> Response:
        return await asyncio.sleep(9 if attempt.url.name == "poll" else 0, RESULT)

    nodes, request = Network(serve, N1, N2), requests.Request("POST", "/poll", wait_s=9)
    sender = requests.requests_of(nodes.client)
    polls = [call for _ in range(2 * SLOTS) for call in (sender.poll(request, 15), sender.write(request))]
    await asyncio.gather(*polls, nodes.client.get("k"), nodes.client.put("k", ""))
    assert {attempt.at_s for attempt in nodes.attempts} == {0}


@in_virtual_time
async def test_a_slow_write_does_not_use_up_the_idempotency_keys(monkeypatch) -> None:
    async def serve(attempt, _link) -> Response:
        return await asyncio.sleep(2 if attempt.url.name == "slow" else 0, RESULT)

    monkeypatch.setattr(retry, "SPAN_MAX", 2)
    nodes = Network(serve)
    slow = asyncio.create_task(nodes.client.put("slow", ""))
    await asyncio.sleep(1)
    for _ in range(3):
        await nodes.client.put("k", "", timeout_s=0.1)
    await slow
    await nodes.client.put("k", "")
    headers = [attempt.headers for attempt in nodes.attempts]
    keys = [each["Idempotency-Key"].removeprefix(nodes.client.client_id) for each in headers]
    assert keys == ["/1", "/2", "-1/1", "-1/2", "/3"]
    assert [each.get("Raftkv-Acknowledged") for each in headers] == [None, None, None, "1", "2"]


@in_virtual_time
async def test_a_client_that_exceeds_its_rate_limit_keeps_its_lock(monkeypatch) -> None:
    async def serve(_attempt, _link) -> Response:
        await asyncio.sleep(random.uniform(0, 0.02))
        try:
            bucket.take(now_s())
        except RateLimited:
            return refusal(429, "rate_limited", retryable=True, **{"retry-after": "1"})
        return RESULT

    monkeypatch.setattr(requests, "BRIEF_REQUESTS_MAX", 50)
    client, bucket, random, calls = Network(serve).client, TokenBucket(5), Random(1), []
    async with client.lock("jobs", ttl_s=3):
        while now_s() < 20:
            calls.append(asyncio.create_task(succeeds(client.get("k"))))
            await asyncio.sleep(0.02)
    assert sum(each.done() and each.result() for each in calls) >= 0.8 * 5 * 20


@pytest.mark.parametrize("is_granted", [False, True])
@in_virtual_time
async def test_a_cancelled_waiter_neither_keeps_nor_adds_a_slot(is_granted: bool) -> None:
    slots = Slots(1, transient("client_limit", ""))
    await slots.acquire(9)
    waiter = asyncio.create_task(slots.acquire(9))
    await asyncio.sleep(0)
    steps = [waiter.cancel, lambda: slots.release(0)]
    for step in reversed(steps) if is_granted else steps:
        step()
    assert [await succeeds(slots.acquire(1)) for _ in range(2)] == [True, False]
