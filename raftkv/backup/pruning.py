"""Removes the snapshots and the log that `retention.py` no longer needs. The functions block.

A store can lose an object at any time. So before a snapshot replaces older ones, or the log before it, it is
read back completely. If it is damaged, it stays listed as such, and retention keeps more.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass

from raftkv.backup import publishing
from raftkv.backup.bucket import Step
from raftkv.backup.failures import unless_full
from raftkv.backup.log_pruning import expired_ranges, prune_log
from raftkv.backup.restorable import Restorable, raise_floor
from raftkv.backup.retention import Prunable, Retention, prunable
from raftkv.backup.snapshots import PublishedSnapshots


@dataclass(frozen=True, slots=True)
class Pruned:
    snapshots: tuple[str, ...]  # the ids of the removed snapshots
    unfinished: tuple[str, ...]  # the names of the uploads that were aborted, or deleted before this prune
    log_index: int = 0  # Retention needs no log entry up to this one.


def prune(
    snapshots: PublishedSnapshots,
    keep: Retention | None = None,
    *,
    term: int | None = None,
    now_log_ms: int = 0,
    spared: Container[str] = (),
    step: Step = lambda: None,
) -> Pruned:
    """Removes unfinished uploads, and with `keep` also the snapshots and the log that it doesn't need.

    With `term`, the caller is the leader of that term and has no upload in progress. The snapshots with the
    ids in `spared` stay.
    """
    if term is not None:
        publishing.check_leads(snapshots.catalogue(), term, "this node")
    unfinished: tuple[str, ...] = ()
    with unless_full():  # Deleting snapshots makes room, and the next prune finishes this.
        unfinished = tuple(snapshots.sweeper.remove_unfinished(term))
    if keep is None:
        return Pruned(snapshots=(), unfinished=unfinished)

    superseded, log_index = _confirm_prunable(snapshots, keep, now_log_ms, spared, step)
    expired = [each.upload for each in superseded]
    # A full store may have no room to record the removal of the snapshots until the log is gone too. So that
    # is tried before and after.
    with unless_full():
        snapshots.sweeper.delete(expired)
    prune_log(snapshots.store, snapshots.cluster, log_index)
    snapshots.sweeper.delete([upload for upload in snapshots.catalogue().snapshots if upload in expired])
    return Pruned(tuple(upload.snapshot for upload in expired), unfinished, log_index)


def release_values(snapshots: PublishedSnapshots, index: int) -> Restorable:
    """Gives up the moments before `index`, except for snapshots, and returns what remains. A full store can't
    record that, but it still applies, because deleting values makes room."""
    with unless_full():
        snapshots.change(lambda known: raise_floor(known, index))
    return Restorable.of(raise_floor(snapshots.catalogue(), index))


def _confirm_prunable(
    snapshots: PublishedSnapshots, keep: Retention, now_log_ms: int, spared: Container[str], step: Step
) -> Prunable:
    """Repeats retention's decision until it relies only on snapshots that were read back. Each pass reads
    another one, so the number of snapshots bounds the loop."""
    store, catalogue = snapshots.store, snapshots.catalogue()
    now_log_ms = max([now_log_ms, *(snapshot.log_time_ms for snapshot in catalogue.snapshots)])
    confirmed: set[str] = set()
    while True:
        superseded, log_index = prunable(catalogue, keep, now_log_ms, store.now_ms())
        superseded = [each for each in superseded if each.upload.snapshot not in spared]
        successors = [each.successor for each in superseded]
        if any(expired_ranges(store, snapshots.cluster, log_index)):
            successors += [each for each in catalogue.intact if each.index == log_index]
        unread = next((each for each in successors if each.name not in confirmed), None)
        if unread is None:
            return Prunable(superseded, log_index)
        catalogue = snapshots.confirm(catalogue, unread, step)
        confirmed.add(unread.name)
