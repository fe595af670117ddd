"""Records in the catalogue which stretches of the log a store has, and which entries it has lost. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from raftkv.backup.catalogue import Catalogue, Extent, Section, Stretch


def begin_stretch(catalogue: Catalogue, first: int, ended: int) -> Catalogue:
    """Starts a stretch at `first`, initially or after a gap. Drops an earlier stretch that has no range."""
    kept = [stretch for stretch in catalogue.log if stretch.first <= ended]
    if kept and kept[-1].last == 0:
        kept[-1] = replace(kept[-1], last=ended)
    missing = Extent(max(ended + 1, catalogue.log[0].first if catalogue.log else first), first - 1)
    catalogue = with_lost(catalogue, Extent(missing.first, 1 << 62), [missing])
    return replace(catalogue, log=(*kept, Stretch(first)))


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
    section, `rest` summarizes what is left of that."""
    kept = []
    for stretch in catalogue.log:
        if stretch.first >= first:
            kept.append(stretch)
        elif not stretch.last or stretch.last >= first:
            sections = (
                *([rest] if rest else []),
                *(each for each in stretch.sections if each.first >= first),
            )
            if sections and sections[0].first != first:  # Another process has just added one across `first`.
                sections = ()
            kept.append(replace(stretch, first=first, sections=sections, pruned_ms=pruned_ms))
    return with_lost(replace(catalogue, log=tuple(kept)), Extent(0, first - 1), ())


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
    return with_lost(replace(catalogue, log=tuple(sorted(log, key=lambda each: each.first))), patch, ())
