"""Removes the snapshots and the log that `retention.py` no longer needs. The functions block.

A store can lose an object at any time. So before a snapshot replaces older ones, or the log before it, it is
read back completely. If it is damaged, it stays listed as such, and retention keeps more.

Ranges are removed before the catalogue records it, because a full store takes no write until there is space.
If that is interrupted, the catalogue lists ranges that are gone, and the next call finishes the work.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from raftkv.backup.buckets.bucket import Step, unless_full
from raftkv.backup.buckets.timeouts import ObjectUnreadable
from raftkv.backup.expiry.restorable import Restorable, raise_floor
from raftkv.backup.expiry.retention import Prunable, Retention, prunable
from raftkv.backup.layout import publishing
from raftkv.backup.layout.catalogue import Catalogue, Section, drop_log, summarized
from raftkv.backup.layout.damage import Extent
from raftkv.backup.layout.ranges import object_name
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import LogReader, Scanned


@dataclass(frozen=True, slots=True)
class Pruned:
    snapshots: tuple[str, ...]  # the ids of the removed snapshots
    unfinished: tuple[str, ...]  # the names of aborted or previously deleted uploads (`layout/uploads.py`)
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
    with unless_full():  # Deleting snapshots frees space, and the next prune finishes this.
        unfinished = tuple(snapshots.remove_unfinished(term))
    if keep is None:
        return Pruned(snapshots=(), unfinished=unfinished)

    superseded, log_index = _confirm_prunable(snapshots, keep, now_log_ms, spared, step)
    expired = [each.upload for each in superseded]
    # A full store may have no space to record the removal of the snapshots until the log is gone too. So the
    # snapshots are deleted both before and after the log is pruned.
    with unless_full():
        snapshots.delete_all(expired)
    prune_log(snapshots.store, snapshots.cluster, log_index)
    snapshots.delete_all([upload for upload in snapshots.catalogue().snapshots if upload in expired])
    snapshots.store.flush(snapshots.cluster)
    return Pruned(tuple(upload.snapshot for upload in expired), unfinished, log_index)


def release_values(snapshots: PublishedSnapshots, index: int) -> Restorable:
    """Gives up the restore points before `index`, except for snapshots, so that their offloaded values can be
    deleted. Returns the restore points that remain. If the store is too full to record the change, the result
    still reflects it, because deleting those values frees space.
    """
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
        superseded, log_index = prunable(catalogue, keep, now_log_ms)
        superseded = [each for each in superseded if each.upload.snapshot not in spared]
        successors = [each.successor for each in superseded]
        if any(expired_ranges(store, snapshots.cluster, log_index)):
            successors += [each for each in catalogue.intact if each.index == log_index]
        unread = next((each for each in successors if each.name not in confirmed), None)
        if unread is None:
            return Prunable(superseded, log_index)
        catalogue = snapshots.confirm(catalogue, unread, step)
        confirmed.add(unread.name)


def prune_log(store: BackupStore, cluster: str, index: int) -> None:
    """Removes the ranges that end at or before `index`, and forgets the losses among those entries."""
    expired = list(expired_ranges(store, cluster, index))
    for extent, _ in reversed(expired):  # so that an interrupted removal finds the rest without a listing
        with suppress(ObjectUnreadable):  # One object whose requests hang must not stop the pruning.
            store.guarded.remove([object_name(cluster, extent.first)])
    catalogue = store.catalogue(cluster)
    gone = [each.extent for each in expired] + [lost for lost in catalogue.lost if lost.last <= index]
    if not gone:
        return
    end = max(extent.last for extent in gone)
    heads = [head for _, head in expired if head is not None]
    is_end_dated = bool(heads) and heads[-1].last == end
    pruned_ms = max(head.bounds_ms.latest_ms for head in heads) if is_end_dated else 0
    rest = _rest_of_section(LogReader(store, cluster), catalogue, end + 1)
    store.record_finding(cluster, "pruned", lambda known: drop_log(known, end + 1, pruned_ms, rest))


def expired_ranges(store: BackupStore, cluster: str, index: int) -> Iterator[Scanned]:
    """Yields what `prune_log` would remove. A store in format 1 is pruned only after its conversion."""
    if index == 0 or store.has_format_1():
        return
    log = LogReader(store, cluster)
    for part in log.sealed(store.catalogue(cluster)):
        for scanned in log.scan(part):
            if scanned.extent.last > index:
                return
            yield scanned


def _rest_of_section(log: LogReader, catalogue: Catalogue, first: int) -> Section | None:
    """If the log is cut inside a section, returns the summary of that section's entries from `first` on."""
    for chain in catalogue.log:
        for section in chain.sections:
            if section.first < first <= section.last:
                heads = list(log.sealed_heads(Extent(first, section.last)))
                return summarized(replace(section, first=first), heads)
    return None
