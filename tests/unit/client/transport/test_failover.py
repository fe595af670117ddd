"""A request divides its time among its attempts, so one paused or unreachable node doesn't hold it up."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from random import Random

import pytest

from raftkv.client import BadRequest, Client, OutcomeUnknown, Unavailable
from raftkv.client.responses import Response
from raftkv.client.transport import requests
from raftkv.client.transport.connections import NoResponse
from raftkv.client.transport.nodes import AVOIDED_S, Nodes
from tests.unit.client import virtual
from tests.unit.client.virtual import N1, N2, N3, NEVER_S, Body, Network, in_virtual_time, now_s, ok, refusal
from tests.unit.fake_node import Drop, FakeNode, Reply, Silence, written


@pytest.mark.parametrize("writes", [True, False], ids=["write", "read"])
@in_virtual_time
async def test_a_timeout_shorter_than_one_attempt_leaves_time_for_another_node(
    writes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 60.0)
    nodes = virtual.Nodes(None, ok(revision=7, version=1, create_revision=7), endpoints=(N1, N2), timeout_s=4)
    async with nodes.client as client:
        assert ((await client.put("k", b"v")).revision if writes else await client.revision()) == 7
    assert [attempt.node for attempt in nodes.attempts] == [N1, N2]


async def test_writes_avoid_a_leader_that_does_not_respond() -> None:
    async with (
        FakeNode(Drop()) as leader,
        FakeNode(written(**{"Raftkv-Leader": leader.url})) as follower,
        Client([follower.url, leader.url]) as client,
    ):
        for _ in range(5):
            await client.put("k", b"v")
        assert (len(leader.requests), len(follower.requests)) == (1, 5)


def test_such_a_leader_is_tried_again_later() -> None:
    nodes = Nodes(("http://n1", "http://n2"))
    nodes.avoid("http://n2", 100.0)
    nodes.note_leader("http://n2", 100.0 + AVOIDED_S)
    assert nodes.choose(to_leader=True) == "http://n2"


@in_virtual_time
async def test_no_attempt_that_could_end_unknown_begins_just_before_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node asks for a pause that ends a second before the deadline, and would then not respond."""
    monkeypatch.setattr(requests, "ANSWER_SECONDS", 60.0)
    nodes = virtual.Nodes(refusal(429, "not_caught_up", retryable=True, **{"retry-after": "4"}), None)
    async with nodes.client as client:
        with pytest.raises(Unavailable, match="not_caught_up"):
            await client.promote_member("n4", timeout_s=5)
    assert len(nodes.attempts) == 1
    assert now_s() < 5, "the deadline has ended the request, and not the rule"


NO_LEADER = refusal(503, "no_leader", retryable=True)


@pytest.mark.parametrize("writes", [True, False], ids=["write", "read"])
@pytest.mark.parametrize("round_trip_s", [0.01, 0.3])
@in_virtual_time
async def test_a_request_that_is_rejected_until_its_deadline_reports_that_rejection(
    writes: bool, round_trip_s: float
) -> None:
    """The backoff is random, so some of these requests would begin an attempt just before the deadline."""
    nodes = virtual.Nodes(NO_LEADER, timeout_s=3, random=Random(1))
    nodes.delay_s = round_trip_s
    async with nodes.client as client:
        for _ in range(200):
            with pytest.raises(Unavailable) as raised:
                await (client.put("k", b"v") if writes else client.get("k"))
            assert raised.value.problem.code == "no_leader"


@pytest.mark.parametrize(("in_doubt", "leader_after_s"), [(False, 9.0), (True, 9.5)])
@in_virtual_time
async def test_a_write_succeeds_if_a_leader_appears_shortly_before_its_deadline(
    in_doubt: bool, leader_after_s: float
) -> None:
    """A write that is already in doubt has nothing to lose, so it uses all of its time."""

    def respond(attempt: virtual.Attempt) -> Response | None:
        if in_doubt and attempt.at_s == began_s:
            return None
        return ok(revision=7) if attempt.at_s >= began_s + leader_after_s else NO_LEADER

    nodes = virtual.Nodes(timeout_s=10, random=Random(1))
    nodes.respond = respond
    async with nodes.client as client:
        for _ in range(50):
            began_s = now_s()
            assert (await client.put("k", b"v")).revision == 7


async def test_a_caller_that_times_out_by_itself_gets_past_a_paused_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 60.0)
    async with (
        FakeNode(Silence()) as paused,
        FakeNode(Reply(200, b'{"revision": 7}')) as other,
        Client([paused.url, other.url], timeout_s=60) as client,
    ):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.revision(), 0.5)
        before = len(paused.requests)
        assert await client.revision() == 7
        assert len(paused.requests) == before


@pytest.mark.parametrize(
    ("call", "sent_at_s"),
    [
        (lambda client: client.get("k", timeout_s=60), [0, 2.5, 7.5, 17.5, 37.5, 57.5]),
        (lambda client: client.keep_lease("1", timeout_s=4), [0, 2, 3]),
    ],
    ids=["the timeout doubles up to a limit", "a renewal saves half of its time"],
)
@in_virtual_time
async def test_the_schedule_of_attempts_at_a_silent_node(call, sent_at_s: list[float]) -> None:
    nodes = virtual.Nodes(None)
    with pytest.raises(Unavailable):
        await call(nodes.client)
    assert [attempt.at_s for attempt in nodes.attempts] == pytest.approx(sent_at_s, rel=0.03)


@pytest.mark.parametrize(("timeout_s", "rule"), [(0, "positive"), (-1, "positive"), (101, "at most 100")])
def test_an_invalid_timeout_is_rejected_with_the_rule_that_it_breaks(timeout_s: float, rule: str) -> None:
    with pytest.raises(ValueError, match=f"must be {rule}"):
        Client("http://127.0.0.1:8400", timeout_s=timeout_s)


WRITTEN = ok({"raftkv-leader": N1}, revision=7)
FORBIDDEN = refusal(403, "forbidden")
REFUSED = NoResponse("refused", connected=False)


def cluster(*nodes: tuple[float, Response | Exception], **options: object) -> Network:
    """Each node has a latency, and a response or an error."""
    by_url = dict(zip((N1, N2, N3), nodes, strict=False))

    async def serve(attempt, _link) -> Response:
        outcome = await asyncio.sleep(*by_url[attempt.node])
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    return Network(serve, *by_url, random=Random(1), **options)


@pytest.mark.parametrize(("late", "revision"), [(ok(revision=1), 1), (NO_LEADER, 7), (REFUSED, 7)])
@in_virtual_time
async def test_a_late_response_counts_unless_it_is_a_failure(late, revision: int) -> None:
    assert await cluster((3, late), (2, WRITTEN)).client.revision() == revision


@in_virtual_time
async def test_a_slow_leader_keeps_the_writes_if_its_followers_are_slower() -> None:
    nodes = cluster((0.35, WRITTEN), (0.7, WRITTEN), (0.7, WRITTEN), timeout_s=0.58)
    for _ in range(20):
        await nodes.client.put("k", "")
    with suppress(TimeoutError):  # An early cancellation says nothing about the leader either.
        await asyncio.wait_for(nodes.client.put("k", ""), 0.2)
    assert nodes.client.leader == N1
    assert {attempt.node for attempt in nodes.attempts[-15:]} == {N1}, "the usual latency causes duplicates"


@pytest.mark.parametrize("first", [(NEVER_S, WRITTEN), (0, REFUSED)], ids=["paused", "dead"])
@in_virtual_time
async def test_a_call_gets_past_two_bad_nodes_and_the_next_call_skips_them(first) -> None:
    nodes = cluster(first, (NEVER_S, WRITTEN), (0.1, WRITTEN), timeout_s=2)
    for _ in range(2):
        await nodes.client.put("k", "")
    assert [attempt.node for attempt in nodes.attempts] == [N1, N2, N3, N3]


@in_virtual_time
async def test_a_call_does_not_return_to_the_paused_leader_during_the_election() -> None:
    async def serve(attempt, _link) -> Response:
        return await asyncio.sleep(
            NEVER_S if attempt.node == N1 else 0, WRITTEN if now_s() > 3 else NO_LEADER
        )

    await Network(serve, N1, N2, N3).client.put("k", "")
    assert now_s() <= 3.5


@pytest.mark.parametrize(("stale", "node"), [(False, N1), (True, N2)])
@in_virtual_time
async def test_one_slow_call_does_not_move_the_client_off_a_working_node(stale: bool, node: str) -> None:
    async def serve(attempt, _link) -> Response:
        return await asyncio.sleep(NEVER_S if attempt.url.name == "slow" else 0.01, ok({"etag": "1"}))

    client = Network(serve, N1, N2).client
    slow = asyncio.create_task(asyncio.wait_for(client.get("slow"), 1))
    while not slow.done():
        await client.get("fast", stale=stale)
    assert (type(slow.exception()), client.node) == (TimeoutError, node)


@pytest.mark.parametrize(("first_s", "error"), [(3, BadRequest), (NEVER_S, OutcomeUnknown)])
@pytest.mark.parametrize("second_s", [0, 3])
@in_virtual_time
async def test_a_rejection_is_final_once_every_attempt_has_a_response(first_s, second_s, error) -> None:
    with pytest.raises(error):
        await cluster((first_s, FORBIDDEN), (second_s, FORBIDDEN)).client.put("k", "")


@pytest.mark.parametrize(("connect_s", "error"), [(0.6, None), (0.9, OutcomeUnknown), (1.1, Unavailable)])
@in_virtual_time
async def test_a_slow_connection_is_awaited_and_decides_the_outcome(connect_s: float, error) -> None:
    async def serve(_attempt, link) -> Response:
        link.established = False
        link.established = await asyncio.sleep(connect_s, True)
        sent.append(link)
        return await asyncio.sleep(0.3, WRITTEN)

    sent: list[object] = []
    with pytest.raises(error) if error else nullcontext():
        await Network(serve, N1, N2, timeout_s=1).client.put("k", "")
    await asyncio.sleep(9)
    assert len(sent) == (error is not Unavailable)


@pytest.mark.parametrize(("arrives_for_s", "sent_at_s"), [(0, [0, 2.5]), (2, [0, 4.5]), (99, [0])])
@in_virtual_time
async def test_silence_counts_from_the_last_byte_of_a_response(arrives_for_s: int, sent_at_s) -> None:
    async def serve(_attempt, link) -> None:
        for _ in range(arrives_for_s):
            await asyncio.sleep(1)
            link.note_progress()
        await asyncio.sleep(NEVER_S)

    nodes = Network(serve, timeout_s=6)
    with pytest.raises(Unavailable):
        await nodes.client.get("k")
    assert [*(each.at_s for each in nodes.attempts), now_s()] == pytest.approx([*sent_at_s, 6], abs=0.03)


@in_virtual_time
async def test_open_attempts_are_bounded_and_their_streams_are_closed() -> None:
    async def serve(_attempt, _link) -> Response:
        streams.append(stream := Body())
        counts.append(sum(not each.closed for each in streams))
        with suppress(asyncio.CancelledError):  # The response arrives just as the attempt is abandoned.
            await asyncio.sleep(NEVER_S)
        return Response(200, {}, b"", stream)

    streams, counts = [], []
    with pytest.raises(Unavailable):
        await Network(serve, timeout_s=50).client.get("k")
    await asyncio.sleep(1)
    assert counts == [1, 2, 3, 3, 3]
    assert all(stream.closed for stream in streams)


@pytest.mark.parametrize("first", [(NEVER_S, WRITTEN), (0, REFUSED), (0, NO_LEADER)])
@in_virtual_time
async def test_a_poll_makes_one_attempt_and_the_next_goes_to_another_node(first) -> None:
    sender = requests.requests_of(cluster(first, (9, WRITTEN)).client)
    request = requests.Request("POST", "/", wait_s=9)
    with pytest.raises(Unavailable):
        await sender.poll(request, sender.deadline())
    assert await sender.poll(request, sender.deadline()) == WRITTEN


async def test_requests_name_every_predecessor_that_a_node_has_named() -> None:
    """A late response of the middle cluster names fewer, and must not let the client go back to it."""
    first, second = "a" * 32, "b" * 32
    replies = (written(**{"Raftkv-Predecessors": named}) for named in (f"{second} {first}", first))
    async with (
        FakeNode(*replies, written(), Reply(200, b'{"revision": 7}')) as node,
        Client(node.url) as client,
    ):
        for _ in range(3):
            await client.put("k", b"v")
        await client.revision()
        await client.status(node.url)  # Tools ask one node about itself, whichever cluster it is in.
    sent = [set(request.headers.get("raftkv-predecessors", "").split()) for request in node.requests]
    assert sent == [set(), {first, second}, {first, second}, {first, second}, set()]
