"""Maps a wall-clock time to a log index. No I/O.

The log is given as ordered *blocks* of consecutive entries, each with the earliest and latest time of its
entries. The state at time T ends with an entry written at or before T, such that every later entry was
written after T. Clocks can be set back and some times are approximate, so there may be no such entry, or
several.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import NamedTuple

from raftkv.backup.layout.damage import Extent
from raftkv.backup.layout.ranges import TimeBounds
from raftkv.errors import BadRequest


@dataclass(frozen=True, slots=True)
class RestorePoint:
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

    def __init__(self, reason: str, nearest: Sequence[RestorePoint]) -> None:
        self.reason = reason
        self.nearest = tuple(dict.fromkeys(nearest))
        alternatives = "; ".join(map(str, self.nearest))
        super().__init__(
            f"{reason}. " + (f"Restorable: {alternatives}" if alternatives else "Nothing can be restored")
        )


class AmbiguousTime(NotRestorable):
    """The state at the requested time ends with one of the `candidates`, but it is not known with which."""

    def __init__(self, reason: str, nearest: Sequence[RestorePoint], candidates: Extent) -> None:
        super().__init__(reason, nearest)
        self.candidates = candidates


@dataclass(frozen=True, slots=True)
class Block:
    """Consecutive entries, and the Unix times between which they were written."""

    first: int
    last: int
    earliest_ms: int
    latest_ms: int
    revision: int  # after entry `last`, or 0 if unknown
    after: int  # the last stored index before the block, or 0 for the first block
    raw_bytes: int = 0

    @property
    def follows_gap(self) -> bool:
        return self.after != self.first - 1


@dataclass(frozen=True, slots=True)
class Span:
    """Every state from `begin` to `end` can be restored."""

    begin: RestorePoint
    end: RestorePoint

    def covers(self, index: int) -> bool:
        return self.begin.index <= index <= self.end.index


def spans(
    blocks: Sequence[Block], snapshots: Sequence[RestorePoint], bootstrap_index: int, floor: int = 0
) -> list[Span]:
    """Returns the restorable spans, oldest first: contiguous parts of the log that begin at a snapshot or at
    the index `bootstrap_index`, where every log begins, and isolated snapshots. Before the index `floor`,
    only snapshots count, because the offloaded values of other states may have been deleted."""
    result = []
    uncovered = list(snapshots)
    for run in _contiguous(blocks):
        first, last = run[0], run[-1]
        bases = [point for point in snapshots if max(first.first - 1, floor) <= point.index <= last.last]
        uncovered = [point for point in uncovered if point not in bases]
        if first.first == bootstrap_index + 1 and floor <= bootstrap_index:
            bases.insert(0, RestorePoint(bootstrap_index, time_ms=max(0, first.earliest_ms)))
        if bases:
            end_ms = max(last.latest_ms, bases[0].time_ms)  # A snapshot is taken after its last entry.
            result.append(Span(bases[0], RestorePoint(last.last, last.revision, end_ms)))
    return sorted((*result, *(Span(point, point) for point in uncovered)), key=lambda span: span.begin.index)


def without(
    offered: Iterable[Span], hole: Extent, snapshots: Sequence[RestorePoint], blocks: Sequence[Block]
) -> Iterator[Span]:
    """Removes the states in `hole` from the spans. The remaining spans must begin and end at points whose
    time is known. So the part before the hole ends with a block or a snapshot. The part after it begins at a
    snapshot, or if there is none, consists of only the span's last state.
    """
    ends = [*snapshots, *(RestorePoint(block.last, block.revision, block.latest_ms) for block in blocks)]
    for span in offered:
        begin, end = span.begin, span.end
        if not hole.overlaps(begin.index, end.index):
            yield span
            continue
        if begin.index < hole.first:
            before = (point for point in ends if begin.index < point.index < hole.first)
            last = max(before, key=lambda point: point.index, default=begin)
            yield Span(begin, replace(last, time_ms=max(last.time_ms, begin.time_ms)))
        if after := [point for point in snapshots if hole.last < point.index <= end.index]:
            yield Span(after[0], replace(end, time_ms=max(end.time_ms, after[0].time_ms)))
        elif hole.last < end.index:
            yield Span(end, end)


def _contiguous(blocks: Sequence[Block]) -> Iterator[list[Block]]:
    """Splits the blocks at each gap."""
    run: list[Block] = []
    for block in blocks:
        if run and run[-1].last != block.first - 1:
            yield run
            run = []
        run.append(block)
    if run:
        yield run


Times = Callable[[Block], Iterable[tuple[int, TimeBounds]]]  # yields each entry's index and time


def index_at(
    time_ms: int, blocks: Sequence[Block], as_of_ms: int, times: Times, snapshots: Mapping[int, int]
) -> int:
    """Returns the last index of the state at `time_ms`. Raises NotRestorable.

    `blocks` has everything committed by `as_of_ms`. `snapshots` maps each snapshot's index to its time.
    """
    begun = _count_begun(time_ms, blocks, times)
    following = blocks[begun] if begun < len(blocks) else None
    if begun == 0:
        if following is None:
            raise NotRestorable(
                "the backup store has no log of this cluster, so only its snapshots can be restored", ()
            )
        if all(created_ms > time_ms for created_ms in snapshots.values()):
            raise NotRestorable(
                f"{text_of(time_ms)} is before the earliest restore point: the archived log begins at "
                f"{text_of(following.earliest_ms)}",
                [RestorePoint(following.first - 1, time_ms=following.earliest_ms)],
            )
        return _index_in_gap(time_ms, before=None, following=following, snapshots=snapshots)
    block = blocks[begun - 1]
    certain, last, is_set_back = _entries_by(time_ms, block, blocks[: begun - 1], times)
    if certain == last:
        return last if last < block.last else _index_after(time_ms, block, following, as_of_ms, snapshots)

    nearest = (RestorePoint(certain), RestorePoint(last))
    reason = f"{text_of(time_ms)} matches more than one position in the log: " + (
        "a leader's clock was set back"
        if is_set_back
        else f"it is not known exactly when entries {certain + 1} to {last} were written"
    )
    # The two positions bound the state only if the time can't be in a part of the log that the store lacks.
    is_stored = any(each.first <= certain <= each.last for each in blocks)
    has_lower_bound = is_stored or (certain in snapshots and snapshots[certain] <= time_ms)
    is_log_complete = time_ms <= as_of_ms if following is None else not following.follows_gap
    if has_lower_bound and (last < block.last or is_log_complete):
        raise AmbiguousTime(reason, nearest, Extent(certain, last))
    if not has_lower_bound and not is_set_back and certain < blocks[0].first:
        reason = (
            f"{text_of(time_ms)} is before the earliest time that can be restored: the entries up to {last} "
            "were written before backups began, so their times are unknown"
        )
    raise NotRestorable(reason, nearest)


def _index_after(
    time_ms: int, block: Block, following: Block | None, as_of_ms: int, snapshots: Mapping[int, int]
) -> int:
    """Returns the index for a time after the block's last entry. Raises NotRestorable unless the log or a
    snapshot shows that no entry which the store is missing could belong to that state.
    """
    end = RestorePoint(block.last, block.revision, block.latest_ms)
    if following is not None:
        return _index_in_gap(time_ms, end, following, snapshots) if following.follows_gap else block.last
    known_ms = max(as_of_ms, block.latest_ms)
    if time_ms > known_ms:
        raise NotRestorable(
            f"the backup store has writes up to {text_of(known_ms)}, and nothing for {text_of(time_ms)}",
            [end],
        )
    return block.last


def _count_begun(time_ms: int, blocks: Sequence[Block], times: Times) -> int:
    """Counts the blocks up to the last one with an entry that may have been written by `time_ms`."""
    count = max((number for number, block in enumerate(blocks, 1) if block.earliest_ms <= time_ms), default=0)
    if count and all(earliest_ms > time_ms for _, (earliest_ms, _) in times(blocks[count - 1])):
        return count - 1  # `earliest_ms` is too early in a block whose first entries were once lost.
    return count


def _index_in_gap(
    time_ms: int, before: RestorePoint | None, following: Block, snapshots: Mapping[int, int]
) -> int:
    """Returns the last index of the gap, if a snapshot with that index was taken by `time_ms`: that snapshot
    was the cluster's state until the next entry. For any other time in the gap, raises NotRestorable.
    """
    end = following.first - 1
    if end in snapshots and snapshots[end] <= time_ms:
        return end
    first = 1 if before is None else before.index + 1
    reason = f"{text_of(time_ms)} falls into a gap in the archived log: entries {first} to {end} are missing"
    if before is None:
        raise NotRestorable(reason, [])
    raise AmbiguousTime(reason, [before], Extent(before.index, end))


class _Written(NamedTuple):
    """Which entries were written by a given time."""

    certain: int  # All entries up to this index were.
    possible: int  # This is the last one that may have been.
    is_set_back: bool  # The entry after `certain` is dated later, rather than only approximately.


def _entries_by(time_ms: int, block: Block, earlier: Sequence[Block], times: Times) -> _Written:
    """`block` has the last entry that may have been written by `time_ms`."""
    begun = (index for index, (earliest_ms, _) in times(block) if earliest_ms <= time_ms)
    possible = max(begun, default=block.first - 1)
    reaches_later = next((each for each in earlier if each.latest_ms > time_ms), block)
    for index, (earliest_ms, latest_ms) in times(reaches_later):
        if latest_ms > time_ms:
            return _Written(index - 1, possible, is_set_back=earliest_ms > time_ms)
    return _Written(min(reaches_later.last, possible), possible, is_set_back=False)


def text_of(time_ms: int) -> str:
    text = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")
