"""Recovers the state from one member's disk after a majority of the cluster is permanently lost. Blocks.

The surviving disks may lack committed entries and may hold uncommitted ones, and without a majority the two
can't be told apart. So salvage takes the whole log of the disk with the highest (term, index), as an election
would (Raft §5.4.1). That makes it unsafe. It therefore creates a new cluster (`restore.restore`), which
rejects any member of the old one that returns, and stops it (`succession.py`).

The data directory is only read, except for locking the journal.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from raftkv.backup.reading.recovery import Recovered, Target
from raftkv.backup.reading.replay import apply_entry
from raftkv.errors import BadRequest, JournalDamaged, SnapshotDamaged
from raftkv.kv.machine import Machine
from raftkv.model import BOOTSTRAP_INDEX, Membership, Predecessor, StoreList
from raftkv.node.startup import reconcile_log
from raftkv.raft.membership import decode_membership
from raftkv.raft.messages import MEMBERSHIP
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.opening import read_all
from raftkv.storage.journal.record import INDEX, LogEntry
from raftkv.storage.journal.recovery import is_encrypted
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import load_machine


class LogEnd(NamedTuple):
    """Of two logs, the one with the greater end is more up to date."""

    term: int
    log_index: int


@dataclass(frozen=True, slots=True)
class Salvaged:
    """`last` is the position of the disk's last entry, by which disks are compared. `committed` is a
    lower bound on the commit index. `stores` are the cluster's backup stores according to this disk.
    """

    directory: Path
    last: LogEnd
    committed: int
    recovered: Recovered
    stores: StoreList | None = None
    voters: tuple[str, ...] = ()
    predecessors: tuple[Predecessor, ...] = ()


def read_salvaged(directory: Path, keys: DiskKeys = NOT_ENCRYPTED) -> Salvaged:
    """Returns the state at the end of this disk's log, including uncommitted entries.

    Raises JournalLocked if the node is still running, ConfigError if a key is missing, JournalDamaged,
    SnapshotDamaged or BadRequest.
    """
    if not (directory / "journal").is_dir():
        raise BadRequest(f"{directory} contains no journal: specify a node's data directory (its --data-dir)")
    disk = OsDisk(directory / "journal")
    try:
        disk.lock()
        journal = read_all(disk, keys)
        return _final_state(
            directory,
            keys,
            journal.entries,
            journal.term,
            journal.commit_index,
            encrypted=is_encrypted(disk.names(), disk.read),
        )
    finally:
        disk.close()


def _final_state(
    directory: Path,
    keys: DiskKeys,
    entries: list[LogEntry],
    journal_term: int,
    committed: int,
    *,
    encrypted: bool,
) -> Salvaged:
    """Applies the whole log to the newest snapshot."""
    manifest, machine = _newest_snapshot(directory, keys)
    start = machine.applied_index
    later = _entries_after(start, manifest, entries, directory)
    term = 0 if manifest is None else manifest.term
    membership = _founding(entries, directory) if manifest is None else manifest.membership
    for payload, index, entry_term in later:
        try:
            apply_entry(machine, index, payload)
        except ValueError as error:
            raise SnapshotDamaged(f"entry {index} of {directory} can't be read: {error}") from error
        if payload[:1] == MEMBERSHIP:
            membership = decode_membership(payload)
        term = entry_term
    protections = replace(
        membership.protections, has_backups=membership.has_backups, encrypts_disks=encrypted
    )
    recovered = Recovered(
        machine=machine,
        term=max(term, journal_term),
        cluster=membership.cluster,
        snapshot=manifest,
        entries=len(later),
        ranges=0,  # This and the next two describe a restore from a backup store.
        time_ms=0,
        target=Target(),
        source_level=membership.level,
        source_members=membership.members,
        source_protections=protections,
    )
    return Salvaged(
        directory,
        last=LogEnd(term, machine.applied_index),
        committed=max(committed, start),
        recovered=recovered,
        stores=membership.stores,
        voters=membership.voters,
        predecessors=membership.predecessors,
    )


def _newest_snapshot(directory: Path, keys: DiskKeys) -> tuple[Manifest | None, Machine]:
    """Without a snapshot, returns the state of a cluster that has just been bootstrapped."""
    with closing(DirectoryStore.open(directory / "snapshots", keys)) as store:
        if snapshots := store.list():
            return snapshots[-1], load_machine(store, snapshots[-1].id)
    machine = Machine()
    machine.advance(BOOTSTRAP_INDEX)
    return None, machine


def _entries_after(
    start: int, manifest: Manifest | None, entries: list[LogEntry], directory: Path
) -> list[LogEntry]:
    """Returns the entries after the snapshot at index `start`, or none if the log ends before that index or
    has another term there.
    """
    positions = [(index, term) for _, index, term in entries]
    first = entries[0][INDEX] if entries else 0
    verdict = "keep" if manifest is None else reconcile_log(positions, start, manifest.term)
    if verdict == "refuse" or first > start:
        raise JournalDamaged(
            f"the journal in {directory} starts at index {first or 'none'}, its newest "
            f"snapshot ends at {start}: entries between are missing, so this disk can't restore the state"
        )
    return entries[start - first + 1 :] if verdict == "keep" else []


def _founding(entries: list[LogEntry], directory: Path) -> Membership:
    """Returns the cluster's initial membership, which is the first entry of its log."""
    if not entries:
        raise BadRequest(f"{directory} belongs to a node that was never part of a cluster")
    founding, _, _ = entries[0]
    return decode_membership(founding)
