"""Records in the catalogue which stretches of the log a store has, and which entries it has lost. No I/O.

A *stretch* is a part of the log that was sent without a gap, and a *section* summarizes consecutive ranges of
one. Stretches are sorted by index, and only the last one grows. `Catalogue.lost` has both the gaps between
them and the entries inside them that have become unreadable.

`BackupStore.change` may apply a decision to a catalogue that another process has changed since the caller
read it. The functions here allow for that.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from raftkv.backup.catalogue import NO_END, Catalogue, Extent, Section, Stretch
from raftkv.backup.ranges import Head


def begin_stretch(catalogue: Catalogue, first: int, ended: int) -> Catalogue:
    """Starts a stretch at `first`, in a store that has the log up to the index `ended`. The entries between
    the two are recorded as lost, unless this is the first stretch. Drops an earlier stretch that has no
    range."""
    kept = [stretch for stretch in catalogue.log if stretch.first <= ended]
    if kept and kept[-1].is_growing:
        kept[-1] = replace(kept[-1], last=ended)
    log_begins = catalogue.log[0].first if catalogue.log else first
    missing = Extent(max(ended + 1, log_begins), first - 1)
    catalogue = with_lost(catalogue, within=Extent(missing.first, NO_END), lost=[missing])
    return replace(catalogue, log=(*kept, Stretch(first)))


def summarized(section: Section, heads: Sequence[Head]) -> Section:
    """Fills in the times and the size from the section's readable ranges. At an end where entries are lost,
    the given time stays, so that a search for their times looks here and fails."""
    times_ms = [time_ms for head in heads for time_ms in head.bounds_ms]
    if not heads or heads[0].first > section.first:
        times_ms.append(section.earliest_ms)
    if not heads or heads[-1].last < section.last:
        times_ms.append(section.latest_ms)
    raw_bytes = sum(head.raw_bytes for head in heads)
    return replace(section, earliest_ms=min(times_ms), latest_ms=max(times_ms), raw_bytes=raw_bytes)


def add_section(catalogue: Catalogue, section: Section) -> Catalogue:
    """Adds the section if it follows the others. Otherwise another process has added it already."""
    return replace(
        catalogue,
        log=tuple(
            replace(stretch, sections=(*stretch.sections, section))
            if stretch.unsectioned == section.first
            else stretch
            for stretch in catalogue.log
        ),
    )


def drop_log(catalogue: Catalogue, first: int, pruned_ms: int = 0, rest: Section | None = None) -> Catalogue:
    """Drops the log before `first`, which must not lie inside a readable range. If it lies inside a
    section, `rest` summarizes what is left of that.

    `pruned_ms` is as in `Stretch`.
    """
    kept = []
    for stretch in catalogue.log:
        if stretch.first >= first:
            kept.append(stretch)
        elif stretch.covers(first):
            sections = tuple(each for each in stretch.sections if each.first >= first)
            if rest is not None:
                sections = (rest, *sections)
            if sections and sections[0].first != first:  # Another process has just added one across `first`.
                sections = ()
            kept.append(replace(stretch, first=first, sections=sections, pruned_ms=pruned_ms))
    return with_lost(replace(catalogue, log=tuple(kept)), within=Extent(0, first - 1), lost=())


def with_lost(catalogue: Catalogue, within: Extent, lost: Sequence[Extent]) -> Catalogue:
    """Records that exactly the entries in `lost` are missing from those `within`."""
    before = (Extent(first, min(last, within.first - 1)) for first, last in catalogue.lost)
    after = (Extent(max(first, within.last + 1), last) for first, last in catalogue.lost)
    extents = (extent for extent in (*before, *lost, *after) if extent.first <= extent.last)
    return replace(catalogue, lost=tuple(extents))


def with_patch(catalogue: Catalogue, patch: Extent) -> Catalogue:
    """Records that lost entries are back. If they lie between stretches, they join their neighbours."""
    log = list(catalogue.log)
    is_inside = any(each.covers(patch.last) for each in log)
    if catalogue.has_lost(*patch) and not is_inside:
        before = next((each for each in log if each.last == patch.first - 1), Stretch(patch.first))
        after = next((each for each in log if each.first == patch.last + 1), None)
        joined = replace(before, last=patch.last if after is None else after.last)
        log = [joined, *(each for each in log if each not in (before, after))]
    log.sort(key=lambda each: each.first)
    return with_lost(replace(catalogue, log=tuple(log)), within=patch, lost=())
