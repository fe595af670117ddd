"""The process in which a node with `--auto-restore` inspects its backup store, or restores from it.

`raftkv/node/auto_restore.py` starts it, and defines the request on its stdin and the events on its stdout. It
exits when stdin closes, so it never outlives the node.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.recovery import Target
from raftkv.backup.reading.replay import StepProgress
from raftkv.backup.reading.timeline import Timeline
from raftkv.backup.tiered.objects import Objects
from raftkv.errors import BadRequest, RaftkvError, SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.model import Membership
from raftkv.node.auto_restore import Blocked, Inspected, Outcome, Progress, Request, Staged
from raftkv.node.drill import exit_when_stdin_closes
from raftkv.node.peers.forming import NO_BACKUP, HasBackup
from raftkv.node.protections import ProtectionSettings
from raftkv.restore.automatic import Decision, Restore, Wait, decide, manual_restore
from raftkv.restore.inspection import inspect_store
from raftkv.restore.restore import NewCluster, open_store, restore_from
from raftkv.restore.restore_plan import automatic_plan
from raftkv.restore.values import Destination
from raftkv.storage.snapshot.directory import DirectoryStore

PROGRESS_INTERVAL_S: Final = 5.0


def run(request: Request, report: Callable[[str], None]) -> Outcome:
    options = "--from URL"
    try:
        with open_store(request.settings.url, request.keys.keys) as store:
            options = store.options
            return _run(request, store, report)
    except StoreUnavailable as error:
        return Blocked(f"{error}. `raftkv backup status {options}` shows whether the store can be read")
    except (RaftkvError, OSError) as error:
        return Blocked(f"{error}. {manual_restore(options)}")


def _run(request: Request, store: BackupStore, report: Callable[[str], None]) -> Outcome:
    wanted = request.wanted
    if wanted is not None and wanted.cluster:
        return _follow_plan(request, store, wanted, report)
    match _decide(request):
        case Wait(reason):
            return Blocked(reason)
        case Restore(source) if wanted is not None:
            planned = _new_membership(wanted, Timeline(store, source))
            with suppress(StoreUnavailable):  # The restore needs neither a listing nor a deletion.
                _discard_earlier_attempts(store, planned)
            staged = _stage(request, planned, Target(cluster=source), report)
            report("uploading the first snapshot of the new cluster")
            _upload_snapshot(request, store, planned.cluster)
            return staged
        case Restore():
            return Inspected(HasBackup(store.id() or store.url))
        case _:
            return Inspected(NO_BACKUP)


def _decide(request: Request) -> Decision:
    settings, open_with_keys = request.settings, partial(open_store, keys=request.keys.keys)
    inspection = inspect_store(
        settings.url, open_with_keys, mirror_url=settings.mirror_url, instance=request.identity.instance
    )
    protections = ProtectionSettings(
        has_store=True, has_mirror=bool(settings.mirror_url), keys=request.keys, declined=settings.declined
    )
    return decide(inspection, request.members, protections)


def _new_membership(wanted: Membership, source: Timeline) -> Membership:
    """The cluster ID derives from the disks and the state. So an interrupted restore finds its plan and the
    values that it has copied, whereas other disks or a longer backup make another cluster."""
    digest = hashlib.sha256(msgspec.json.encode((wanted, source.cluster, source.last_index)))
    old = source.last_membership()
    learners = () if old is None else tuple(name for name in old.learners if name not in old.promoting)
    return replace(wanted, cluster=digest.hexdigest()[:32], learners=learners)


def _discard_earlier_attempts(store: BackupStore, planned: Membership) -> None:
    """If the source still runs, each attempt has another ID, and copies the values again. A plan for these
    disks is of a cluster that has never formed, because they are all still empty."""
    if automatic_plan(store.bucket, planned.cluster) is not None:
        return
    names, stored = store.bucket.names(""), store.clusters()
    for cluster in (name.removesuffix(".restore") for name in names if name.endswith(".restore")):
        with suppress(SnapshotDamaged):
            plan = None if cluster in stored else automatic_plan(store.bucket, cluster)
            if plan is not None and plan.membership.instances == planned.instances:
                prefix = Objects(store.bucket, cluster).prefix
                store.bucket.remove([f"{cluster}.copied"])
                store.bucket.remove(name for name in names if name.startswith(prefix))
                store.bucket.remove([f"{cluster}.restore"])  # last, so that a crash leaves nothing behind


def _follow_plan(
    request: Request, store: BackupStore, founding: Membership, report: Callable[[str], None]
) -> Staged:
    plan = automatic_plan(store.bucket, founding.cluster)
    if plan is None:
        raise SnapshotMissing(
            f"{store.url} has no plan for the restore of cluster {founding.cluster}: give every member the "
            "same --snapshots, and check that the backup store is mounted"
        )
    staged = _stage(request, plan.membership, plan.asked, report)
    if staged.founding != founding:
        raise BadRequest("the members have restored the backup differently: run the same release on all")
    return staged


def _stage(request: Request, planned: Membership, target: Target, report: Callable[[str], None]) -> Staged:
    url, directory = request.settings.url, Path(request.directory)
    with suppress(FileNotFoundError):
        shutil.rmtree(directory)
    report(f"reading the backup of cluster {target.cluster}")
    new = NewCluster(
        members=planned.members,
        directories={request.identity.name: directory},
        store=Destination(url),
        shared_id=planned.cluster,
        automatic=planned,
        keys=request.keys,
        loss=None,  # The decision has included the checks of a manual restore.
    )
    recovered, restored = restore_from(url, target, new, report, _progress_lines(report))
    return Staged(restored.membership, recovered.machine.revision, text_of(recovered.last_write_ms))


def _upload_snapshot(request: Request, store: BackupStore, cluster: str) -> None:
    """Makes the new cluster restorable before it accepts a write. Its leader would upload a snapshot too, but
    another loss of the disks before then would leave a log without a base."""
    with closing(DirectoryStore.open(Path(request.directory, "snapshots"), request.keys)) as local:
        PublishedSnapshots(store, cluster).copy(local, local.list()[-1].id)


def _progress_lines(report: Callable[[str], None]) -> StepProgress:
    """Reports the progress of a long step in lines, for a log."""
    due_at = time.monotonic() + PROGRESS_INTERVAL_S

    def progress(step: str, done: int, total: int) -> None:
        nonlocal due_at
        if total and time.monotonic() >= due_at:
            due_at = time.monotonic() + PROGRESS_INTERVAL_S
            report(f"{step}: {min(done / total, 1):.0%}")

    return progress


def _send(event: Progress | Outcome) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(event) + b"\n")
    sys.stdout.buffer.flush()


def main() -> None:
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Request)
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
    _send(run(request, lambda text: _send(Progress(" ".join(text.split())))))
    os._exit(0)  # Threads may still be blocked on the backup store.


if __name__ == "__main__":
    main()
