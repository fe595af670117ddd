"""Turns the history of changes into messages for watchers, independent of protocol and I/O.

Watchers with the same ranges and message format share a `Feed`, which encodes each message once.
`service/watches.py` schedules them. If a message needs cold values, the feed stops at that change, and
`Watches` has them fetched. Its other watchers, and all other feeds, go on meanwhile.

A *position* is a revision up to which a watcher has every change. A *batch* is the message that takes a
watcher from one position to a later one. One revision can change millions of keys, so a batch is built in
*steps*, each with a bounded amount of work.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from enum import Enum, auto
from itertools import accumulate, groupby
from typing import Final, NamedTuple, Protocol

from raftkv.errors import Compacted, RaftkvError, ValueNotInline
from raftkv.kv.history import Change
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key, Record
from raftkv.kv.segment import Segment
from raftkv.model import Reference
from raftkv.values.cache import Values
from raftkv.values.resolver import BATCH_BYTES, cold_references, filled_change

Range = tuple[Key, Key | None]  # start <= key < end; None: no end
Revision = tuple[int, list[bytes]]  # a revision, and its changes as `Form.encode` returned them

PIECE_BYTES: Final = 16 << 10  # a batch ends with the revision that reaches this size
PIECES_KEPT: Final = 16  # by a feed with several watchers, which are mostly at the same position
REVISION_BYTES_MAX: Final = 64 << 20  # with cold values, a revision could otherwise exceed the node's memory
# The unit of work is one write to a socket: about 10 µs, or 30 on a busy machine.
STEP_WORK: Final = 50  # in one call of `Feed.after`
CHANGES_ENCODED_PER_WORK_UNIT: Final = 2
CHANGES_SCANNED_PER_WORK_UNIT: Final = 160
SEGMENTS_SKIPPED_PER_WORK_UNIT: Final = 8
BYTES_SENT_PER_WORK_UNIT: Final = 16 << 10  # beyond the first


class Form(Protocol):
    """A message format. Watchers with equal forms and equal ranges share their messages."""

    def __hash__(self) -> int: ...
    def encode(self, changes: Sequence[Change]) -> bytes:
        """Encodes some changes of one revision. Returns b"" if the form filters all of them out."""

    def records(self, change: Change) -> Iterable[Record]:
        """Returns the change's records whose values `encode` needs."""

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        """Assembles the message for one or more whole revisions."""


class EventBatch(NamedTuple):
    """All changes after the requested position, up to `position`. A revision is never split."""

    position: int
    message: bytes


Steps = Generator[list[Reference] | None, None, EventBatch]  # see `Feed._build`


class WatcherState(Enum):
    """`watches.py` has the transitions."""

    DUE = auto()  # It may have something to take, and is queued for its turn.
    WAITING = auto()  # It has caught up. Its position is not kept current, or every write would move it.
    BLOCKED = auto()  # Its next message needs cold values, which are being fetched.
    PAUSED = auto()  # It gets no further turn until it asks for one, usually because its client is slow.


class Taken(Enum):
    """The result of a watcher's turn."""

    MORE = auto()  # It needs another turn.
    CAUGHT_UP = auto()
    NOT_READING = auto()  # It has ended, or asks for its next turn itself once its client reads again.


class Watcher(Protocol):
    """A cursor into the history: it has every change up to `position`. No method may raise."""

    position: int

    def take(self, *, last: bool) -> Taken:
        """Takes one batch from the feed. With `last`, the watcher must end once it has caught up."""

    def progress(self, revision: int) -> None:
        """Tells the client that it has every change up to `revision`, and that this node is up to date."""

    def fail(self, error: RaftkvError) -> None:
        """Ends the watch with an error."""


class Feed:
    """The messages for all watchers with the same ranges and form. `Watches` creates the feed, and maintains
    `watchers`, `waiting` and `blocked`."""

    def __init__(self, machine: Callable[[], Machine], ranges: tuple[Range, ...], form: Form) -> None:
        self.ranges = ranges
        self.form = form
        self.watchers: dict[Watcher, WatcherState] = {}
        self.waiting: dict[Watcher, None] = {}  # exactly those that are WAITING, so that a write finds them
        self.blocked: dict[int, dict[Watcher, None]] = {}  # exactly those that are BLOCKED, by position
        self.needs: dict[int, list[Reference]] = {}  # the cold values that the batch at a position waits for
        self.work = 0.0  # spent on encoding and sending, since the start
        self._machine = machine
        self._batches: dict[int, EventBatch] = {}  # by the position that they follow, for other watchers
        self._unfinished: dict[int, Steps] = {}  # Every position in `needs` has one.
        self._fetched: dict[int, Values] = {}  # for the unfinished batch at a position
        self._read_ahead: Values = {}  # the values that were fetched last

    def after(self, position: int) -> EventBatch:
        """Returns the next batch. Raises Compacted if the history no longer has it, or ValueNotInline.

        One call does a bounded amount of work. If a revision needs more, or needs cold values, the batch is
        empty and stays at `position`, and a later call continues."""
        if position in self.needs:
            return EventBatch(position, b"")
        batch = self._batches.get(position) or self._continue(position)
        self.work += len(batch.message) // BYTES_SENT_PER_WORK_UNIT
        return batch

    def is_caught_up(self, position: int) -> bool:
        """Whether no change follows that position. Check after taking a batch, which may have been encoded
        for another watcher some revisions ago."""
        return position >= self._machine().revision

    def has(self, key: Key) -> bool:
        return any(key >= start and (end is None or key < end) for start, end in self.ranges)

    def has_any(self, sorted_keys: Sequence[Key]) -> bool:
        for start, end in self.ranges:
            at = bisect_left(sorted_keys, start)
            if at < len(sorted_keys) and (end is None or sorted_keys[at] < end):
                return True
        return False

    def overlaps(self, first: Key, last: Key) -> bool:
        """Whether the feed may have a key from `first` to `last`, inclusive."""
        return any(start <= last and (end is None or first < end) for start, end in self.ranges)

    def forget(self) -> None:
        """Drops the cached batches. Call it when no watcher has anything to take."""
        self._batches.clear()
        self._unfinished = {position: self._unfinished[position] for position in self.needs}
        self._fetched.clear()
        self._read_ahead = {}

    def supply(self, position: int, values: Values | None) -> None:
        """Provides the values in `needs`. None means that they could not be fetched."""
        del self.needs[position]
        if values is None:
            del self._unfinished[position]
        else:
            self._fetched[position] = self._read_ahead = values

    def _continue(self, position: int) -> EventBatch:
        """Runs one step of the batch after `position`. Returns an empty batch if more steps are needed."""
        steps = self._unfinished.pop(position, None) or self._build(position)
        try:
            needs = next(steps)
        except StopIteration as finished:
            batch: EventBatch = finished.value
        else:
            self._unfinished[position] = steps
            if needs is not None:
                self.needs[position] = needs
            return EventBatch(position, b"")
        # A cached empty batch would hide later changes.
        if len(self.watchers) > 1 and batch.position > position:
            if len(self._batches) >= PIECES_KEPT:
                self._batches.clear()
            self._batches[position] = batch
        return batch

    def _build(self, position: int) -> Steps:
        """Builds the batch after `position`, which always ends between two revisions.

        It yields None if a step's work is used up in the middle of a revision, and a list of references if it
        needs their values.
        """
        machine = self._machine()
        history, newest = machine.history, machine.revision
        segments = history.for_watchers(position)
        if segments is None:
            raise Compacted(position, oldest_revision=history.floor)
        revisions: list[Revision] = []
        size = 0  # of all encoded parts
        scanned = position  # The last revision of the previous segment. It may continue in the next one.
        work_max = self.work + STEP_WORK
        overdue = False  # A batch that has taken more than one step ends as soon as its revision does.
        latest = 0  # the last one in `revisions`, to which the next segment may add parts
        parts: list[bytes] = []  # of that revision
        for segment in segments:
            is_step_over = self.work >= work_max
            if (is_step_over or overdue) and segment.revisions[0] != scanned:  # between two revisions
                return self._make_batch(scanned, revisions)
            if is_step_over:
                yield None
                overdue, work_max = True, self.work + STEP_WORK
            for revision, group in groupby(self._matching(segment), lambda change: change.revision):
                continues = revision == latest
                if size >= PIECE_BYTES and not continues:
                    return self._make_batch(latest, revisions)
                changes = list(group)
                if machine.objects.count and (cold := self._cold(changes)):
                    _check_size(revision, size + sum(reference.length for reference in cold))
                    values = yield from self._values_for(cold, position, segment, revision)
                    changes = [filled_change(change, values) for change in changes]
                part = self._encode(changes)
                size += len(part)
                if part and continues:
                    parts.append(part)
                elif part:
                    latest, parts = revision, [part]
                    revisions.append((latest, parts))
            scanned = segment.revisions[-1]
        return self._make_batch(max(newest, position), revisions)

    def _values_for(
        self, cold: list[Reference], position: int, segment: Segment, revision: int
    ) -> Generator[list[Reference], None, Values]:
        """Returns these cold values. Unless the last fetch has read them ahead, it suspends the batch at
        `position` until `supply` has provided them."""
        if all(reference.digest in self._read_ahead for reference in cold):
            return self._read_ahead
        yield cold + self._cold_after(segment, revision)
        return self._fetched.pop(position)

    def _cold(self, changes: Iterable[Change]) -> list[Reference]:
        return cold_references([data for change in changes for data in self.form.records(change)])

    def _cold_after(self, segment: Segment, revision: int) -> list[Reference]:
        """Returns what the next batches need, so that a watcher does not wait for the store at each
        change."""
        cold = self._cold(change for change in self._matching(segment) if change.revision > revision)
        total_bytes = list(accumulate(reference.length for reference in cold))
        return cold[: bisect_right(total_bytes, BATCH_BYTES)]

    def _encode(self, changes: Sequence[Change]) -> bytes:
        self.work += len(changes) / CHANGES_ENCODED_PER_WORK_UNIT
        return self.form.encode(changes)

    def _make_batch(self, position: int, revisions: Sequence[Revision]) -> EventBatch:
        return EventBatch(position, self.form.changes(revisions) if revisions else b"")

    def _matching(self, segment: Segment) -> Iterator[Change]:
        """Returns the segment's changes to this feed's keys, and counts the search as work."""
        for start, end in self.ranges:  # `any` would make a generator for each segment that is skipped.
            if segment.may_have(start, end):
                break
        else:
            self.work += 1 / SEGMENTS_SKIPPED_PER_WORK_UNIT
            return iter(())
        keys = segment.keys
        self.work += len(keys) / CHANGES_SCANNED_PER_WORK_UNIT
        if len(self.ranges) == 1:
            positions = segment.within(*self.ranges[0])
        else:
            positions = [at for at, key in enumerate(keys) if self.has(key)]
        return (
            Change(segment.revisions[at], keys[at], segment.olds[at], segment.news[at]) for at in positions
        )


def _check_size(revision: int, size_bytes: int) -> None:
    if size_bytes > REVISION_BYTES_MAX:
        raise ValueNotInline(
            f"the changes of revision {revision} have more than {REVISION_BYTES_MAX:,} bytes of values from "
            "the store; watch without previous values, or start after this revision"
        )
