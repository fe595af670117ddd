"""Removes the beginning of a stored log, up to an index that `retention.py` has chosen. The functions block.

Ranges are removed before the catalogue records it, because a full store takes no write until there is room.
If that is interrupted, the catalogue lists ranges that are gone, and the next call finishes the work.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from raftkv.backup import stretches
from raftkv.backup.catalogue import Catalogue, Extent, Section
from raftkv.backup.log_reader import LogReader, Scanned
from raftkv.backup.ranges import object_name
from raftkv.backup.store import BackupStore


def prune_log(store: BackupStore, cluster: str, index: int) -> None:
    """Removes the ranges that end at or before `index`, and forgets the losses among those entries."""
    expired = list(expired_ranges(store, cluster, index))
    for extent, _ in reversed(expired):  # so that an interrupted removal finds the rest without a listing
        store.bucket.remove([object_name(cluster, extent.first)])
    catalogue = store.catalogue(cluster)
    gone = [each.extent for each in expired] + [lost for lost in catalogue.lost if lost.last <= index]
    if not gone:
        return
    end = max(extent.last for extent in gone)
    heads = [head for _, head in expired if head is not None]
    is_end_dated = bool(heads) and heads[-1].last == end
    pruned_ms = max(head.bounds_ms.latest_ms for head in heads) if is_end_dated else 0
    rest = _rest_of_section(LogReader(store, cluster), catalogue, end + 1)
    store.change(cluster, lambda known: stretches.drop_log(known, end + 1, pruned_ms, rest))


def expired_ranges(store: BackupStore, cluster: str, index: int) -> Iterator[Scanned]:
    """Yields what `prune_log` would remove. A store of format 1 is pruned only after its conversion."""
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
    for stretch in catalogue.log:
        for section in stretch.sections:
            if section.first < first <= section.last:
                heads = list(log.sealed_heads(Extent(first, section.last)))
                return stretches.summarized(replace(section, first=first), heads)
    return None
