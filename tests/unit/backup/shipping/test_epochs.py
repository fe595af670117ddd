"""The list of epochs tells another history from a gap, however much the journal has dropped."""

from __future__ import annotations

import asyncio
import os
import struct
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.comparison import StoreContents, compare
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.older.cutoffs import OldCutoffs
from raftkv.backup.reading.recovery import BackupHistory, Target
from raftkv.backup.reading.replay import apply_entry
from raftkv.backup.shipping.backup import Backup
from raftkv.backup.shipping.epochs import RECURRENCE_S, Ancestry
from raftkv.backup.shipping.position import Position
from raftkv.backup.shipping.snapshot_shipper import ArchivePolicy
from raftkv.errors import BadRequest, StoreUnavailable
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.machine import Machine
from raftkv.kv.operations import CreateToken, Put, RevokeToken
from raftkv.model import Cutoff, StoreIdentity
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.system.clock import deadline_in
from raftkv.system.futures import callback_for
from tests.contract.tokens import make_token
from tests.sim.program.store import Store
from tests.support.waiting import HANG_S, until
from tests.unit.cluster.commands.running import run
from tests.unit.leader import run_now
from tests.unit.node.starting import UNREACHABLE, started
from tests.unit.snapshot_samples import CLUSTER, publish

EPOCHS_MAX = "raftkv.kv.machine.EPOCHS_MAX"

either_kind = pytest.mark.parametrize("interval_s", [1, 0], ids=["with a log", "snapshots only"])


class Node:
    """A cluster of one member. Two of them are in the same state, even in memory, until an epoch begins."""

    def __init__(self, directory: Path, bucket: Store, interval_s: float = 1, *, level: int = 13) -> None:
        self.store, self.interval_s, self.level = BackupStore(bucket), interval_s, level
        self.identity = self.store.identify(CLUSTER, None)
        self.local = DirectoryStore.open(directory)
        self.machine, self.journal = Machine(), [(b"\2", 1, 0)]
        self.now_s, self.term, self.snapshot, self.cutoffs = 0, 0, None, ()
        self.restart(epoch=b"first")

    def append(self, payload: bytes) -> None:
        self.journal.append((payload, index := self.journal[-1][1] + 1, self.term))
        apply_entry(self.machine, index, payload)

    def restart(self, epoch: bytes = b"") -> None:
        self.term, self.ancestry = self.term + 1, Ancestry(lambda: self.now_s)
        self.append(b"\1" + (epoch or os.urandom(8)) if self.level >= 13 else b"\1")
        self.backup = Backup(
            self.store, CLUSTER, self.local, node="n1", policy=ArchivePolicy(spacing_s=0), lease_s=1,
            interval_s=self.interval_s, run=run_now, ancestry=self.ancestry, clock=lambda: self.now_s,
        )  # fmt: skip

    def write(self, count: int, *, step_ms: int = 10) -> None:
        for _ in range(count):
            self.append(b"\0" + encode_entry(self.machine.log_time_ms + step_ms, [encode(Put(b"k", b"v"))]))
        self.snapshot = publish(self.local, self.machine, term=self.term, page_records=1000, level=self.level)

    def run(self, seconds: int = 80) -> None:
        for _ in range(seconds):
            self.now_s += 1
            machine = self.machine
            position = self.term, self.journal, machine.applied_index, machine.revision
            now = Position(*position, epochs=machine.epochs, cutoffs=self.cutoffs)
            if self.backup.advance(now, self.snapshot, self.identity) and self.backup.snapshot_is_urgent:
                self.write(0)
            self.cutoffs = tuple(set(self.cutoffs) - self.ancestry.cutoffs.obsolete)
            if self.level >= 13 and self.ancestry.needs_new_epoch:
                self.append(b"\1" + os.urandom(8))

    def outgrow(self) -> None:
        for count in (1, 200, 200):
            self.write(count)
            self.run()
            del self.journal[:-1]
            self.restart()

    def save(self, store: BackupStore) -> None:
        """Acts like `backup create DIRECTORY`."""
        PublishedSnapshots(store, CLUSTER).copy(self.local, self.snapshot.id)

    @property
    def has_resumed(self) -> bool:
        self.write(1)
        self.run()
        newest = StoreContents.read(self.store, CLUSTER).catalogue.snapshots[-1].snapshot
        assert self.backup.status().diverged == (newest != self.snapshot.id)
        return newest == self.snapshot.id


@either_kind
@pytest.mark.parametrize("rolled_back", ["nothing", "the disk", "the memory too"])
@pytest.mark.parametrize("later_terms", [0, 1])
@pytest.mark.parametrize("has_outage", [False, True])
def test_only_a_cluster_without_a_rollback_resumes_after_a_gap(
    tmp_path: Path, interval_s: float, rolled_back: str, later_terms: int, has_outage: bool
) -> None:
    bucket = Store("file:///store")
    node, original = (Node(tmp_path / name, bucket, interval_s) for name in "ab")
    node.write(3)
    node.run()
    if rolled_back != "nothing":
        original.write(3)
        for _ in range(later_terms):
            original.restart()
        original.write(20, step_ms=7)
        original.run()
    if rolled_back != "the memory too":
        node.restart()
    before, bucket.reachable = dict(bucket.intact.objects), not has_outage

    node.outgrow()
    bucket.reachable = True

    assert node.has_resumed == (rolled_back == "nothing") == (bucket.intact.objects != before)


@either_kind
@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_saved_snapshot_changes_no_verdict(tmp_path: Path, interval_s: float, is_rolled_back: bool) -> None:
    bucket = Store("file:///store")
    node, original = (Node(tmp_path / name, bucket, interval_s) for name in "ab")
    writer = original if is_rolled_back else node
    writer.write(3)
    writer.run()
    node.restart()
    node.write(30)
    node.save(node.store)
    del node.journal[:-1]

    assert node.has_resumed != is_rolled_back


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_saved_snapshot_is_not_joined_to_another_log(tmp_path: Path, is_rolled_back: bool) -> None:
    """Both histories have the same terms."""
    node, later = (Node(tmp_path / name, Store("file:///store")) for name in "ab")
    for each in (node, later):
        each.restart()
        each.write(3)
    saved, mirror = later if is_rolled_back else node, BackupStore(Store("file:///mirror"))
    saved.save(mirror)
    node.snapshot, snapshot = None, saved.snapshot
    node.append(b"\0" + encode_entry(99, [encode(Put(b"k", b"w"))]))
    node.run()

    with pytest.raises(StoreUnavailable, match="not in this") if is_rolled_back else nullcontext():
        compare(node.store, mirror, CLUSTER, lambda: node.machine.applied_index, node.ancestry)
    PublishedSnapshots(node.store, CLUSTER).copy(saved.local, snapshot.id)
    restored = BackupHistory(node.store, CLUSTER).state(Target(to_index=node.machine.applied_index))
    assert restored.machine.state_hash == node.machine.state_hash
    assert (restored.snapshot is None, restored.damage) == (is_rolled_back, ())


@pytest.mark.parametrize("writes", [1, 30], ids=["behind the log", "ahead of it"])
@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_restore_does_not_choose_between_the_log_and_a_saved_snapshot(
    tmp_path: Path, writes: int, is_rolled_back: bool
) -> None:
    bucket = Store("file:///store")
    node, original = (Node(tmp_path / name, bucket) for name in "ab")
    writer = original if is_rolled_back else node
    writer.write(10)
    writer.snapshot = None
    writer.run(3)
    node.restart()
    node.write(writes)
    node.save(node.store)

    backups = BackupHistory(node.store, CLUSTER)

    with pytest.raises(BadRequest, match="2 histories") if is_rolled_back else nullcontext():
        backups.state(Target())
    hashes = {backups.state(backups.target_of(each)).machine.state_hash for each in backups.histories}
    assert hashes == {node.machine.state_hash, writer.machine.state_hash}


@pytest.mark.parametrize("writes", [1, 30], ids=["behind the log", "ahead of it"])
def test_a_restore_takes_no_tokens_from_the_other_history(tmp_path: Path, writes: int) -> None:
    bucket = Store("file:///store")
    node, original = (Node(tmp_path / name, bucket) for name in "ab")
    first, second = (make_token(("admin", b"")).record for _ in range(2))
    for each in (node, original):
        each.append(b"\0" + encode_entry(1, [encode(CreateToken(first)), encode(CreateToken(second))]))
    shared = node.machine.applied_index
    node.restart()
    for each, token in ((original, first), (node, second)):
        each.append(b"\0" + encode_entry(2, [encode(RevokeToken(token.id))]))
    original.write(10)
    original.snapshot = None
    original.run(3)
    node.write(writes)
    node.save(node.store)

    def valid(tokens):
        return {each.id for each in tokens}

    history = BackupHistory(node.store, CLUSTER)
    for index, expected in ((shared, set()), (original.machine.applied_index, {second.id})):
        assert valid(history.recover(Target(to_index=index)).machine.tokens) == expected
    assert valid(history.recover(Target(snapshot=node.snapshot.id)).machine.tokens) == {first.id}
    assert valid(history.newest_tokens(node.snapshot).table()) == {first.id}


@pytest.mark.parametrize(("writes", "restores_later"), [(1, True), (20, True), (20, False)])
def test_each_history_in_a_directory_has_its_own_tokens(tmp_path, writes, restores_later) -> None:
    bucket, token = Store("file:///copies"), make_token(("admin", b"")).record
    node, original = (Node(tmp_path / name, bucket) for name in "ab")
    node.restart()
    node.append(b"\0" + encode_entry(1, [encode(CreateToken(token))]))
    for day, (each, count) in enumerate(((original, 10), (node, writes))):
        each.local._clock = lambda day=day: 1_700_000_000 + day * 86_400
        each.write(count)
        each.save(node.store)

    target = Target(snapshot=(node if restores_later else original).snapshot.id)
    restored = BackupHistory(node.store, CLUSTER).recover(target)
    assert [each.id for each in restored.machine.tokens] == [token.id] * restores_later


def save_copy(copies: Path, writer: Node, writes: int, day: int) -> str:
    writer.local._clock = lambda: 1_700_000_000 + day * 86_400
    writer.write(writes)
    source = DirectoryBucket(copies.with_name(f"source-{day}"))
    source.prepare()
    writer.save(BackupStore(source))
    return run("backup", "download", "latest", str(copies), f"--from={source.url}").stderr


@pytest.mark.parametrize("level", [12, 13])
def test_a_prune_after_a_rollback_keeps_the_latest_sound_copy(tmp_path: Path, level: int) -> None:
    node, original = (Node(tmp_path / name, Store(f"file:///{name}"), level=level) for name in "ab")
    copies, names = tmp_path / "copies", []
    save_copy(copies, original, 10, day=1)
    node.restart()
    for day in (2, 3, 4):
        save_copy(copies, node, 1, day)
        names.append(node.snapshot.id)
    (chunk,) = copies.rglob(f"*{names[-1]}*.0")
    chunk.write_bytes(chunk.read_bytes()[:-1])

    assert run("snapshot", "prune", "--yes", "--keep=1", f"--from={copies}").exit_code == 0
    assert BackupStore(DirectoryBucket(copies)).catalogue(CLUSTER).snapshots[0].snapshot == names[1]


@pytest.mark.parametrize("level", [12, 13])
@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_directory_of_copies_keeps_and_reports_those_after_a_rollback(
    tmp_path, is_rolled_back, level
) -> None:
    node, original = (Node(tmp_path / name, Store(f"file:///{name}"), level=level) for name in "ab")
    copies = tmp_path / "copies"

    save_copy(copies, original if is_rolled_back else node, 10, day=1)
    node.level = 13
    node.restart()
    assert ("2 histories" in save_copy(copies, node, 1, day=2)) == is_rolled_back
    suspended = tmp_path / "source-1"
    assert run("backup", "download", "latest", str(copies), f"--from={suspended}").exit_code == is_rolled_back
    assert run("snapshot", "prune", "--yes", "--keep=1", f"--from={copies}").exit_code == 0
    kept = BackupStore(DirectoryBucket(copies)).catalogue(CLUSTER).snapshots
    assert (kept[0].snapshot, len(kept)) == (node.snapshot.id, 1 + is_rolled_back)
    assert run("backup", "verify", f"--from={copies}").exit_code == 2 * is_rolled_back


def drop_epochs(store: BackupStore) -> None:
    """Acts like a command of 0.10.0 that rewrites the catalogue."""
    store.change(
        CLUSTER,
        lambda known: replace(known, uploads=tuple(replace(each, epoch="") for each in known.uploads)),
    )


def preceding_entries(*log_times_ms: int) -> bytes:
    return b"".join(struct.pack("<BH", 1, each) for each in log_times_ms)


@either_kind
@pytest.mark.parametrize("named_by", ["id", "url"])
@pytest.mark.parametrize(
    ("index", "fingerprints", "resumes"),
    [
        (5, b"", False),
        (6, b"", True),
        (7, preceding_entries(40, 30), True),
        (7, preceding_entries(40, 31), False),
    ],
)
def test_an_upgrade_keeps_the_verdict_of_a_cutoff(
    tmp_path: Path, interval_s: float, named_by: str, index: int, fingerprints: bytes, resumes: bool
) -> None:
    """The store ends with entry 5, whose log time is 30."""
    bucket = Store("file:///store")
    node = Node(tmp_path, bucket, interval_s, level=12)
    node.write(3)
    node.run()
    store = node.identity if named_by == "id" else StoreIdentity(node.identity.url, "")
    node.level, node.cutoffs, bucket.reachable = 13, (Cutoff(store, index, fingerprints),), False
    node.outgrow()
    bucket.reachable = True
    node.save(node.store)

    assert (node.has_resumed, not node.cutoffs) == (resumes, resumes)


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_snapshot_that_the_own_store_has_too_outweighs_a_cutoff(tmp_path: Path, is_shared: bool) -> None:
    node, former = Node(tmp_path, Store("file:///store"), level=12), BackupStore(Store("file:///former"))
    node.cutoffs = (Cutoff(former.identify(CLUSTER, None), 3),)
    node.run(1)
    node.write(3)
    node.save(former)
    if is_shared:
        node.save(node.store)

    with nullcontext() if is_shared else pytest.raises(StoreUnavailable, match="never sent"):
        compare(node.store, former, CLUSTER, lambda: node.machine.applied_index, node.ancestry)


def test_the_cutoff_for_a_url_is_removed_once_the_listed_store_there_is_written() -> None:
    store, cutoffs = StoreIdentity("file:///store", "id"), OldCutoffs()
    own, other = (Cutoff(StoreIdentity(url, ""), 5) for url in (store.url, "file:///other"))
    cutoffs.observe(Mock(cutoffs=(own, other), stores=Mock(written=[store])))
    assert (cutoffs.admit(store), cutoffs.obsolete) == (True, {own})


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize("level", [12, 13])
def test_a_catalogue_without_epochs_changes_no_verdict(
    tmp_path: Path, is_rolled_back: bool, level: int
) -> None:
    """At level 12, the node is rolled back and upgraded in one step."""
    bucket = Store("file:///store")
    node, original = (Node(tmp_path / name, bucket, 0, level=level) for name in "ab")
    writer = original if is_rolled_back else node
    writer.write(3)
    writer.run()
    drop_epochs(node.store)
    node.level, bucket.reachable = 13, False
    node.restart()
    node.outgrow()
    bucket.reachable = True

    assert node.has_resumed != is_rolled_back


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_snapshot_that_an_older_command_has_saved_changes_no_verdict(
    tmp_path: Path, is_rolled_back: bool
) -> None:
    """That command also drops the list from the manifest."""
    bucket = Store("file:///store")
    node, original = (Node(tmp_path / name, bucket, 0) for name in "ab")
    writer = original if is_rolled_back else node
    writer.write(3)
    writer.run()
    node.restart()
    epochs, node.machine.epochs = node.machine.epochs, ()
    node.write(30)
    node.save(node.store)
    node.machine.epochs = epochs
    drop_epochs(node.store)
    del node.journal[:-1]
    node.restart()

    assert node.has_resumed != is_rolled_back


@either_kind
def test_an_outage_begins_one_epoch_however_long_it_lasts(tmp_path: Path, interval_s: float) -> None:
    bucket = Store("file:///store")
    node = Node(tmp_path, bucket, interval_s)
    for outages in (1, 2):
        bucket.reachable = False
        for _ in range(5):
            node.write(1)
            node.run()
        bucket.reachable = True

        assert node.has_resumed
        assert len(node.machine.epochs) == 1 + outages
        node.now_s += RECURRENCE_S


def test_a_flaky_store_begins_one_epoch(tmp_path: Path) -> None:
    bucket = Store("file:///store")
    node = Node(tmp_path, bucket)
    for second in range(40):
        bucket.reachable = second % 4 != 0
        node.write(1)
        node.run(1)

    assert node.backup.log_status().failures > 2
    assert len(node.machine.epochs) == 2


@either_kind
def test_an_idle_cluster_outlasts_any_number_of_elections(
    tmp_path: Path, monkeypatch, interval_s: float
) -> None:
    monkeypatch.setattr(EPOCHS_MAX, 6)
    node = Node(tmp_path, Store("file:///store"), interval_s)
    node.write(3)
    for _ in range(20):
        node.run(10)
        node.restart()

    assert node.backup.status().uploads == 0
    assert node.has_resumed


def test_a_leader_that_cannot_read_the_store_stops_trusting_it(tmp_path: Path) -> None:
    """The store may be another one when it returns, so nothing may be deleted before the next comparison."""
    bucket = Store("file:///store")
    node = Node(tmp_path, bucket)
    node.write(3)
    node.run()
    assert node.backup.log_shipper.is_confirmed

    bucket.reachable = False
    node.write(1)
    node.run()
    assert not node.backup.log_shipper.is_confirmed

    bucket.reachable = True
    node.run()
    assert node.backup.log_shipper.is_confirmed


@pytest.mark.parametrize(("interval_s", "is_probed"), [(1, False), (0, True)])
def test_snapshots_resume_as_soon_as_the_store_does(
    tmp_path: Path, interval_s: float, is_probed: bool
) -> None:
    bucket = Store("file:///store")
    node = Node(tmp_path, bucket, interval_s)
    bucket.reachable = False
    node.write(3)
    while node.backup.status().failures_in_row < 8:  # The next attempt is a minute away.
        node.run(1)

    bucket.reachable = True
    if is_probed:
        node.backup.on_store_recovered()
    node.run(5 if is_probed else 15)

    assert node.backup.status().id == node.snapshot.id


@pytest.mark.parametrize("elections", [3, 4])
def test_a_store_that_ends_before_the_list_is_left_alone(tmp_path: Path, monkeypatch, elections: int) -> None:
    monkeypatch.setattr(EPOCHS_MAX, 4)
    node = Node(tmp_path, Store("file:///store"))
    node.write(3)
    node.run()
    for _ in range(elections):
        node.restart()
    del node.journal[:-1]

    assert node.has_resumed == (elections == 3)
    assert ("over 3 elections" in node.backup.status().error) == (elections == 4)
    assert "rolled back" not in node.backup.status().error


@pytest.mark.parametrize("is_elected", [False, True])
def test_a_node_that_is_about_to_lead_does_not_read_the_store_twice(tmp_path: Path, is_elected: bool) -> None:
    """With a slow store, that would use up the time for the last upload of a node that stops soon."""
    node = Node(tmp_path, Store("file:///store"))
    now = Position(None, node.journal, node.machine.applied_index, 0, is_elected=is_elected)

    for _ in range(2):
        node.backup.advance(now, None, node.identity)

    assert node.backup.log_shipper.is_confirmed != is_elected


@pytest.mark.parametrize("has_backups", [False, True])
def test_a_journal_that_is_longer_than_the_list_settles_it(
    tmp_path: Path, monkeypatch, has_backups: bool
) -> None:
    monkeypatch.setattr(EPOCHS_MAX, 4)
    node = Node(tmp_path, Store("file:///store"))
    node.write(3)
    node.run(80 * has_backups)
    for _ in range(10):
        node.restart()

    assert node.has_resumed


def test_a_new_store_gets_a_snapshot_whose_epoch_is_still_listed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(EPOCHS_MAX, 4)
    node = Node(tmp_path, Store("file:///store"))
    node.write(3)
    del node.journal[:-1]
    for _ in range(10):
        node.restart()
    node.run()

    assert BackupHistory(node.store, CLUSTER).state(Target()).machine.state_hash == node.machine.state_hash


@pytest.mark.parametrize("has_epochs", [False, True])
def test_a_download_lists_all_epochs_or_none(tmp_path: Path, has_epochs: bool) -> None:
    """A list without its beginning would make earlier copies look like another history."""
    source, copies = DirectoryBucket(tmp_path / "store"), tmp_path / "copies"
    source.prepare()
    node = Node(tmp_path / "node", source)
    node.write(3)
    node.run()
    node.machine.epochs, epochs = node.machine.epochs if has_epochs else (), node.machine.epochs
    node.write(1)
    node.save(node.store)
    node.machine.epochs = epochs
    node.restart()
    node.append(b"\0" + encode_entry(node.machine.log_time_ms, [encode(Put(b"later", b""))]))
    node.run()

    assert run("backup", "download", "latest", str(copies), f"--from={source.url}").exit_code == 0
    downloaded = PublishedSnapshots(BackupStore(DirectoryBucket(copies)), CLUSTER)
    manifest = downloaded.manifest(downloaded.catalogue().snapshots[-1].snapshot)
    assert manifest.index == node.machine.applied_index
    assert (manifest.epochs or ()) == (node.machine.epochs if has_epochs else ())


async def test_a_running_leader_begins_one_epoch_when_its_store_fails(tmp_path: Path) -> None:
    """`Node` above stands in for a leader, whereas this one is real."""
    bucket, settings = Store("file:///store"), {"archive_interval_s": 0.01}

    async def write() -> None:
        done = asyncio.get_running_loop().create_future()
        node.propose_soon([Put(b"k", b"v")], callback_for(done), deadline=deadline_in(HANG_S))
        await done

    async with started(tmp_path, UNREACHABLE[:1], settings=settings, remote=BackupStore(bucket)) as node:
        await node.wait_ready()
        await write()
        await until(lambda: node.status().log_archive.index >= node.machine.applied_index)
        assert len(node.machine.epochs) == 1

        bucket.reachable = False
        await write()
        await until(lambda: node.status().log_archive.failures_in_row > 1)
        await write()  # It is applied after any entry that the first failure has caused.

        assert len(node.machine.epochs) == 2
