"""Creates a new cluster from a backup store or an etcd snapshot.

`raftkv backup restore`, `raftkv up --restore-from` and `raftkv backup drill` all call `restore_from`, which

    1. reads the chosen state into memory, and verifies it;
    2. copies any values that the state refers to into the new cluster's store;
    3. writes a data directory for each member (`raftkv/node/restore.py`).

The directories come last, so that no node can start before its values are there.

With `--new-cluster-id`, each machine restores its own member. The machines then agree through records in a
store (`raftkv/backup/restore_plan.py`): the plan fixes the state that all of them read, and a claim on each
member keeps it from being restored twice.
"""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

from cluster.backups.etcd_snapshot import read_snapshot, snapshot_path
from cluster.backups.progress import ProgressBar
from cluster.backups.survivors import count_survivors
from cluster.backups.values import Destination, copy_to_cluster, has_values
from cluster.local import LocalCluster
from raftkv.backup import restore_plan
from raftkv.backup.bucket import Bucket
from raftkv.backup.bucket_url import open_bucket
from raftkv.backup.moments import text_of
from raftkv.backup.recovery import Recovered, Target, recover
from raftkv.backup.store import BackupStore
from raftkv.backup.wrappers import LazyBucket
from raftkv.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.errors import BadRequest, Fatal, StoreUnavailable
from raftkv.model import Member, Membership
from raftkv.node.restore import (
    Restored,
    Revisions,
    choose_revisions,
    membership_of,
    refuse_unless_empty,
    restore,
)
from raftkv.peers.identity import draw_id, unfinished_claimant
from raftkv.snapshot.codec import time_of

CLUSTER_ID = re.compile(r"[0-9a-f]{32}")


@contextmanager
def open_store(url: str, keys: Sequence[bytes]) -> Iterator[BackupStore]:
    """`keys` decrypt an encrypted store. Raises RaftkvError."""
    store = BackupStore(open_bucket(url, os.environ, keys))
    try:
        yield store
    finally:
        store.bucket.close()


def local_members(cluster: LocalCluster) -> tuple[Member, ...]:
    return tuple(Member(name, cluster.raft_address(name), cluster.api_url(name)) for name in cluster.names)


def restore_from(
    url: str,
    target: Target,
    directories: dict[str, Path],
    members: Sequence[Member],
    *,
    keys: DiskKeys = NOT_ENCRYPTED,
    new_cluster: str = "",
    values: Destination | None = None,
    revisions: Revisions = "auto",
    report: Callable[[str], None],
) -> tuple[Recovered, Restored]:
    """Restores `target` from `url` into `directories`, for some or all of `members`. Raises RaftkvError.

    - `keys` decrypt the store, and determine how the directories are encrypted.
    - `new_cluster` is the id that the user chose, or "" for a random one. With a chosen id, other machines
      may restore other members. A store then holds a shared plan, and records which members have been
      restored (`restore_plan`).
    - `values` names the new cluster's store, by default the one at `url`.
    - `report` is told what was read and how long that took. A terminal also shows a progress bar.
    """
    for directory in directories.values():  # fail before spending minutes on reading
        refuse_unless_empty(directory, alone=len(directories) == 1)
    if not directories:
        raise Fatal("no member to restore")
    path = snapshot_path(url)
    if path is not None:
        with ProgressBar(report) as bar:
            recovered = read_snapshot(path, target, bar.report)
            choose_revisions(recovered, bar.report, revisions)
            cluster = _id_for_state(new_cluster, recovered) if new_cluster else ""
            return recovered, _write(recovered, directories, members, bar, cluster=cluster, disk_keys=keys)
    values = values or Destination(url)
    new_store = LazyBucket(values.url, partial(open_bucket, values.url, os.environ, keys.keys))
    with open_store(url, keys.keys) as remote, ProgressBar(report) as bar, closing(new_store):
        other_store = None if values.url == url else new_store
        records = restore_plan.Records(remote.bucket, other_store, bar.report)
        if new_cluster:
            for name, directory in directories.items():
                claimant = unfinished_claimant(directory)
                restore_plan.refuse_if_claimed(records, new_cluster, name, claimant)
            recovered = _read_as_planned(
                remote, new_store, records, target, membership_of(new_cluster, members), bar
            )
        else:
            recovered = _read(remote, target, bar)
        choose_revisions(recovered, bar.report, revisions)

        def claim(name: str, claimant: str) -> None:
            if new_cluster:
                restore_plan.claim_member(records, new_cluster, name, claimant, directories[name])

        cluster = prepare_store(recovered, url, values, keys.keys, bar, new_cluster)
        return recovered, _write(
            recovered, directories, members, bar, cluster=cluster, disk_keys=keys, claim=claim
        )


def prepare_store(
    recovered: Recovered,
    source_url: str,
    values: Destination,
    keys: Sequence[bytes],
    bar: ProgressBar,
    new_cluster: str = "",
) -> str:
    """Returns the new cluster's id once its store has the values, if there are any. Raises RaftkvError."""
    cluster = new_cluster or draw_id()
    shared = bool(new_cluster)  # Other machines may be restoring members with the same id.
    if has_values(recovered.machine):
        with open_store(source_url, keys) as source, open_store(values.url, keys) as target:
            if shared and not target.has_copied_values(cluster):
                _refuse_used_id(target, cluster)
            copy_to_cluster(
                recovered, source, target, cluster, bar, skip_lost=values.skip_lost, shared=shared
            )
    return cluster


def _id_for_state(new_cluster: str, recovered: Recovered) -> str:
    """Derives the cluster's id from the chosen one and from the state.

    A snapshot file can't hold a restore plan, so nothing ensures that all machines restore the same file.
    With this id, members that were restored from different files reject each other.
    """
    return hashlib.sha256(new_cluster.encode() + recovered.machine.state_hash).hexdigest()[:32]


def _read_as_planned(
    remote: BackupStore,
    new_store: Bucket,
    records: restore_plan.Records,
    requested: Target,
    membership: Membership,
    bar: ProgressBar,
) -> Recovered:
    """Reads the state that all members must start from. The first machine to store a plan chooses it."""
    plan = restore_plan.read_plan(records, membership, requested)
    if plan is None:
        _refuse_used_id(remote, membership.cluster)
        with suppress(StoreUnavailable):  # It need not exist yet.
            _refuse_used_id(BackupStore(new_store), membership.cluster)
        recovered = _read(remote, requested, bar)
        plan = restore_plan.make_plan(records, membership, requested, recovered)
        if plan.target == recovered.target:  # Otherwise another machine has stored its plan meanwhile.
            return recovered
    bar.report("another machine is also restoring this cluster: reading the state that it found")
    recovered = _read(remote, plan.target, bar)
    restore_plan.check_matches_plan(plan, recovered)
    return recovered


def _refuse_used_id(remote: BackupStore, cluster: str) -> None:
    """Two clusters with the same id would issue the same revisions and mix their backups."""
    if cluster in remote.clusters():
        raise BadRequest(
            f"{remote.url} has backups of a cluster {cluster} already: a restore creates a new cluster, so "
            "give --new-cluster-id a new id, such as one from `openssl rand -hex 16`"
        )


def _read(remote: BackupStore, target: Target, bar: ProgressBar) -> Recovered:
    started_at = time.monotonic()
    recovered = recover(remote, target, bar.report, bar.show)
    machine = recovered.machine
    if recovered.entries:
        bar.report(
            f"log: {recovered.entries} entries of {recovered.ranges} ranges after it, the last one from "
            f"{text_of(recovered.time_ms)}"
        )
    elif recovered.snapshot is not None:
        bar.report(
            f"log: nothing after the snapshot, which is from {text_of(time_of(recovered.snapshot.id))}"
        )
    survivors = count_survivors(machine, bar.report)
    bar.report(
        f"read and verified in {time.monotonic() - started_at:.1f} s: index {machine.applied_index}, "
        f"revision {machine.revision}, {survivors.keys} keys, state hash "
        f"{machine.state_hash.hex() or 'unknown'}"
    )
    return recovered


def _write(
    recovered: Recovered,
    directories: dict[str, Path],
    members: Sequence[Member],
    bar: ProgressBar,
    *,
    cluster: str,
    disk_keys: DiskKeys,
    claim: Callable[[str, str], None] = lambda name, claimant: None,
) -> Restored:
    started_at = time.monotonic()
    restored = restore(
        recovered, directories, members, cluster=cluster, disk_keys=disk_keys, claim=claim, progress=bar.show
    )
    bar.report(
        f"written in {time.monotonic() - started_at:.1f} s: cluster {restored.membership.cluster} (was "
        f"{recovered.cluster}), {len(restored.directories)} of {len(members)} members"
    )
    return restored
