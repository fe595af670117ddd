"""The committed log's way to the store: what a leader sends, when, and what it says when it can't."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from raftkv.backup import log_shipper
from raftkv.backup.bucket import Register
from raftkv.backup.log_shipper import FOLLOWER_POLL_S, HANGING_S, LogShipper, Position
from raftkv.backup.ranges import Entry
from raftkv.backup.store import BackupStore
from raftkv.backup.stored_log import StoredLog
from raftkv.errors import StoreUnavailable
from raftkv.kv.command import encode_entry
from tests.sim.bucket import MemoryBucket
from tests.unit.snapshot_samples import CLUSTER

WALL_S = 1_700_000_000.0  # of a clock that is right when the tests' own is at 0
LEASE_S = 1.0


class Away(MemoryBucket):
    """A store that can be away. `lost_answers`: what is written is there, and the answer is lost."""

    away = False
    full = False
    lost_answers = 0

    def load(self, name: str) -> Register | None:
        self._refuse()
        return super().load(name)

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        self._refuse()
        if self.full:
            raise StoreUnavailable("the store is full", reason="full")
        new = super().swap(name, data, version)
        if self.lost_answers:
            self.lost_answers -= 1
            raise StoreUnavailable("no answer", reason="timed_out")
        return new

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        self._refuse()
        super().write(objects)

    def _refuse(self) -> None:
        if self.away:
            raise StoreUnavailable("the store is away", reason="timed_out")


class Node:
    """A log that grows, its archive, and time by hand. Jobs run when they are given, unless they are
    `held`."""

    def __init__(self, name: str = "n1", bucket: Away | None = None) -> None:
        self.bucket = bucket or Away()
        self.store = BackupStore(self.bucket)
        self.store.identify(CLUSTER, None)
        self.archived = StoredLog(self.store, CLUSTER)
        self.now = 100.0
        self.wall_ahead_s = 0.0
        self.log_time_base_ms = 0
        self.journal: list[tuple[bytes, int, int]] = [(b"\2", 1, 0)]
        self.applied = 1
        self.term: int | None = 1
        self.held: list[tuple[Callable[[], Any], Callable[[Any], None]]] | None = None
        self.archive = LogShipper(
            self.archived,
            node=name,
            interval_s=1.0,
            lease_s=LEASE_S,
            run=self.run,
            clock=lambda: self.now,
            wall_clock=lambda: WALL_S + self.now + self.wall_ahead_s,
        )

    @property
    def log_time_ms(self) -> int:
        return self.log_time_base_ms + int(self.now * 1000)

    @property
    def wall_ms(self) -> int:
        return int((WALL_S + self.now + self.wall_ahead_s) * 1000)

    def run(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        if self.held is not None:
            self.held.append((job, done))
            return
        try:
            result = job()
        except Exception as error:  # noqa: BLE001 as the real door hands it over
            result = error
        done(result)

    def write(self, count: int, size: int = 10) -> None:
        for _ in range(count):
            index = self.journal[-1][1] + 1
            payload = b"\0" + encode_entry(self.log_time_ms, [b"%d" % index + bytes(size)])
            self.journal.append((payload, index, self.term or 1))
        self.applied = self.journal[-1][1]

    def compact(self, index: int) -> None:
        del self.journal[: index - self.journal[0][1]]

    def pass_time(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.advance()
            self.now += 0.02
        self.advance()

    def advance(self) -> None:
        self.archive.advance(
            Position(self.term, self.journal, self.applied, self.applied * 2, self.log_time_ms)
        )

    def ranges(self, index: int = 1) -> Iterable[Any]:
        stretch = self.store.catalogue(CLUSTER).log[-1]
        return self.archived.walk(stretch, index, self.archived.newest())

    def sent(self, index: int = 1) -> list[Entry]:
        return [
            entry
            for each in self.ranges(index)
            for at, entry in enumerate(each.entries, each.head.first)
            if at > index
        ]

    def times_ms(self) -> dict[int, tuple[int, int]]:
        return {
            index: times
            for each in self.ranges()
            for index, times in enumerate(each.times(), each.head.first)
        }

    def own(self, index: int = 1) -> list[Entry]:
        return [(term, payload) for payload, at, term in self.journal if at > index]


@pytest.fixture
def node() -> Node:
    return Node()


def test_what_is_committed_is_there_within_the_interval(node: Node) -> None:
    for _ in range(5):
        node.write(3)
        node.pass_time(1.1)
        assert node.sent() == node.own()
    status = node.archive.status()
    assert (status.state, status.index, status.lag_entries, status.lag_s) == ("current", node.applied, 0, 0)
    newest = node.archived.newest()
    assert newest is not None
    assert newest.range.head.revision == node.applied * 2


def test_at_most_one_write_an_interval_and_few_for_nothing(node: Node) -> None:
    for _ in range(100):
        node.write(1)
        node.pass_time(0.02)
    assert node.archive.status().ranges <= 3
    node.pass_time(2)
    sent = node.archive.status().ranges
    node.pass_time(60)
    assert node.archive.status().ranges <= sent + 6


def test_a_store_says_up_to_when_nothing_more_was_written(node: Node) -> None:
    node.write(2)
    node.pass_time(60)
    newest = node.archived.newest()
    assert newest is not None
    behind_ms = node.wall_ms - newest.range.head.as_of_ms
    assert LEASE_S * 1000 <= behind_ms <= (LEASE_S + log_shipper.STATEMENT_S + 1) * 1000


def test_a_follower_sends_nothing_and_knows_how_far_the_store_is(node: Node) -> None:
    follower = Node("n2", node.bucket)
    follower.term = None
    node.write(5)
    node.pass_time(2)
    follower.write(5)
    before = dict(node.bucket.objects)
    follower.pass_time(FOLLOWER_POLL_S + 1)
    assert node.bucket.objects == before
    assert follower.archive.status().state == "standby"
    assert follower.archive.archived == node.applied


def test_a_backlog_goes_in_bounded_slices_without_waiting(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_shipper, "SLICE_BYTES_MAX", 1000)
    node.write(100, size=100)
    node.pass_time(0.5)
    assert node.sent() == node.own()
    assert node.archive.status().ranges >= 10


def test_a_store_that_was_away_is_caught_up_from_the_journal(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    node.write(3)
    node.pass_time(2)
    node.bucket.away = True
    with caplog.at_level(logging.ERROR, "raftkv.backup"):
        for _ in range(30):
            node.write(1)
            node.pass_time(1)
    status = node.archive.status()
    assert status.state == "failing"
    assert status.lag_entries == 30
    assert 29 < status.lag_s < 32
    assert 3 <= status.failures <= 12  # further apart each time
    assert "the store is away" in status.error
    assert len([r for r in caplog.records if "log_archive_failed" in r.message]) == 1
    node.bucket.away = False
    node.pass_time(12)
    status = node.archive.status()
    assert (status.state, status.lag_entries, status.gaps, status.error) == ("current", 0, 0, "")
    assert node.sent() == node.own()


def test_a_store_that_is_slow_and_one_that_hangs_are_said(node: Node) -> None:
    node.write(1)
    node.pass_time(1)
    node.held = []
    for _ in range(20):
        node.write(5)
        node.pass_time(1)
    assert len(node.held) == 1
    assert node.archive.status().state == "lagging"
    node.pass_time(HANGING_S - 15)
    status = node.archive.status()
    assert status.state == "failing"
    assert "has not responded for" in status.error


def test_entries_that_were_compacted_first_are_a_gap_and_an_alarm(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    node.write(5)
    node.pass_time(2)
    node.bucket.away = True
    node.write(20)
    node.pass_time(2)
    node.compact(15)
    node.bucket.away = False
    with caplog.at_level(logging.ERROR, "raftkv.backup"):
        node.pass_time(12)
    assert (node.archive.gaps, node.archive.gap) == (1, 15)
    assert any("log_archive_gap" in record.message for record in caplog.records)
    first, second = node.store.catalogue(CLUSTER).log
    assert (first.last, second.first) == (6, 16)
    assert node.sent(15) == node.own(15)


def test_a_store_that_is_full_is_said_once_and_asked_ever_less(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    """It can still be read."""
    node.write(2)
    node.pass_time(2)
    node.bucket.full = True
    node.write(1)
    node.pass_time(1)
    for _ in range(100):
        node.advance()
        assert node.archive.status().state == "failing"
        node.now += 1
    assert node.archive.failures < 20
    assert len([line for line in caplog.messages if "log_archive_failed" in line]) == 1
    node.bucket.full = False
    node.pass_time(11)
    assert node.archive.status().state == "current"
    assert node.sent() == node.own()


def test_an_answer_that_was_lost_makes_neither_a_gap_nor_a_fork(node: Node) -> None:
    node.write(2)
    node.pass_time(2)
    node.bucket.lost_answers = 1
    node.write(2)
    node.pass_time(1)
    node.write(7)
    node.pass_time(5)
    assert node.sent() == node.own()
    assert node.archive.status().state == "current"


def test_the_next_leader_goes_on_where_the_last_one_ended(node: Node) -> None:
    node.write(5)
    node.pass_time(2)
    node.write(4)  # committed by both, and sent by neither yet
    other = Node("n2", node.bucket)
    other.journal, other.now, other.term = list(node.journal), node.now, 2
    other.write(3)
    other.pass_time(2)
    node.pass_time(2)  # does not know that it has been deposed
    assert other.sent() == other.own()
    (stretch,) = other.store.catalogue(CLUSTER).log
    assert stretch.first == 2


def test_a_leader_that_was_a_follower_just_now_sends_within_the_interval(node: Node) -> None:
    follower = Node("n2", node.bucket)
    follower.journal, follower.term = node.journal, None
    node.write(5)
    node.pass_time(2)
    follower.applied = node.applied
    follower.pass_time(0.1)  # it asks what the store has, and would ask again much later
    follower.term = 2
    follower.write(5)
    follower.pass_time(1.1)
    assert follower.sent() == follower.own()


def test_a_new_leader_knows_for_how_long_the_store_has_been_away(node: Node) -> None:
    node.term = None
    node.write(5)
    node.pass_time(1)
    node.bucket.away = True
    node.write(5)
    node.pass_time(100)
    node.term = 2
    node.pass_time(1)
    status = node.archive.status()
    assert status.state == "failing"
    assert 99 < status.lag_s < 103
    node.bucket.away = False
    node.pass_time(12)
    assert node.archive.status().lag_s == 0


def test_a_restored_cluster_begins_at_its_snapshot(node: Node) -> None:
    node.journal = [(b"\1", 40, 7)]
    node.applied = 40
    node.term = 8
    node.write(3)
    node.pass_time(2)
    assert node.sent(40) == node.own(40)


def test_a_log_of_another_history_is_not_gone_on_with(node: Node) -> None:
    node.write(5)
    node.pass_time(2)
    other = Node("n2", node.bucket)
    other.now += 5
    other.write(10)
    other.pass_time(3)
    assert "another cluster runs under the same id" in other.archive.status().error
    assert node.sent() == node.own()


def test_disks_that_were_set_back_are_no_current_backup(node: Node) -> None:
    """What is written now would not be in the store until the log is as long as before."""
    node.write(10)
    node.pass_time(2)
    older = Node("n1", node.bucket)
    older.journal, older.now, older.term = node.journal[:5], node.now, 2
    older.write(2)
    older.pass_time(2)
    assert "older copy" in older.archive.status().error
    assert node.sent() == node.own()


# --- when entries were made ------------------------------------------------------------------------------


def test_times_are_those_of_the_leaders_clock(node: Node) -> None:
    made = {}
    for _ in range(40):
        node.write(1)
        made[node.applied] = node.wall_ms
        node.pass_time(0.1)
    node.pass_time(2)
    for index, (earliest_ms, latest_ms) in node.times_ms().items():
        assert earliest_ms == latest_ms
        assert abs(earliest_ms - made[index]) <= 2


def test_a_clock_that_jumps_is_noted_from_where_it_did(node: Node) -> None:
    made = {}
    for turn in range(30):
        if turn in (10, 20):
            node.wall_ahead_s += -3_600 if turn == 10 else 7_200
        node.write(1)
        made[node.applied] = node.wall_ms
        node.pass_time(0.1)
    node.pass_time(2)
    unsure = 0
    for index, (earliest_ms, latest_ms) in node.times_ms().items():
        assert earliest_ms - 2 <= made[index] <= latest_ms + 2
        unsure += earliest_ms != latest_ms
    assert unsure <= 2


def test_of_a_leader_that_sent_nothing_only_bounds_are_known(node: Node) -> None:
    """Three leaders; the one in the middle, whose clock was 5 s ahead, never reached the store."""
    node.write(5)
    node.pass_time(2)
    node.write(1)
    last_of_first = node.applied
    second = Node("n2", node.bucket)
    second.journal, second.now, second.term = list(node.journal), node.now + 2, 2
    second.log_time_base_ms = -2_000  # log time stands still while nobody leads
    second.wall_ahead_s = 1.0
    second.write(4)
    made_ms = second.wall_ms
    third = Node("n3", node.bucket)
    third.journal, third.now, third.term = list(second.journal), second.now + 2, 3
    third.log_time_base_ms = -4_000
    third.write(4)
    third.pass_time(2)
    assert third.sent() == third.own()
    times = third.times_ms()
    assert times[last_of_first][0] == times[last_of_first][1]
    for index in range(last_of_first + 1, last_of_first + 5):
        earliest_ms, latest_ms = times[index]
        assert earliest_ms <= made_ms <= latest_ms
        assert latest_ms - earliest_ms <= 5_000
    assert times[third.applied][0] == times[third.applied][1]


@pytest.mark.parametrize("moves_s", [(3_600,), (3_600, 7_200)], ids=str)
def test_of_a_leader_whose_clock_moved_a_successor_knows_where_it_was(
    moves_s: tuple[int, ...], node: Node
) -> None:
    """It had appended entries before the clock moved, and sent nothing of them."""
    node.write(5)
    node.pass_time(2)
    node.write(4)
    made_ms = node.wall_ms
    node.applied -= 3
    for ahead_s in moves_s:
        node.wall_ahead_s = ahead_s
        node.pass_time(12)  # it states where the log ends, and its clock
    second = Node("n2", node.bucket)
    second.journal, second.now, second.term = list(node.journal), node.now + 2, 2
    second.log_time_base_ms = -2_000  # log time stands still while nobody leads
    second.write(1)
    second.pass_time(2)
    times = second.times_ms()
    for index in range(node.applied + 1, node.applied + 4):
        earliest_ms, latest_ms = times[index]
        assert earliest_ms - 2 <= made_ms <= latest_ms
