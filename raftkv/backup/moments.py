"""Maps a wall-clock time to a log index. No I/O.

The log is given as ordered blocks (sections and single ranges), each with the earliest and latest time of its
entries. The state at time T ends with an entry written at or before T, such that every later entry was
written after T. Clocks can be set back and some times are approximate, so there may be no such entry, or
several.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

from raftkv.errors import BadRequest


class TimeBounds(NamedTuple):
    """The Unix times between which one or more entries were written."""

    earliest_ms: int
    latest_ms: int


@dataclass(frozen=True, slots=True)
class Moment:
    """A restorable state, identified by its last log index. `revision` and `time_ms` are 0 if unknown."""

    index: int
    revision: int = 0
    time_ms: int = 0

    def __str__(self) -> str:
        known = [f"revision {self.revision}"] if self.revision else []
        known += [text_of(self.time_ms)] if self.time_ms else []
        return f"--to-index {self.index}" + (f" ({', '.join(known)})" if known else "")


class NotRestorable(BadRequest):
    """The requested state can't be restored. `nearest` lists the closest ones that can."""

    def __init__(self, reason: str, nearest: Sequence[Moment]) -> None:
        self.reason = reason
        self.nearest = tuple(dict.fromkeys(nearest))
        alternatives = "; ".join(map(str, self.nearest))
        super().__init__(
            f"{reason}. " + (f"Restorable: {alternatives}" if alternatives else "Nothing can be restored")
        )


@dataclass(frozen=True, slots=True)
class Block:
    """Consecutive entries. `revision` is the revision after entry `last`. `after` is the last stored index
    before the block; if it isn't `first - 1`, entries are missing.
    """

    first: int
    last: int
    earliest_ms: int
    latest_ms: int
    revision: int
    after: int
    raw_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Span:
    """Every state from `begin` to `end` can be restored."""

    begin: Moment
    end: Moment


def spans(blocks: Sequence[Block], snapshots: Sequence[Moment], founded: int, floor: int = 0) -> list[Span]:
    """Returns the restorable spans, oldest first: contiguous parts of the log that begin at a snapshot or at
    the log's first entry, and isolated snapshots. Before the index `floor`, only snapshots count.
    """
    runs: list[list[Block]] = []
    for block in blocks:
        if runs and runs[-1][-1].last == block.first - 1:
            runs[-1].append(block)
        else:
            runs.append([block])
    result = []
    uncovered = list(snapshots)
    for run in runs:
        first, last = run[0], run[-1]
        bases = [moment for moment in snapshots if max(first.first - 1, floor) <= moment.index <= last.last]
        uncovered = [moment for moment in uncovered if moment not in bases]
        if first.first == founded + 1 and floor <= founded:
            bases.insert(0, Moment(founded, 0, max(0, first.earliest_ms)))
        if bases:
            end_ms = max(last.latest_ms, bases[0].time_ms)  # A snapshot is younger than its last entry.
            result.append(Span(bases[0], Moment(last.last, last.revision, end_ms)))
    return sorted(
        (*result, *(Span(moment, moment) for moment in uncovered)), key=lambda span: span.begin.index
    )


Times = Callable[[Block], Iterable[tuple[int, TimeBounds]]]  # yields each entry's index and time


def index_at(
    time_ms: int, blocks: Sequence[Block], as_of_ms: int, times: Times, snapshots: Mapping[int, int]
) -> int:
    """Returns the last index of the state at `time_ms`. Raises NotRestorable.

    `blocks` has everything committed by `as_of_ms`. `snapshots` maps each snapshot's index to its time.
    """
    at = max((position for position, block in enumerate(blocks) if block.earliest_ms <= time_ms), default=-1)
    if at >= 0 and all(earliest_ms > time_ms for _, (earliest_ms, _) in times(blocks[at])):
        at -= 1  # A section that once began with lost entries has too early a bound.
    following = blocks[at + 1] if at + 1 < len(blocks) else None
    last = 0
    if at >= 0:
        last = _last_entry_by(time_ms, blocks, at, times)
        if last < blocks[at].last or (following is not None and following.after == following.first - 1):
            return last
    if following is not None:
        if snapshots.get(following.first - 1, time_ms + 1) <= time_ms:
            return following.first - 1  # this was the state until the log continued
        if at < 0 and not any(created_ms <= time_ms for created_ms in snapshots.values()):
            raise NotRestorable(
                f"{text_of(time_ms)} is before everything in the store: its log begins at "
                f"{text_of(following.earliest_ms)}",
                [Moment(following.first - 1, 0, following.earliest_ms)],
            )
        raise NotRestorable(
            f"{text_of(time_ms)} falls into a gap in the store's log: entries {last + 1} to "
            f"{following.first - 1} are missing",
            [Moment(last, blocks[at].revision, blocks[at].latest_ms)] if at >= 0 else [],
        )
    if at < 0:
        raise NotRestorable("the store has no log of this cluster, so only its snapshots can be restored", ())
    known_ms = max(as_of_ms, blocks[at].latest_ms)
    if time_ms > known_ms:
        raise NotRestorable(
            f"the store has the writes up to {text_of(known_ms)}, and nothing for {text_of(time_ms)}",
            [Moment(last, blocks[at].revision, blocks[at].latest_ms)],
        )
    return last


def _last_entry_by(time_ms: int, blocks: Sequence[Block], at: int, times: Times) -> int:
    """Returns the last entry written by `time_ms`, which is in block `at`. Raises NotRestorable if an earlier
    entry may have been written after that time.
    """
    last = certain = blocks[at].first - 1
    for index, (earliest_ms, latest_ms) in times(blocks[at]):
        if earliest_ms <= time_ms:
            last = index
        if latest_ms <= time_ms and certain == index - 1:
            certain = index
    passed = next((block for block in blocks[:at] if block.latest_ms > time_ms), None)
    if passed is not None:
        certain = _last_before(time_ms, passed, times)
    if certain < last:
        raise NotRestorable(
            f"{text_of(time_ms)} matches more than one position in the log: a leader's clock was set back, "
            "or it is not known exactly when the entries were written",
            (Moment(certain), Moment(last)),
        )
    return last


def _last_before(time_ms: int, block: Block, times: Times) -> int:
    """Returns the index before the first entry that may have been written after `time_ms`."""
    return next((index - 1 for index, (_, latest_ms) in times(block) if latest_ms > time_ms), block.last)


def text_of(time_ms: int) -> str:
    text = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")
