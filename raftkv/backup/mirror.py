"""Keeps a second copy of one cluster's backups in another store (`--mirror`).

The mirror is an ordinary store with a catalogue and a log of its own, so every command that reads backups
works on it. One round is:

    1  `read`     notes where the store's log ends, and which snapshots it has
    2             the caller copies the values that those may refer to (`replicas/replica.py`)
    3  `copy`     appends the new log entries, and publishes the snapshots that the mirror lacks
    4  `prune`    removes what the mirror's own retention and pins no longer need

So the mirror never offers a state before it has its data. `copy` removes no snapshot and no entry. What the
store has lost, or what somebody has deleted there, stays in the mirror until it expires.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Final

from raftkv.backup.buckets.bucket import Step, unless_full
from raftkv.backup.expiry.pruning import prune, release_values
from raftkv.backup.expiry.restorable import raise_floor
from raftkv.backup.expiry.retention import Retention, horizon_ms
from raftkv.backup.layout.catalogue import Catalogue, Extent, names_of, with_lost
from raftkv.backup.layout.ranges import Range, clocks_from
from raftkv.backup.layout.snapshots import PublishedSnapshots, SnapshotReader
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import OTHER_HISTORY, Addition, LogReader, NewestRange, StoredLog
from raftkv.backup.layout.uploads import Pin, Upload
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.snapshot.codec import Manifest

STATEMENT_MS_MAX: Final = 300_000  # the longest that an idle mirror's log may claim to end before the store's


@dataclass(frozen=True, slots=True)
class Point:
    """The store's backups at one moment, and what the mirror had just before."""

    catalogue: Catalogue  # the store's
    newest: NewestRange | None  # the end of the store's log; None if it has none
    mirrored: Catalogue  # the mirror's
    mirrored_newest: NewestRange | None  # the end of the mirror's log

    @property
    def mirrored_index(self) -> int:
        """The last log entry that the mirror's backups cover."""
        last = 0 if self.mirrored_newest is None else self.mirrored_newest.last
        return max([last, *(upload.index for upload in self.mirrored.snapshots)])


class BackupMirror:
    """Copies the backups of `store` into `mirror`.

    Its methods block, and raise StoreUnavailable or StoreFenced. `step` is called before each transfer, and
    aborts the round by raising.
    """

    def __init__(
        self, store: BackupStore, mirror: BackupStore, cluster: str, step: Step = lambda: None
    ) -> None:
        self._store = store.with_object_errors()
        self._mirror = mirror
        self._cluster = cluster
        self._step = step
        self._log = LogReader(self._store, cluster)
        self._mirror_log = StoredLog(mirror, cluster)
        self.snapshots = PublishedSnapshots(mirror, cluster)
        self.copied_index = 0  # the last log entry that this object has copied

    def read(self, applied_index: Callable[[], int]) -> Point:
        """Raises StoreUnavailable if the mirror has another history than the cluster."""
        mirrored_newest, mirrored = self._mirror_log.newest(), self._mirror.catalogue(self._cluster)
        newest = self._log.newest()  # before the catalogue, as in a restore
        point = Point(self._store.catalogue(self._cluster), newest, mirrored, mirrored_newest)
        if (last := point.mirrored_index) > applied_index():
            raise self._other_history(f"it has entries up to {last}, and the cluster's log ends before that")
        if mirrored_newest is not None:
            self._check_continues(point, mirrored_newest)
        return point

    def check_history(self, applied_index: Callable[[], int]) -> None:
        """Makes the checks of `read` for a caller that copies nothing, and raises like it."""
        self.read(applied_index)

    def _check_continues(self, point: Point, mirrored: NewestRange) -> None:
        """Compares the mirror's last entry with the same entry in the store, if the store has that."""
        if point.newest is None:
            return
        last = mirrored.last
        source: Range | None = point.newest.range
        if last + 1 < point.newest.first:
            source = next(self._log.ranges_after(point.catalogue, last - 1, point.newest), None)
        # A range also knows the term of the entry just before it, though not its payload.
        if source is None or not source.head.first - 1 <= last <= source.head.last:
            return
        payload = source.payload_at(last) if source.head.first <= last else None
        if not mirrored.ends_with(source.term_at(last), payload):
            raise self._other_history(f"its entry {last} differs from the cluster's")

    def _other_history(self, detail: str) -> StoreUnavailable:
        return StoreUnavailable(
            f"{self._mirror.url} has another history of this cluster: {detail}. Nothing is sent there. Keep "
            "it for restores, and use another, empty location",
            reason=OTHER_HISTORY,
        )

    def copy(self, point: Point, spares: Sequence[BackupStore] = ()) -> None:
        """Copies the log, the snapshots and their pins. What is unreadable in the store is left out. `spares`
        are further stores, in which to look for the missing parts of a damaged snapshot."""
        self._copy_log(point)
        copies = AnyCopy([self._store, *spares], self._cluster)
        present = {upload.snapshot: upload for upload in point.mirrored.intact}
        uploads = point.catalogue.snapshots if spares else point.catalogue.intact
        for upload in uploads:  # The oldest comes first, so that they share chunks as in the store.
            copied = present.get(upload.snapshot) or self._copy_snapshot(upload, copies)
            if copied is not None:
                self._copy_pin(upload, copied)

    def left_out(self) -> tuple[str, ...]:
        """Names the backups that the store lists, and that `copy` could not read."""
        listed, copied = (each.catalogue(self._cluster) for each in (self._store, self._mirror))
        present = {upload.snapshot for upload in copied.intact}
        return names_of(
            (upload for upload in listed.snapshots if upload.snapshot not in present),
            (extent for extent in copied.lost if any(chain.covers(extent.last) for chain in listed.log)),
        )

    def _copy_snapshot(self, upload: Upload, copies: AnyCopy) -> Upload | None:
        try:
            return self.snapshots.copy(copies, upload.snapshot, self._step, upload.sent_log_ms)
        except (SnapshotDamaged, SnapshotMissing):
            with contextlib.suppress(SnapshotMissing):  # This records the damage, for the leader to repair.
                PublishedSnapshots(self._store, self._cluster).verify(upload.snapshot)
            return None

    def _copy_pin(self, upload: Upload, copied: Upload) -> None:
        """A pin that was made in the mirror itself stays, whatever happens in the store. A copied one stays
        too if the store has only lost it."""
        if upload.pin is Pin.NEVER:
            return
        has_same_reason = copied.pinned == upload.pinned
        is_outdated = copied.pin is not Pin.OWN and not has_same_reason
        # Earlier releases did not mark the pins that they copied, so those are known by their reason.
        is_unmarked_copy = copied.pin is Pin.OWN and has_same_reason
        if is_outdated and upload.pin is Pin.REMOVED:
            self.snapshots.unpin(upload.snapshot)
        elif is_outdated or is_unmarked_copy:
            self.snapshots.pin(upload.snapshot, upload.pinned, Pin.COPIED)

    def _copy_log(self, point: Point) -> None:
        """Copies entries rather than objects, because a store that was replaced cuts the same log into other
        ranges. What the store has lost becomes a gap, unless the mirror has it already."""
        end, snapshot = point.mirrored_newest, point.catalogue.newest_intact
        floor, mirror_floor = point.catalogue.values_floor, point.mirrored.values_floor
        for source in self._log.ranges_after(point.catalogue, 0 if end is None else end.last, point.newest):
            self._step()
            if end is None:
                self._note_unread_start(point.catalogue, source.head.first)
            if end is None or source.head.first > end.last + 1:
                head = source.head
                end = self._mirror_log.begin(end, head.first - 1, head.base_term, head.log_time_ms)
            if floor > max(end.last, mirror_floor):  # The store no longer has the values of these moments.
                self._mirror.change(self._cluster, partial(raise_floor, index=floor))
                mirror_floor = floor
            end = self._mirror_log.add(end, _addition(source, end.last + 1, snapshot))
            self.copied_index = end.last
        if end is not None and point.newest is not None:
            self._confirm_end(point.newest, end, snapshot)

    def _confirm_end(self, newest: NewestRange, end: NewestRange, snapshot: Upload | None) -> None:
        """If the mirror has every entry, an empty addition seals its range or updates its `as_of_ms`."""
        if newest.last == end.last and (end.is_sealed_by(snapshot) or _is_worth_stating(newest, end)):
            self._mirror_log.add(end, _addition(newest.range, end.last + 1, snapshot))

    def _note_unread_start(self, listed: Catalogue, first: int) -> None:
        """Records the entries that the store lists before `first`, its first readable one, as lost in the
        mirror. They are then reported, and repaired if possible. The store's `values_floor` is copied too, so
        that a repair doesn't offer moments whose values are gone."""
        if listed.log and listed.log[0].first < first:
            gap, floor = Extent(listed.log[0].first, first - 1), listed.values_floor
            self._mirror.change(self._cluster, lambda known: raise_floor(with_lost(known, gap, [gap]), floor))

    def prune(self, point: Point, keep: Retention, now_log_ms: int, *, has_values: bool) -> Catalogue:
        """Returns what is left. Snapshots that the store still has stay, or they would be copied again."""
        spared = {upload.snapshot for upload in point.catalogue.intact}
        pruned = prune(self.snapshots, keep, now_log_ms=now_log_ms, spared=spared, step=self._step)
        with unless_full():
            self._mirror_log.enter_sections()
        if not has_values:
            return self.snapshots.catalogue()
        release_values(self.snapshots, pruned.log_index)
        # A full mirror has not recorded the new floor.
        return raise_floor(self.snapshots.catalogue(), pruned.log_index)


def has_expired(point: Point, keep: Retention, now_log_ms: int) -> bool:
    """Whether even the newest moment in the mirror is older than what retention has to keep."""
    times_ms = [upload.log_time_ms for upload in point.mirrored.snapshots]
    if point.mirrored_newest is not None:
        newest = point.mirrored_newest.range
        times_ms.append(newest.log_time_at(newest.head.last))
    return max(times_ms, default=0) < horizon_ms(keep, now_log_ms)


def _is_worth_stating(newest: NewestRange, end: NewestRange) -> bool:
    """Whether to tell the mirror that its log is complete up to a later time. Every write to a store may cost
    money, so an idle cluster does that each time the pause has doubled."""
    source, mirrored = newest.range.head, end.range.head
    if not newest.stated:
        return False
    idle_ms = min(mirrored.as_of_ms - mirrored.latest_ms, STATEMENT_MS_MAX)
    return not end.stated or source.as_of_ms > mirrored.as_of_ms + max(idle_ms, 0)


def _addition(source: Range, first: int, snapshot: Upload | None) -> Addition:
    """Returns the entries of `source` from `first` on."""
    head, entries = source.head, source.entries[first - source.head.first :]
    clocks = clocks_from(source.clocks(), first) if entries else ()
    return Addition(
        entries,
        clocks=clocks,
        leaders=head.leaders,
        revision=head.revision,
        as_of_ms=head.as_of_ms,
        snapshot=snapshot,
    )


class AnyCopy:
    """A `Reader` that tries the stores in order. It remembers their catalogues, so use it for only one round.
    Its methods block, and raise StoreUnavailable."""

    advice = SnapshotReader.advice

    def __init__(self, stores: Sequence[BackupStore], cluster: str) -> None:
        self._readers = [SnapshotReader(each.with_object_errors(), cluster) for each in stores]
        self._catalogue_of = cache(SnapshotReader.catalogue)
        self._manifest_in = cache(SnapshotReader.manifest)

    def location(self, name: str) -> str:
        return self._readers[0].location(name)

    def manifest(self, snapshot: str) -> Manifest:
        for _, _, manifest in self._candidates(snapshot):
            if manifest.id == snapshot:
                return manifest
        raise SnapshotMissing(f"no store has the manifest of {snapshot}")

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        wanted = self.manifest(snapshot).chunks[number]
        for reader, upload, manifest in self._candidates(snapshot):
            for position, chunk in enumerate(manifest.chunks):
                if chunk.sha256 == wanted.sha256 and (data := reader.sound_chunk(upload, position, wanted)):
                    return data[offset:][:size]
        raise SnapshotMissing(f"no store has chunk {number} of {snapshot}")

    def _candidates(self, snapshot: str) -> Iterator[tuple[SnapshotReader, Upload, Manifest]]:
        """The snapshot itself comes first, so that no other manifest is read while it is intact."""
        for reader in self._readers:
            uploads = self._catalogue_of(reader).snapshots
            for upload in sorted(uploads, key=lambda each: each.snapshot != snapshot):
                with suppress(SnapshotDamaged, SnapshotMissing):
                    yield reader, upload, self._manifest_in(reader, upload.snapshot)
