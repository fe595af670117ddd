"""The transfer of a snapshot or of evicted entries, with each message and each job delivered by the test."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from raftkv.errors import Fatal, LeaderChanged, NotReady
from raftkv.raft.messages import (
    NO_OP,
    AppendEntries,
    AppendReply,
    HealthReport,
    Heartbeat,
    Message,
    SnapshotFetch,
    SnapshotInstalled,
    SnapshotOffer,
    SnapshotPart,
    TimeoutNow,
)
from raftkv.raft.snapshots import compaction, receiving
from raftkv.raft.snapshots.receiving import CORRUPT_RETRY_S
from raftkv.raft.snapshots.sending import LogCatchUp, SnapshotSender
from raftkv.storage.snapshot.codec import Manifest, encode_manifest
from raftkv.storage.snapshot.directory import DirectoryReceiver
from tests.support.hooks import set_hooks
from tests.unit.core_bench import Bench
from tests.unit.raft.bench import Node, SharedStore, Trio

SMALL_OR_LARGE = pytest.mark.parametrize("discard_first_bytes", [1 << 30, 0], ids=["small", "large"])


class Lagging(Trio):
    """The leader has a snapshot of two writes that `follower` has missed."""

    def __init__(self, shared: SharedStore | None = None) -> None:
        super().__init__(shared=shared)
        self.leader = self.elect()
        self.follower, self.third = (node for node in self.nodes.values() if node is not self.leader)
        self.engine, self.term = self.follower.engine, self.leader.engine.core.term
        self.cut = {self.follower.name}
        self.manifest = self.snapshot_after(b"a", b"b")

    def snapshot_after(self, *keys: bytes, node: Node | None = None) -> Manifest:
        for key in keys:
            self.leader.put(key)
            self.settle()
        (node or self.leader).engine.compaction.request((taken := []).append)
        self.settle()
        return taken[0]

    def deliver(self, message: Message, sender: Node | None = None) -> list[Message]:
        """Returns the follower's messages about snapshots."""
        sender = sender or self.leader
        self.engine.receive(sender.name, sender.instance, message)
        while self.follower.work():
            pass
        sent = [
            each for _, each in self.follower.outbox if isinstance(each, SnapshotFetch | SnapshotInstalled)
        ]
        self.follower.outbox.clear()
        return sent

    def offer(self, sender: Node | None = None) -> list[Message]:
        return self.deliver(SnapshotOffer(self.term, 1, encode_manifest(self.manifest)), sender)

    def part(self, data: bytes | None = None, sender: Node | None = None) -> list[Message]:
        data = self.leader.store.read_chunk(self.manifest.id, 0) if data is None else data
        return self.deliver(SnapshotPart(self.manifest.id, 0, 0, data), sender)

    def tick(self, after_s: float) -> list[Message]:
        """The leader stays in touch."""
        self.clock.now += after_s
        self.deliver(Heartbeat(self.term, 1))
        self.engine.tick()
        return self.deliver(Heartbeat(self.term, 1))

    @property
    def fetch(self) -> SnapshotFetch:
        return SnapshotFetch(self.manifest.id, 0, 0)

    @property
    def installed(self) -> SnapshotInstalled:
        return SnapshotInstalled(self.term, self.manifest.index)


@pytest.fixture
def lagging() -> Lagging:
    return Lagging()


def events(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [
        message.split()[0] for message in caplog.messages if message.startswith(("snapshot_", "journal_"))
    ]


@SMALL_OR_LARGE
def test_an_installed_snapshot_is_adopted_and_acknowledged(lagging, monkeypatch, caplog, discard_first_bytes):
    monkeypatch.setattr(receiving, "DISCARD_FIRST_BYTES", discard_first_bytes)
    engine, told = lagging.engine, []
    set_hooks(engine, on_snapshot=lambda: told.append("snapshot"), on_applied=lambda: told.append("applied"))
    assert engine.compaction.journal_bytes

    assert lagging.offer() == [lagging.fetch]
    assert "through a snapshot" in engine.why_behind()
    assert lagging.part() == [lagging.installed]

    assert (engine.compaction.manifest, engine.compaction.journal_bytes) == (lagging.manifest, 0)
    assert (engine.machine.keys, engine.why_behind(), told) == (2, "", ["snapshot", "applied"])
    assert events(caplog) == ["snapshot_fetch", "snapshot_installed"]
    assert lagging.offer() == [lagging.installed]  # The first acknowledgement may have been lost.
    lagging.reconnect()
    assert lagging.snapshot_after(b"c", node=lagging.follower).keys == 3


@SMALL_OR_LARGE
def test_a_snapshot_that_the_log_has_overtaken_replaces_nothing(lagging, monkeypatch, discard_first_bytes):
    monkeypatch.setattr(receiving, "DISCARD_FIRST_BYTES", discard_first_bytes)
    follower, machine = lagging.follower, lagging.engine.machine
    lagging.offer()
    follower.held_lanes = {"snapshot"}
    lagging.part()
    lagging.reconnect()
    lagging.leader.put(b"c")
    for _ in range(2):  # The chunk is written, and then the snapshot is committed.
        lagging.wait(0.04)
        assert lagging.engine.catch_up.running
        _, job, done = follower.jobs.popleft()
        done(job())
    follower.held_lanes = set()
    lagging.settle()

    assert (lagging.engine.machine is machine, machine.keys, follower.fatals) == (True, 3, [])
    assert (lagging.engine.compaction.manifest, lagging.engine.catch_up.running) == (lagging.manifest, False)
    assert lagging.snapshot_after(node=follower).keys == 3


def test_a_later_snapshot_of_the_leader_becomes_the_latest_and_old_ones_go(lagging: Lagging) -> None:
    for key in (b"c", b"d", b"e"):
        lagging.manifest = lagging.snapshot_after(key)
        lagging.tick(0.2)
        lagging.offer()
        lagging.part()
    assert lagging.engine.compaction.manifest == lagging.manifest
    assert len(lagging.follower.store.list()) == 2


def test_an_offer_is_not_taken_while_its_acknowledgement_may_be_on_the_way(lagging: Lagging) -> None:
    lagging.offer()
    lagging.part()
    lagging.manifest = lagging.snapshot_after(b"c")
    assert lagging.offer() == []
    lagging.tick(0.2)
    assert lagging.offer() == [lagging.fetch]


def test_a_member_that_has_lost_its_leader_acknowledges_to_nobody(lagging: Lagging) -> None:
    lagging.offer()
    lagging.engine.core.step_down(lagging.term)
    assert (lagging.part(), lagging.engine.machine.keys) == ([], 2)


def test_nothing_is_fetched_from_a_leader_that_cannot_hear_this_member(lagging: Lagging) -> None:
    lagging.engine.peer_disconnected(lagging.leader.name)
    assert (lagging.offer(), lagging.engine.catch_up.running) == ([], False)


@pytest.mark.parametrize("is_writing", [False, True])
def test_a_new_leader_takes_over_a_transfer_unless_the_disk_is_busy_with_it(lagging, monkeypatch, is_writing):
    monkeypatch.setattr(DirectoryReceiver, "abort", abort := mock.Mock())
    lagging.follower.held_lanes = {"snapshot"} if is_writing else set()
    lagging.offer()
    lagging.term += 1

    assert lagging.offer(lagging.third) == [lagging.fetch] * (not is_writing)
    assert (abort.called, len(lagging.follower.jobs)) == (not is_writing, is_writing)


def test_only_the_sender_can_end_a_transfer(lagging: Lagging, caplog: pytest.LogCaptureFixture) -> None:
    lagging.offer()
    lagging.part(b"", lagging.third)
    assert lagging.engine.catch_up.running
    lagging.part(b"")
    assert (lagging.engine.catch_up.running, events(caplog)[-1]) == (False, "snapshot_gone")


@pytest.mark.parametrize("is_sender", [False, True])
def test_only_the_senders_traffic_postpones_a_probe(lagging: Lagging, is_sender: bool) -> None:
    lagging.offer()
    assert lagging.tick(0.75) == []
    lagging.engine.part_received((lagging.leader if is_sender else lagging.third).name)
    assert lagging.tick(0.5) == [lagging.fetch] * (not is_sender)


@pytest.mark.parametrize("is_sender", [False, True])
def test_only_a_new_connection_to_the_sender_ends_the_backoff(lagging: Lagging, is_sender: bool) -> None:
    lagging.offer()
    assert lagging.tick(1) == [lagging.fetch]
    lagging.engine.peer_connected((lagging.leader if is_sender else lagging.third).name)
    assert lagging.tick(1) == [lagging.fetch] * is_sender


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_corrupt_chunk_is_requested_again_after_a_pause(lagging: Lagging, caplog, is_connected) -> None:
    lagging.offer()
    assert lagging.part(bytes(lagging.manifest.chunks[0].bytes)) == []
    if not is_connected:
        lagging.engine.peer_disconnected(lagging.leader.name)
    assert lagging.tick(CORRUPT_RETRY_S) == [lagging.fetch] * is_connected
    assert events(caplog)[-1] == "snapshot_chunk_refused"


@pytest.mark.parametrize("is_published", [False, True])
def test_the_leader_is_asked_at_once_for_what_the_store_lacks(caplog, is_published: bool) -> None:
    lagging = Lagging(shared := SharedStore())
    if is_published:
        shared.publish(lagging.leader)
    assert lagging.offer() == [lagging.installed if is_published else lagging.fetch]
    assert ("snapshot_from_leader" in events(caplog)) != is_published


def test_a_hanging_store_does_not_make_every_transfer_too_late() -> None:
    lagging = Lagging(SharedStore())
    lagging.follower.held_lanes = {receiving.STORE_WORKER}
    assert lagging.offer() == []
    assert lagging.tick(receiving.STORE_WAIT_S + 1) == [lagging.fetch]

    lagging.part(b"")  # The leader has replaced that snapshot meanwhile.

    assert lagging.offer() == [lagging.fetch]


@pytest.mark.parametrize("error", [OSError("no space"), Fatal("a sync has failed")])
def test_only_a_fatal_error_of_a_transfer_stops_the_node(lagging: Lagging, caplog, error: Exception) -> None:
    lagging.follower.store.receive = mock.Mock(side_effect=error)
    lagging.offer()
    is_fatal = isinstance(error, Fatal)
    assert (lagging.follower.fatals, "snapshot_fetch_failed" in events(caplog)) == (
        [error] * is_fatal,
        not is_fatal,
    )


def test_a_former_leaders_write_that_a_snapshot_has_skipped_has_an_unknown_outcome(lagging: Lagging) -> None:
    lagging.reconnect()
    lagging.settle()
    old = lagging.leader
    lagging.cut = {old.name}
    outcome = old.put(b"lost")
    lagging.third.engine.receive(old.name, old.instance, TimeoutNow(lagging.term))
    lagging.settle()
    lagging.leader, lagging.follower, lagging.engine = lagging.third, old, old.engine
    lagging.term, lagging.manifest = lagging.term + 1, lagging.snapshot_after(b"c")

    lagging.offer()
    lagging.part()

    assert [type(error) for error in outcome] == [LeaderChanged]


def served(lagging: Lagging, snapshot: str, node: Node | None = None) -> bytes:
    node = node or lagging.leader
    node.engine.receive(lagging.follower.name, lagging.follower.instance, SnapshotFetch(snapshot, 0, 0))
    lagging.settle()
    return next(message.data for *_, message in reversed(lagging.seen) if isinstance(message, SnapshotPart))


def test_an_older_snapshot_is_served_and_a_missing_one_is_no_damage(lagging: Lagging, caplog) -> None:
    chunk = lagging.leader.store.read_chunk(lagging.manifest.id, 0)
    assert served(lagging, lagging.manifest.id, lagging.third) == b""
    lagging.snapshot_after(b"c")
    assert served(lagging, lagging.manifest.id) == chunk
    assert events(caplog) == []


def test_a_damaged_chunk_is_not_sent_and_its_snapshot_is_replaced_once(lagging: Lagging, caplog) -> None:
    leader, compaction = lagging.leader, lagging.leader.engine.compaction
    leader.store.read_chunk = lambda *_: b"rot"
    leader.held_lanes = {"snapshot"}
    assert [served(lagging, lagging.manifest.id) for _ in range(2)] == [b"", b""]
    assert (compaction.running, len(leader.jobs), events(caplog)) == (True, 1, ["snapshot_read_failed"] * 2)
    lagging.third.engine.compaction.replace(lagging.manifest.id)  # It has no snapshot.
    assert not lagging.third.engine.compaction.running


class Leader(Bench):
    """A leading core with a sender of snapshots and one of evicted entries. Their jobs wait in `jobs`."""

    def __init__(self) -> None:
        super().__init__()
        self.lead()
        self.receive("n2", AppendReply(1, 1, True, 2))
        self.jobs: list = []
        ports = SimpleNamespace(run=lambda worker, job, done: self.jobs.append(done))
        manifest = SimpleNamespace(index=2, bytes=1)
        compaction = mock.Mock(prepare_offer=lambda: b"manifest", manifest=manifest)
        self.sender = SnapshotSender(self.core, compaction, mock.Mock(), ports)
        self.wal = mock.Mock(memory=mock.Mock(evicted_term=lambda index: 1))
        self.catch_up = LogCatchUp(self.core, self.wal, ports, handle=lambda act: act())

    def offers(self, after_s: float = 0, *, has_arrived: bool = True) -> bool:
        """Whether the follower gets an offer. Otherwise it gets a heartbeat."""
        self.clock.now += after_s
        self.core.replication.progress["n2"].echoed = int(has_arrived)
        self.sent.clear()
        self.sender.offer("n2", sequence=1)
        ((_, message, _),) = self.sent
        return isinstance(message, SnapshotOffer)

    def finish_read(self, result: object = None) -> int:
        """Returns how many entries are sent."""
        self.sent.clear()
        self.jobs.pop(0)(result or SimpleNamespace(cursor="end", entries=[(NO_OP, 3, 1)]))
        return sum(len(message.entries) for _, message, _ in self.sent if isinstance(message, AppendEntries))


def test_an_offer_is_repeated_only_after_it_has_arrived_and_the_follower_is_silent() -> None:
    leader = Leader()
    assert [leader.offers(), leader.offers(), leader.offers(9, has_arrived=False)] == [True, False, False]
    leader.clock.now += 9
    leader.sender.on_fetch("n2", SnapshotFetch("id", 0, 0))
    assert [leader.offers(), leader.offers(9)] == [False, True]


def test_the_next_offer_is_due_at_once_if_the_last_one_is_used_or_gone() -> None:
    leader = Leader()
    assert leader.offers()
    leader.sender.installed_by("n2")
    assert leader.offers()
    leader.sender.on_fetch("n2", SnapshotFetch("id", 0, 0))
    leader.jobs.pop()(b"")
    assert leader.offers()


def test_only_a_leader_rescues_a_full_disk_and_only_a_members() -> None:
    leader, full = Leader(), HealthReport((), space_bytes=9)
    leader.sent.clear()
    leader.sender.offer_if_disk_full("stranger", full, 0)
    leader.core.step_down(2)
    leader.sender.offer_if_disk_full("n2", full, 0)
    assert leader.sent == []


def test_the_snapshot_that_rescues_a_full_disk_is_not_paced_by_its_bytes(monkeypatch) -> None:
    monkeypatch.setattr(compaction, "BYTES_PER_TICK", 1)
    cluster = Trio()
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    leader.put(b"a")
    cluster.settle()
    leader.engine.receive(follower.name, follower.instance, HealthReport((), space_bytes=1 << 20))
    assert leader.engine.compaction.running
    while leader.work():
        pass
    assert leader.engine.compaction.snapshots_taken == 1


def test_the_journal_is_read_for_a_follower_one_piece_after_another_and_never_on_a_guess() -> None:
    leader = Leader()
    for _ in range(2):
        leader.catch_up.replicate("n2")
    assert (len(leader.jobs), leader.finish_read(), len(leader.jobs)) == (1, 1, 1)
    assert [call.args[2] for call in leader.wal.evicted_reader.mock_calls] == [None, "end"]

    leader.core.peer_connected("n3")
    leader.catch_up.replicate("n3")
    assert len(leader.jobs) == 1


@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda leader: leader.core.step_down(2),
        lambda leader: leader.core.replication.progress.pop("n2"),
        lambda leader: leader.core.next_index.update(n2=2),
        lambda leader: setattr(leader.wal.memory, "evicted_term", lambda index: None),
    ],
    ids=["deposed", "removed", "rewound", "compacted"],
)
def test_entries_are_not_sent_if_their_read_has_become_obsolete(meanwhile) -> None:
    leader = Leader()
    leader.catch_up.replicate("n2")
    meanwhile(leader)
    assert leader.finish_read() == 0


def test_a_journal_that_cannot_be_read_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    leader = Leader()
    leader.catch_up.replicate("n2")
    assert (leader.finish_read(OSError("rot")), events(caplog)) == (0, ["journal_read_failed"])


def test_an_offer_that_is_unreadable_or_old_starts_no_transfer(lagging: Lagging, caplog) -> None:
    assert (lagging.deliver(SnapshotOffer(lagging.term, 1, b"rot")), events(caplog)) == (
        [],
        ["snapshot_offer_unreadable"],
    )
    lagging.reconnect()
    lagging.settle()
    assert (lagging.offer(), lagging.engine.catch_up.running) == ([lagging.installed], False)


def test_a_snapshot_from_after_a_restores_adoption_lets_reads_begin(lagging: Lagging) -> None:
    lagging.engine._first_commands.awaits_adoption = True
    with pytest.raises(NotReady):
        lagging.follower.read()
    lagging.offer()
    lagging.part()
    assert lagging.follower.read() == []
