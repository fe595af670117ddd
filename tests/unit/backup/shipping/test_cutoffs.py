"""A cutoff tells another history from a gap, and is recorded only when the evidence is at risk."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv.backup.comparison import StoreContents, compare
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.shipping.backup import Backup
from raftkv.backup.shipping.cutoffs import CUTOFFS_MAX, GRACE_ENTRIES, GRACE_S, Cutoffs, excludes
from raftkv.backup.shipping.position import Mark, Position
from raftkv.backup.shipping.snapshot_shipper import ArchivePolicy
from raftkv.errors import StoreUnavailable
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Put
from raftkv.model import Cutoff, StoreIdentity, StoreList
from raftkv.snapshot.directory import DirectoryStore
from tests.sim.program.store import Store
from tests.unit.leader import run_now
from tests.unit.snapshot_samples import CLUSTER, publish

STORE, MIRROR = StoreIdentity("file:///store", "a" * 32), StoreIdentity("file:///mirror", "b" * 32)


class Node:
    """A cluster of one member. Two of them with the same steps are in the same state, even in memory."""

    def __init__(self, directory: Path, bucket: Store, interval_s: float) -> None:
        self.store, self.interval_s = BackupStore(bucket), interval_s
        self.identity = self.store.identify(CLUSTER, None)
        self.local = DirectoryStore.open(directory)
        self.machine, self.journal = Machine(), [(b"\2", 1, 0)]
        self.now_s, self.term, self.snapshot, self.recorded = 0, 0, None, ()
        self.restart()

    def restart(self) -> None:
        self.term, self.term_start = self.term + 1, self.journal[-1][1] + 1
        self.journal.append((b"\1", self.term_start, self.term))
        self.cutoffs = Cutoffs(lambda: self.now_s)
        self.backup = Backup(
            self.store, CLUSTER, self.local, node="n1", policy=ArchivePolicy(spacing_s=0), lease_s=1,
            interval_s=self.interval_s, run=run_now, cutoffs=self.cutoffs, clock=lambda: self.now_s,
        )  # fmt: skip

    def write(self, count: int, *, step_ms: int = 10, value: bytes = b"v") -> None:
        for _ in range(count):
            index, time_ms, put = (
                self.journal[-1][1] + 1,
                self.machine.log_time_ms + step_ms,
                Put(b"k", value),
            )
            self.journal.append((b"\0" + encode_entry(time_ms, [encode(put)]), index, self.term))
            self.machine.apply(index, time_ms, put)
            self.machine.advance(index)
        self.snapshot = publish(self.local, self.machine, term=self.term, page_records=1000)

    def run(self, seconds: int = 80) -> None:
        for _ in range(seconds):
            self.now_s += 1
            applied, revision = self.journal[-1][1], self.machine.revision
            now = Position(self.term, self.journal, applied, revision, 0, 0, self.term_start, self.recorded)
            self.backup.advance(now, self.snapshot, self.identity)
            self.recorded = self.cutoffs.wanted([self.identity])


@pytest.mark.parametrize("interval_s", [1, 0], ids=["with a log", "snapshots only"])
@pytest.mark.parametrize("rolled_back", ["nothing", "the disk", "the memory too"])
@pytest.mark.parametrize("has_outage", [False, True])
def test_only_a_cluster_without_a_rollback_resumes_after_a_gap(
    tmp_path: Path, interval_s: float, rolled_back: str, has_outage: bool
) -> None:
    bucket = Store(STORE.url)
    node, original = (Node(tmp_path / name, bucket, interval_s) for name in "ab")
    node.write(3)
    node.run()
    if rolled_back != "nothing":
        original.write(3)
        original.restart()
        original.write(20, step_ms=7)
        original.run()
    if rolled_back != "the memory too":
        node.restart()
    before, bucket.reachable = dict(bucket.intact.objects), not has_outage

    for count in (1, 200, 200):
        node.write(count)
        node.run()
        del node.journal[:-1]
        node.restart()
    bucket.reachable = True
    node.run()

    if rolled_back == "nothing":
        assert StoreContents.read(node.store, CLUSTER).catalogue.snapshots[-1].snapshot == node.snapshot.id
        assert (node.recorded, node.backup.status().error) == ((), "")
    else:
        assert bucket.intact.objects == before
        assert (node.backup.status().diverged, node.backup.status().state) == (True, "failing")


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_snapshot_that_a_command_has_saved_in_a_mirror_is_not_joined_to_another_log(
    tmp_path: Path, is_rolled_back: bool
) -> None:
    """A restore compares only terms, which both histories have in common."""
    node = Node(tmp_path / "a", Store(STORE.url), interval_s=1)
    later = Node(tmp_path / "b", Store(STORE.url), interval_s=1)
    later.write(3, value=b"lost")
    node.write(5)
    node.run()
    saved, mirror = later if is_rolled_back else node, BackupStore(Store(MIRROR.url))
    PublishedSnapshots(mirror, CLUSTER).copy(saved.local, saved.snapshot.id)

    with pytest.raises(StoreUnavailable, match="never sent") if is_rolled_back else nullcontext():
        compared = compare(node.store, mirror, CLUSTER, lambda: node.journal[-1][1], node.cutoffs)
        assert compared.copy.last_index == node.snapshot.index


@pytest.mark.parametrize("found", ["its history", "another history", "nothing"])
def test_a_read_before_the_election_spares_a_restarted_cluster_the_cutoff(tmp_path: Path, found: str) -> None:
    bucket = Store(STORE.url)
    node, other = (Node(tmp_path / name, bucket, interval_s=1) for name in "ab")
    node.write(3)
    node.run()
    if found == "another history":
        other.write(5)
        other.restart()
        other.run()
    node.restart()
    bucket.reachable = found != "nothing"
    node.backup.advance(Position(None, node.journal, 1, 0), None, node.identity)
    node.backup.stop()  # The leader's own read takes long.

    for count in (0, GRACE_ENTRIES):
        node.write(count)
        last = node.journal[-1][1]
        now = Position(node.term, node.journal, last, 0, term_start=node.term_start)
        node.backup.advance(now, None, node.identity)

    assert (node.cutoffs.wanted([node.identity]) == ()) == (found == "its history")
    assert not node.backup.is_confirmed


def with_values(directory: Path, bucket: Store, values: list[bytes], *, seals: bool = False) -> Node:
    """The entries' indexes, terms and log times don't depend on the values."""
    node = Node(directory, bucket, interval_s=1)
    for value in values:
        node.write(1, value=value)
        if seals:
            node.run()
    node.snapshot = None
    return node


@pytest.mark.parametrize("first", [b"same", b"other"])
def test_an_equal_last_entry_does_not_confirm_a_store_beyond_its_cutoff(tmp_path: Path, first: bytes) -> None:
    bucket = Store(STORE.url)
    with_values(tmp_path / "a", bucket, [first, b"retried"]).run()
    node = with_values(tmp_path / "b", bucket, [b"same", b"retried", b"later"])
    before = dict(bucket.intact.objects)

    node.run()

    assert node.backup.status().diverged == (first == b"other")
    assert (bucket.intact.objects == before) == (first == b"other")


@pytest.mark.parametrize("seals", [False, True], ids=["in one range", "in several ranges"])
@pytest.mark.parametrize("first", [b"same", b"other"])
def test_an_equal_last_entry_does_not_confirm_a_mirror_beyond_its_cutoff(
    tmp_path: Path, first: bytes, seals: bool
) -> None:
    mirrored = with_values(tmp_path / "a", Store(MIRROR.url), [first, b"retried"], seals=seals)
    node = with_values(tmp_path / "b", Store(STORE.url), [b"same", b"retried", b"later"], seals=seals)
    mirrored.run()
    node.run()

    with pytest.raises(StoreUnavailable, match="never sent") if first == b"other" else nullcontext():
        compared = compare(node.store, mirrored.store, CLUSTER, lambda: node.journal[-1][1], node.cutoffs)
        assert compared.origin.log_end == compared.copy.log_end + 1


def position(applied: int = 10, cutoffs: tuple[Cutoff, ...] = ()) -> Position:
    """Term 2 begins at entry 10. The log time of an entry is 100 times its index."""
    journal = [(b"\0" + encode_entry(100 * at, []), at, 1 + (at >= 10)) for at in range(4, applied + 1)]
    return Position(2, journal, applied, 0, term_start=10, cutoffs=cutoffs)


def elected(now: Position) -> Cutoffs:
    cutoffs = Cutoffs(lambda: 0)
    cutoffs.observe(now)
    return cutoffs


@pytest.mark.parametrize(
    ("end", "is_excluded"),
    [
        (None, False),
        (Mark(2, 1, 200), False),
        (Mark(9, 1, 900), False),
        (Mark(9, 1, 0), False),
        (Mark(9, 1, 901), True),
        (Mark(7, 2, 700), True),
        (Mark(10, 2, 1000), True),
    ],
)
def test_a_cutoff_excludes_later_entries_and_different_recent_ones(end, is_excluded: bool) -> None:
    assert excludes(elected(position()).of(STORE), end) == is_excluded


@pytest.mark.parametrize("cause", ["none", "a failure", "a hung store", "writes after a restart"])
def test_an_election_records_cutoffs_only_for_a_cause(cause: str) -> None:
    now_s = 0.0
    cutoffs = Cutoffs(lambda: now_s)
    cutoffs.observe(position(10 + GRACE_ENTRIES - (cause != "writes after a restart")))
    if cause == "a failure":
        cutoffs.doubt(STORE)
    now_s = GRACE_S if cause == "a hung store" else GRACE_S / 2

    wanted = [(each.store, each.index) for each in cutoffs.wanted([STORE, MIRROR])]

    assert wanted == ([] if cause == "none" else [(STORE, 10), (MIRROR, 10)])


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("follows_restart", [False, True])
def test_only_a_mirror_gets_its_cutoff_immediately_after_a_restart(
    follows_restart: bool, is_listed: bool
) -> None:
    stores = StoreList(STORE, (MIRROR,) if is_listed else ())
    mirror = MIRROR if is_listed else StoreIdentity(MIRROR.url, "")
    term_start = 10 + GRACE_ENTRIES + (not follows_restart)
    cutoffs = elected(replace(position(), term=None, stores=stores))
    cutoffs.observe(replace(position(term_start), term_start=term_start, stores=stores))

    wanted = [(each.store, each.index) for each in cutoffs.wanted([STORE, mirror])]

    assert wanted == ([(mirror, term_start)] if follows_restart else [])
    cutoffs.confirm(STORE, 9)
    assert cutoffs.admit(STORE, term_start)


def test_nothing_is_sent_until_the_removal_of_the_record_is_committed() -> None:
    cutoffs = elected(position(cutoffs=(Cutoff(STORE, 5),)))
    assert cutoffs.wanted([STORE]) == (Cutoff(STORE, 5),)

    cutoffs.confirm(STORE, 4)
    assert (cutoffs.wanted([STORE]), cutoffs.admit(STORE, 10)) == ((), False)

    cutoffs.observe(position())
    assert cutoffs.admit(STORE, 10)


def test_a_store_that_is_left_keeps_a_cutoff_after_its_last_upload() -> None:
    cutoffs = elected(position(20))
    cutoffs.confirm(STORE, 9)
    assert cutoffs.admit(STORE, 20)

    assert cutoffs.wanted([], left=[STORE]) == (Cutoff(STORE, 21),)
    assert not cutoffs.admit(STORE, 21)


def test_the_cutoff_of_a_url_passes_to_the_store_that_is_found_there() -> None:
    named = StoreIdentity(MIRROR.url, "")
    cutoffs = elected(position(cutoffs=(Cutoff(named, 5),)))
    assert cutoffs.wanted([MIRROR, named]) == (Cutoff(MIRROR, 5),)


def test_the_cutoff_of_a_url_does_not_hold_for_a_listed_store_with_two_urls() -> None:
    alias = StoreIdentity("file:///alias", STORE.id)
    now = position(cutoffs=(Cutoff(StoreIdentity(alias.url, ""), 5),))
    cutoffs = elected(replace(now, stores=StoreList(STORE)))
    assert not excludes(cutoffs.of(alias), Mark(9, 1, 900))

    cutoffs.confirm(alias, 9)
    assert cutoffs.admit(alias, 10)


def test_the_cutoff_of_a_store_in_use_is_never_forgotten() -> None:
    left = [Cutoff(StoreIdentity(f"file:///{at}", str(at)), 3 + at) for at in range(CUTOFFS_MAX)]
    cutoffs = elected(position(cutoffs=(Cutoff(STORE, 2), *left)))
    assert set(cutoffs.wanted([STORE])) == {Cutoff(STORE, 2), *left[1:]}
