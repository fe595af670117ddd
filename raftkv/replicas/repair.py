"""Finds damage in the backups of one store, and repairs it from any other copy.

The catalogue connects the two halves: whoever finds damage records it there, be it the scrub, an upload, a
drill or `raftkv backup verify`. What no store has any more stays recorded until it expires.

Each round reads the backups that are due. The store is listed only in the first round and after new damage.
A repair that has failed is tried again only once its losses, its sources or the store's room have changed.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftkv.backup.buckets.bucket import Step, unless_full
from raftkv.backup.layout import ranges
from raftkv.backup.layout.catalogue import Catalogue, Extent, with_lost, with_patch
from raftkv.backup.layout.ranges import Head, Range, encode_range, head_at, object_name
from raftkv.backup.layout.snapshots import SnapshotReader
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import LogReader
from raftkv.backup.layout.uploads import OBJECT_BYTES_MAX, Upload, encode_with_locations
from raftkv.backup.mirror import AnyCopy
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.levels import WITH_STORE_LIST
from raftkv.replicas.schedule import DueBatch, next_batch

ROUND_BYTES_MAX: Final = 64 << 20  # Keeps a scrub of the mirror short, since it delays copying there.
_UNSECTIONED: Final = 0  # the scrub's number for the ranges that are in no section

log = logging.getLogger("raftkv.values")


class Repair:
    """Verifies and rewrites the backups of one cluster in `store`.

    Its methods block, and raise StoreUnavailable. `step` is called before each transfer.
    """

    def __init__(self, store: BackupStore, cluster: str, step: Step = lambda: None) -> None:
        self._store = store
        self._cluster = cluster
        self._step = step
        self._snapshots = SnapshotReader(store.with_object_errors(), cluster)
        self._log = LogReader(store, cluster)
        self._scrubbed_ms = 0  # stands in for `Catalogue.scrubbed_ms` while the store is full

    def scrub(self, catalogue: Catalogue, interval_ms: int) -> DueBatch:
        """Reads the snapshots and sections that are due. The schedule knows each by its last log index."""
        sections = {each.last: each.raw_bytes for chain in catalogue.log for each in chain.sections}
        sizes = sections | {each.index: each.bytes for each in catalogue.intact}
        if catalogue.log:
            sizes[_UNSECTIONED] = 0
        until_ms = max(catalogue.scrubbed_ms, self._scrubbed_ms)
        batch = next_batch(sizes, until_ms, self._store.now_ms(), interval_ms, ROUND_BYTES_MAX)
        if batch.until_ms != until_ms:
            self._verify(
                snapshots=lambda snapshot: snapshot.index in batch.numbers,
                parts=lambda part: (part.last if part.last in sections else _UNSECTIONED) in batch.numbers,
            )
            self._scrubbed_ms = batch.until_ms
            with unless_full():
                self._store.change(self._cluster, lambda known: replace(known, scrubbed_ms=batch.until_ms))
        return batch

    def verify_unlisted(self, *, whole_log: bool = False) -> None:
        """Reads the snapshots that a listing shows to be incomplete, and the log after the newest one. With
        `whole_log`, it also looks for missing ranges before that, which costs a request for each range."""
        intact, listed = self._snapshots.catalogue().intact, set(self._store.bucket.names(""))

        def lacks_objects(snapshot: Upload) -> bool:
            return any(name not in listed for name in snapshot.objects() if name != snapshot.pin_object)

        def is_suspect(part: Extent) -> bool:
            follows_snapshots = not intact or part.last > intact[-1].index
            return follows_snapshots or (whole_log and self._has_holes(part))

        self._verify(snapshots=lacks_objects, parts=is_suspect)

    def _has_holes(self, part: Extent) -> bool:
        """Whether a range is missing in a part of the sealed log. This reads only the heads."""
        self._step()
        return any(head is None for _, head in self._log.scan(part))

    def verify_state(self, index: int) -> None:
        """Reads what a restore of this log index needs."""
        base = max(
            (each.index for each in self._snapshots.catalogue().intact if each.index <= index), default=0
        )
        self._verify(
            snapshots=lambda snapshot: snapshot.index == base,
            parts=lambda part: part.overlaps(base + 1, index),
        )

    def _verify(self, snapshots: Callable[[Upload], bool], parts: Callable[[Extent], bool]) -> None:
        """Reads back the snapshots and the parts of the sealed log that the predicates select, and records
        the results in the catalogue."""
        catalogue = self._snapshots.catalogue()
        for snapshot in filter(snapshots, catalogue.snapshots):
            self._snapshots.confirm(catalogue, snapshot, self._step)
        for part in filter(parts, self._log.sealed(catalogue)):
            self._verify_log(part)

    def _verify_log(self, part: Extent) -> None:
        """Reads a part of the sealed log back, and records which of its entries are lost."""

        def verified_head(first: int) -> Head | None:
            self._step()
            log_range = self._log.read(first)
            return None if log_range is None else log_range.head

        lost = [extent for extent, head in self._log.scan(part, verified_head) if head is None]

        def record(known: Catalogue) -> Catalogue:
            was_pruned = not known.log or known.log[0].first > part.first
            return known if was_pruned else with_lost(known, part, lost)

        self._store.record_finding(self._cluster, part, record)

    def restore_snapshots(self, sources: Sequence[BackupStore]) -> None:
        """Rewrites the damaged objects of snapshots, from other snapshots in this store or in the
        `sources`."""
        copies = AnyCopy([self._store, *sources], self._cluster)
        for snapshot in self._snapshots.catalogue().snapshots:
            if snapshot.damage:
                self._store.bucket.write(self._replacements(snapshot, copies))
                self._snapshots.confirm(self._snapshots.catalogue(), snapshot, self._step)

    def _replacements(self, snapshot: Upload, copies: AnyCopy) -> Iterator[tuple[str, bytes]]:
        """Yields the objects that `copies` can replace. They keep their names, as others may share them."""
        try:
            manifest = copies.manifest(snapshot.snapshot)
        except SnapshotMissing:
            return
        for number, chunk in enumerate(manifest.chunks):
            self._step()
            if not self._snapshots.sound_chunk(snapshot, number, chunk):
                with suppress(SnapshotMissing):
                    data = copies.read_chunk(manifest.id, number)
                    for part, name in enumerate(snapshot.chunk_objects(number)):
                        yield name, data[part * OBJECT_BYTES_MAX :][:OBJECT_BYTES_MAX]
        try:
            with suppress(SnapshotMissing):  # It has been deleted meanwhile.
                self._snapshots.manifest(manifest.id)
        except SnapshotDamaged:
            encoded = encode_with_locations(manifest, snapshot.shared)
            if hashlib.sha256(encoded).hexdigest() == snapshot.manifest_sha256:
                yield snapshot.manifest_object, encoded

    def restore_log(self, sources: Sequence[BackupStore]) -> None:
        """Puts lost entries back from the `sources`, which must have this store's history."""
        known = self._snapshots.catalogue()
        # The lost ranges may have become readable again, and then need no patch.
        self._verify(snapshots=lambda _: False, parts=lambda part: known.has_lost(*part))
        for source in sources:
            for lost in self._snapshots.catalogue().lost:
                # A patch overwrites the range, which may only lack a permission or a key for now.
                if self._is_beyond_recovery(lost.first) or self._has_all(source, lost):
                    for found in self._ranges(source, lost):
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
            with suppress(StoreUnavailable):
                ranges.read_range(self._store.bucket, self._cluster, first)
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
        self._store.bucket.write([(object_name(self._cluster, first), data)])
        self._store.change(self._cluster, partial(with_patch, patch=Extent(first, last)))


class Healed(NamedTuple):
    scrubbed: DueBatch
    losses: tuple[str, ...]  # what is still lost


class _Attempt(NamedTuple):
    """A repair from `sources` that has left these `losses`."""

    losses: tuple[str, ...]
    sources: Sequence[BackupStore]


class Healer:
    """Remembers what earlier rounds have tried. `step` aborts a round by raising. Only one job's thread uses
    it."""

    def __init__(self, store: BackupStore, cluster: str, step: Step) -> None:
        self._store = store
        self._cluster = cluster
        self._repair = Repair(store, cluster, step)
        self._listed_for_ms: int | None = None  # `Catalogue.damaged_ms` at the last listing, if there was one
        # A repair is not repeated while nothing has changed that could help it.
        self._beyond_repair: _Attempt | None = None
        # The catalogue at the last repair, if the store had no room for that. Once the catalogue differs, the
        # store takes writes again.
        self._catalogue_when_full: Catalogue | None = None

    def heal(self, sources: Sequence[BackupStore], interval_s: float, level: int) -> Healed:
        """Reads the backups that are due, and repairs the damaged ones from `sources`. Blocks.

        The sources must have this cluster's history. `level` is the cluster's protocol level.
        """
        catalogue = self._look_for_missing()
        scrubbed = self._repair.scrub(catalogue, int(interval_s * 1000))
        losses = self._catalogue().losses if scrubbed.numbers else catalogue.losses
        is_futile = _Attempt(losses, sources) == self._beyond_repair or catalogue == self._catalogue_when_full
        if losses and not is_futile:
            self._repair_from(catalogue, sources, level)
            found, losses = ", ".join(losses), self._catalogue().losses
            log.warning("backup_damaged store=%s found=%s left=%d", self._store.url, found, len(losses))
        if not losses:
            self._beyond_repair = None
        return Healed(scrubbed, losses)

    def _look_for_missing(self) -> Catalogue:
        """Lists the store in the first round, and after each new damage. Returns the current catalogue."""
        catalogue = self._catalogue()
        if self._listed_for_ms is None:
            self._repair.verify_unlisted()
            self._listed_for_ms, catalogue = catalogue.damaged_ms, self._catalogue()
        if catalogue.damaged_ms != self._listed_for_ms:  # A store seldom loses only one object.
            self._repair.verify_unlisted(whole_log=True)
            catalogue = self._catalogue()
            self._listed_for_ms = catalogue.damaged_ms
        return catalogue

    def _repair_from(self, catalogue: Catalogue, sources: Sequence[BackupStore], level: int) -> None:
        self._catalogue_when_full = catalogue  # It stays set if the block ends early.
        with unless_full():
            self._repair.restore_snapshots(sources)
            # An older member would take a patched log for a broken chain.
            self._repair.restore_log(sources if level >= WITH_STORE_LIST else ())
            self._beyond_repair = _Attempt(self._catalogue().losses, sources)
            self._catalogue_when_full = None

    def _catalogue(self) -> Catalogue:
        return self._store.catalogue(self._cluster)
