"""A response that comes just after its timeout still counts, but only for what it proves."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftkv.client import Client
from raftkv.client.transport import requests
from raftkv.kv.command import encode
from raftkv.kv.operations import Put
from raftkv.node import store_jobs
from raftkv.raft.core.flow_control import LinkWindow
from raftkv.raft.core.replication import CAUGHT_UP_ENTRIES
from raftkv.raft.messages import (
    AppendEntries,
    Heartbeat,
    PreVote,
    PreVoteReply,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    SnapshotOffer,
    SnapshotPart,
    VoteReply,
)
from raftkv.raft.snapshots import part_stream
from raftkv.raft.snapshots.retention import DROP_INTERVAL_S, SERVED_S
from raftkv.storage.snapshot.codec import Manifest
from tests.support.seeds import sample
from tests.unit.core_bench import Clock, instance_of
from tests.unit.raft.bench import Node, Trio, leader_with_lagging_follower


def tell(node: Node, peer: str, message: Any) -> None:
    node.engine.receive(peer, instance_of(peer), message)
    node.work()


def isolated() -> tuple[Trio, Node]:
    trio = Trio()
    trio.cut = set(trio.nodes)
    return trio, trio.nodes["n1"]


# --- elections ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "meanwhile", [None, VoteReply(1, True), Heartbeat(1, 1)], ids=["waits", "led", "followed"]
)
def test_a_late_vote_counts_only_while_the_candidacy_lasts(meanwhile: Any) -> None:
    trio, node = isolated()
    core = node.engine.core
    node.engine.handle(core.election.campaign)
    if meanwhile is not None:
        tell(node, "n2", meanwhile)
    trio.wait(4)
    assert (core.role, core.term) == ("candidate", 1)
    tell(node, "n3", VoteReply(1, True))
    assert core.is_leader == (meanwhile is None)


def test_a_voter_supports_no_other_election_until_its_vote_has_had_time_to_count() -> None:
    trio, node = isolated()

    def grants_after(seconds: float) -> bool:
        trio.wait(seconds)
        tell(node, "n3", PreVote(2, 1, 1))
        return next(message.granted for _, message in node.outbox if isinstance(message, PreVoteReply))

    node.held_lanes = {"journal"}
    tell(node, "n2", RequestVote(1, 1, 1))
    assert not grants_after(5)
    node.held_lanes = set()
    assert not grants_after(0.4)
    assert grants_after(0.2)


def test_a_returning_member_learns_who_leads_before_a_large_entry_has_arrived() -> None:
    trio = Trio()
    leader = trio.elect()
    follower = trio.follower_of(leader)
    trio.cut = {follower.name}
    leader.engine.propose([encode(Put(b"a", bytes(100_000)))], lambda _: None)
    trio.wait(2)
    assert follower.engine.core.leader is None

    leader.engine.peer_connected(follower.name)
    first, second, *_ = (message for peer, message in leader.outbox if peer == follower.name)
    assert not isinstance(first, AppendEntries)
    assert second.entries
    tell(follower, leader.name, first)
    assert follower.engine.core.leader == leader.name


def test_a_handover_waits_for_the_syncs_of_a_successor_that_responds() -> None:
    trio = Trio()
    leader = trio.elect()
    successor = trio.follower_of(leader)
    successor.held_lanes = {"journal"}
    leader.put(b"a")
    leader.engine.transfer_leadership(successor.name)
    trio.wait(2)
    successor.held_lanes = set()
    trio.settle()
    assert successor.engine.core.leading


def test_a_distant_member_of_a_busy_cluster_is_caught_up_but_a_stuck_one_is_not() -> None:
    trio = Trio()
    leader = trio.elect()
    follower = trio.follower_of(leader)
    trio.wait(0.1)
    follower.held_lanes = {"journal"}
    for _ in range(2 * CAUGHT_UP_ENTRIES):
        leader.put(b"a")
        trio.settle()
    trio.wait(1)
    assert leader.engine.core.replication.behind_s(follower.name) is None
    trio.wait(trio.timing.lag_s_max)
    assert leader.engine.core.replication.behind_s(follower.name) > trio.timing.lag_s_max


# --- reads -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("answered", "served"), [(0, [[None], []]), (-1, [[None], [None]])])
def test_a_late_read_index_serves_exactly_the_reads_that_preceded_its_request(
    answered: int, served: Any
) -> None:
    trio = Trio()
    leader = trio.elect()
    follower, core = trio.follower_of(leader), leader.engine.core
    trio.reaches = lambda sender, _: sender != follower.name
    reads = []
    for _ in range(2):
        reads.append(follower.read())
        trio.wait(1)
    asked = [message.request for *_, message in trio.seen if isinstance(message, ReadIndexRequest)]
    for stranger in (asked[0] - 1, asked[-1] + 1):  # as for an earlier process
        tell(follower, leader.name, ReadIndexReply(core.term, stranger, core.commit_index))
    assert reads == [[], []]
    tell(follower, leader.name, ReadIndexReply(core.term, asked[answered], core.commit_index))
    assert reads == served


# --- bulk data ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("round_trip_s", [0.001, 0.04, 0.3])
@pytest.mark.parametrize("bytes_per_s", [125_000, 2_500_000, 50_000_000])
def test_a_window_fills_its_link_and_keeps_the_queue_short(round_trip_s: float, bytes_per_s: int) -> None:
    delay_s = round_trip_s  # Pings wait in the same queue.
    window = LinkWindow(100, 0.2, lambda: delay_s)
    for _ in range(30):
        delay_s = max(round_trip_s, window.bytes / bytes_per_s)
        window.delivered(window.bytes, delay_s)
    assert round_trip_s < window.bytes / bytes_per_s < 2 * round_trip_s + 0.21


def test_a_window_follows_a_longer_route_while_messages_exceed_it() -> None:
    round_trip_s, bytes_per_s, message_bytes = 0.002, 2_500_000, 500_000
    window = LinkWindow(100, 0.2, lambda: round_trip_s)
    for round_trip_s in (0.002, *[0.3] * 5):
        window.delivered(message_bytes, round_trip_s + message_bytes / bytes_per_s)
    assert window.bytes > round_trip_s * bytes_per_s


@pytest.mark.parametrize("loss", [0.0, 0.3])
@pytest.mark.parametrize("seed", range(sample(5)))
def test_each_chunk_arrives_once_whatever_is_lost_or_late(
    seed: int, loss: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(part_stream, "PART_BYTES_MAX", 10)
    rng, clock, asked = random.Random(seed), Clock(), deque()
    chunks = [rng.randbytes(rng.randint(1, 50)) for _ in range(20)]
    manifest = SimpleNamespace(id="s", chunks=[SimpleNamespace(bytes=len(chunk)) for chunk in chunks])
    stream = part_stream.PartStream(manifest, asked.append, clock, lambda: 0.0)
    stream.want(range(len(chunks)))
    arrived, sent_bytes = [], 0
    for _ in range(1_000):
        stream.request(0)
        clock.now += rng.choice((0.01, 1.1 * part_stream.PROBE_S_MIN))
        stream.tick()
        if asked and (fetch := asked.popleft()) and rng.random() >= loss:
            data = chunks[fetch.chunk][fetch.offset :][:10]
            sent_bytes += len(data)
            if chunk := stream.on_part(SnapshotPart("s", fetch.chunk, fetch.offset, data)):
                arrived.append((fetch.chunk, chunk))
    assert sorted(arrived) == list(enumerate(chunks))
    assert sent_bytes <= 1.1 * sum(map(len, chunks))


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_follower_that_is_unheard_for_a_while_needs_only_one_snapshot(has_begun: bool) -> None:
    trio, leader, lagging = leader_with_lagging_follower()
    leader.held_lanes = {"snapshot-read"}
    trio.reconnect()
    trio.wait(0.2 if has_begun else 0.0)
    lagging.engine.peer_disconnected(leader.name)
    trio.reaches = lambda sender, _: sender != lagging.name
    for number in range(30):
        leader.put(b"more %d" % number)
        trio.wait(0.1)
    del trio.reaches
    leader.held_lanes = set()
    lagging.engine.peer_connected(leader.name)
    trio.wait(3)
    assert (lagging.engine.machine.keys, lagging.engine.catch_up.installed) == (70, 1)


def overtake_an_offer(trio: Trio, leader: Node, lagging: Node) -> Manifest:
    """The leader offers a snapshot, and takes a newer one before the follower's first response arrives."""
    offered = leader.engine.compaction.manifest
    trio.reaches = lambda sender, _: sender != lagging.name
    trio.reconnect()
    while leader.engine.compaction.manifest is offered:
        leader.put(b"more")
        trio.wait(0.02)
    assert lagging.engine.catch_up.running
    return offered


def test_a_follower_needs_only_one_snapshot_if_the_next_is_taken_during_the_offer() -> None:
    trio, leader, lagging = leader_with_lagging_follower()
    overtake_an_offer(trio, leader, lagging)
    del trio.reaches
    trio.wait(10)
    assert (lagging.engine.machine.keys, lagging.engine.catch_up.installed) == (41, 1)


def test_the_log_is_not_kept_for_ever_for_an_offer_without_a_response() -> None:
    trio, leader, lagging = leader_with_lagging_follower()
    offered = overtake_an_offer(trio, leader, lagging)
    trio.wait(SERVED_S + 2 * DROP_INTERVAL_S)
    assert leader.engine.core.first_index > offered.index


def test_an_offer_that_crosses_the_acknowledgement_starts_no_second_transfer() -> None:
    trio, leader, lagging = leader_with_lagging_follower()
    catch_up = lagging.engine.catch_up
    lagging.held_lanes = {"journal"}  # The acknowledgement waits for a slow sync.
    trio.reconnect()
    trio.wait(0.5)
    assert catch_up.installed == 1
    for number in range(30):
        leader.put(b"more %d" % number)
        trio.wait(0.02)
    newer = leader.engine.compaction.prepare_offer()
    tell(lagging, leader.name, SnapshotOffer(leader.engine.core.term, 1, newer))
    assert not catch_up.running
    lagging.held_lanes = set()
    trio.wait(3)
    assert (lagging.engine.machine.keys, catch_up.installed) == (70, 1)


# --- the store, and the client -----------------------------------------------------------------------------


async def test_one_request_that_hangs_does_not_silence_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_jobs, "PROBE_RETRY_S", 0.0)
    executors = SimpleNamespace(run=lambda thread, job, done: thread == "hung" or done(job()))
    store = SimpleNamespace(url="memory://", probe=lambda **_: True)
    member = store_jobs._EngineView(lambda: None)
    probe = store_jobs.StoreProbe(store, executors, lambda store: False, member, "hung")
    assert await probe.step() == store_jobs.PROBE_INTERVAL_S


@pytest.mark.parametrize("call", ["status", "keep_lease", "end_lease"])
async def test_the_client_takes_a_response_that_comes_after_its_next_attempt(
    call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 0.02)
    attempts: list[asyncio.Event] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        for earlier in attempts:
            earlier.set()
        attempts.append(asyncio.Event())
        await attempts[-1].wait()
        return web.json_response({"deleted": 0, "ttl_ms": 1000}, headers={"Raftkv-Served-By": "n1"})

    async with RawTestServer(respond) as server, Client(str(server.make_url("")), timeout_s=60) as client:
        await getattr(client, call)(*(() if call == "status" else ("1",)))
        attempts[-1].set()
        assert len(attempts) >= 2
