"""Recovers the state from one member's disk after a majority of the cluster is permanently lost. Blocks.

The surviving disks may lack committed entries and may hold uncommitted ones, and without a majority the two
can't be told apart. So salvage takes the whole log of the disk with the highest (term, index), as an election
would (Raft §5.4.1). That makes it unsafe. It therefore creates a new cluster (`restore.restore`), which
rejects any member of the old one that returns.

The data directory is only read, except for locking the journal and removing unfinished snapshots.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from raftkv.backup.recovery import Recovered, Target
from raftkv.backup.replay import FOUNDED_INDEX, apply_entry
from raftkv.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.errors import BadRequest, JournalDamaged, SnapshotDamaged
from raftkv.journal.disk import OsDisk
from raftkv.journal.wal import read_all
from raftkv.kv.machine import Machine
from raftkv.levels import FIRST_LEVEL
from raftkv.node.startup import reconcile_log
from raftkv.raft.entries import MEMBERSHIP
from raftkv.raft.membership import decode_membership
from raftkv.snapshot.directory import DirectoryStore
from raftkv.snapshot.loader import load_machine


@dataclass(frozen=True, slots=True)
class Salvaged:
    """`last` is the (term, index) of the disk's last entry, by which disks are compared. `committed` is a
    lower bound on the commit index. `store_url` is the cluster's store according to this disk, or "".
    """

    directory: Path
    last: tuple[int, int]
    committed: int
    recovered: Recovered
    store_url: str = ""


def read_salvaged(directory: Path, keys: DiskKeys = NOT_ENCRYPTED) -> Salvaged:
    """Returns the state at the end of this disk's log, including uncommitted entries.

    Raises JournalLocked if the node is still running, ConfigError if a key is missing, JournalDamaged,
    SnapshotDamaged or BadRequest.
    """
    if not (directory / "journal").is_dir():
        raise BadRequest(f"{directory} holds no journal: name a node's data directory, the one of --data-dir")
    disk = OsDisk(directory / "journal")
    try:
        disk.lock()
        journal = read_all(disk, keys)
        return _final_state(directory, keys, journal.entries, journal.term, journal.commit_index)
    finally:
        disk.close()


def _final_state(
    directory: Path,
    keys: DiskKeys,
    entries: list[tuple[bytes, int, int]],
    journal_term: int,
    committed: int,
) -> Salvaged:
    store = DirectoryStore.open(directory / "snapshots", keys)
    try:
        snapshots = store.list()
        manifest = snapshots[-1] if snapshots else None
        if manifest is None:
            machine, term = Machine(), 0
            machine.advance(FOUNDED_INDEX)
        else:
            machine, term = load_machine(store, manifest.id), manifest.term
    finally:
        store.close()
    start = machine.applied_index
    verdict = "keep" if manifest is None else reconcile_log([(i, t) for _, i, t in entries], start, term)
    if verdict == "refuse" or (entries and entries[0][1] > start):
        raise JournalDamaged(
            f"the journal in {directory} starts at index {entries[0][1] if entries else 'none'}, its newest "
            f"snapshot ends at {start}: entries between are missing, so this disk can't restore the state"
        )
    replayed, membership = 0, None if manifest is None else manifest.membership
    for payload, index, entry_term in entries if verdict == "keep" else ():
        if index <= start:
            continue
        try:
            apply_entry(machine, index, payload)
        except ValueError as error:
            raise SnapshotDamaged(f"entry {index} of {directory} can't be read: {error}") from error
        if payload[:1] == MEMBERSHIP:
            membership = decode_membership(payload)
        term = entry_term
        replayed += 1
    if manifest is not None:
        cluster = manifest.cluster
    elif entries:
        founding, _, _ = entries[0]
        cluster = decode_membership(founding).cluster
    else:
        raise BadRequest(f"{directory} belongs to a node that was never part of a cluster")
    last = (term, machine.applied_index)
    level = FIRST_LEVEL if membership is None else membership.level
    recovered = Recovered(
        machine, max(term, journal_term), cluster, manifest, replayed, 0, 0, Target(), level
    )
    store_url = "" if membership is None or membership.store is None else membership.store.url
    return Salvaged(directory, last, max(committed, start), recovered, store_url)
