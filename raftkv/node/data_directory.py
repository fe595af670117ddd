"""A node's data directory. Its parts are opened together, and must belong to the same node.

    identity.json   the node's name, the ID of its disk, and its cluster (`peers/identity.py`)
    journal/        the log, the term and the vote; its lock keeps out a second process
    snapshots/      the state at an earlier index, from which the log continues (`startup.py`)
    reserve/        empty files that hold space for the two above (`storage/journal/reserve.py`)
    witness         how far each member's log is known to have reached (`rollback_detection.py`)
    successor.json  only if this node has met a cluster that was restored from its own (`succession.py`)
    auto-restore/   only while a restored state waits to be installed (`auto_restore.py`)

A node that has lost entries or votes could break Raft's guarantees. So it does not start if the parts
contradict each other, and it stops if its journal or its identity disappears while it runs.
"""

from __future__ import annotations

import logging
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

from msgspec import structs

from raftkv.errors import READMIT, ConfigError, Fatal, abandoned_history
from raftkv.model import Membership, StoreIdentity
from raftkv.node import in_place, startup
from raftkv.node.copies import Original, load_original
from raftkv.node.peers.forming import Persist
from raftkv.node.peers.identity import (
    DATA_DIRECTORIES,
    Stored,
    begin_join,
    check_same_node,
    load,
    load_or_create,
    reconcile,
    record_founding,
)
from raftkv.node.peers.identity import FILE as IDENTITY_FILE
from raftkv.node.protections import ProtectionSettings
from raftkv.node.restore import copy_snapshot
from raftkv.node.rollback_detection import Witness, check_watermark, enforced_watermarks, load_witness
from raftkv.node.succession import Verdict, load_verdict
from raftkv.raft.engine_setup import InitialState
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.kernel_sync import KernelSync
from raftkv.storage.journal.recovery import is_encrypted
from raftkv.storage.journal.reserve import DiskWithReserve, Reserve
from raftkv.storage.journal.writer import data_removed
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import load_machine

RESERVE_DIRECTORY = "reserve"
STAGING_DIRECTORY = "auto-restore"

log = logging.getLogger("raftkv.node")


@dataclass(slots=True)
class DataDirectory:
    """The open parts of the directory. It holds the journal's lock until `close`.

    `open` and `join_cluster` run on the thread "journal" before there is an engine. `verify` runs on
    "snapshot-read" while the node serves.
    """

    path: Path
    stored: Stored  # the content of the identity file
    opened: InitialState  # the journal, and the state machine and snapshot that the node started from
    journal: OsDisk
    reserve: Reserve
    witness: Witness  # what the other members have said about the disks (`rollback_detection.py`)
    verdict: Verdict | None  # whether a restored cluster has replaced this one (`succession.py`)
    original: Original | None  # the cluster that this one is a copy of (`copies.py`)
    keys: DiskKeys
    protections: ProtectionSettings | None  # None skips their check.

    @classmethod
    def open(
        cls,
        path: Path,
        name: str,
        keys: DiskKeys,
        kernel_sync: KernelSync | None,
        log_bytes_kept: int = sys.maxsize,
        memory_available: Callable[[], int | None] = lambda: None,
        *,
        protections: ProtectionSettings | None = None,
    ) -> DataDirectory:
        """Opens the directory, and re-encrypts it as `keys` require. Blocks.

        Raises SnapshotDamaged, or a Fatal error such as ConfigError or JournalDamaged.
        """

        def open_snapshots() -> DirectoryStore:
            store = DirectoryStore(
                OsDisk(path / "snapshots"), keys=keys, free_space=reserve.release_for_snapshot
            )
            return on_failure.enter_context(closing(store))

        def open_reserve() -> OsDisk:
            # Its parents are not created, because `verify` must notice their loss.
            (path / RESERVE_DIRECTORY).mkdir(exist_ok=True)
            return OsDisk(path / RESERVE_DIRECTORY)

        def witness_for(membership: Membership | None) -> Witness:
            found = Witness("", {}) if membership is None else load_witness(path, membership.cluster)
            marks = enforced_watermarks(found.marks, stored.identity.instance, membership)
            return structs.replace(found, marks=marks)

        def check(memberships: Sequence[Membership], last_index: int) -> None:
            membership = memberships[0] if memberships else None
            in_place.check_not_running(path)
            check_same_node(path, stored, membership)
            witness = witness_for(membership)
            if witness.opposed_by:
                raise abandoned_history(name, witness.opposed_by)
            check_watermark(witness.marks, name, stored.identity.instance, last_index)
            if memberships:
                _check_disk(protections, disk, stored, memberships)

        # If `cluster recover` was interrupted here, this brings back the data that it had set aside.
        in_place.check_not_running(path)  # Opening the journal already writes to it.
        in_place.put_back(path)
        stored = load_or_create(path, name)
        verdict, original = load_verdict(path), load_original(path)
        with ExitStack() as on_failure:  # releases the lock, since the process of an embedded node lives on
            try:
                disk = on_failure.enter_context(closing(OsDisk(path / "journal", kernel_sync)))
                reserve = on_failure.enter_context(closing(Reserve(open_reserve)))
                journal = DiskWithReserve(disk, reserve.release_for_journal, reserve.reclaim)
                opened = startup.open_state(
                    journal,
                    open_snapshots,
                    keys=keys,
                    log_bytes_kept=log_bytes_kept,
                    memory_available=memory_available,
                    check=check,
                )
                on_failure.callback(opened.wal.close)
                opened = _install_restore(path, stored, opened, opened.membership, keys)
                renewed = opened.store.renew_encryption()
            except OSError as error:
                raise Fatal(
                    f"can't use the data directory {path}: {error}. Check its permissions and its disk"
                ) from error
            if opened.wal.recovery.torn is not None:
                log.warning("journal_tail_cut node=%s torn=%s", name, opened.wal.recovery.torn)
            if renewed:
                log.info("snapshots_rewritten node=%s files=%d encrypted=%s", name, renewed, keys.encrypts)
            stored = reconcile(path, stored, opened.membership)
            witness = witness_for(opened.membership)
            on_failure.pop_all()
        return cls(path, stored, opened, disk, reserve, witness, verdict, original, keys, protections)

    def close(self) -> None:
        self.opened.wal.close()
        self.reserve.close()
        self.opened.store.close()

    def verify(self, snapshot: Manifest | None) -> bool:
        """Checks that the files which a restart needs still exist. Blocks.

        Returns False if only the newest `snapshot` is incomplete, which the node can write again from memory.
        Raises JournalFailed if the journal, the identity or a directory is gone, and OSError.
        """
        if lost := self.journal.lost_files():
            raise data_removed(f"{self.journal.directory}/{lost[0]}")
        if not (self.path / IDENTITY_FILE).exists():
            raise data_removed(str(self.path / IDENTITY_FILE))
        if snapshot is None:
            return True
        try:
            return self.opened.store.is_complete(snapshot)
        except FileNotFoundError as error:
            raise data_removed(str(error.filename)) from error

    def join_cluster(self, action: Persist) -> None:
        """Durably records that this disk belongs to the cluster. `action` has the cluster's initial
        membership and, if this node was added later, the one that added it (`joined`). Blocks.

        Raises ConfigError if the node's settings omit a protection of the cluster that it joins.
        """
        if action.joined is not None:
            _check_protections(self.protections, action.joined, action.joined.protections.encrypts_disks)
            self.stored = begin_join(self.path, self.stored, action.joined)
        startup.bootstrap(self.opened.wal, action.membership)
        self.opened = _install_restore(self.path, self.stored, self.opened, action.membership, self.keys)
        self.stored = record_founding(self.path, self.stored, action.membership, action.joined)


def check_protections(path: Path, name: str, settings: ProtectionSettings) -> StoreIdentity | None:
    """Raises ConfigError if `open` would for an omitted protection. It writes nothing, and the node may be
    running. Returns the backup store on record. Raises OSError, SnapshotDamaged or Fatal."""
    if not all(os.path.exists(path / each) for each in (IDENTITY_FILE, *DATA_DIRECTORIES)):
        return None
    stored, keys = load(path, name), settings.keys
    with (
        closing(OsDisk(path / "journal")) as disk,
        closing(DirectoryStore.open(path / "snapshots", keys)) as store,
    ):
        memberships = startup.read_memberships(disk, store, keys)
        return _check_disk(settings, disk, stored, memberships).store if memberships else None


def _check_disk(
    settings: ProtectionSettings | None, journal: OsDisk, stored: Stored, memberships: Sequence[Membership]
) -> Membership:
    # The log of a node that has just joined is older than the membership that added it.
    latest = max(filter(None, (*memberships, stored.joined)), key=lambda each: each.version)
    _check_protections(settings, latest, is_encrypted(journal.names(), journal.read))
    return latest


def _check_protections(settings: ProtectionSettings | None, membership: Membership, encrypted: bool) -> None:
    if settings is not None and (omissions := settings.omissions(membership, is_disk_encrypted=encrypted)):
        raise ConfigError(omissions)


def _install_restore(
    path: Path, stored: Stored, opened: InitialState, founding: Membership | None, keys: DiskKeys
) -> InitialState:
    """Gives an initial member of an automatically restored cluster its staged state, and clears the staging
    directory. Raises OSError, SnapshotDamaged or Fatal.

    The journal's first entry has committed the disk to that cluster, so a start after a crash comes here too.
    The snapshot then supersedes that entry, like one from a leader.
    """
    staging = path / STAGING_DIRECTORY
    is_new = stored.founding is None and stored.joined is None and opened.snapshot is None
    if is_new and founding is not None and founding.predecessors:
        with closing(DirectoryStore.open(staging / "snapshots", keys)) as staged:
            manifest = next((each for each in staged.list() if each.membership == founding), None)
            if manifest is None:
                raise Fatal(f"the restored state in {staging} is missing: put it back, or {READMIT}")
            copy_snapshot(staged, opened.store, manifest)
        startup.align(opened.wal, manifest, str(path))
        opened = replace(
            opened,
            machine=load_machine(opened.store, manifest.id),
            snapshot=manifest,
            configurations=((manifest.index, founding),),
        )
    shutil.rmtree(staging, ignore_errors=True)
    return opened
