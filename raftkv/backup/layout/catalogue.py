"""The *catalogue* is a store's index of one cluster's backups. No I/O.

A `Catalogue` is the content of the register `<cluster>.catalogue`. A *decision* is a function that takes a
catalogue and returns the next one. `BackupStore.change` writes it, and decides again if another writer has
changed the register, so a decision must allow for a catalogue that is newer than its caller's. The decisions
about the log are here, and those about snapshots in `publishing.py`.

It lists two things. Each snapshot is an `Upload` (`uploads.py`). The ranges of the log (`ranges.py`) are too
many to list, so the catalogue only summarizes them. A *chain* is a part of the log that was sent without a
gap, and only the last one grows. A *section* summarizes consecutive ranges of a chain:

    chains      [---------------------)   gap   [---------------------------->
    sections    [--------)[--------)            [--------)[--------)
    ranges      [-)[--)[-)[--)[-)[-)[-)         [-)[--)[-)[-)[-)[--)[-)[--)[->

**Damage.** Whoever finds something unreadable records that here (`damage.py`). From then on it is not listed
as restorable, new snapshots don't reuse its chunks, and retention does not count it as a backup. The leader
repairs it from another copy, or else sends a snapshot from after it (`Catalogue.damaged_index`).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Final

import msgspec
from msgspec.structs import replace

from raftkv.backup.layout.damage import NO_END, Damage, Extent, merged
from raftkv.backup.layout.documents import checked
from raftkv.backup.layout.ranges import Head, TimeBounds
from raftkv.backup.layout.uploads import ChunkLocation, Upload
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.storage.snapshot.codec import is_snapshot_id, time_of

LOST_VALUES: Final = "some of its values can't be read; `raftkv backup verify --from URL` lists their keys"
# How earlier releases describe a snapshot whose format they don't know. See `_without_false_damage`.
_TOO_NEW: Final = re.compile(r"the manifest (has|is of) format 6, this release reads")


class Section(msgspec.Struct, frozen=True, array_like=True):
    """Summarizes consecutive complete ranges, so that a search need not read them all."""

    first: int
    last: int
    revision: int  # after entry `last`; stored as 0 if unknown
    earliest_ms: int  # the Unix times between which the entries were written
    latest_ms: int
    raw_bytes: int = 0  # before compression

    @property
    def bounds_ms(self) -> TimeBounds:
        return TimeBounds(self.earliest_ms, self.latest_ms)


class Chain(msgspec.Struct, frozen=True, omit_defaults=True):
    """A contiguous part of the log. A new one begins after entries that never reached the store."""

    first: int
    sections: tuple[Section, ...] = ()  # consecutive, from `first` on
    last: int = 0  # stored as 0 while it `is_growing`
    pruned_ms: int = 0  # the Unix time by which the entries before `first` were written, or 0 if unknown

    @property
    def is_growing(self) -> bool:
        return self.last == 0

    @property
    def end(self) -> int:
        """The highest index that belongs to this chain, now or later."""
        return NO_END if self.is_growing else self.last

    def covers(self, index: int) -> bool:
        return self.first <= index and (self.is_growing or index <= self.last)

    @property
    def unsectioned(self) -> int:
        """The first index that is in no section yet. From there, each range's end leads to the next range."""
        return self.sections[-1].last + 1 if self.sections else self.first


class Catalogue(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, dict=True):
    """Everything that a store has of one cluster, except for its values and the end of its log.

    `term` and `publisher` identify the latest leader that tried to publish. Uploads are sorted by snapshot
    id, and chains by log index.
    """

    cluster: str
    term: int = 0
    publisher: str = ""
    uploads: tuple[Upload, ...] = ()
    log: tuple[Chain, ...] = ()
    written_by_format: int = 2  # the store format of the log; format 1 did not record where it ends
    rebuilt: bool = False  # it was rebuilt from the remaining objects, and nothing was published since
    is_behind: bool = False  # it was rebuilt, and the leader has yet to compare it with another store's
    values_floor: int = 0  # before this index, only snapshots still have their values (`restorable.py`)
    lost: tuple[Extent, ...] = ()  # the entries that are known to be unreadable or missing; sorted, disjoint
    # The damaged value objects, and the details of damage to snapshots and the log. If they are lost, the
    # leader's next repair pass (`backup/repair/replica.py`) finds them again.
    findings: tuple[Damage, ...] = ()
    damaged_ms: int = 0  # the Unix time at which new damage was last found, or 0 if none was
    scrubbed_ms: int = 0  # the scrub has read everything that was due by this Unix time

    @property
    def snapshots(self) -> tuple[Upload, ...]:
        """The complete uploads, oldest first."""
        return tuple(upload for upload in self.uploads if upload.state == "whole")

    @property
    def intact(self) -> list[Upload]:
        """The snapshots that are not known to be damaged, oldest first."""
        return [snapshot for snapshot in self.snapshots if not snapshot.damage]

    @property
    def newest_intact(self) -> Upload | None:
        return next(reversed(self.intact), None)

    @cached_property
    def newest_restorable(self) -> Upload | None:
        return next((each for each in reversed(self.snapshots) if not self.problem_of(each)), None)

    @cached_property
    def damage(self) -> tuple[Damage, ...]:
        """All known damage: the damaged value objects, snapshots and log entries. A backup command may
        mark a snapshot or log entries as damaged without adding to `findings`.
        """
        known = {each.key: each for each in self.findings}
        backups = [
            Damage("snapshot", each.snapshot, each.index, each.index, each.damage, is_lost=True)
            for each in self.snapshots
            if each.damage
        ]
        backups += map(Damage.of_log, self.lost)
        return (*self.damaged_values, *(known.get(each.key, each) for each in backups))

    @property
    def damaged_values(self) -> list[Damage]:
        return [each for each in self.findings if each.kind == "value"]

    @cached_property
    def without_values(self) -> tuple[Extent, ...]:
        """The states that need a value object which could not be read, and so can't be restored."""
        return merged(self.damaged_values)

    @cached_property
    def with_lost_values(self) -> tuple[Extent, ...]:
        """The states whose value object is confirmed to be lost, rather than only suspected."""
        return merged(each for each in self.damaged_values if each.is_lost and self.has_state(each.extent))

    def has_state(self, states: Extent) -> bool:
        """Whether any of these states has not expired yet."""
        if any(states.overlaps(each.index, each.index) for each in self.snapshots):
            return True
        return states.last >= max(self.values_floor, self.log[0].first if self.log else NO_END)

    def problem_of(self, snapshot: Upload) -> str:
        """Says why the snapshot can't be restored, or returns ""."""
        if snapshot.damage or not _has_index(self.without_values, snapshot.index):
            return snapshot.damage
        return LOST_VALUES

    @cached_property
    def lost_snapshots(self) -> list[Upload]:
        """The snapshots that have lost a chunk, their manifest or a value."""
        values = self.with_lost_values
        return [each for each in self.snapshots if each.damage or _has_index(values, each.index)]

    @property
    def damaged_index(self) -> int:
        """The index from which a new snapshot makes up for all damage, or 0 if there is none. A value that a
        key still refers to does not count, because a new snapshot would need it too."""
        snapshots = (snapshot.index for snapshot in self.snapshots if snapshot.damage)
        values = (extent.last + 1 for extent in self.with_lost_values if extent.last != NO_END)
        return max((*snapshots, *values, *(extent.last for extent in self.lost)), default=0)

    @property
    def losses(self) -> tuple[str, ...]:
        """Names everything that is known to be unreadable."""
        values = (
            f"values of the states from log entry {first} {'on' if last == NO_END else f'to {last}'}"
            for first, last in self.with_lost_values
        )
        return (*names_of(self.lost_snapshots, self.lost), *values)

    def has_lost(self, first: int, last: int) -> bool:
        return any(extent.overlaps(first, last) for extent in self.lost)

    def snapshot(self, name: str) -> Upload:
        """Raises SnapshotMissing."""
        for snapshot in self.snapshots:
            if snapshot.snapshot == name:
                return snapshot
        raise SnapshotMissing(f"there is no snapshot {name!r} of cluster {self.cluster}")

    def with_uploads(self, *changed: Upload) -> Catalogue:
        """Adds these uploads, or replaces those with the same names."""
        by_name = {upload.name: upload for upload in (*self.uploads, *changed)}
        return replace(
            self, uploads=tuple(sorted(by_name.values(), key=lambda upload: (upload.snapshot, upload.name)))
        )


def _has_index(extents: Iterable[Extent], index: int) -> bool:
    return any(extent.overlaps(index, index) for extent in extents)


def names_of(snapshots: Iterable[Upload], log: Iterable[Extent]) -> tuple[str, ...]:
    """Describes these backups for an operator."""
    names = (f"{'pinned ' if each.pinned else ''}snapshot {each.snapshot}" for each in snapshots)
    return (*names, *(f"log entries {first} to {last}" for first, last in log))


def describe_lost_pin(lost: Iterable[Upload], store_options: str) -> str:
    """Returns the text of the alarm about the first of these snapshots that is pinned, or ""."""
    if (snapshot := next((each for each in lost if each.pinned), None)) is None:
        return ""
    return (
        f"the pinned snapshot {snapshot.snapshot} {'is damaged' if snapshot.damage else 'has lost values'}. "
        f"If no copy of it remains, unpin it: raftkv backup unpin {snapshot.snapshot} {store_options}"
    )


def restorable_since_s(catalogue: Catalogue) -> float | None:
    """Returns the Unix time since which every state can be restored, if there is one. That is the
    time of the first undamaged snapshot from which the log continues without a gap.
    """
    if not catalogue.log:
        return None
    lost_until = catalogue.lost[-1].last if catalogue.lost else 0
    with_values_from = catalogue.without_values[-1].last + 1 if catalogue.without_values else 0
    first_index = max(catalogue.log[-1].first - 1, catalogue.values_floor, lost_until, with_values_from)
    for snapshot in catalogue.intact:
        if snapshot.index >= first_index:
            return time_of(snapshot.snapshot) / 1000
    return None


def with_damage(catalogue: Catalogue, upload: Upload, damage: str, chunks: set[ChunkLocation]) -> Catalogue:
    """Records the result of reading `upload` back. Snapshots that share its damaged `chunks` are marked as
    damaged too.
    """
    affected = (
        snapshot
        for snapshot in catalogue.snapshots
        if snapshot.name == upload.name or (not snapshot.damage and chunks.intersection(snapshot.locations()))
    )
    return catalogue.with_uploads(*(replace(snapshot, damage=damage) for snapshot in affected))


def with_findings(catalogue: Catalogue, findings: tuple[Damage, ...]) -> Catalogue:
    """Replaces `findings`. Which snapshots and log entries count as damaged depends only on `Upload.damage`
    and `Catalogue.lost`, so for those this changes only the details.
    """
    return replace(catalogue, findings=replace(catalogue, findings=findings).damage)


def decode(data: bytes) -> Catalogue:
    """Decodes the register, and checks what its types can't express. Raises SnapshotDamaged."""
    catalogue = checked(data, Catalogue)
    if not all(is_snapshot_id(upload.snapshot) for upload in catalogue.uploads):
        raise SnapshotDamaged("it refers to an invalid snapshot")
    if not all(run.fits(upload.chunks) for upload in catalogue.uploads for run in upload.runs):
        raise SnapshotDamaged("it shares chunks that a snapshot doesn't have")
    return _without_false_damage(catalogue)


def _without_false_damage(catalogue: Catalogue) -> Catalogue:
    """The commands of earlier releases record a snapshot as damaged if its format is too new for them."""
    intact = [upload for upload in catalogue.uploads if _TOO_NEW.search(upload.damage)]
    if not intact:
        return catalogue
    return catalogue.with_uploads(*(replace(upload, damage="") for upload in intact))


def begin_chain(catalogue: Catalogue, first: int, ended: int) -> Catalogue:
    """Starts a chain at `first`, in a store that has the log up to the index `ended`. The entries between
    the two are recorded as lost, unless this is the first chain. Drops an earlier chain that has no
    range."""
    kept = [chain for chain in catalogue.log if chain.first <= ended]
    if kept and kept[-1].is_growing:
        kept[-1] = replace(kept[-1], last=ended)
    log_begins = catalogue.log[0].first if catalogue.log else first
    missing = Extent(max(ended + 1, log_begins), first - 1)
    catalogue = with_lost(catalogue, within=Extent(missing.first, NO_END), lost=[missing])
    return replace(catalogue, log=(*kept, Chain(first)))


def summarized(section: Section, heads: Sequence[Head]) -> Section:
    """Fills in the section's times and size from the headers of its readable ranges. If entries are lost at
    either end, the section keeps its time for that end. A search for the time of a lost entry then still
    leads to this section, and reports the loss.
    """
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
            replace(chain, sections=(*chain.sections, section))
            if chain.unsectioned == section.first
            else chain
            for chain in catalogue.log
        ),
    )


def drop_log(catalogue: Catalogue, first: int, pruned_ms: int = 0, rest: Section | None = None) -> Catalogue:
    """Drops the log before `first`, which must not lie inside a readable range. If it lies inside a
    section, `rest` summarizes what is left of that.

    `pruned_ms` is as in `Chain`.
    """
    kept = []
    for chain in catalogue.log:
        if chain.first >= first:
            kept.append(chain)
        elif chain.covers(first):
            sections = tuple(each for each in chain.sections if each.first >= first)
            if rest is not None:
                sections = (rest, *sections)
            if sections and sections[0].first != first:  # Another process has just added one across `first`.
                sections = ()
            kept.append(replace(chain, first=first, sections=sections, pruned_ms=pruned_ms))
    return with_lost(replace(catalogue, log=tuple(kept)), within=Extent(0, first - 1), lost=())


def with_lost(catalogue: Catalogue, within: Extent, lost: Sequence[Extent]) -> Catalogue:
    """Records that exactly the entries in `lost` are missing from those `within`."""
    before = (Extent(first, min(last, within.first - 1)) for first, last in catalogue.lost)
    after = (Extent(max(first, within.last + 1), last) for first, last in catalogue.lost)
    extents = (extent for extent in (*before, *lost, *after) if extent.first <= extent.last)
    return replace(catalogue, lost=tuple(extents))


def with_patch(catalogue: Catalogue, patch: Extent) -> Catalogue:
    """Records that lost entries are back. If they lie between chains, they join their neighbours."""
    log = list(catalogue.log)
    is_inside = any(each.covers(patch.last) for each in log)
    if catalogue.has_lost(*patch) and not is_inside:
        before = next((each for each in log if each.last == patch.first - 1), Chain(patch.first))
        after = next((each for each in log if each.first == patch.last + 1), None)
        joined = replace(before, last=patch.last if after is None else after.last)
        log = [joined, *(each for each in log if each not in (before, after))]
    log.sort(key=lambda each: each.first)
    return with_lost(replace(catalogue, log=tuple(log)), within=patch, lost=())
