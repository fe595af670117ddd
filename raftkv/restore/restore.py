"""Creates a new cluster from a backup store or an etcd snapshot.

`raftkv backup restore`, `raftkv up --restore-from`, `raftkv backup drill` and `--auto-restore` all call
`restore_from`, which

    1. reads the chosen state into memory, and verifies it;
    2. copies any offloaded values into the new cluster's store;
    3. writes a data directory for each member (`raftkv/node/restore.py`).

The directories come last, so that no node can start before its values are there.

With `--new-cluster-id`, each machine restores its own member. The machines then agree through records in a
store (`raftkv/restore/restore_plan.py`): the plan fixes the state that all of them read, and a claim
on each member keeps it from being restored twice. A restore from an etcd snapshot has neither
(`_id_for_state`).
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from raftkv.backup.buckets.bucket import Bucket, LazyBucket
from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.layout.markers import has_copied_values
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.recovery import Recovered, Target, recover
from raftkv.backup.reading.replay import Reporter, StepProgress
from raftkv.backup.reading.timeline import Timeline
from raftkv.backup.repair.check import Check
from raftkv.errors import BadRequest, ConfigError, Fatal, StoreUnavailable
from raftkv.levels import WITH_PROTECTIONS
from raftkv.model import (
    NO_MEMBERSHIP,
    NO_PROTECTIONS,
    AutomaticRestore,
    DiscardedBackup,
    Member,
    Membership,
    Protections,
)
from raftkv.node.copies import Original, addresses_of
from raftkv.node.peers.identity import generate_id, unfinished_claimant
from raftkv.node.restore import (
    Restored,
    Revisions,
    choose_revisions,
    keys_for,
    membership_of,
    require_empty,
    restore,
)
from raftkv.raft.protocol import PROTOCOL
from raftkv.restore import restore_plan
from raftkv.restore.etcd_snapshot import read_snapshot, snapshot_path
from raftkv.restore.locations import store_url
from raftkv.restore.source_check import LossPolicy, SourceCheck
from raftkv.restore.survivors import count_survivors
from raftkv.restore.values import Destination, copy_to_cluster, has_values
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.snapshot.codec import time_of
from raftkv.system.phrases import counted


@contextmanager
def open_store(url: str, keys: Sequence[bytes] = ()) -> Iterator[BackupStore]:
    """`keys` decrypt an encrypted store. Raises RaftkvError."""
    if "://" not in (url := store_url(url)):
        raise ConfigError(
            f"there is no directory {url!r}. Any other backup store must be file:///ABSOLUTE/PATH, "
            "s3://BUCKET/PREFIX or rados://POOL/NAMESPACE"
        )
    store = BackupStore(open_bucket(url, os.environ, keys))
    try:
        yield store
    finally:
        store.bucket.close()


@dataclass(frozen=True, slots=True, kw_only=True)
class NewCluster:
    """The cluster that a restore creates."""

    members: Sequence[Member]
    directories: dict[str, Path]  # Maps each member that this machine restores to its data directory.
    store: Destination  # The offloaded values are copied here.
    shared_id: str | None = None  # `--new-cluster-id`; without it, the id is random
    automatic: Membership | None = None  # With `--auto-restore`, this names the members' existing disks.
    keys: DiskKeys = NOT_ENCRYPTED  # These apply to both backup stores, and to the data directories.
    may_decrypt: bool = False  # The directories are in plaintext, even if the old cluster's were encrypted.
    has_backups: bool | None = None  # Whether the operator has named a backup store, or `none`.
    revisions: Revisions = "auto"
    # A drill records any damage in the source store, which a real restore only reads.
    is_drill: bool = False
    is_copy: bool = False  # A copy, as for staging, runs beside the old cluster instead of replacing it.
    is_local: bool = False  # `raftkv up` runs it, which can't change the ports later.
    # None skips the search for writes that the source is missing. A copy discards none, so it never searches.
    loss: LossPolicy | None = field(default_factory=LossPolicy)


def restore_from(
    url: str,
    target: Target,
    new: NewCluster,
    report: Reporter,
    progress: StepProgress = lambda *_: None,
) -> tuple[Recovered, Restored]:
    """Restores the state `target` of the store or file at `url`. Raises RaftkvError.

    `report` is told what was read and how long that took.
    """
    if not new.directories:
        raise Fatal("no member to restore")
    for directory in new.directories.values():  # fail before spending minutes on reading
        require_empty(directory, alone=len(new.directories) == 1)
    path = snapshot_path(url)
    job = _Restore(url, target, new, report, progress)
    if path is not None:
        return job.from_file(path)
    with open_store(url, new.keys.keys) as source:
        if new.shared_id:
            return job.with_other_machines(source, new.shared_id)
        return job.alone(source)


@dataclass(frozen=True, slots=True)
class _Restore:
    """The three ways to carry out one restore. Each returns what it has read, and what it has written."""

    url: str
    target: Target
    new: NewCluster
    report: Reporter
    progress: StepProgress

    def from_file(self, path: Path) -> tuple[Recovered, Restored]:
        """An etcd snapshot contains all of its values, so no store is involved."""
        recovered = read_snapshot(path, self.target, self.report)
        choose_revisions(recovered, self.report, self.new.revisions)
        cluster = _id_for_state(self.new.shared_id, recovered) if self.new.shared_id else generate_id()
        return recovered, self._write(recovered, cluster)

    def alone(self, source: BackupStore) -> tuple[Recovered, Restored]:
        """Restores under a random cluster id, which needs no coordination with other machines."""
        discarded = self._check_source(source)
        check = Check(source, self.report, self.progress) if self.new.is_drill else None
        recovered = _read(source, self.target, self.report, self.progress, check)
        _check_ports_differ_from_original(recovered, self.new)
        choose_revisions(recovered, self.report, self.new.revisions)
        cluster = generate_id()
        self._copy_values(recovered, source, cluster, check)
        return recovered, self._write(recovered, cluster, discarded)

    def with_other_machines(self, source: BackupStore, cluster: str) -> tuple[Recovered, Restored]:
        """Restores this machine's members under an id that other machines use too. The restore plan and the
        claims are kept in `source`, or in the new store if `source` can't be written."""
        new = self.new
        open_new_store = partial(open_bucket, new.store.url, os.environ, new.keys.keys)
        with closing(LazyBucket(new.store.url, open_new_store)) as new_store:
            fallback = None if new.store.url == self.url else new_store
            records = restore_plan.Records(source.bucket, fallback, self.report)
            for name, directory in new.directories.items():
                restore_plan.refuse_if_claimed(records, cluster, name, unfinished_claimant(directory))

            def claim(name: str, claimant: str) -> None:
                if new.automatic is None:
                    restore_plan.claim_member(records, cluster, name, claimant, new.directories[name])

            recovered, plan = self._read_as_planned(source, new_store, records, cluster)
            choose_revisions(recovered, self.report, new.revisions)
            self._copy_values(recovered, source, cluster)
            return recovered, self._write(recovered, cluster, plan.discarded, claim, plan.restored)

    def _read_as_planned(
        self, source: BackupStore, new_store: Bucket, records: restore_plan.Records, cluster: str
    ) -> tuple[Recovered, restore_plan.RestorePlan]:
        """Reads the state that all members must start from. The first machine to store a plan chooses it."""
        membership = self.new.automatic or membership_of(cluster, self.new.members)
        keeps_locks = self.new.automatic is not None
        plan = restore_plan.read_plan(records, membership, self.target, is_copy=self.new.is_copy)
        if plan is None:
            _check_id_is_unused(source, cluster)
            with suppress(StoreUnavailable):  # The new store need not exist yet.
                _check_id_is_unused(BackupStore(new_store), cluster)
            discarded = self._check_source(source)
            recovered = _read(source, self.target, self.report, self.progress, keeps_locks=keeps_locks)
            _check_ports_differ_from_original(recovered, self.new)
            plan = restore_plan.make_plan(
                records,
                membership,
                self.target,
                recovered,
                is_copy=self.new.is_copy,
                is_automatic=self.new.automatic is not None,
                source_as_of_ms=Timeline(source, recovered.cluster).as_of_ms if self.new.automatic else 0,
                discarded=() if self.new.automatic else discarded,
            )
            if plan.target == recovered.target:  # Otherwise another machine has stored its plan meanwhile.
                return recovered, plan
        if self.new.automatic is None:
            self.report("another machine is also restoring this cluster: reading the state that it found")
        recovered = _read(
            source, plan.target, self.report, self.progress, new_cluster=cluster, keeps_locks=keeps_locks
        )
        restore_plan.check_matches_plan(plan, recovered)
        return recovered, plan

    def _check_source(self, source: BackupStore) -> tuple[DiscardedBackup, ...]:
        """Returns the backups that the new cluster replaces. Other machines follow the plan of the first
        without this check, because by then that cluster may itself be a successor in the store."""
        new = self.new
        if new.is_copy or new.loss is None:
            return ()
        check = SourceCheck(source, self.url, self.target, self.report, is_drill=new.is_drill)
        check.find_possible_losses(new.store.url, new.loss, partial(open_store, keys=new.keys.keys))
        check.require_consent(new.loss.accepted_revision)
        return tuple(check.discarded)

    def _copy_values(
        self, recovered: Recovered, source: BackupStore, cluster: str, check: Check | None = None
    ) -> None:
        if not has_values(recovered.machine):
            # Record that this state has lost no values. The store's damage record may still assume that it
            # needs a lost object.
            if check is not None:
                check.record_values(recovered.cluster, recovered.machine, lost={}, read=())
            return
        shared = bool(self.new.shared_id)
        with open_store(self.new.store.url, self.new.keys.keys) as store:
            # Once another machine has copied the values, backups with this id are the new cluster's own.
            if shared and not has_copied_values(store, cluster):
                _check_id_is_unused(store, cluster)
            copy_to_cluster(
                recovered,
                cluster,
                self.report,
                self.progress,
                source=source,
                target=store,
                skip_lost=self.new.store.skip_lost,
                shared=shared,
                is_copy=self.new.is_copy,
                check=check,
            )

    def _write(
        self,
        recovered: Recovered,
        cluster: str,
        discarded: tuple[DiscardedBackup, ...] = (),
        claim: Callable[[str, str], None] = lambda *_: None,
        record: AutomaticRestore | None = None,
    ) -> Restored:
        """Writes the data directories. Once all are complete, but before a node can start from one, it calls
        `claim(name, claimant)` for each, which records in the store who has restored that member."""
        new, started_at = self.new, time.monotonic()
        is_source_encrypted = bool(new.keys.keys) and snapshot_path(self.url) is None
        # An older backup doesn't record whether the disks were encrypted, so its own encryption decides.
        is_recorded = recovered.source.level >= WITH_PROTECTIONS
        was_encrypted = recovered.source.protections.encrypts_disks if is_recorded else is_source_encrypted
        may_decrypt = new.may_decrypt or new.automatic is not None  # Those nodes have their own settings.
        restored = restore(
            recovered,
            new.directories,
            new.members,
            cluster=cluster,
            discarded=discarded,
            automatic=new.automatic and replace(new.automatic, restored=record),
            copy_of=Original(recovered.cluster, recovered.source.members) if new.is_copy else None,
            disk_keys=keys_for(new.keys, self.report, inherits=was_encrypted and not may_decrypt),
            protections=replace(_stores_to_keep(recovered, new), encrypts_backups=is_source_encrypted),
            claim=claim,
            progress=self.progress,
        )
        self.report(
            f"written in {time.monotonic() - started_at:.1f} s: cluster {cluster} (was "
            f"{recovered.cluster}), {len(new.directories)} of {len(new.members)} members"
        )
        return restored


def _stores_to_keep(recovered: Recovered, new: NewCluster) -> Protections:
    """A cluster that replaces another needs a backup store and a mirror if that one had them. A copy and a
    drill replace nothing, and a local cluster that is restored from a download only shows its data."""
    is_trial = new.is_drill or (new.is_local and not recovered.is_from_own_store)
    old = NO_MEMBERSHIP if is_trial else recovered.source
    if new.is_copy or not (old.has_backups if new.has_backups is None else new.has_backups):
        return NO_PROTECTIONS
    return Protections(has_backups=True, has_mirror=old.has_mirror)


def _id_for_state(shared_id: str, recovered: Recovered) -> str:
    """Derives the cluster's id from the chosen one, the state and the protocol level.

    A snapshot file can't hold a restore plan, so nothing ensures that all machines restore the same file.
    With this id, members that were restored from different files, or at different levels, reject each other.
    """
    return hashlib.sha256(f"{shared_id} {PROTOCOL}".encode() + recovered.machine.state_hash).hexdigest()[:32]


def _check_ports_differ_from_original(recovered: Recovered, new: NewCluster) -> None:
    """Rejects a local copy on the original cluster's ports, where it could never start."""
    if not (new.is_copy and new.is_local):
        return
    original = Original(recovered.cluster, recovered.source.members)
    occupant = original.occupant(address for member in new.members for address in addresses_of(member))
    if occupant is not None:
        raise BadRequest(
            f"the original's clients would mistake this copy for {occupant.name} ({occupant.client_url}): "
            "choose another --base-port"
        )


def _check_id_is_unused(store: BackupStore, cluster: str) -> None:
    """Two clusters with the same id would issue the same revisions and mix their backups."""
    if cluster in store.clusters():
        raise BadRequest(
            f"{store.url} has backups of a cluster {cluster} already: a restore creates a new cluster, so "
            "give --new-cluster-id a new id, such as one from `openssl rand -hex 16`"
        )


def _read(
    store: BackupStore,
    target: Target,
    report: Reporter,
    progress: StepProgress,
    check: Check | None = None,
    new_cluster: str = "",
    *,
    keeps_locks: bool = False,
) -> Recovered:
    started_at = time.monotonic()
    if check is None:
        recovered = recover(store, target, report, progress, new_cluster=new_cluster)
    else:
        recovered = check.state(target)
    machine = recovered.machine
    if recovered.entries:
        report(
            f"log: {counted(recovered.entries, 'entry', 'entries')} of "
            f"{counted(recovered.ranges, 'range')} after it, the last one from "
            f"{text_of(recovered.time_ms)}"
        )
    elif recovered.snapshot is not None:
        report(f"log: nothing after the snapshot, which is from {text_of(time_of(recovered.snapshot.id))}")
    keys = machine.keys if keeps_locks else count_survivors(machine, report).keys
    report(
        f"read and verified in {time.monotonic() - started_at:.1f} s: index {machine.applied_index}, "
        f"revision {machine.revision}, {counted(keys, 'key')}, state hash "
        f"{machine.state_hash.hex() or 'unknown'}"
    )
    return recovered
