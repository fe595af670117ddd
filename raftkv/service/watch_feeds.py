"""Turns the history of changes into messages for watchers, independent of protocol and I/O.

Watchers with the same keys and message format share a `Feed`, which encodes each message once.
`service/watches.py` schedules them. If a message needs offloaded values, the feed stops at that change, and
`Watches` has them fetched. Its other watchers, and all other feeds, continue meanwhile.

A *position* is a revision up to which a watcher has every change. A *batch* is the message that takes a
watcher from one position to a later one. One revision can change millions of keys, so a batch is built in
*steps*, each with a bounded amount of work.

For example, 1,000 clients watch `app/` from position 57, and revisions 58 and 60 change keys under it. The
first watcher calls `feed.after(57)`, which encodes both changes and returns a batch with position 60. The
other 999 get the same bytes from the feed's cache.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, groupby, islice
from operator import attrgetter
from typing import Final, NamedTuple, Protocol

from raftkv.backup.tiered.cache import Values
from raftkv.backup.tiered.resolver import BATCH_BYTES, filled_change, offloaded_references
from raftkv.errors import Compacted, ValueNotInline
from raftkv.kv.glob import Glob
from raftkv.kv.history.history import Change, Segment
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key, Record
from raftkv.model import Reference
from raftkv.service.watchers import WatcherSet

Range = tuple[Key, Key | None]  # start <= key < end; None: no end
Revision = tuple[int, list[bytes]]  # a revision, and its changes as `MessageFormat.encode` returned them

PIECE_BYTES: Final = 16 << 10  # a batch ends with the revision that reaches this size
PIECES_KEPT: Final = 16  # batches that a feed caches if it has several watchers
# With offloaded values, a revision could otherwise exceed the node's memory.
REVISION_BYTES_MAX: Final = 64 << 20
# The unit of work is one write to a socket: about 10 µs, or 30 on a busy machine.
STEP_WORK: Final = 50  # the limit on work in one call of `Feed.after`
CHANGES_ENCODED_PER_WORK_UNIT: Final = 2
CHANGES_INDEXED_PER_WORK_UNIT: Final = 48
CHANGES_SCANNED_PER_WORK_UNIT: Final = 160
SEGMENTS_SKIPPED_PER_WORK_UNIT: Final = 8
# Every message costs one unit, plus one for each multiple of this size.
BYTES_SENT_PER_WORK_UNIT: Final = 16 << 10
KEY_BYTES_MATCHED_PER_WORK_UNIT: Final = 64
# Changes that are matched with a glob only to fetch their offloaded values early.
MATCHED_AHEAD_MAX: Final = 64

INDEXED_CHANGES_MIN: Final = 64  # A shorter segment is simply scanned.
POSITIONS_MAX: Final = 16  # how many positions `Backlog` caches; each keeps two copied history segments


class MessageFormat(Protocol):
    """A message format. Watchers with equal formats and equal ranges share their messages."""

    def __hash__(self) -> int: ...
    def encode(self, changes: Sequence[Change]) -> bytes:
        """Encodes some changes of one revision. Returns b"" if the format filters all of them out."""

    def records(self, change: Change) -> Iterable[Record]:
        """Returns the change's records whose values `encode` needs."""

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        """Assembles the message for one or more whole revisions."""


class EventBatch(NamedTuple):
    """All changes after the requested position, up to `position`. A revision is never split. `message` is
    empty if there is nothing to send, although `position` may have advanced."""

    position: int
    message: bytes


# Builds one batch. After each step it yields the offloaded values that it needs, if any, and is then sent
# them.
Steps = Generator[Sequence[Reference], Values, EventBatch]
_revision_of: Final = attrgetter("revision")


@dataclass(slots=True)
class _Unfinished:
    """A batch between two steps. It can continue once it `needs` nothing."""

    steps: Steps
    needs: Sequence[Reference]
    fetched: Values = field(default_factory=dict)


class Feed:
    """The messages for all watchers with the same ranges, format and glob. A glob narrows the ranges."""

    def __init__(
        self,
        machine: Callable[[], Machine],
        ranges: tuple[Range, ...],
        format: MessageFormat,
        backlog: Backlog,
        glob: Glob | None = None,
    ) -> None:
        self.ranges = ranges
        self.format = format
        self.glob = glob
        self.watchers = WatcherSet()
        self.work = 0.0  # the total work units spent on encoding and sending
        self._step_work_max = 0.0  # the `work` at which the current step should end
        self._machine = machine
        self._backlog = backlog
        self._batches: dict[int, EventBatch] = {}  # cached for other watchers, by starting position
        self._unfinished: dict[int, _Unfinished] = {}  # keyed by starting position
        # The offloaded values from the last fetch, which later batches may need too.
        self._read_ahead: Values = {}

    def after(self, position: int) -> EventBatch:
        """Returns the next batch. Raises Compacted if the history no longer has it, or ValueNotInline.

        One call does a bounded amount of work. If a revision needs more, or needs offloaded values, the batch
        is empty and stays at `position`, and a later call continues.
        """
        if self._unfinished and self.needs(position):
            return EventBatch(position, b"")
        batch = self._batches.get(position) or self._continue(position)
        self.work += len(batch.message) // BYTES_SENT_PER_WORK_UNIT
        return batch

    def is_caught_up(self, position: int) -> bool:
        """Whether no change follows that position. Check this after taking a batch, because a cached batch
        may end before the current revision."""
        return position >= self._machine().revision

    def has(self, key: Key) -> bool:
        return any(key >= start and (end is None or key < end) for start, end in self.ranges)

    def has_any(self, sorted_keys: Sequence[Key]) -> bool:
        for start, end in self.ranges:
            at = bisect_left(sorted_keys, start)
            if at < len(sorted_keys) and (end is None or sorted_keys[at] < end):
                return True
        return False

    def overlaps(self, start: Key, end: Key | None) -> bool:
        """Whether the feed may have a key in [start, end)."""
        return any((end is None or low < end) and (high is None or start < high) for low, high in self.ranges)

    def forget(self) -> None:
        """Drops the cached batches. Call it when no watcher has anything to take."""
        self._batches.clear()
        self._unfinished = {position: batch for position, batch in self._unfinished.items() if batch.needs}
        self._read_ahead = {}

    def needs(self, position: int) -> Sequence[Reference]:
        """Returns the offloaded values that the batch after `position` waits for."""
        unfinished = self._unfinished.get(position)
        return () if unfinished is None else unfinished.needs

    def supply(self, position: int, values: Values) -> None:
        """Provides the values that the batch after `position` needs."""
        self._unfinished[position] = _Unfinished(self._unfinished[position].steps, needs=(), fetched=values)
        self._read_ahead = values

    def abandon(self, position: int) -> None:
        """Drops the batch after `position`, because the values that it needs could not be fetched."""
        del self._unfinished[position]

    def _continue(self, position: int) -> EventBatch:
        """Runs one step of the batch after `position`. Returns an empty batch if more steps are needed."""
        unfinished = self._unfinished.pop(position, None)
        steps = self._build(position) if unfinished is None else unfinished.steps
        self._step_work_max = self.work + STEP_WORK
        try:
            needs = next(steps) if unfinished is None else steps.send(unfinished.fetched)
        except StopIteration as finished:
            batch: EventBatch = finished.value
        else:
            self._unfinished[position] = _Unfinished(steps, needs)
            return EventBatch(position, b"")
        # A cached empty batch would hide later changes.
        if len(self.watchers) > 1 and batch.position > position:
            if len(self._batches) >= PIECES_KEPT:
                self._batches.clear()
            self._batches[position] = batch
        return batch

    def _build(self, position: int) -> Steps:
        """Builds the batch after `position`, which always ends between two revisions.

        The batch ends once it has `PIECE_BYTES`, or has used up the work of one step. It takes further steps
        only to complete a history segment, to complete a revision that spans several segments, or to wait for
        offloaded values.
        """
        machine = self._machine()
        position = (
            machine.history.position_for(position, self.ranges) or position
        )  # If the position was compacted, the history may still buffer its changes for watchers.
        segments, newest = self._backlog.after(machine, position), machine.revision
        parts: dict[int, list[bytes]] = {}  # the encoded changes, by revision
        size = 0  # the total size of all parts
        scanned = position  # The last revision of the previous segment. It may continue in the next one.
        batch_work_max = self._step_work_max
        for segment in segments:
            if self.work >= batch_work_max and segment.revisions[0] != scanned:
                return self._make_batch(scanned, parts)
            if self.work >= self._step_work_max:
                yield ()
            scanned = segment.revisions[-1]
            if segment.lacks_index:
                self.work += len(segment.keys) / CHANGES_INDEXED_PER_WORK_UNIT
            if not self._may_match(segment):
                self.work += 1 / SEGMENTS_SKIPPED_PER_WORK_UNIT
                continue
            for revision, group in groupby(self._search(segment), _revision_of):
                if size >= PIECE_BYTES and revision not in parts:
                    return self._make_batch(max(parts), parts)
                changes = list(group)
                if self.glob is not None:
                    changes = yield from self._matching(self.glob, changes)
                if not changes:
                    continue
                if machine.objects.count:
                    changes = yield from self._with_offloaded_values(changes, segment, size)
                part = self._encode(changes)
                if part:
                    parts.setdefault(revision, []).append(part)
                    size += len(part)
        return self._make_batch(max(newest, position), parts)

    def _matching(
        self, glob: Glob, changes: Iterable[Change]
    ) -> Generator[Sequence[Reference], Values, list[Change]]:
        """Returns the changes whose keys match. Matching a segment of long keys can take a second, so this
        yields between steps."""
        matching = []
        for change in changes:
            if self.work >= self._step_work_max:
                yield ()
            if self._matches(glob, change):
                matching.append(change)
        return matching

    def _matches(self, glob: Glob, change: Change) -> bool:
        self.work += len(change.key) / KEY_BYTES_MATCHED_PER_WORK_UNIT
        return glob.matches(change.key)

    def _with_offloaded_values(
        self, changes: list[Change], segment: Segment, batch_bytes: int
    ) -> Generator[Sequence[Reference], Values, list[Change]]:
        """Returns these changes of one revision with their offloaded values. If the last fetch did not
        include those values, the step ends here, and the next step receives them. Raises ValueNotInline if
        they would take the batch from `batch_bytes` to more than `REVISION_BYTES_MAX`."""
        offloaded, revision = self._offloaded(changes), changes[0].revision
        if not offloaded:
            return changes
        _check_size(revision, batch_bytes + sum(reference.length for reference in offloaded))
        values = self._read_ahead
        if any(reference.digest not in values for reference in offloaded):
            values = yield offloaded + self._offloaded_after(segment, revision)
        return [filled_change(change, values) for change in changes]

    def _offloaded(self, changes: Iterable[Change]) -> list[Reference]:
        return offloaded_references([data for change in changes for data in self.format.records(change)])

    def _offloaded_after(self, segment: Segment, revision: int) -> list[Reference]:
        """Returns the offloaded values that the segment's later revisions need. Fetching them early keeps a
        watcher from waiting for the backup store at each change."""
        later: Iterable[Change] = (change for change in self._search(segment) if change.revision > revision)
        if self.glob is not None:
            later = [each for each in islice(later, MATCHED_AHEAD_MAX) if self._matches(self.glob, each)]
        offloaded = self._offloaded(later)
        total_bytes = list(accumulate(reference.length for reference in offloaded))
        return offloaded[: bisect_right(total_bytes, BATCH_BYTES)]

    def _encode(self, changes: Sequence[Change]) -> bytes:
        self.work += len(changes) / CHANGES_ENCODED_PER_WORK_UNIT
        return self.format.encode(changes)

    def _make_batch(self, position: int, parts: dict[int, list[bytes]]) -> EventBatch:
        return EventBatch(position, self.format.changes(list(parts.items())) if parts else b"")

    def _may_match(self, segment: Segment) -> bool:
        for start, end in self.ranges:  # noqa: SIM110  # `any` would make a generator for each segment
            if segment.may_have(start, end):
                return True
        return False

    def _search(self, segment: Segment) -> Iterator[Change]:
        """Returns the segment's changes to this feed's keys, and counts the search as work."""
        keys = segment.keys
        if len(self.ranges) == 1:
            rows = segment.within(*self.ranges[0])
        else:
            rows = [at for at, key in enumerate(keys) if self.has(key)]
        is_indexed = segment.sealed and len(self.ranges) == 1
        self.work += len(rows if is_indexed else keys) / CHANGES_SCANNED_PER_WORK_UNIT
        return (Change(segment.revisions[at], keys[at], segment.olds[at], segment.news[at]) for at in rows)


class Backlog:
    """Lets feeds that catch up from the same revision share their reading of the history. It pins the memory
    of those changes, so call `clear` regularly.

    The history indexes the keys of its full segments. But a reader usually starts and ends in the middle of a
    segment, and gets unindexed copies of those two parts. After a failover, thousands of watches resume at
    once, and each would copy and scan up to two thousand changes to other keys.
    """

    def __init__(self) -> None:
        self._revision = 0  # the revision at which the two fields below were filled
        self._requested: set[int] = set()  # the positions that feeds have requested
        # The changes after each position that was requested more than once.
        self._shared: dict[int, list[Segment]] = {}

    def after(self, machine: Machine, position: int) -> Iterable[Segment]:
        """Returns the changes after `position`, oldest first. Raises Compacted."""
        history = machine.history
        if machine.revision != self._revision or len(self._requested) > POSITIONS_MAX:
            self.clear()
            self._revision = machine.revision
        if position in self._shared and history.has(position):
            return self._shared[position]
        segments = history.for_watchers(position)
        if segments is None:
            raise Compacted(position, oldest_revision=history.floor)
        # An index would not pay off for a single reader, nor for compacted changes that are buffered only for
        # watchers, since those are not shared.
        if position not in self._requested or not history.has(position):
            self._requested.add(position)
            return segments
        shared = self._shared[position] = list(segments)
        for segment in shared[:1] + shared[-1:]:
            if not segment.sealed and len(segment.keys) >= INDEXED_CHANGES_MIN:
                segment.seal()  # It is our own copy, so it is final.
        return shared

    def clear(self) -> None:
        self._requested.clear()
        self._shared.clear()


def _check_size(revision: int, size_bytes: int) -> None:
    if size_bytes > REVISION_BYTES_MAX:
        raise ValueNotInline(
            f"the changes of revision {revision} have more than {REVISION_BYTES_MAX:,} bytes of offloaded "
            "values; watch without previous values, or start after this revision"
        )
