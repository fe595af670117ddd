"""Reads the committed log of one cluster from a store. `stored_log.py` describes how it is laid out.

A *stretch* is a part of the log without gaps, and a *section* summarizes consecutive ranges of a stretch.
The catalogue records where both begin. A range is named after its first index, so from there on the end of
one range gives the name of the next. The reader lists the store only to get past an unreadable range,
because a listing may be incomplete.

There are two ways to read. `walk` is for a restore, and fails unless it can deliver every entry. All other
methods skip what is unreadable, so that copies, repairs and reports can use what is left.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from raftkv.backup import ranges
from raftkv.backup.catalogue import NO_END, Catalogue, Extent, Stretch
from raftkv.backup.ranges import Head, Range, decode_range, head_after, object_name
from raftkv.backup.store import BackupStore
from raftkv.backup.uploads import Upload
from raftkv.backup.wrappers import ObjectErrors
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.command import log_time_of


@dataclass(frozen=True, slots=True)
class Newest:
    """The newest range, which marks the end of the stored log."""

    range: Range
    version: str | None  # of the register, or None if there is none
    # Whether a leader has stated that the log ends here. If the register is lost or damaged, `range` is only
    # an empty one after the last sealed range, and later entries may have existed.
    stated: bool = True
    sealed_bytes: int = 0  # the size of the range that was sealed just before this one was written

    @property
    def first(self) -> int:
        """The index before which the log is sealed."""
        return self.range.head.first

    @property
    def last(self) -> int:
        """The index up to which the store has the log."""
        return self.range.head.last

    def is_sealed_by(self, snapshot: Upload | None) -> bool:
        """Whether the range has the snapshot's last entry, and should end there."""
        return snapshot is not None and self.first <= snapshot.index <= self.last

    def ends_with(self, term: int, payload: bytes | None) -> bool:
        """Whether this is the log's last entry, as far as can be told. `payload` is None if it is unknown."""
        head, entries = self.range.head, self.range.entries
        if term != self.range.last_term:
            return False
        if payload is None:
            return True
        if entries:
            return self.range.payload_at(self.last) == payload
        # The entry is in the range that was just sealed, but the head has its log time.
        has_log_time = head.previous and payload[:1] == ranges.COMMANDS
        return not has_log_time or log_time_of(payload[1:]) == head.log_time_ms


class Scanned(NamedTuple):
    """A sealed range, or entries that can't be read, in which case `head` is None."""

    extent: Extent
    head: Head | None


class _Register(NamedTuple):
    range: Range | None  # None if the register is missing or damaged
    version: str | None  # None only if it is missing


class LogReader:
    """Finds and reads ranges. Its methods block, so call them on executor threads.

    The log may grow while it is being read. A caller therefore reads `newest` once, and passes it to the
    other methods.
    """

    def __init__(self, store: BackupStore, cluster: str) -> None:
        self.cluster = cluster
        self._store = store
        self._bucket = store.bucket
        self._reader = ObjectErrors(store.bucket)  # for reads that go on without an unreadable range
        self._register = ranges.register_name(cluster)

    @property
    def url(self) -> str:
        return self._store.url

    def newest(self) -> Newest | None:
        """Returns the newest range, or None if there never was a log. If the register is lost or damaged, the
        result marks the end of the sealed ranges.
        """
        readable, version = self._load_register()
        if readable is not None:
            return Newest(readable, version)
        last = self._last_sealed(self._store.catalogue(self.cluster))
        if last is None:
            return None
        head = replace(head_after(last, last.head), clocks=())
        return Newest(Range(head, entries=(), sha256=last.sha256, bytes=0), version, stated=False)

    def _load_register(self) -> _Register:
        if (stored := self._bucket.load(self._register)) is None:
            return _Register(range=None, version=None)
        try:
            return _Register(decode_range(stored.data), stored.version)
        except SnapshotDamaged:
            return _Register(range=None, version=stored.version)

    def contiguous_from(self) -> int:
        """Returns the first index of the log's last contiguous stretch, or 0 if there never was a log."""
        log = self._store.catalogue(self.cluster).log
        return log[-1].first if log else 0

    def _last_sealed(self, catalogue: Catalogue) -> Range | None:
        """Returns the last readable sealed range. Each stretch is searched from its last section on."""
        for stretch in reversed(catalogue.log):
            first = stretch.sections[-1].first if stretch.sections else stretch.first
            for extent, _ in reversed(list(self.scan(Extent(first, stretch.end)))):
                if (log_range := self.read(extent.first)) is not None:
                    return log_range
        return None

    def _sealed_end(self) -> int:
        """Returns the index up to which the log is sealed, or 0 if there is no log."""
        newest = self.newest()
        return 0 if newest is None else newest.first - 1

    def sealed(self, catalogue: Catalogue) -> list[Extent]:
        """Divides the sealed log into its sections, and the rest of each stretch."""
        extents, end = [], self._sealed_end()
        for stretch in catalogue.log:
            extents += [Extent(section.first, section.last) for section in stretch.sections]
            extents.append(Extent(stretch.unsectioned, end if stretch.is_growing else stretch.last))
        return [extent for extent in extents if extent.first <= extent.last]

    def walk(self, stretch: Stretch, index: int, newest: Newest | None) -> Iterator[Range]:
        """Yields the ranges of a stretch after `index`, and verifies their hash chain. Raises SnapshotDamaged
        if one is missing or does not follow its predecessor. Damage before `index` does not matter.
        """
        first = self._start_of(stretch, index + 1, newest)
        before: Range | None = None
        while (log_range := self._range_at(stretch, first, newest)) is not None:
            if before is not None:
                self._check_follows(before, log_range)
            if log_range.head.last > index:
                yield log_range
            before, first = log_range, log_range.head.last + 1

    def _start_of(self, stretch: Stretch, index: int, newest: Newest | None) -> int:
        """Returns where the range with this entry begins. It scans from the nearest known start."""
        starts = [*(section.first for section in stretch.sections), stretch.unsectioned]
        if newest is not None:
            starts.append(newest.first)
        first = max((start for start in starts if stretch.first <= start <= index), default=stretch.first)
        if first >= index or (newest is not None and first == newest.first):
            return first
        return next(extent.first for extent, _ in self.scan(Extent(first, NO_END)) if extent.last >= index)

    def _range_at(self, stretch: Stretch, first: int, newest: Newest | None) -> Range | None:
        """Returns the range that begins at `first`, or None past the end of the stretch."""
        if first > stretch.end:
            return None
        try:
            sealed = ranges.read_range(self._bucket, self.cluster, first)
        except SnapshotMissing:
            sealed = None
        sealed_head = None if sealed is None else sealed.head
        if newest is not None and newest.first == first and _has_more_entries(newest, sealed_head):
            return newest.range
        sealed_below = max(stretch.unsectioned, 0 if newest is None else newest.first)
        must_exist = not stretch.is_growing or first < sealed_below
        if sealed is None and must_exist:
            raise SnapshotDamaged(
                f"{object_name(self.cluster, first)} is gone from {self.url}, though the log continues "
                "after it: entries are missing"
            )
        return sealed

    def _check_follows(self, before: Range, log_range: Range) -> None:
        """Compares index, term and hash. No hash links a patch to its neighbours (see `Head.previous`)."""
        head = log_range.head
        is_patched = ranges.PATCH in (before.head.previous, head.previous)
        is_adjacent = head.first == before.head.last + 1 and head.base_term == before.last_term
        is_linked = is_patched or head.previous == before.sha256
        if not (is_adjacent and is_linked):
            raise SnapshotDamaged(
                f"{object_name(self.cluster, head.first)} in {self.url} does not follow the range before it: "
                f"it says that ({head.first - 1}, term {head.base_term}) came before, of sha256 "
                f"{head.previous[:16] or 'none'}; there is ({before.head.last}, term {before.last_term}), "
                f"{before.sha256[:16]}"
            )

    def ranges_after(self, catalogue: Catalogue, index: int, newest: Newest | None) -> Iterator[Range]:
        """Yields the readable ranges that have entries after `index`. Unlike `walk`, it skips the others."""
        if newest is None:
            return
        for stretch in catalogue.log:
            end = min(stretch.end, newest.first - 1)
            if end > index:
                for extent, _ in self.scan(Extent(self._start_of(stretch, index + 1, newest), end)):
                    if (log_range := self.read(extent.first)) is not None:
                        yield log_range
        if newest.range.entries and newest.last > index:
            yield newest.range

    def heads(self, stretch: Stretch, newest: Newest | None) -> Iterator[Head]:
        """Yields the heads of the ranges that are in no section yet. Unreadable ones appear as gaps."""
        first = stretch.unsectioned
        if newest is not None and first <= newest.first <= stretch.end:
            yield from self.sealed_heads(Extent(first, newest.first - 1))
            if _has_more_entries(newest, self.head(newest.first)):
                yield newest.range.head
                return
            first = newest.first
        yield from self.sealed_heads(Extent(first, stretch.end))

    def sealed_heads(self, part: Extent) -> Iterator[Head]:
        return (head for _, head in self.scan(part) if head is not None)

    def scan(self, part: Extent, read_head: Callable[[int], Head | None] | None = None) -> Iterator[Scanned]:
        """Divides `part` into its sealed ranges and the unreadable entries between them.

        A head has no checksum of its own, and a damaged `last` would hide the ranges after it. So `last` is
        trusted only if the part ends there or another range follows. Otherwise the whole range is verified.

        `read_head` replaces `self.head`, for a caller that wants to verify every range.
        """
        read_head = read_head or self.head
        first = part.first
        following: Head | None = None  # the head at `first`, if the previous step has read ahead
        while first <= part.last:
            head, following = following or read_head(first), None
            if head is not None and head.last != part.last:
                if head.last < part.last:
                    following = read_head(head.last + 1)
                if following is None and self.read(first) is None:
                    head = None
            end = self._end_of_gap(first) if head is None else head.last
            last = min(end, part.last)
            yield Scanned(Extent(first, last), head)
            first = last + 1

    def _end_of_gap(self, first: int) -> int:
        """Returns the last index before the next sealed range that a listing shows, or else NO_END."""
        own = object_name(self.cluster, first)
        later = (name for name in self._bucket.names(f"{self.cluster}.") if name > own)
        return next(ranges.sealed_firsts(self.cluster, later), NO_END + 1) - 1

    def read(self, first: int) -> Range | None:
        """Returns the sealed range that begins at `first`, or None if it is unreadable."""
        try:
            return ranges.read_range(self._reader, self.cluster, first)
        except (SnapshotMissing, SnapshotDamaged):
            return None

    def head(self, first: int) -> Head | None:
        """Returns the head of the sealed range that begins at `first`, or None if it is unreadable."""
        try:
            return ranges.read_head(self._reader, self.cluster, first)
        except (SnapshotMissing, SnapshotDamaged):
            return None

    def leaders_at(self, first: int, newest: Newest | None) -> tuple[ranges.LeaderOffset, ...]:
        """Returns `Head.leaders` of the range that begins at `first`, or () if it is unreadable."""
        if newest is not None and newest.first == first:
            return newest.range.head.leaders
        head = self.head(first)
        return () if head is None else head.leaders


def _has_more_entries(newest: Newest, sealed: Head | None) -> bool:
    """Whether to read the newest range instead of the sealed one that begins at the same index. Both exist if
    a leader has sealed the range but not rewritten the register, or has sealed it since `newest` was read."""
    return bool(newest.range.entries) and (sealed is None or sealed.last < newest.last)
