"""Startup reconciles the journal with the newest snapshot, or fails.

See docs/internals/pysyncobj.md, rows 3 and 5.
"""

from __future__ import annotations

import random
from contextlib import closing
from itertools import pairwise, product
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv.errors import JournalDamaged, JournalLocked, RaftkvError, ReleaseTooOld, SnapshotDamaged
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Put
from raftkv.model import Member, Membership
from raftkv.node import data_directory, startup
from raftkv.node.data_directory import DataDirectory
from raftkv.node.peers.identity import adopt
from raftkv.node.rollback_detection import Witness
from raftkv.node.salvage import read_salvaged
from raftkv.node.startup import bootstrap, open_state, reconcile_log, sync
from raftkv.raft.engine_setup import InitialState
from raftkv.raft.membership import encode_membership
from raftkv.raft.messages import NO_OP
from raftkv.raft.protocol import PROTOCOL
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.store import SnapshotWriter, write_snapshot
from tests.sim.disk import MemoryDisk
from tests.unit.core_bench import StockNode, membership_of

MEMBERSHIP = Membership("c" * 32, (Member("n1", "h:1", "http://h:2"),), (("n1", "1" * 32),))


class Disks:
    """A node's two directories, with helpers that write the states that a crash may leave."""

    def __init__(self) -> None:
        self.journal = MemoryDisk(random.Random(1))
        self.snapshots = MemoryDisk(random.Random(2))

    def store(self) -> DirectoryStore:
        return DirectoryStore(self.snapshots)

    def write_log(self, *terms: int) -> None:
        """Writes entry 1, followed by entries 2, 3, … with the given terms."""
        wal = Wal.open(self.journal)
        bootstrap(wal, MEMBERSHIP)
        for index, term in enumerate(terms, 2):
            wal.set_hard_state(term, "n1")
            wal.add(b"\x01", index, term)
        sync(wal)
        wal.close()

    def compact(self, index: int, term: int) -> None:
        wal = Wal.open(self.journal)
        wal.compact(index, term)
        sync(wal)
        wal.close()

    def write_snapshot(self, index: int, term: int) -> None:
        machine = Machine()
        machine.apply(index, 0, Put(b"key", b"%d" % index))
        image = machine.image()
        store = self.store()
        writer = SnapshotWriter(
            store, cluster=MEMBERSHIP.cluster, index=index, term=term, membership=MEMBERSHIP, image=image
        )
        while page := image.next_page():
            writer.write(page)
        writer.commit()

    def open(self) -> InitialState:
        return open_state(self.journal, self.store)


@pytest.fixture
def disks() -> Disks:
    return Disks()


def log_of(opened: InitialState) -> list[tuple[int, int]]:
    return [(index, term) for _, index, term in opened.wal[:]]


def test_log_that_contains_the_snapshot_entry_is_kept(
    disks: Disks, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Row 3: a crash between renaming the snapshot and trimming the log.

    Stock PySyncObj clears its journal because the first two entries are not the snapshot's, and loses
    acknowledged writes after the snapshot.
    """
    dump = tmp_path / "dump"
    dump.touch()
    stock = StockNode(
        monkeypatch,
        fullDumpFile=str(dump),
        serializer=lambda *_: None,
        deserializer=lambda _: ((b"\x01", 50, 1), (b"\x01", 49, 1), set()),
    )
    for index in range(2, 101):
        stock.get("raftLog").add(b"\x01", index, 1)
    stock.tick()
    assert [index for _, index, _ in stock.log] == [49, 50], "stock has thrown away 51 to 100"

    disks.write_log(*[1] * 99)
    disks.write_snapshot(50, 1)
    opened = disks.open()
    assert log_of(opened)[-1] == (100, 1)
    assert opened.snapshot is not None
    assert opened.machine.get(b"key") is not None


def test_log_that_ends_before_the_snapshot_is_discarded(disks: Disks) -> None:
    """A snapshot installation was interrupted before the journal was reset."""
    disks.write_log(1, 1)
    disks.write_snapshot(9, 4)
    opened = disks.open()
    assert log_of(opened) == [(9, 4)]
    assert opened.wal.term == 4
    assert opened.membership == MEMBERSHIP


def test_log_that_conflicts_with_the_snapshot_is_discarded(disks: Disks) -> None:
    """Keeping the suffix of an overwritten history would lower the last term and grant wrong votes."""
    disks.write_log(1, 1, 1, 1, 1)
    disks.write_snapshot(4, 3)
    assert log_of(disks.open()) == [(4, 3)]


def test_gap_between_snapshot_and_log_is_rejected(disks: Disks) -> None:
    disks.write_log(*[1] * 20)
    disks.compact(10, 1)
    disks.write_snapshot(5, 1)
    with pytest.raises(JournalDamaged, match=r"starts at index 10.*ends at 5.*re-admit"):
        disks.open()


def test_compacted_log_without_its_snapshot_is_rejected(disks: Disks) -> None:
    disks.write_log(*[1] * 20)
    disks.compact(10, 1)
    with pytest.raises(JournalDamaged, match="no snapshot of the earlier entries"):
        disks.open()


def test_snapshot_without_any_journal_is_rejected(disks: Disks) -> None:
    """The votes were lost with the journal, so the node could vote twice in one term."""
    disks.write_snapshot(5, 1)
    with pytest.raises(JournalDamaged, match=r"no journal.*re-admit"):
        disks.open()


def test_unreadable_snapshot_aborts_startup(
    disks: Disks, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Row 5: stock PySyncObj logs the error, continues, and may be elected with an empty state."""
    dump = tmp_path / "dump"
    dump.write_bytes(b"damaged")
    stock = StockNode(monkeypatch, fullDumpFile=str(dump))
    stock.get("raftLog").add(b"\x01", 2, 1)
    stock.lead()
    assert stock.node._isLeader()

    disks.write_log(1, 1, 1)
    disks.write_snapshot(3, 1)
    [chunk] = [name for name in disks.snapshots.names() if name.endswith(".chunk")]
    damaged = bytearray(disks.snapshots.read(chunk))
    damaged[len(damaged) // 2] ^= 1
    disks.snapshots.unlink(chunk)
    file = disks.snapshots.create(chunk)
    file.write(0, bytes(damaged))
    file.sync()
    disks.snapshots.sync_directory()
    with pytest.raises(SnapshotDamaged, match=chunk):
        disks.open()


def test_verdict_on_every_small_log() -> None:
    """A kept log contains the snapshot's (index, term). A log that starts above it is refused."""
    for first, length in product(range(1, 5), range(1, 5)):
        for terms in product(range(1, 4), repeat=length):
            if any(later < earlier for earlier, later in pairwise(terms)):
                continue
            log = [(first + number, term) for number, term in enumerate(terms)]
            for index, term in product(range(1, 10), range(1, 4)):
                verdict = reconcile_log(log, index, term)
                assert (verdict == "keep") == ((index, term) in log)
                assert (verdict == "refuse") == (first > index)
    assert reconcile_log([], 3, 1) == "refuse"


def test_founding_entry_is_written_once(disks: Disks) -> None:
    disks.write_log()
    disks.write_log()
    opened = disks.open()
    assert log_of(opened) == [(1, 0)]
    assert opened.membership == MEMBERSHIP


def test_a_second_process_does_not_touch_the_files_of_the_first(tmp_path: Path) -> None:
    """Startup removes unfinished snapshots, and the first process may be writing one."""

    def start() -> DataDirectory:
        return DataDirectory.open(tmp_path, "n1", NOT_ENCRYPTED, None)

    running = start()
    name = "0000000000000009-00000001-r9-20260102T030405.678Z-cccccccc"
    running.opened.store.begin(name).write_chunk(0, b"half")
    for _ in range(2):
        with pytest.raises(JournalLocked):
            start()
        assert running.opened.store.read_chunk(name, 0) == b"half"
    running.opened.wal.close()


def test_a_vote_does_not_carry_over_into_the_later_term_of_a_snapshot(disks: Disks) -> None:
    """PySyncObj would take the term from the log's last entry, and keep the vote of the journal's term."""
    disks.write_log(1, 1)
    disks.write_snapshot(9, 5)
    disks.open().wal.close()
    wal = Wal.open(disks.journal)
    assert (wal.term, wal.voted_for) == (5, None)


def test_a_snapshot_at_startup_has_the_latest_term_and_membership(tmp_path) -> None:
    one, two = membership_of(("n1",)), membership_of(("n1",), ("n2",))
    entries = []
    with closing(DirectoryStore.open(tmp_path)) as store:
        for index, (payload, expected) in enumerate(
            ((encode_membership(one), one), (encode_membership(two), two), (NO_OP, two)), 1
        ):
            entries.append((payload, index, 10 + index))
            checkpoint = startup.Checkpoint(lambda: store, 0, "journal")
            checkpoint.apply(entries)
            checkpoint.commit()
            written = store.list()[-1]
            assert (written.index, written.term, written.membership) == (index, 10 + index, expected)


@pytest.mark.parametrize(
    ("payload", "index", "error"),
    [
        (NO_OP, 1, JournalDamaged),
        (NO_OP, 2, JournalDamaged),
        (encode_membership(MEMBERSHIP)[:-1], 1, JournalDamaged),
        (encode_membership(membership_of(("n1",), level=PROTOCOL + 1)), 1, ReleaseTooOld),
    ],
    ids=["no founding", "gap", "unreadable", "newer release"],
)
def test_a_long_journal_is_refused_for_the_same_reasons_as_a_short_one(payload, index, error) -> None:
    disk, store = MemoryDisk(random.Random(1)), DirectoryStore(MemoryDisk(random.Random(2)))
    wal = Wal.open(disk)
    if index == 1:
        wal.add(payload, index, 0)
    else:
        wal.reset(index, 0, payload)
    sync(wal)
    wal.close()
    with pytest.raises(error):
        startup.open_state(disk, lambda: store)
    with pytest.raises(error):
        startup.Checkpoint(lambda: store, 0, "journal").apply([(payload, index, 0)])


def add_snapshot(directory: Path, index: int, membership: Membership = MEMBERSHIP) -> None:
    machine = Machine()
    machine.apply(index, 0, Put(b"key", b"value"))
    with closing(DirectoryStore.open(directory / "snapshots")) as store:
        write_snapshot(store, machine, 1, membership)


def files_in(directory: Path) -> dict[Path, bytes]:
    """Leaves out empty files, such as the lock."""
    paths = (*directory.glob("journal/*"), *directory.glob("snapshots/*"))
    return {path: data for path in paths if (data := path.read_bytes())}


def remove(directory: Path, pattern: str) -> None:
    for path in directory.glob(pattern):
        path.unlink()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Has a snapshot at index 5, the log from there to index 9, and a chunk that a crash has left."""
    adopt(tmp_path, "n1", MEMBERSHIP)
    add_snapshot(tmp_path, 7)
    remove(tmp_path, "snapshots/*.manifest")
    add_snapshot(tmp_path, 5)
    with closing(Wal.open(OsDisk(tmp_path / "journal"))) as wal:
        wal.set_hard_state(1, "n1")
        wal.reset(5, 1, NO_OP)
        for index in range(6, 10):
            wal.add(NO_OP, index, 1)
        wal.set_commit_hint(8)
        sync(wal)
    return tmp_path


@pytest.mark.parametrize("log_bytes_kept", [0, 1 << 20])
@pytest.mark.parametrize(
    "fault",
    ["snapshots/*.manifest", "snapshots/*.chunk", "journal/*", "other cluster", "newer release", "outdated"],
)
def test_a_refused_start_changes_no_file(directory: Path, monkeypatch, fault: str, log_bytes_kept) -> None:
    match fault:
        case "other cluster":
            add_snapshot(directory, 50, replace(MEMBERSHIP, cluster="d" * 32))
        case "newer release":
            add_snapshot(directory, 50, replace(MEMBERSHIP, level=PROTOCOL + 1))
        case "outdated":
            witness = Witness(MEMBERSHIP.cluster, {"1" * 32: 10, "2" * 32: 10})
            monkeypatch.setattr(data_directory, "load_witness", lambda *_: witness)
        case _:
            remove(directory, fault)
    before = files_in(directory)

    with pytest.raises(RaftkvError):
        DataDirectory.open(directory, "n1", DiskKeys((b"k" * 32,), encrypts=True), None, log_bytes_kept)

    assert files_in(directory) == before


@pytest.mark.parametrize("log_bytes_kept", [0, 1 << 20])
def test_a_successful_start_removes_unfinished_snapshots(directory: Path, log_bytes_kept: int) -> None:
    (unfinished,) = directory.glob("snapshots/*0007-*.chunk")

    with closing(DataDirectory.open(directory, "n1", NOT_ENCRYPTED, None, log_bytes_kept)) as disk:
        assert (log_of(disk.opened)[-1], unfinished.exists()) == ((9, 1), False)


def test_a_recovery_that_rejects_a_disk_changes_no_file(directory: Path) -> None:
    remove(directory, "snapshots/*.manifest")
    before = files_in(directory)

    with pytest.raises(JournalDamaged):
        read_salvaged(directory)

    assert files_in(directory) == before
