"""The committed log of one cluster in a store: the leader adds to it, a restore reads it.

    C.…0002.range   C.…0371.range   C.…0802.range   C.log
    sealed          sealed          sealed          the newest range: entries from 1093 on, perhaps none yet

The newest range is a register. The leader rewrites it at every interval, until it holds `SEAL_BYTES`. Then
the range is sealed: it becomes an object that never changes, and the next one begins. So a store has few
objects, however short the interval is. Each write also records a time up to which the stored log is
complete.

A range also ends where a snapshot was taken. Retention always cuts the log at a snapshot, so it can remove
all older entries, however few a cluster writes.

A range is sealed before the register continues. If the leader dies in between, the next one finds the sealed
range, checks that it has the same entries, and continues after it. A deposed leader can only seal committed
entries, which does no harm. Its `swap` of the register fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftkv.backup import ranges, stretches
from raftkv.backup.catalogue import Catalogue, Extent, Section, Stretch, Upload
from raftkv.backup.ranges import Clock, Entry, Head, Range, decode_range, encode_range, object_name
from raftkv.backup.store import BackupStore
from raftkv.backup.wrappers import ObjectErrors
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.kv.command import log_time_of

SEAL_BYTES: Final = 512 << 10  # bytes of entries; bounds what one interval rewrites
SECTION_RANGES: Final = 64  # sealed ranges in one section of the catalogue
OTHER_HISTORY: Final = "other_history"
_NO_END: Final = 1 << 62


@dataclass(frozen=True, slots=True)
class Newest:
    """The newest range and the version of its register, or None without a register. If the register is lost
    or damaged, the range is empty and `stated` is False: no leader has confirmed that the log ends there.
    """

    range: Range
    version: str | None
    stated: bool = True
    sealed_bytes: int = 0  # the size of the range that `add` sealed before it wrote this one

    @property
    def last(self) -> int:
        """The index up to which the store has the log."""
        return self.range.head.last

    def is_sealed_by(self, snapshot: Upload | None) -> bool:
        """Whether the range has the snapshot's last entry, and should end there."""
        return snapshot is not None and self.range.head.first <= snapshot.index <= self.last

    def ends_with(self, term: int, payload: bytes | None) -> bool:
        """Whether this is the log's last entry, as far as can be told. `payload` is None if it is unknown."""
        head, entries = self.range.head, self.range.entries
        if term != self.range.last_term:
            return False
        if payload is None:
            return True
        if entries:
            return entries[-1][1] == payload
        # The entry is in the range that was just sealed, but the head has its log time.
        has_log_time = head.previous and payload[:1] == ranges.COMMANDS
        return not has_log_time or log_time_of(payload[1:]) == head.log_time_ms


@dataclass(frozen=True, slots=True)
class Addition:
    """Entries that follow the newest range, with their `clocks`. `snapshot` is the newest one in the store.
    The other fields are as in `Head`."""

    entries: Sequence[Entry]
    clocks: tuple[Clock, ...]
    leaders: tuple[tuple[int, int], ...] = ()
    revision: int = 0
    as_of_ms: int = 0
    snapshot: Upload | None = None


class StoredLog:
    """Its methods block, so call them on executor threads. Only one thread may write at a time."""

    def __init__(self, store: BackupStore, cluster: str) -> None:
        self._store = store
        self._bucket = store.bucket
        self._reader = ObjectErrors(store.bucket)
        self.cluster = cluster

    @property
    def url(self) -> str:
        return self._store.url

    # --- writing -----------------------------------------------------------------------------------

    def begin(self, newest: Newest | None, index: int, term: int, log_time_ms: int = 0) -> Newest:
        """Starts the log after (index, term), for the first time or after a gap. Seals the newest range
        first."""
        if newest is not None:
            head, entries = newest.range.head, newest.range.entries
            while entries:  # An earlier leader may have sealed only the first of them.
                sealed = self._seal(head, entries)
                head, entries = head_after(sealed, head), entries[len(sealed.entries) :]
        ended = 0 if newest is None else newest.last
        self._store.change(
            self.cluster, lambda catalogue: stretches.begin_stretch(catalogue, index + 1, ended)
        )
        head = Head(
            cluster=self.cluster,
            first=index + 1,
            last=index,
            base_term=term,
            log_time_ms=log_time_ms,
            previous="",
            raw_bytes=0,
            leaders=() if newest is None else newest.range.head.leaders,
        )
        return self._write(head, (), self._damaged_version() if newest is None else newest.version)

    def _damaged_version(self) -> str | None:
        """Returns the version of the register if it is damaged, so that it can be replaced."""
        readable, version = self._load()
        return version if readable is None else None

    def add(self, newest: Newest, addition: Addition) -> Newest:
        """Appends to the log. Raises StoreFenced if another writer got there first. After StoreFenced or
        StoreUnavailable, call `newest` again: the addition may or may not be stored.
        """
        head = replace(
            newest.range.head,
            clocks=_joined(newest.range.head.clocks, addition.clocks),
            leaders=addition.leaders,
            revision=addition.revision or (0 if addition.entries else newest.range.head.revision),
            as_of_ms=addition.as_of_ms,
        )
        entries = (*newest.range.entries, *addition.entries)
        sealed, sealed_bytes, snapshot = None, 0, addition.snapshot
        if snapshot is not None and head.first <= snapshot.index < head.first + len(entries):
            covered = entries[: snapshot.index + 1 - head.first]
            sealed = self._seal(replace(head, revision=snapshot.revision), covered)
        elif sum(len(payload) for _, payload in entries) >= SEAL_BYTES:
            sealed = self._seal(head, entries)
        if sealed is not None:
            entries, sealed_bytes = entries[len(sealed.entries) :], sealed.bytes
            head = head_after(sealed, head)
            if not entries:
                head = replace(head, clocks=())
        return self._write(head, entries, newest.version, sealed_bytes)

    def patch(self, lost: Extent, source: Range) -> None:
        """Puts back those of the `lost` entries that `source` has, which is a range of another store."""
        first, last = max(lost.first, source.head.first), min(lost.last, source.head.last)
        head = replace(
            _head_at(first, source, replace(source.head, clocks=source.clocks())),
            previous=ranges.PATCH,
            revision=source.head.revision if last == source.head.last else 0,
            as_of_ms=0,
        )
        _, data = encode_range(head, source.entries[first - source.head.first : last + 1 - source.head.first])
        self._bucket.write([(object_name(self.cluster, first), data)])
        self._store.change(self.cluster, partial(stretches.with_patch, patch=Extent(first, last)))

    def is_beyond_recovery(self, first: int) -> bool:
        """Whether the range that begins at `first` is gone or altered, and not just inaccessible."""
        try:
            with suppress(StoreUnavailable):
                ranges.read_range(self._bucket, self.cluster, first)
        except (SnapshotMissing, SnapshotDamaged):
            return True
        return False

    def _seal(self, head: Head, entries: Sequence[Entry]) -> Range:
        """Stores a sealed range, or returns the existing one. Raises `other_history` if the two conflict."""
        sealed, data = encode_range(replace(head, as_of_ms=0), entries)
        name = object_name(self.cluster, head.first)
        try:
            self._bucket.create(name, data)
        except FileExistsError:
            try:
                existing = ranges.read_range(self._bucket, self.cluster, head.first)
            except SnapshotDamaged:
                self._bucket.write([(name, data)])
                return sealed
            overlap = min(len(existing.entries), len(entries))
            same = list(existing.entries[:overlap]) == list(entries[:overlap])
            if same and existing.head.previous == head.previous:
                return existing
            if not same or not self._continues_at(head):
                raise other_history(
                    self.url, f"has different entries in {name} than this cluster's log"
                ) from None
            # It was sealed just after the store was rolled back, and follows a range that is gone.
            self._bucket.write([(name, data)])
        return sealed

    def _continues_at(self, head: Head) -> bool:
        """Whether the register's range begins like `head`, so that no sealed range there is in use yet."""
        newest, _ = self._load()
        return newest is not None and (newest.head.first, newest.head.previous) == (head.first, head.previous)

    def _write(
        self, head: Head, entries: Sequence[Entry], version: str | None, sealed_bytes: int = 0
    ) -> Newest:
        written, data = encode_range(head, entries)
        new = self._bucket.swap(self._register, data, version)
        if new is None:
            raise StoreFenced(f"another writer has written to {self._register} in {self.url}")
        return Newest(written, new, sealed_bytes=sealed_bytes)

    @property
    def _register(self) -> str:
        return f"{self.cluster}.log"

    # --- finding the end ---------------------------------------------------------------------------

    def newest(self) -> Newest | None:
        """Returns the newest range, or None if there never was a log. If the register is lost or damaged, the
        result marks the end of the sealed ranges.
        """
        readable, version = self._load()
        if readable is not None:
            return Newest(readable, version)
        last = self._last_sealed(self._store.catalogue(self.cluster))
        if last is None:
            return None
        head = replace(head_after(last, last.head), clocks=())
        return Newest(Range(head, (), last.sha256, 0), version, stated=False)

    def _load(self) -> tuple[Range | None, str | None]:
        """Returns the register's range, or None if it is missing or damaged, and its version."""
        if (register := self._bucket.load(self._register)) is None:
            return None, None
        with suppress(SnapshotDamaged):
            return decode_range(register.data), register.version
        return None, register.version

    def begins(self) -> int:
        """Returns the first index of the log's last contiguous stretch, or 0 if there never was a log."""
        log = self._store.catalogue(self.cluster).log
        return log[-1].first if log else 0

    def _last_sealed(self, catalogue: Catalogue) -> Range | None:
        for stretch in reversed(catalogue.log):
            first = stretch.sections[-1].first if stretch.sections else stretch.first
            for extent, _ in reversed(list(self._scan(Extent(first, stretch.last or _NO_END)))):
                if (log_range := self.read(extent.first)) is not None:
                    return log_range
        return None

    # --- housekeeping ------------------------------------------------------------------------------

    def enter_sections(self) -> Catalogue:
        """Adds full sections of sealed ranges to the catalogue, and returns the catalogue."""
        catalogue = self._store.catalogue(self.cluster)
        while (section := self._next_section(catalogue)) is not None:
            add = partial(stretches.add_section, section=section)
            catalogue = self._store.change(self.cluster, add)
        return catalogue

    def _next_section(self, catalogue: Catalogue) -> Section | None:
        if not catalogue.log:
            return None
        stretch, heads = catalogue.log[-1], []
        for _, head in self._scan(Extent(stretch.unsectioned, self._sealed_end())):
            heads += [head] if head else []
            if len(heads) == SECTION_RANGES:
                before_ms = stretch.sections[-1].latest_ms if stretch.sections else 0
                return _summary(
                    Section(stretch.unsectioned, heads[-1].last, heads[-1].revision, before_ms, 0), heads
                )
        return None

    def _sealed_end(self) -> int:
        """Returns the last entry before the newest range. No writer touches the ranges up to there."""
        newest = self.newest()
        return 0 if newest is None else newest.range.head.first - 1

    def sealed(self, catalogue: Catalogue) -> list[Extent]:
        """Divides the sealed log into its sections, and the rest of each stretch."""
        extents, end = [], self._sealed_end()
        for stretch in catalogue.log:
            extents += [Extent(section.first, section.last) for section in stretch.sections]
            extents.append(Extent(stretch.unsectioned, stretch.last or end))
        return [extent for extent in extents if extent.first <= extent.last]

    def expired(self, index: int) -> Iterator[tuple[Extent, Head | None]]:
        """Yields the sealed ranges that end at or before `index`, like `_scan`."""
        if not index or self._store.has_format_1():
            return
        for part in self.sealed(self._store.catalogue(self.cluster)):
            for extent, head in self._scan(part):
                if extent.last > index:
                    return
                yield extent, head

    def prune(self, index: int) -> int:
        """Removes the ranges that end at or before `index`, and returns their number. It writes only
        afterwards, so that it makes room in a full store."""
        expired = list(self.expired(index))
        for extent, _ in reversed(expired):  # so that an interrupted removal finds the rest without a listing
            self._bucket.remove([object_name(self.cluster, extent.first)])
        catalogue = self._store.catalogue(self.cluster)
        ends = [extent.last for extent in catalogue.lost if extent.last <= index]
        if end := max([*ends, *(extent.last for extent, _ in expired)], default=0):
            heads = [head for _, head in expired if head is not None]
            pruned_ms = max(head.bounds_ms[1] for head in heads) if heads and heads[-1].last == end else 0
            rest = self._rest_of_section(catalogue, end + 1)
            self._store.change(
                self.cluster, lambda known: stretches.drop_log(known, end + 1, pruned_ms, rest)
            )
        return len(expired)

    def _rest_of_section(self, catalogue: Catalogue, first: int) -> Section | None:
        for section in (each for stretch in catalogue.log for each in stretch.sections):
            if section.first < first <= section.last:
                heads = [head for _, head in self._scan(Extent(first, section.last)) if head]
                return _summary(replace(section, first=first), heads)
        return None

    def has_holes(self, part: Extent, step: Callable[[], None]) -> bool:
        """Whether a range of one of the `sealed` parts is missing. This reads only their heads."""
        step()
        return any(head is None for _, head in self._scan(part))

    def verify(self, part: Extent, step: Callable[[], None]) -> None:
        """Reads one of the `sealed` parts back, and records which of its entries are lost."""

        def verified_head(first: int) -> Head | None:
            step()
            log_range = self.read(first)
            return None if log_range is None else log_range.head

        lost = [extent for extent, head in self._scan(part, verified_head) if head is None]

        def record(known: Catalogue) -> Catalogue:
            was_pruned = not known.log or known.log[0].first > part.first
            return known if was_pruned else stretches.with_lost(known, part, lost)

        self._store.record_finding(self.cluster, part, record)

    # --- reading -----------------------------------------------------------------------------------

    def walk(self, stretch: Stretch, index: int, newest: Newest | None) -> Iterator[Range]:
        """Yields the ranges of a stretch after `index`, and verifies their hash chain. Raises SnapshotDamaged
        if one is missing or does not follow its predecessor. Damage before `index` does not matter.
        """
        first = self._start_of(stretch, index + 1, newest)
        before: Range | None = None
        while (log_range := self._at(stretch, first, newest)) is not None:
            if before is not None:
                self._check_follows(before, log_range)
            if log_range.head.last > index:
                yield log_range
            before, first = log_range, log_range.head.last + 1

    def _start_of(self, stretch: Stretch, index: int, newest: Newest | None) -> int:
        """Returns where the range with this entry begins."""
        starts = [stretch.first, *(section.first for section in stretch.sections), stretch.unsectioned]
        starts += [] if newest is None else [newest.range.head.first]
        first = max((start for start in starts if stretch.first <= start <= index), default=stretch.first)
        if first >= index or (newest is not None and first == newest.range.head.first):
            return first
        return next(extent.first for extent, _ in self._scan(Extent(first, _NO_END)) if extent.last >= index)

    def ranges_after(self, catalogue: Catalogue, index: int, newest: Newest | None) -> Iterator[Range]:
        """Yields the readable ranges that have entries after `index`. Unlike `walk`, it skips the others."""
        if newest is None:
            return
        for stretch in catalogue.log:
            end = min(stretch.last or _NO_END, newest.range.head.first - 1)
            if end > index:
                for extent, _ in self._scan(Extent(self._start_of(stretch, index + 1, newest), end)):
                    if (log_range := self.read(extent.first)) is not None:
                        yield log_range
        if newest.range.entries and newest.last > index:
            yield newest.range

    def _at(self, stretch: Stretch, first: int, newest: Newest | None) -> Range | None:
        """Returns the range that begins at `first`, or None past the end of the log."""
        if stretch.last and first > stretch.last:
            return None
        try:
            sealed = ranges.read_range(self._bucket, self.cluster, first)
        except SnapshotMissing:
            sealed = None
        growing = newest.range if newest is not None and newest.range.head.first == first else None
        if (
            growing is not None
            and growing.entries
            and (sealed is None or sealed.head.last < growing.head.last)
        ):
            return growing  # if it is sealed too, the leader died before it rewrote the register
        known = max(stretch.unsectioned, 0 if newest is None else newest.range.head.first)
        if sealed is None and (stretch.last or first < known):
            raise SnapshotDamaged(
                f"{object_name(self.cluster, first)} is gone from {self.url}, though the log continues "
                "after it: entries are missing"
            )
        return sealed

    def heads(self, stretch: Stretch, newest: Newest | None) -> Iterator[Head]:
        """Yields the heads of the ranges that are in no section yet. Unreadable ones appear as gaps."""
        first, end = stretch.unsectioned, stretch.last or _NO_END
        growing = None if newest is None else newest.range.head
        if growing is not None and first <= growing.first <= end:
            yield from (head for _, head in self._scan(Extent(first, growing.first - 1)) if head)
            first, sealed = growing.first, self.head(growing.first)
            if growing.last >= first and (sealed is None or sealed.last < growing.last):
                yield growing
                return
        yield from (head for _, head in self._scan(Extent(first, end)) if head)

    def _scan(
        self, part: Extent, read_head: Callable[[int], Head | None] | None = None
    ) -> Iterator[tuple[Extent, Head | None]]:
        """Divides `part` into sealed ranges. The head of an unreadable one is None, and a listing says where
        the next one begins.

        A head has no checksum of its own, and a wrong end would hide the ranges after it. So the whole range
        is read unless its end is the part's, or another range follows there."""
        read_head, first, following = read_head or self.head, part.first, None
        while first <= part.last:
            head = following or read_head(first)
            following = read_head(head.last + 1) if head and head.last < part.last else None
            if head and head.last != part.last and not following and self.read(first) is None:
                head = None
            last = min(part.last, self._next_first(first) - 1 if head is None else head.last)
            yield Extent(first, last), head
            first = last + 1

    def read(self, first: int) -> Range | None:
        """Returns the sealed range that begins at `first`, or None if it is unreadable."""
        with suppress(SnapshotMissing, SnapshotDamaged):
            return ranges.read_range(self._reader, self.cluster, first)
        return None

    def leaders_at(self, first: int, newest: Newest | None) -> tuple[tuple[int, int], ...]:
        """Returns `Head.leaders` of the range that begins at `first`, or () if it is unreadable."""
        if newest is not None and newest.range.head.first == first:
            return newest.range.head.leaders
        head = self.head(first)
        return () if head is None else head.leaders

    def head(self, first: int) -> Head | None:
        """Returns the head of the sealed range that begins at `first`, or None if it is unreadable."""
        try:
            return ranges.read_head(self._reader, self.cluster, first)
        except (SnapshotMissing, SnapshotDamaged):
            return None

    def _next_first(self, first: int) -> int:
        """Returns the first index of the next sealed range, according to a listing."""
        own = object_name(self.cluster, first)
        names = (name for name in self._bucket.names(f"{self.cluster}.") if name.endswith(".range"))
        return next((int(name.split(".")[1]) for name in names if name > own), _NO_END + 1)

    def _check_follows(self, before: Range, log_range: Range) -> None:
        head = log_range.head
        is_patched = ranges.PATCH in (before.head.previous, head.previous)
        expected = (before.head.last + 1, before.last_term, head.previous if is_patched else before.sha256)
        if (head.first, head.base_term, head.previous) != expected:
            raise SnapshotDamaged(
                f"{object_name(self.cluster, head.first)} in {self.url} does not follow the range before it: "
                f"it says that ({head.first - 1}, term {head.base_term}) came before, of sha256 "
                f"{head.previous[:16] or 'none'}; there is ({before.head.last}, term {before.last_term}), "
                f"{before.sha256[:16]}"
            )


def _summary(section: Section, heads: Sequence[Head]) -> Section:
    """Fills in the times and the size from the section's readable ranges. At an end where entries are lost,
    the given time stays, so that a search for their times looks here and fails."""
    times_ms = [time_ms for head in heads for time_ms in head.bounds_ms]
    if not heads or heads[0].first > section.first:
        times_ms.append(section.earliest_ms)
    if not heads or heads[-1].last < section.last:
        times_ms.append(section.latest_ms)
    raw_bytes = sum(head.raw_bytes for head in heads)
    return replace(section, earliest_ms=min(times_ms), latest_ms=max(times_ms), raw_bytes=raw_bytes)


def other_history(url: str, detail: str) -> StoreUnavailable:
    """Returns the error for a stored log that has diverged from this cluster's log."""
    return StoreUnavailable(
        f"the log in {url} {detail}. Either another cluster runs under the same id, perhaps from copied "
        "disks: stop it. Or the disks were rolled back to an older copy: restore the newer state from the "
        "store, or give --snapshots another, empty store, and any --mirror too. Nothing is sent until then",
        reason=OTHER_HISTORY,
    )


def head_after(sealed: Range, head: Head) -> Head:
    """Returns the head of the range after `sealed`, which was built from `head`."""
    return replace(_head_at(sealed.head.last + 1, sealed, head), previous=sealed.sha256)


def _head_at(first: int, source: Range, head: Head) -> Head:
    """Returns `head` for a range that begins inside `source`, or right after it."""
    return replace(
        head,
        first=first,
        base_term=source.term_at(first - 1),
        log_time_ms=source.log_time_at(first - 1),
        clocks=clocks_from(head.clocks, first),
        times=(),
        format=ranges.FORMAT,
    )


def _joined(known: tuple[Clock, ...], added: tuple[Clock, ...]) -> tuple[Clock, ...]:
    """Concatenates the clocks, dropping any that repeats its predecessor."""
    joined = list(known)
    for clock in added:
        if not joined or replace(joined[-1], index=clock.index) != clock:
            joined.append(clock)
    return tuple(joined)


def clocks_from(clocks: Sequence[Clock], first: int) -> tuple[Clock, ...]:
    """Returns the clock in effect at `first`, and the later ones."""
    before = [replace(clock, index=first) for clock in clocks if clock.index <= first]
    return (*before[-1:], *(clock for clock in clocks if clock.index > first))
