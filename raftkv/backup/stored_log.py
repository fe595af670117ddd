"""The committed log of one cluster in a store: the leader adds to it, a restore reads it.

    C.…0002.range   C.…0371.range   C.…0802.range   C.log
    sealed          sealed          sealed          the newest range: entries from 1093 on, perhaps none yet

The newest range is a register. The leader rewrites it at every interval, until it holds `SEAL_BYTES`. Then
the range is sealed: it becomes an object that never changes, and the next one begins. So a store has few
objects, however short the interval is. Each write also records a time up to which the stored log is
complete.

A range is sealed before the register continues. If the leader dies in between, the next one finds the sealed
range, checks that it has the same entries, and continues after it. A deposed leader can only seal committed
entries, which does no harm. Its `swap` of the register fails.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftkv.backup import catalogue as decisions
from raftkv.backup import ranges
from raftkv.backup.catalogue import Catalogue, Section, Stretch
from raftkv.backup.ranges import Clock, Entry, Head, Range, decode_range, encode_range, object_name
from raftkv.backup.store import BackupStore
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.kv.command import log_time_of

SEAL_BYTES: Final = 512 << 10  # bytes of entries; bounds what one interval rewrites
SECTION_RANGES: Final = 64  # sealed ranges in one section of the catalogue
OTHER_HISTORY: Final = "other_history"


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
    """Entries that follow the newest range, with their `clocks`. The other fields are as in `Head`."""

    entries: Sequence[Entry]
    clocks: tuple[Clock, ...]
    leaders: tuple[tuple[int, int], ...] = ()
    revision: int = 0
    as_of_ms: int = 0


class StoredLog:
    """Its methods block, so call them on executor threads. Only one thread may write at a time."""

    def __init__(self, store: BackupStore, cluster: str) -> None:
        self._store = store
        self._bucket = store.bucket
        self.cluster = cluster

    @property
    def url(self) -> str:
        return self._store.url

    # --- writing -----------------------------------------------------------------------------------

    def begin(self, newest: Newest | None, index: int, term: int) -> Newest:
        """Starts the log after (index, term), for the first time or after a gap. Seals the newest range
        first."""
        if newest is not None and newest.range.entries:
            self._seal(newest.range.head, newest.range.entries)
        ended = 0 if newest is None else newest.last
        self._store.change(
            self.cluster, lambda catalogue: decisions.begin_stretch(catalogue, index + 1, ended)
        )
        head = Head(
            cluster=self.cluster,
            first=index + 1,
            last=index,
            base_term=term,
            previous="",
            raw_bytes=0,
            leaders=() if newest is None else newest.range.head.leaders,
        )
        return self._write(head, (), None if newest is None else newest.version)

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
        sealed_bytes = 0
        if sum(len(payload) for _, payload in entries) >= SEAL_BYTES:
            sealed = self._seal(head, entries)
            entries, sealed_bytes = entries[len(sealed.entries) :], sealed.bytes
            head = head_after(sealed, head)
            if not entries:
                head = replace(head, clocks=())
        return self._write(head, entries, newest.version, sealed_bytes)

    def _seal(self, head: Head, entries: Sequence[Entry]) -> Range:
        """Stores a sealed range, or returns the existing one. Raises `other_history` if the two conflict."""
        sealed, data = encode_range(replace(head, as_of_ms=0), entries)
        name = object_name(self.cluster, head.first)
        try:
            self._bucket.create(name, data)
        except FileExistsError:
            existing = ranges.read_range(self._bucket, self.cluster, head.first)
            overlap = min(len(existing.entries), len(entries))
            same = list(existing.entries[:overlap]) == list(entries[:overlap])
            if not same or existing.head.previous != head.previous:
                raise other_history(
                    self.url, f"has different entries in {name} than this cluster's log"
                ) from None
            return existing
        return sealed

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
        register = self._bucket.load(self._register)
        if register is not None:
            with suppress(SnapshotDamaged):
                return Newest(decode_range(register.data), register.version)
        last = self._last_sealed(self._store.catalogue(self.cluster))
        if last is None:
            return None
        head = replace(head_after(last, last.head), clocks=())
        version = None if register is None else register.version
        return Newest(Range(head, (), last.sha256, 0), version, stated=False)

    def begins(self) -> int:
        """Returns the first index of the log's last contiguous stretch, or 0 if there never was a log."""
        log = self._store.catalogue(self.cluster).log
        return log[-1].first if log else 0

    def _last_sealed(self, catalogue: Catalogue) -> Range | None:
        last: Range | None = None
        for stretch in reversed(catalogue.log):
            first = stretch.sections[-1].first if stretch.sections else stretch.first
            while (log_range := self._try_read(first)) is not None:
                last, first = log_range, log_range.head.last + 1
            if last is not None:
                break
        return last

    def _try_read(self, first: int) -> Range | None:
        try:
            return ranges.read_range(self._bucket, self.cluster, first)
        except SnapshotMissing:
            return None

    # --- housekeeping ------------------------------------------------------------------------------

    def enter_sections(self) -> Catalogue:
        """Adds full sections of sealed ranges to the catalogue, and returns the catalogue."""
        catalogue = self._store.catalogue(self.cluster)
        while (section := self._next_section(catalogue)) is not None:
            add = partial(decisions.add_section, section=section)
            catalogue = self._store.change(self.cluster, add)
        return catalogue

    def _next_section(self, catalogue: Catalogue) -> Section | None:
        if not catalogue.log:
            return None
        heads: list[Head] = []
        first = catalogue.log[-1].unsectioned
        while len(heads) < SECTION_RANGES:
            if (head := self.head(first)) is None:
                return None
            heads.append(head)
            first = head.last + 1
        return Section(
            heads[0].first,
            heads[-1].last,
            heads[-1].revision,
            min(head.bounds_ms[0] for head in heads),
            max(head.bounds_ms[1] for head in heads),
            sum(head.raw_bytes for head in heads),
        )

    def prune(self, index: int) -> int:
        """Removes complete sections and stretches at or before `index`. Returns the number of objects."""
        removed = 0
        catalogue = self._store.catalogue(self.cluster)
        for stretch in catalogue.log:
            parts = [(section.first, section.last) for section in stretch.sections]
            if stretch.last:
                parts.append((stretch.unsectioned, stretch.last))
            for first, last in parts:
                if last > index:
                    return removed
                removed += self._remove(first, last)
                self._store.change(self.cluster, partial(decisions.drop_log, first=last + 1))
        return removed

    def _remove(self, first: int, last: int) -> int:
        """Removes the ranges in reverse order, so that an interrupted removal can find the rest again."""
        names = []
        while first <= last:
            names.append(object_name(self.cluster, first))
            if (head := self.head(first)) is None:
                break  # only a listing can find the ranges after a damaged one, so they stay
            first = head.last + 1
        for name in reversed(names):
            self._bucket.remove([name])
        return len(names)

    # --- reading -----------------------------------------------------------------------------------

    def walk(self, stretch: Stretch, index: int, newest: Newest | None) -> Iterator[Range]:
        """Yields the ranges of a stretch after `index`, and verifies their hash chain. Raises SnapshotDamaged
        if one is missing or does not follow its predecessor.
        """
        starts = (stretch.first, *(section.first for section in stretch.sections), stretch.unsectioned)
        first = max((start for start in starts if start <= index + 1), default=stretch.first)
        before: Range | None = None
        while (log_range := self._at(stretch, first, newest)) is not None:
            if before is not None:
                self._check_follows(before, log_range)
            if log_range.head.last > index:
                yield log_range
            before, first = log_range, log_range.head.last + 1

    def _at(self, stretch: Stretch, first: int, newest: Newest | None) -> Range | None:
        """Returns the range that begins at `first`, or None past the end of the log."""
        if stretch.last and first > stretch.last:
            return None
        sealed = self._try_read(first)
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
        first = stretch.unsectioned
        while not stretch.last or first <= stretch.last:
            growing = newest.range.head if newest is not None and newest.range.head.first == first else None
            head = self.head(first)
            if growing is not None and (head is None or head.last < growing.last):
                head = growing if growing.last >= growing.first else None
            if head is not None:
                yield head
                first = head.last + 1
                continue
            following = self._next_first(first)
            if newest is not None and newest.range.head.first > first:
                following = min(following or newest.range.head.first, newest.range.head.first)
            if following is None:
                return
            first = following

    def leaders_at(self, first: int, newest: Newest | None) -> tuple[tuple[int, int], ...]:
        """Returns `Head.leaders` of the range that begins at `first`, or () if it is unreadable."""
        if newest is not None and newest.range.head.first == first:
            return newest.range.head.leaders
        head = self.head(first)
        return () if head is None else head.leaders

    def head(self, first: int) -> Head | None:
        """Returns the head of the sealed range that begins at `first`, or None if it is unreadable."""
        try:
            return ranges.read_head(self._bucket, self.cluster, first)
        except (SnapshotMissing, SnapshotDamaged):
            return None

    def _next_first(self, first: int) -> int | None:
        """Returns the first index of the next sealed range, according to a listing."""
        own = object_name(self.cluster, first)
        names = (name for name in self._bucket.names(f"{self.cluster}.") if name.endswith(".range"))
        return next((int(name.split(".")[1]) for name in names if name > own), None)

    def _check_follows(self, before: Range, log_range: Range) -> None:
        head = log_range.head
        expected = (before.head.last + 1, before.last_term, before.sha256)
        if (head.first, head.base_term, head.previous) != expected:
            raise SnapshotDamaged(
                f"{object_name(self.cluster, head.first)} in {self.url} does not follow the range before it: "
                f"it says that ({head.first - 1}, term {head.base_term}) came before, of sha256 "
                f"{head.previous[:16] or 'none'}; there is ({before.head.last}, term {before.last_term}), "
                f"{before.sha256[:16]}"
            )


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
    log_time_ms = sealed.head.log_time_ms
    for _, payload in reversed(sealed.entries):
        if payload[:1] == ranges.COMMANDS:
            log_time_ms = log_time_of(payload[1:])
            break
    first = sealed.head.last + 1
    return replace(
        head,
        first=first,
        base_term=sealed.last_term,
        previous=sealed.sha256,
        log_time_ms=log_time_ms,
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
