"""What a repair pass (`replica.py`) does with the snapshots and the log in one store: reads them back, and
supplies those that the store lacks from other stores.

A *copy* is a store that receives the backups of another, its *origin*: the mirror (`--mirror`), or the target
of a migration. It is an ordinary store with a catalogue and a log of its own, so every command that reads
backups works on it. Nothing here removes a snapshot or an entry because another store lacks it. What the
cluster's store has lost, or what somebody has deleted there, stays in the mirror until it expires.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Final

from msgspec.structs import replace

from raftkv.backup.buckets.bucket import Step, unless_full
from raftkv.backup.buckets.timeouts import ObjectUnreadable
from raftkv.backup.comparison import Comparison
from raftkv.backup.expiry.pruning import prune, release_values
from raftkv.backup.expiry.restorable import raise_floor
from raftkv.backup.expiry.retention import Retention
from raftkv.backup.layout import ranges
from raftkv.backup.layout.catalogue import Catalogue, names_of, with_lost, with_patch
from raftkv.backup.layout.damage import Damage, Extent
from raftkv.backup.layout.ranges import Head, Range, clocks_from, encode_range, head_at, object_name
from raftkv.backup.layout.snapshots import PublishedSnapshots, SnapshotReader
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import Addition, LogReader, NewestRange, StoredLog
from raftkv.backup.layout.uploads import OBJECT_BYTES_MAX, Pin, Upload, encode_with_locations
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.storage.snapshot.codec import Manifest

# While the cluster is idle, the time up to which a copy's log is marked as complete lags the origin's by at
# most this much.
HEARTBEAT_MS_MAX: Final = 300_000
_UNSECTIONED: Final = 0  # the key in `scheduled_sizes` for the ranges that are in no section


class StoredBackups:
    """The backups of one cluster in `store`. What is read back is recorded in its catalogue.

    The methods block, and raise StoreUnavailable or StoreFenced. `step` is called before each transfer, and
    aborts the work by raising.
    """

    def __init__(self, store: BackupStore, cluster: str, step: Step = lambda: None) -> None:
        self._store = store
        self._cluster = cluster
        self._step = step
        self.snapshots = PublishedSnapshots(store, cluster)
        self.log = StoredLog(store, cluster)

    def verify_due(self, numbers: Container[int]) -> None:
        """Verifies the snapshots and log sections that are due. `numbers` are keys of `scheduled_sizes`."""
        sections = {each.last for chain in self.snapshots.catalogue().log for each in chain.sections}
        self._verify(
            snapshots=lambda snapshot: snapshot.index in numbers,
            parts=lambda part: (part.last if part.last in sections else _UNSECTIONED) in numbers,
        )

    def verify_unlisted(self, listed: Container[str], *, recent_log: bool, whole_log: bool) -> None:
        """Reads back each snapshot of which an object is missing. Only objects that are not in `listed`, a
        listing of the store, are checked individually.

        With `recent_log`, it also reads the log after the newest snapshot. With `whole_log`, it looks for
        missing ranges everywhere, which costs a request for each range."""
        intact = self.snapshots.catalogue().intact

        def lacks_objects(snapshot: Upload) -> bool:
            unlisted = (
                name for name in snapshot.objects() if name != snapshot.pin_object and name not in listed
            )
            return not all(map(self._store.guarded.has, unlisted))

        def is_suspect(part: Extent) -> bool:
            follows_snapshots = not intact or part.last > intact[-1].index
            return (recent_log and follows_snapshots) or (whole_log and self._has_holes(part))

        self._verify(snapshots=lacks_objects, parts=is_suspect)

    def _has_holes(self, part: Extent) -> bool:
        """Whether a range is missing in a part of the sealed log. This reads only the heads."""
        self._step()
        return any(head is None for _, head in self.log.scan(part))

    def verify_state(self, index: int) -> None:
        """Reads back what a restore of this log index needs, and that entry itself, but no values."""
        base = max(
            (each.index for each in self.snapshots.catalogue().intact if each.index <= index), default=0
        )
        self._verify(
            snapshots=lambda snapshot: snapshot.index == base,
            parts=lambda part: part.overlaps(min(base + 1, index), index),
        )

    def _verify(self, snapshots: Callable[[Upload], bool], parts: Callable[[Extent], bool]) -> None:
        """Reads back the intact snapshots and the parts of the sealed log that the predicates select."""
        catalogue = self.snapshots.catalogue()
        for snapshot in filter(snapshots, catalogue.intact):
            self.snapshots.confirm(catalogue, snapshot, self._step)
        for part in filter(parts, self.log.sealed(catalogue)):
            self._verify_log(part)

    def _verify_log(self, part: Extent) -> None:
        """Reads a part of the sealed log back, and records which of its entries are lost."""

        def verified_head(first: int) -> Head | None:
            self._step()
            log_range = self.log.read(first)
            return None if log_range is None else log_range.head

        lost = [extent for extent, head in self.log.scan(part, verified_head) if head is None]

        def record(known: Catalogue) -> Catalogue:
            was_pruned = not known.log or known.log[0].first > part.first
            return known if was_pruned else with_lost(known, part, lost)

        self._store.record_finding(self._cluster, part, record)

    def supply_snapshot(self, damage: Damage, sources: Sequence[BackupStore]) -> Damage:
        """Rewrites the objects of a damaged snapshot, from other snapshots here or in the `sources`. If that
        is not possible, or the snapshot is new here, it is published from them."""
        copies, catalogue = AnyCopy([*sources, self._store], self._cluster), self.snapshots.catalogue()
        own = next((each for each in catalogue.snapshots if each.snapshot == damage.name), None)
        if own is None and damage.is_lost:  # It has been deleted meanwhile.
            return damage
        with suppress(SnapshotMissing, SnapshotDamaged):
            if own is not None:
                # If writes to an object hang, the snapshot is published again below, under new names.
                with suppress(ObjectUnreadable):
                    if (piece := self._rewrite(own, copies, damage)) is not None:
                        return replace(damage, piece=piece)
                    if not self.snapshots.confirm(catalogue, own, self._step).snapshot(own.snapshot).damage:
                        return damage
                if any(each.state == "uploading" for each in self.snapshots.catalogue().uploads):
                    return damage  # Publishing would abort that upload.
            self.snapshots.copy(copies, damage.name, self._step, copies.sent_log_ms(damage.name))
        return damage

    def _rewrite(self, snapshot: Upload, copies: AnyCopy, damage: Damage) -> int | None:
        """Rewrites the damaged chunks and manifest. Returns the first chunk that no store has, if any. The
        objects keep their names, as other snapshots may share them. Raises SnapshotMissing if no store has
        the manifest."""
        manifest = copies.manifest(snapshot.snapshot)
        # If the catalogue was rebuilt while this snapshot's manifest was unreadable, its chunk count was
        # inferred from object names. A wrong count means that the objects can't be repaired in place.
        if len(manifest.chunks) != snapshot.chunks:
            return None

        def supply(number: int) -> bool:
            self._step()
            if self.snapshots.read_intact_chunk(snapshot, number, manifest.chunks[number]):
                return True
            try:
                data = copies.read_chunk(manifest.id, number)
            except SnapshotMissing:
                return False
            for part, name in enumerate(snapshot.chunk_objects(number)):
                self._store.guarded.rewrite(name, data[part * OBJECT_BYTES_MAX :][:OBJECT_BYTES_MAX])
            return True

        # On a retry, start with the chunk that no store had last time, and stop if it is still missing.
        if damage.found_ms and not supply(damage.piece):
            return damage.piece
        if missing := [number for number in range(snapshot.chunks) if not supply(number)]:
            return missing[0]
        encoded = encode_with_locations(manifest, snapshot.shared)
        if hashlib.sha256(encoded).hexdigest() == snapshot.manifest_sha256:
            with suppress(SnapshotMissing, SnapshotDamaged):
                if self._store.guarded.read(snapshot.manifest_object) == encoded:
                    return None
            self._store.guarded.rewrite(snapshot.manifest_object, encoded)
        return None

    def note_forgotten(self, other: Catalogue) -> list[Upload]:
        """Compares this store's catalogue, which was rebuilt from its remaining objects, with that of another
        store. If the other log begins earlier, the difference is recorded as lost here.

        Returns the other store's snapshots that this one should have too. Those before `values_floor` are
        left out unless their pin was copied, because their offloaded values may be gone from this store.
        """
        own = self._store.change(self._cluster, partial(raise_floor, index=other.values_floor))
        if own.log:
            self._note_unread_start(other, own.log[0].first)
        return [each for each in other.intact if each.index >= other.values_floor or each.pin is Pin.COPIED]

    def copy_pin(self, upload: Upload, copied: Upload) -> None:
        """Pins or unpins the `copied` snapshot to match the origin's `upload`.

        A pin that was made in the copy itself (`Pin.OWN`) stays. A copied pin is removed only if
        the origin has recorded an unpin (`Pin.REMOVED`). If the origin knows of no pin at all (`Pin.NEVER`),
        it may have lost the pin, so nothing changes.
        """
        if upload.pin is Pin.NEVER:
            return
        has_same_reason = copied.pinned == upload.pinned
        is_outdated = copied.pin is not Pin.OWN and not has_same_reason
        # A mirror may hold copied pins from before `Pin.COPIED` existed. Those are known by their reason.
        is_unmarked_copy = copied.pin is Pin.OWN and has_same_reason
        if is_outdated and upload.pin is Pin.REMOVED:
            self.snapshots.unpin(upload.snapshot)
        elif is_outdated or is_unmarked_copy:
            self.snapshots.pin(upload.snapshot, upload.pinned, Pin.COPIED)

    def supply_log(self, lost: Extent, sources: Sequence[BackupStore]) -> None:
        """Puts lost entries back from the `sources`, whose logs must not have diverged from this store's."""
        if self.log.read(lost.first) is not None:  # The range has become readable again, and needs no patch.
            self._verify(snapshots=lambda _: False, parts=lambda part: part.overlaps(*lost))
        for source in sources:
            for rest in self.snapshots.catalogue().lost:
                if rest.overlaps(*lost) and _may_have(source.catalogue(self._cluster), rest):
                    self._patch_from(source, rest)

    def _patch_from(self, source: BackupStore, lost: Extent) -> None:
        # A patch overwrites the range, which may be intact and only unreadable for lack of a permission or an
        # encryption key. So it must be certainly lost, or the source must have all its entries.
        if self._is_beyond_recovery(lost.first) or self._has_all(source, lost):
            for found in self._ranges(source, lost):
                with suppress(ObjectUnreadable):
                    self._patch(lost, found)

    def _has_all(self, source: BackupStore, entries: Extent) -> bool:
        needed = entries.first
        for found in self._ranges(source, entries):
            if found.head.first <= needed:
                needed = found.head.last + 1
        return needed > entries.last

    def _ranges(self, source: BackupStore, entries: Extent) -> Iterator[Range]:
        """Yields the readable ranges of `source` that have any of these entries."""
        log = LogReader(source, self._cluster)
        newest = log.newest()
        for found in log.ranges_after(source.catalogue(self._cluster), entries.first - 1, newest):
            if found.head.first > entries.last:
                return
            self._step()
            yield found

    def _is_beyond_recovery(self, first: int) -> bool:
        """Whether the range that begins at `first` is gone or altered, and not just inaccessible."""
        try:
            ranges.decode_range(self._store.guarded.read(object_name(self._cluster, first)))
        except ObjectUnreadable:
            return False
        except (SnapshotMissing, SnapshotDamaged):
            return True
        return False

    def _patch(self, lost: Extent, source: Range) -> None:
        """Puts back those of the `lost` entries that `source` has, which is a range of another store."""
        first, last = max(lost.first, source.head.first), min(lost.last, source.head.last)
        head = replace(
            head_at(first, source, replace(source.head, clocks=source.clocks())),
            previous=ranges.PATCH,
            revision=source.head.revision if last == source.head.last else 0,  # unknown inside a range
            as_of_ms=0,
        )
        _, data = encode_range(head, source.entries[first - source.head.first : last + 1 - source.head.first])
        self._store.guarded.rewrite(object_name(self._cluster, first), data)
        self._store.change(self._cluster, partial(with_patch, patch=Extent(first, last)))

    def extend_log(self, compared: Comparison) -> int:
        """Appends the origin's later entries, and returns where the log now ends, or 0 if there is none.

        It copies entries rather than objects, because the two stores may divide the same log into different
        ranges. Entries that the origin has lost become a gap.
        """
        origin, end = compared.origin, compared.copy.newest
        snapshot, floor = origin.catalogue.newest_intact, origin.catalogue.values_floor
        own_floor = compared.copy.catalogue.values_floor
        log = LogReader(origin.store, self._cluster)
        for source in log.ranges_after(origin.catalogue, compared.copy.log_end, origin.newest):
            self._step()
            if end is None:
                self._note_unread_start(origin.catalogue, source.head.first)
            if end is None or source.head.first > end.last + 1:
                head = source.head
                end = self.log.begin(end, head.first - 1, head.base_term, head.log_time_ms, head.base_epoch)
            # The origin no longer has the values of these restore points.
            if floor > max(end.last, own_floor):
                self._store.change(self._cluster, partial(raise_floor, index=floor))
                own_floor = floor
            end = self.log.add(end, _addition(source, end.last + 1, snapshot))
        if end is None:
            return 0
        newest = origin.newest
        if newest is None or newest.last != end.last:
            return end.last
        if end.is_sealed_by(snapshot) or _is_heartbeat_due(newest, end):
            self.log.add(end, _addition(newest.range, end.last + 1, snapshot))  # It has no entries.
        return end.last

    def _note_unread_start(self, listed: Catalogue, first: int) -> None:
        """Records the entries that the origin lists before `first`, its first readable one, as lost here.
        They are then reported, and repaired if possible. The origin's `values_floor` is copied too, so that a
        repair doesn't offer restore points whose values are gone."""
        if listed.log and listed.log[0].first < first:
            gap, floor = Extent(listed.log[0].first, first - 1), listed.values_floor
            self._store.change(self._cluster, lambda known: raise_floor(with_lost(known, gap, [gap]), floor))

    def prune(self, origin: Catalogue, keep: Retention, now_log_ms: int, *, has_values: bool) -> Catalogue:
        """Applies retention to a copy, and returns what is left. Snapshots that the `origin` still has stay,
        or they would be copied again."""
        spared = {upload.snapshot for upload in origin.intact}
        pruned = prune(self.snapshots, keep, now_log_ms=now_log_ms, spared=spared, step=self._step)
        with unless_full():
            self.log.enter_sections()
        if not has_values:
            return self.snapshots.catalogue()
        release_values(self.snapshots, pruned.log_index)
        return raise_floor(self.snapshots.catalogue(), pruned.log_index)  # A full store has not recorded it.

    def left_out(self, origin: BackupStore) -> tuple[str, ...]:
        """Names the backups that `origin` lists, and that could not be copied."""
        listed, copied = origin.catalogue(self._cluster), self.snapshots.catalogue()
        present = {upload.snapshot for upload in copied.intact}
        return names_of(
            (upload for upload in listed.snapshots if upload.snapshot not in present),
            (extent for extent in copied.lost if any(chain.covers(extent.last) for chain in listed.log)),
        )


def scheduled_sizes(catalogue: Catalogue) -> dict[int, int]:
    """Returns the size of each intact snapshot and each section, by its last log index."""
    sizes = {each.last: each.raw_bytes for chain in catalogue.log for each in chain.sections}
    if catalogue.log:
        sizes[_UNSECTIONED] = 0
    return sizes | {each.index: each.bytes for each in catalogue.intact}


def _may_have(catalogue: Catalogue, entries: Extent) -> bool:
    """Whether a store lists any of these entries, and is not known to have lost all of them too."""
    is_lost = any(lost.first <= entries.first and entries.last <= lost.last for lost in catalogue.lost)
    return not is_lost and any(entries.overlaps(chain.first, chain.end) for chain in catalogue.log)


def _is_heartbeat_due(newest: NewestRange, end: NewestRange) -> bool:
    """Whether to record in the copy that its log is complete up to a later time. Every write to a store may
    cost money, so an idle cluster does that only each time its idle time has doubled.

    `newest` and `end` are the ends of the origin's and the copy's log. An end is not `stated` if the object
    that records it is lost or damaged.
    """
    source, copied = newest.range.head, end.range.head
    if not newest.stated:
        return False
    idle_ms = min(copied.as_of_ms - copied.latest_ms, HEARTBEAT_MS_MAX)
    return not end.stated or source.as_of_ms > copied.as_of_ms + max(idle_ms, 0)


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
    """A `Reader` that tries the stores in order. It remembers their catalogues, so use it only briefly.

    A chunk is known by its hash, so any snapshot may have a copy of it, also another one in the same store.
    """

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
        raise SnapshotMissing(f"no backup store has the manifest of {snapshot}")

    def sent_log_ms(self, snapshot: str) -> int:
        """Returns the log time at which the snapshot's upload began, which decides when it expires."""
        uploads = (each for reader in self._readers for each in self._catalogue_of(reader).snapshots)
        return next((each.sent_log_ms for each in uploads if each.snapshot == snapshot), 0)

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        wanted = self.manifest(snapshot).chunks[number]
        for reader, upload, manifest in self._candidates(snapshot):
            for position, chunk in enumerate(manifest.chunks):
                if chunk.sha256 == wanted.sha256 and (
                    data := reader.read_intact_chunk(upload, position, wanted)
                ):
                    return data[offset:][:size]
        raise SnapshotMissing(f"no backup store has chunk {number} of {snapshot}")

    def _candidates(self, snapshot: str) -> Iterator[tuple[SnapshotReader, Upload, Manifest]]:
        """The snapshot itself comes first, so that no other manifest is read while it is intact."""
        for reader in self._readers:
            uploads = self._catalogue_of(reader).snapshots
            for upload in sorted(uploads, key=lambda each: each.snapshot != snapshot):
                with suppress(SnapshotDamaged, SnapshotMissing):
                    yield reader, upload, self._manifest_in(reader, upload.snapshot)
