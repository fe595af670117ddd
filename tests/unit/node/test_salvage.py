"""Salvage takes a disk's whole log, by the same rules as a start, and changes nothing."""

from __future__ import annotations

import tracemalloc
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv.errors import BadRequest, JournalDamaged, JournalLocked
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Put
from raftkv.model import StoreIdentity
from raftkv.node.salvage import read_salvaged
from raftkv.node.startup import LOG_BYTES_KEPT, bootstrap, sync
from raftkv.raft.membership import encode_membership
from raftkv.raft.messages import COMMANDS
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.store import write_snapshot
from tests.unit.core_bench import membership_of
from tests.unit.snapshot_samples import publish


def open_journal(directory: Path) -> closing[Wal]:
    return closing(Wal.open(OsDisk(directory / "journal"), 4096))


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Has entries 2 to 4 of term 1. Only the first is known to be committed."""
    with open_journal(tmp_path) as wal:
        bootstrap(wal, membership_of(("n1",)))
        wal.set_hard_state(5, None)
        for index in (2, 3, 4):
            wal.add(encode_entry(0, [encode(Put(b"a", b"%d" % index))], COMMANDS), index, 1)
        wal.set_commit_hint(2)
        sync(wal)
    return tmp_path


def test_uncommitted_entries_are_salvaged_and_the_journal_is_only_read(directory: Path) -> None:
    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (directory / "journal").iterdir()}

    before, salvaged = files(), read_salvaged(directory)
    # The log ends at term 1 and index 4, but is known to be committed only up to index 2.
    assert (salvaged.last, salvaged.committed, salvaged.recovered.term) == ((1, 4), 2, 5)
    assert (salvaged.recovered.machine.get(b"a").value, files()) == (b"4", before)


@pytest.mark.parametrize(("term", "last", "value"), [(1, (1, 4), b"4"), (2, (2, 3), b"snapshot")])
def test_entries_that_a_snapshot_has_superseded_are_not_salvaged(directory: Path, term, last, value) -> None:
    machine = Machine()
    machine.apply(3, 0, Put(b"a", b"snapshot"))
    with closing(DirectoryStore.open(directory / "snapshots")) as store:
        publish(store, machine, term=term, page_records=100)
    salvaged = read_salvaged(directory)
    assert (salvaged.last, salvaged.committed, salvaged.recovered.machine.get(b"a").value) == (last, 3, value)


def test_a_disk_that_is_in_use_incomplete_or_foreign_is_refused(directory: Path) -> None:
    with open_journal(directory) as wal:
        with pytest.raises(JournalLocked):
            read_salvaged(directory)
        wal.compact(2, 1)
        sync(wal)
    with pytest.raises(JournalDamaged, match="entries between are missing"):
        read_salvaged(directory)
    with pytest.raises(BadRequest, match="contains no journal"):
        read_salvaged(directory / "journal")


def append(directory: Path, *payloads: bytes) -> None:
    with open_journal(directory) as wal:
        for index, payload in enumerate(payloads, 5):
            wal.add(payload, index, 5)
        sync(wal)


def test_the_latest_membership_of_the_log_describes_the_salvaged_cluster(directory: Path) -> None:
    latest = replace(membership_of(("n1", "n2"), ("n3",), level=7), store=StoreIdentity("/store", "1"))
    append(directory, encode_membership(membership_of(("n1", "n4"))), encode_membership(latest))
    salvaged = read_salvaged(directory)
    assert (salvaged.last, salvaged.recovered.source.voters, salvaged.stores) == (
        (5, 6),
        ("n1", "n2"),
        latest.stores,
    )
    recovered = salvaged.recovered
    assert (recovered.source.level, recovered.source.members, recovered.entries) == (7, latest.members, 5)


def test_an_unreadable_entry_is_not_skipped(directory: Path) -> None:
    append(directory, COMMANDS + b"\xff")
    with pytest.raises(JournalDamaged, match="entry 5"):
        read_salvaged(directory)


def test_a_node_that_never_joined_has_nothing_to_salvage(tmp_path: Path) -> None:
    with open_journal(tmp_path):
        pass
    with pytest.raises(BadRequest):
        read_salvaged(tmp_path)


@pytest.mark.parametrize("snapshot_index", [None, 20, 100])
def test_a_long_log_is_not_held_in_memory(directory: Path, snapshot_index: int | None) -> None:
    value, last = bytes(LOG_BYTES_KEPT // 16), 100
    latest = membership_of(("n1", "n2"))
    with open_journal(directory) as wal:
        wal.add(encode_membership(latest), 5, 5)
        for index in range(6, last + 1):
            wal.add(encode_entry(0, [encode(Put(b"a", b"%d%b" % (index, value)))], COMMANDS), index, 5)
            wal.set_commit_hint(index - 1)
            sync(wal)
    if snapshot_index is not None:
        machine = Machine()
        machine.apply(snapshot_index, 0, Put(b"a", b"%d%b" % (snapshot_index, value)))
        with closing(DirectoryStore.open(directory / "snapshots")) as store:
            write_snapshot(store, machine, 5, latest)
    tracemalloc.start()
    try:
        salvaged = read_salvaged(directory)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < last * len(value) / 2
    assert (salvaged.last, salvaged.recovered.source.voters) == ((5, last), ("n1", "n2"))
    assert salvaged.recovered.machine.get(b"a").value == b"%d%b" % (last, value)
