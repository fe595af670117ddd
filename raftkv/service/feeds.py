"""Turns the history of changes into messages for watchers, independent of protocol and I/O.

Watchers with the same ranges and message format share a `Feed`, which encodes each message once.
`service/watches.py` schedules them.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple, Protocol

from raftkv.errors import Compacted, RaftkvError
from raftkv.kv.history import Change, Segment
from raftkv.kv.machine import Machine, beginning
from raftkv.kv.record import Key

Range = tuple[Key, Key | None]  # start <= key < end; None: no end
Revision = tuple[int, list[bytes]]  # a revision, and its changes as `Form.encode` returned them

PIECE_BYTES: Final = 16 << 10  # a piece ends with the revision that reaches this size
PIECES_KEPT: Final = 16  # by a feed with several watchers, which are mostly at the same position
# The unit of work is one write to a socket: about 10 µs, or 30 on a busy machine.
STEP_WORK: Final = 50  # in one call of `Feed.after`
CHANGES_ENCODED_A_WORK: Final = 2
CHANGES_SCANNED_A_WORK: Final = 160
SEGMENTS_SKIPPED_A_WORK: Final = 8
BYTES_SENT_A_WORK: Final = 16 << 10  # beyond the first


class Form(Protocol):
    """A message format. Watchers with equal forms and equal ranges share their messages."""

    def __hash__(self) -> int: ...
    def encode(self, changes: Sequence[Change]) -> bytes:
        """Encodes some changes of one revision. Returns b"" if the form filters all of them out."""

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        """Assembles the message for one or more whole revisions."""


class Piece(NamedTuple):
    """All changes after the requested position, up to `position`. A revision is never split."""

    position: int
    message: bytes


class Watcher(Protocol):
    """A cursor into the history: it has every change up to `position`. No method may raise."""

    position: int

    def take(self, *, last: bool) -> bool | None:
        """Takes one piece from the feed. Returns True if there may be more, False if the watcher has caught
        up, and None if it has ended or its client is not reading. With `last`, the watcher must end once it
        has caught up."""

    def progress(self, revision: int) -> None:
        """Tells the client that it has every change up to `revision`, and that this node is up to date."""

    def fail(self, error: RaftkvError) -> None:
        """Ends the watch with an error."""


class Feed:
    """Created by `Watches.follow`. `waiting` holds the watchers that have caught up."""

    def __init__(self, machine: Callable[[], Machine], ranges: tuple[Range, ...], form: Form) -> None:
        self.ranges = ranges
        self.form = form
        self.watchers = 0
        self.waiting: dict[Watcher, None] = {}
        self.work = 0.0  # spent on encoding and sending, since the start
        self._machine = machine
        self._pieces: dict[int, Piece] = {}
        self._unfinished: dict[int, Generator[None, None, Piece]] = {}

    def after(self, position: int) -> Piece:
        """Returns the next piece. Raises Compacted if the history no longer has it.

        One call does a bounded amount of work. If a revision needs more, the piece is empty and stays at
        `position`, and the next call continues."""
        piece = self._pieces.get(position) or self._continue(position)
        self.work += len(piece.message) // BYTES_SENT_A_WORK
        return piece

    def is_whole(self, position: int) -> bool:
        """Whether no change follows that position. Check after taking a piece, which may have been encoded
        for another watcher some revisions ago."""
        return position >= self._machine().revision

    def has(self, key: Key) -> bool:
        return any(key >= start and (end is None or key < end) for start, end in self.ranges)

    def overlaps(self, lowest: Key, highest: Key) -> bool:
        return any(highest >= start and (end is None or lowest < end) for start, end in self.ranges)

    def forget(self) -> None:
        """Drops the cached pieces. Call it when no watcher has anything to take."""
        self._pieces.clear()
        self._unfinished.clear()

    def _continue(self, position: int) -> Piece:
        steps = self._unfinished.pop(position, None) or self._build(position)
        try:
            next(steps)
        except StopIteration as finished:
            piece: Piece = finished.value
        else:
            self._unfinished[position] = steps
            return Piece(position, b"")
        if self.watchers > 1 and piece.position > position:  # a cached empty piece would hide later changes
            if len(self._pieces) >= PIECES_KEPT:
                self._pieces.clear()
            self._pieces[position] = piece
        return piece

    def _build(self, position: int) -> Generator[None, None, Piece]:
        """Yields where a step's work is used up in the middle of a revision."""
        machine = self._machine()
        history, newest = machine.history, machine.revision
        segments = history.for_watchers(position)
        if segments is None:
            raise Compacted(position, oldest_revision=history.floor)
        revisions: list[Revision] = []
        size, scanned, work_max = 0, position, self.work + STEP_WORK
        overdue = False
        for segment in segments:
            if self.work >= work_max or overdue:
                if segment.revisions[0] != scanned:
                    return self._piece(scanned, revisions)
                if self.work >= work_max:
                    yield
                    overdue, work_max = True, self.work + STEP_WORK
            for revision, changes in groupby(self._matching(segment), lambda change: change.revision):
                continues = bool(revisions) and revisions[-1][0] == revision
                if size >= PIECE_BYTES and not continues:
                    return self._piece(revisions[-1][0], revisions)
                part = self._encode(list(changes))
                size += len(part)
                if part and continues:
                    revisions[-1][1].append(part)
                elif part:
                    revisions.append((revision, [part]))
            scanned = segment.revisions[-1]
        return self._piece(max(newest, position), revisions)

    def _encode(self, changes: Sequence[Change]) -> bytes:
        self.work += len(changes) / CHANGES_ENCODED_A_WORK
        return self.form.encode(changes)

    def _piece(self, position: int, revisions: Sequence[Revision]) -> Piece:
        return Piece(position, self.form.changes(revisions) if revisions else b"")

    def _matching(self, segment: Segment) -> Iterator[Change]:
        if not any(segment.may_have(start, end) for start, end in self.ranges):
            self.work += 1 / SEGMENTS_SKIPPED_A_WORK
            return iter(())
        keys = segment.keys
        self.work += len(keys) / CHANGES_SCANNED_A_WORK
        if len(self.ranges) == 1:
            ((start, end),) = self.ranges
            found = [at for at, key in enumerate(keys) if key >= start and (end is None or key < end)]
        else:
            found = [at for at, key in enumerate(keys) if self.has(key)]
        return (Change(segment.revisions[at], keys[at], segment.olds[at], segment.news[at]) for at in found)


class FeedIndex:
    """Finds the feeds that contain a key in a few lookups, however many feeds there are.

    Each range is filed under the common prefix of its two ends, because every key in it has that prefix."""

    def __init__(self) -> None:
        self._feeds: dict[bytes, dict[Feed, None]] = {}
        self._lengths: dict[int, int] = {}  # the lengths of those prefixes, ascending, with their counts

    def add(self, feed: Feed) -> None:
        for prefix in {beginning(*each) for each in feed.ranges}:
            if prefix not in self._feeds:
                self._lengths[len(prefix)] = self._lengths.get(len(prefix), 0) + 1
                self._lengths = dict(sorted(self._lengths.items()))
            self._feeds.setdefault(prefix, {})[feed] = None

    def remove(self, feed: Feed) -> None:
        for prefix in {beginning(*each) for each in feed.ranges}:
            feeds = self._feeds[prefix]
            del feeds[feed]
            if not feeds:
                del self._feeds[prefix]
                self._lengths[len(prefix)] -= 1
                if not self._lengths[len(prefix)]:
                    del self._lengths[len(prefix)]

    def at(self, key: Key) -> Iterator[Feed]:
        for length in self._lengths:
            if length > len(key):
                return
            for feed in self._feeds.get(key[:length], ()):
                if feed.has(key):
                    yield feed
