"""Keeps a second copy of one cluster's backups in another store (`--mirror`).

The mirror is an ordinary store with a catalogue and a log of its own, so every command that reads backups
works on it. One round is:

    1  `read`     notes where the store's log ends, and which snapshots it has
    2             the caller copies the values that those may refer to (`values/mirror.py`)
    3  `copy`     appends the new log entries, and publishes the snapshots that the mirror lacks
    4  `prune`    removes what the mirror's own retention and pins no longer need

So the mirror never offers a state before it has its data. `copy` only ever adds. What the store has lost,
or what somebody has deleted there, stays in the mirror until it expires.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from raftkv.backup import ranges
from raftkv.backup.catalogue import Catalogue, Retention, Stretch, Upload, horizon_ms
from raftkv.backup.failures import unless_full
from raftkv.backup.ranges import Clock, Range
from raftkv.backup.restorable import raise_floor
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.store import BackupStore
from raftkv.backup.stored_log import Addition, Newest, StoredLog, clocks_from, head_after
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.model import StoreIdentity

STATEMENT_MS_MAX: Final = 300_000  # the longest that an idle mirror's log may claim to end before the store's


@dataclass(frozen=True, slots=True)
class Point:
    """The store's backups at one moment, and what the mirror had just before."""

    catalogue: Catalogue
    newest: Newest | None
    mirrored: Catalogue
    mirrored_newest: Newest | None


class _MirrorRecord(msgspec.Struct, frozen=True):
    """The register `<cluster>.mirror` in the store. It reveals a mirror whose file system is not mounted."""

    mirror: StoreIdentity


def identify_mirror(store: BackupStore, identity: StoreIdentity, mirror: BackupStore, cluster: str) -> None:
    """Creates a new mirror, or checks that it is the one that `store` remembers. `identity` is the store's,
    as the cluster has recorded it. Raises StoreUnavailable."""
    store.check(cluster, identity)
    name = f"{cluster}.mirror"
    record, version = store.load(name, _MirrorRecord)
    remembered = None if record is None else record.mirror
    found = mirror.identify(cluster, remembered)
    if found.id == identity.id:
        raise StoreUnavailable(
            f"--mirror {found.url} is the same store as {identity.url}, or a copy of its files: give the "
            "mirror an empty location",
            reason="other_store",
        )
    if found != remembered:
        store.save(name, _MirrorRecord(found), version)


def copy_mirror_identity(old: BackupStore, new: BackupStore, cluster: str) -> None:
    """Lets a store that the cluster moves to remember the mirror. Otherwise a mirror that is not mounted just
    then would look like a new one."""
    name = f"{cluster}.mirror"
    record, _ = old.load(name, _MirrorRecord)
    known, version = new.load(name, _MirrorRecord)
    if record is not None and record != known:
        new.save(name, record, version)


class BackupMirror:
    """Copies the backups of `store` into `mirror`. It remembers its progress, so replace it after an error.

    Its methods block, and raise StoreUnavailable or StoreFenced. `step` is called before each transfer, and
    aborts the round by raising.
    """

    def __init__(
        self, store: BackupStore, mirror: BackupStore, cluster: str, step: Callable[[], None] = lambda: None
    ) -> None:
        self._store = store.with_object_errors()
        self._mirror = mirror
        self._cluster = cluster
        self._step = step
        self._log = StoredLog(self._store, cluster)
        self._mirror_log = StoredLog(mirror, cluster)
        self.source_snapshots = PublishedSnapshots(self._store, cluster)
        self.snapshots = PublishedSnapshots(mirror, cluster)
        self._range_start = 0  # of the store's range that was read last, to avoid searching for it again
        self._unreadable: dict[str, str] = {}  # what is wrong with the store's snapshots, by id

    def read(self, applied_index: Callable[[], int]) -> Point:
        """Raises StoreUnavailable if the mirror has another history than the cluster."""
        mirrored_newest, mirrored = self._mirror_log.newest(), self._mirror.catalogue(self._cluster)
        newest = self._log.newest()  # before the catalogue, as in a restore
        point = Point(self._store.catalogue(self._cluster), newest, mirrored, mirrored_newest)
        last = max([0 if mirrored_newest is None else mirrored_newest.last, *_indexes(mirrored)])
        if last > applied_index():
            raise self._other_history(f"it has entries up to {last}, and the cluster's log ends before that")
        if mirrored_newest is not None:
            self._check_continues(point, mirrored_newest)
        return point

    def _check_continues(self, point: Point, mirrored: Newest) -> None:
        last = mirrored.last
        source = None if point.newest is None else point.newest.range
        if source is not None and last + 1 < source.head.first:
            source = next(self._ranges_after(point, last - 1), None)
        if source is None or not source.head.first - 1 <= last <= source.head.last:
            return
        payload = source.entries[last - source.head.first][1] if source.head.first <= last else None
        if not mirrored.ends_with(source.term_at(last), payload):
            raise self._other_history(f"its entry {last} differs from the cluster's")

    def _other_history(self, detail: str) -> StoreUnavailable:
        return StoreUnavailable(
            f"{self._mirror.url} has another history of this cluster: {detail}. Nothing is sent there. Keep "
            "it for restores, and use another, empty location",
            reason="other_history",
        )

    def copy(self, point: Point) -> None:
        """If the newest snapshot is unreadable, copies everything else and then raises SnapshotDamaged."""
        self._copy_log(point)
        present = {upload.snapshot: upload for upload in point.mirrored.intact}
        for upload in point.catalogue.intact:  # oldest first, so that they share chunks as in the store
            copied = present.get(upload.snapshot) or self._copy_snapshot(upload)
            if copied is not None:
                self._copy_pin(upload, copied)
        for newest in point.catalogue.intact[-1:]:
            if problem := self._unreadable.get(newest.snapshot):
                raise SnapshotDamaged(
                    f"snapshot {newest.snapshot} can't be mirrored: {problem} Run `raftkv snapshot create`"
                )

    def _copy_snapshot(self, upload: Upload) -> Upload | None:
        if upload.snapshot in self._unreadable:
            return None

        def should_continue() -> bool:
            self._step()
            return True

        source = PublishedSnapshots(self._store, self._cluster)
        try:
            return self.snapshots.copy(source, upload.snapshot, should_continue)
        except (SnapshotDamaged, SnapshotMissing) as error:
            self._unreadable[upload.snapshot] = str(error)
            return None

    def _copy_pin(self, upload: Upload, copied: Upload) -> None:
        """A pin that was made in the mirror itself stays, whatever happens in the store. A copied one stays
        too if the store has only lost it."""
        if not copied.pinned or copied.pin_is_copy:
            if copied.pinned != upload.pinned and (upload.pinned or upload.was_unpinned):
                self.snapshots.pin(upload.snapshot, upload.pinned, is_copy=bool(upload.pinned))
        elif copied.pinned == upload.pinned:  # Earlier releases did not mark the pins that they copied.
            self.snapshots.pin(upload.snapshot, upload.pinned, is_copy=True)

    def _copy_log(self, point: Point) -> None:
        """Copies entries rather than objects, because a store that was replaced cuts the same log into other
        ranges. What the store has lost becomes a gap, unless the mirror has it already."""
        end = point.mirrored_newest
        floor, mirror_floor = point.catalogue.values_floor, point.mirrored.values_floor
        for source in self._ranges_after(point, 0 if end is None else end.last):
            self._step()
            if end is None or source.head.first > end.last + 1:
                end = self._begin_stretch(end, source)
            if floor > max(end.last, mirror_floor):  # The store no longer has the values of these moments.
                self._mirror.change(self._cluster, partial(raise_floor, index=floor))
                mirror_floor = floor
            end = self._mirror_log.add(end, _addition(source, end.last + 1))
        if end is not None and point.newest is not None and _is_worth_stating(point.newest, end):
            self._mirror_log.add(end, _addition(point.newest.range, end.last + 1))

    def _begin_stretch(self, end: Newest | None, source: Range) -> Newest:
        begun = self._mirror_log.begin(end, source.head.first - 1, source.head.base_term)
        head = replace(begun.range.head, log_time_ms=source.head.log_time_ms)
        return Newest(Range(head, (), begun.range.sha256, begun.range.bytes), begun.version)

    def _ranges_after(self, point: Point, index: int) -> Iterator[Range]:
        """Yields the store's readable ranges that have entries after `index`."""
        if point.newest is None:
            return
        growing = point.newest.range
        if index + 1 < growing.head.first:
            for stretch in point.catalogue.log:
                if not stretch.last or stretch.last > index:
                    yield from self._sealed_after(stretch, index, point.newest)
        if growing.entries and growing.head.last > index:
            yield growing

    def _sealed_after(self, stretch: Stretch, index: int, newest: Newest) -> Iterator[Range]:
        # A store that has gone back to an older copy gets the log again, cut into other ranges.
        if self._range_start and self._log.head(self._range_start) is None:
            self._range_start = 0
        starts = (*(section.first for section in stretch.sections), stretch.unsectioned, self._range_start)
        start = max([stretch.first, *(each for each in starts if each <= index + 1)])
        if start >= newest.range.head.first:
            return
        for head in self._log.heads(Stretch(start, last=stretch.last), newest):
            if head.first >= newest.range.head.first:
                return
            if head.last > index:
                self._range_start = head.first
                with contextlib.suppress(SnapshotDamaged, SnapshotMissing):
                    yield ranges.read_range(self._store.bucket, self._cluster, head.first)
            if head.last + 1 >= newest.range.head.first:  # Looking for a further range would list the store.
                return

    def prune(self, point: Point, keep: Retention, now_log_ms: int, *, has_values: bool) -> Catalogue:
        """Returns what is left. Snapshots that the store still has stay, or they would be copied again."""
        spared = {upload.snapshot for upload in point.catalogue.intact}
        log_index = self.snapshots.prune(keep, now_log_ms=now_log_ms, spared=spared).log_index
        with unless_full():
            self._mirror_log.enter_sections()
        if not has_values:
            return self.snapshots.catalogue()
        self.snapshots.release_values(log_index)
        return raise_floor(self.snapshots.catalogue(), log_index)  # A full mirror has not recorded that.


def has_expired(point: Point, keep: Retention, now_log_ms: int) -> bool:
    """Whether even the newest moment in the mirror is older than what retention has to keep."""
    times_ms = [upload.log_time_ms for upload in point.mirrored.snapshots]
    if point.mirrored_newest is not None:
        newest = point.mirrored_newest.range
        times_ms.append(head_after(newest, newest.head).log_time_ms)
    return max(times_ms, default=0) < horizon_ms(keep, now_log_ms)


def _indexes(catalogue: Catalogue) -> list[int]:
    return [upload.index for upload in catalogue.snapshots]


def _is_worth_stating(newest: Newest, end: Newest) -> bool:
    """Whether to tell the mirror that its log is complete up to a later time. Every write to a store may cost
    money, so an idle cluster does that each time the pause has doubled."""
    source, mirrored = newest.range.head, end.range.head
    if not newest.stated or source.last != mirrored.last:
        return False
    idle_ms = min(mirrored.as_of_ms - mirrored.latest_ms, STATEMENT_MS_MAX)
    return not end.stated or source.as_of_ms > mirrored.as_of_ms + max(idle_ms, 0)


def _addition(source: Range, first: int) -> Addition:
    """Returns the entries of `source` from `first` on."""
    head, entries = source.head, source.entries[first - source.head.first :]
    clocks = clocks_from(_clocks(source), first) if entries else ()
    return Addition(entries, clocks, head.leaders, revision=head.revision, as_of_ms=head.as_of_ms)


def _clocks(source: Range) -> tuple[Clock, ...]:
    """A range of format 1 has wall times instead of clocks. The clocks are their distances from log time."""
    if not source.head.times:
        return source.head.clocks
    in_log_time = replace(source.head, times=(), clocks=(Clock(source.head.first, 0, 0),))
    pairs = zip(source.times(), Range(in_log_time, source.entries, "", 0).times(), strict=True)
    return tuple(
        Clock(index, wall_ms - log_ms, wall_ms - log_ms)
        for index, ((wall_ms, _), (log_ms, _)) in enumerate(pairs, source.head.first)
    )
