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

from raftkv.backup.reading.recovery import Recovered, Target
from raftkv.errors import BadRequest
from raftkv.model import BOOTSTRAP_INDEX, Predecessor, StoreList
from raftkv.node.startup import LOG_BYTES_KEPT, Checkpoint
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.opening import read_all
from raftkv.storage.journal.recovery import is_encrypted
from raftkv.storage.snapshot.directory import DirectoryStore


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
    is_encrypted: bool = False
    predecessors: tuple[Predecessor, ...] = ()


def read_salvaged(directory: Path, keys: DiskKeys = NOT_ENCRYPTED) -> Salvaged:
    """Returns the state at the end of this disk's log, including uncommitted entries.

    Raises JournalLocked if the node is still running, ConfigError if a key is missing, JournalDamaged,
    SnapshotDamaged, ReleaseTooOld or BadRequest.
    """
    if not (directory / "journal").is_dir():
        raise BadRequest(f"{directory} contains no journal: specify a node's data directory (its --data-dir)")
    with closing(OsDisk(directory / "journal")) as disk:
        disk.lock()
        with closing(DirectoryStore.open(directory / "snapshots", keys)) as store:
            checkpoint = Checkpoint(lambda: store, LOG_BYTES_KEPT, disk.directory)
            journal = read_all(disk, keys, checkpoint)
            snapshot = checkpoint.snapshot
            if snapshot is None and not journal.entries:
                raise BadRequest(f"{directory} belongs to a node that was never part of a cluster")
            term, membership = checkpoint.apply_rest(journal.entries)
        encrypted = is_encrypted(disk.names(), disk.read)
    machine, start = checkpoint.load(), BOOTSTRAP_INDEX if snapshot is None else snapshot.index
    recovered = Recovered(
        machine=machine,
        term=max(term, journal.term),
        cluster=membership.cluster,
        snapshot=snapshot,
        entries=machine.applied_index - start,
        ranges=0,  # This and the next two describe a restore from a backup store.
        time_ms=0,
        target=Target(),
        source=membership,
    )
    return Salvaged(
        directory,
        last=LogEnd(term, machine.applied_index),
        committed=max(journal.commit_index, start),
        recovered=recovered,
        stores=membership.stores,
        is_encrypted=encrypted,
        predecessors=membership.predecessors,
    )
