"""Appends to the committed log of one cluster in a store. `log_reader.py` reads it.

    C.…0002.range   C.…0371.range   C.…0802.range   C.log
    sealed          sealed          sealed          the newest range: entries from 1093 on, perhaps none yet

The newest range is a register. The leader rewrites it at every interval, until it holds `SEAL_BYTES`. Then
the range is sealed: it becomes an object that never changes, and the next one begins. So a store has few
objects, however short the interval is. A write that leaves no backlog also records a time up to which the
stored log is complete.

The newest range is also sealed at the last entry of a new snapshot, if it has that entry. Retention always
cuts the log at a snapshot, so it can remove old entries even if a cluster writes too few to fill a range.

A range is sealed before the register continues. If the leader dies in between, the next one finds the sealed
range, checks that it has the same entries, and continues after it. A deposed leader can only seal committed
entries, which does no harm. Its `swap` fails if its successor has rewritten the register meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

from msgspec.structs import replace

from raftkv.backup import ranges, stretches
from raftkv.backup.catalogue import Catalogue, Extent, Section
from raftkv.backup.log_reader import LogReader, Newest
from raftkv.backup.ranges import (
    Clock,
    Entry,
    Head,
    Range,
    encode_range,
    head_after,
    object_name,
)
from raftkv.backup.uploads import Upload
from raftkv.errors import SnapshotDamaged, StoreFenced, StoreUnavailable

SEAL_BYTES: Final = 512 << 10  # bytes of entries; bounds what one interval rewrites
SECTION_RANGES: Final = 64  # sealed ranges in one section of the catalogue
OTHER_HISTORY: Final = "other_history"  # the reason of `other_history`'s errors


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


class StoredLog(LogReader):
    """Extends the log. Its methods block, so call them on executor threads.

    Only one thread may write at a time.
    """

    def begin(self, newest: Newest | None, index: int, term: int, log_time_ms: int = 0) -> Newest:
        """Starts the log after (index, term), for the first time or after a gap. Seals the newest range
        first.

        `newest` is None if the store has no log yet.
        """
        if newest is not None:
            head, entries = newest.range.head, newest.range.entries
            while entries:  # An earlier leader may have sealed only the first of them.
                sealed = self._seal(head, entries)
                head, entries = head_after(sealed, head), entries[len(sealed.entries) :]
        ended = 0 if newest is None else newest.last
        self._store.change(
            self.cluster, lambda catalogue: stretches.begin_stretch(catalogue, index + 1, ended)
        )
        head = Head.of_new_stretch(self.cluster, index, term, log_time_ms)
        if newest is None:
            return self._write(head, (), self._damaged_version())
        return self._write(replace(head, leaders=newest.range.head.leaders), (), newest.version)

    def _damaged_version(self) -> str | None:
        """Returns the version of the register if it is damaged, so that it can be replaced."""
        readable, version = self._load_register()
        return version if readable is None else None

    def add(self, newest: Newest, addition: Addition) -> Newest:
        """Appends to the log. Raises StoreFenced if another writer got there first. After StoreFenced or
        StoreUnavailable, call `newest` again: the addition may or may not be stored.
        """
        revision = addition.revision
        if not revision and not addition.entries:  # The last entry stays the same, so its revision is known.
            revision = newest.range.head.revision
        head = replace(
            newest.range.head,
            clocks=_joined(newest.range.head.clocks, addition.clocks),
            leaders=addition.leaders,
            revision=revision,
            as_of_ms=addition.as_of_ms,
        )
        entries = (*newest.range.entries, *addition.entries)
        sealed = self._seal_if_due(head, entries, addition.snapshot)
        if sealed is None:
            return self._write(head, entries, newest.version)
        head, entries = head_after(sealed, head), entries[len(sealed.entries) :]
        if not entries:
            head = replace(head, clocks=())
        return self._write(head, entries, newest.version, sealed.bytes)

    def _seal_if_due(self, head: Head, entries: Sequence[Entry], snapshot: Upload | None) -> Range | None:
        """Seals the entries up to the snapshot's last one, or all of them if they fill a range."""
        if snapshot is not None and head.first <= snapshot.index < head.first + len(entries):
            covered = entries[: snapshot.index + 1 - head.first]
            return self._seal(replace(head, revision=snapshot.revision), covered)
        if sum(len(payload) for _, payload in entries) >= SEAL_BYTES:
            return self._seal(head, entries)
        return None

    def _seal(self, head: Head, entries: Sequence[Entry]) -> Range:
        """Stores a sealed range. If an earlier attempt or leader has sealed one at this index, returns that
        one, which may have more or fewer entries. Raises `other_history` if the two conflict."""
        sealed, data = encode_range(replace(head, as_of_ms=0), entries)
        name = object_name(self.cluster, head.first)
        try:
            self._bucket.create(name, data)
        except FileExistsError:
            existing = self._existing(head, entries)
            if existing is not None:
                return existing
            self._bucket.write([(name, data)])
        return sealed

    def _existing(self, head: Head, entries: Sequence[Entry]) -> Range | None:
        """Returns the range that is already sealed where `head` begins, or None if it must be overwritten."""
        try:
            existing = ranges.read_range(self._bucket, self.cluster, head.first)
        except SnapshotDamaged:
            return None
        agrees = all(theirs == ours for theirs, ours in zip(existing.entries, entries, strict=False))
        if agrees and existing.head.previous == head.previous:
            return existing
        if agrees and self._continues_at(head):
            # It was sealed just after the store was rolled back, and follows a range that is gone.
            return None
        name = object_name(self.cluster, head.first)
        raise other_history(self.url, f"has different entries in {name} than this cluster's log") from None

    def _continues_at(self, head: Head) -> bool:
        """Whether the register's range begins like `head`, so that no sealed range there is in use yet."""
        newest, _ = self._load_register()
        return newest is not None and (newest.head.first, newest.head.previous) == (head.first, head.previous)

    def _write(
        self, head: Head, entries: Sequence[Entry], version: str | None, sealed_bytes: int = 0
    ) -> Newest:
        written, data = encode_range(head, entries)
        new = self._bucket.swap(self._register, data, version)
        if new is None:
            raise StoreFenced(f"another writer has written to {self._register} in {self.url}")
        return Newest(written, new, sealed_bytes=sealed_bytes)

    def enter_sections(self) -> Catalogue:
        """Adds full sections of sealed ranges to the catalogue, and returns the catalogue."""
        catalogue = self._store.catalogue(self.cluster)
        while (section := self._next_section(catalogue)) is not None:
            add = partial(stretches.add_section, section=section)
            catalogue = self._store.change(self.cluster, add)
        return catalogue

    def _next_section(self, catalogue: Catalogue) -> Section | None:
        """Returns None until enough ranges have been sealed after the last section."""
        if not catalogue.log:
            return None
        stretch = catalogue.log[-1]
        unsectioned = Extent(stretch.unsectioned, self._sealed_end())
        heads = list(islice(self.sealed_heads(unsectioned), SECTION_RANGES))
        if len(heads) < SECTION_RANGES:
            return None
        before_ms = stretch.sections[-1].latest_ms if stretch.sections else 0
        section = Section(
            unsectioned.first, heads[-1].last, heads[-1].revision, earliest_ms=before_ms, latest_ms=0
        )
        return stretches.summarized(section, heads)


def other_history(url: str, detail: str) -> StoreUnavailable:
    """Returns the error for a stored log that has diverged from this cluster's log."""
    return StoreUnavailable(
        f"the log in {url} {detail}. Either another cluster runs under the same id, perhaps from copied "
        "disks: stop it. Or the disks were rolled back to an older copy: restore the newer state from the "
        "store, or give --snapshots another, empty store, and any --mirror too. Nothing is sent until then",
        reason=OTHER_HISTORY,
    )


def _joined(known: tuple[Clock, ...], added: tuple[Clock, ...]) -> tuple[Clock, ...]:
    """Concatenates the clocks, dropping any that repeats its predecessor."""
    joined = list(known)
    for clock in added:
        if not joined or replace(joined[-1], index=clock.index) != clock:
            joined.append(clock)
    return tuple(joined)
