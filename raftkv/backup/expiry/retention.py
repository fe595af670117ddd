"""Decides which snapshots, and how much of the log, a store no longer has to keep. No I/O.

The *base* is the snapshot from which the oldest state that has to be kept is restored. Everything before it
goes, except the snapshots that an operator has pinned. Snapshots after it only make restores faster, so
retention by time (`Window`) keeps fewer of them the older they are.

Ages are in log time, so a wrong wall clock can't expire a backup.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.uploads import Upload

# A snapshot may be removed if its neighbours are no further apart than this share of its age. About fifty
# snapshots then cover a week, and a restore to any point reads less of the log than an eighth of that
# restore point's age.
SPACING_SHARE: Final = 1 / 8


@dataclass(frozen=True, slots=True)
class Window:
    """Keeps every point in the last `seconds` of log time restorable, and removes older data. The newest
    `count` snapshots stay in any case."""

    seconds: float
    count: int = 0

    def __str__(self) -> str:
        return f"{self.seconds:.12g}s" + (f" and {self.count} snapshots" if self.count else "")


@dataclass(frozen=True, slots=True)
class Newest:
    """Keeps this many snapshots, and the log after the oldest of them."""

    count: int

    def __str__(self) -> str:
        return f"{self.count} snapshots"


Retention = Window | Newest
DEFAULT_RETENTION: Final = Window(7 * 86_400.0)


def longest(retentions: Sequence[Retention]) -> Retention:
    """Returns a retention that keeps whatever any of these keeps."""
    count = max(keep.count for keep in retentions)
    if seconds := [keep.seconds for keep in retentions if isinstance(keep, Window)]:
        return Window(max(seconds), count)
    return Newest(count)


def horizon_ms(keep: Retention, now_log_ms: int) -> int:
    """Returns the log time before which no state has to be restorable. It is 0 if age does not
    decide."""
    return now_log_ms - round(keep.seconds * 1000) if isinstance(keep, Window) else 0


@dataclass(frozen=True, slots=True)
class Superseded:
    """`upload` may be removed once `successor`, which replaces it, was read back completely."""

    upload: Upload
    successor: Upload


class Prunable(NamedTuple):
    snapshots: list[Superseded]
    log_index: int  # The entries up to this one may be removed. With 0, the whole log stays.


def prunable(catalogue: Catalogue, keep: Retention, now_log_ms: int) -> Prunable:
    """Returns what may be removed at this log time. Damaged snapshots don't count as backups, and are
    removed together with older ones. The newest one that has all of its values always stays.
    """
    intact = catalogue.intact
    if not intact:
        return Prunable([], log_index=0)
    thinned: list[Superseded] = []
    match keep:
        case Newest():
            base = intact[-keep.count :][0]
        case Window():
            # The newest `count` snapshots stay in any case. The base stays too, so the oldest of them can
            # still be the base, hence the + 1. With A B C D and a count of 2, the candidates are A B C.
            candidates = intact[: max(len(intact) - keep.count, 0) + 1]
            before_window = _count_until(candidates, horizon_ms(keep, now_log_ms))
            if before_window == 0:  # The window begins before the oldest snapshot, so keep the whole log.
                return Prunable(_thinned(catalogue, candidates, now_log_ms), log_index=0)
            base = candidates[before_window - 1]
            thinned = _thinned(catalogue, candidates[before_window - 1 :], now_log_ms)
    last = catalogue.newest_restorable
    old = [Superseded(each, base) for each in catalogue.snapshots if _replaces(base, each) and each != last]
    return Prunable([*old, *thinned], base.index)


def _replaces(base: Upload, snapshot: Upload) -> bool:
    """A base replaces the older snapshots, and a damaged one of the same state, unless they are pinned."""
    if snapshot.pinned:
        return False
    return snapshot.index <= base.index if snapshot.damage else snapshot.index < base.index


def _count_until(snapshots: Sequence[Upload], log_time_ms: int) -> int:
    """Returns how many of the oldest snapshots are known to have no entry from after that time.

    A snapshot's `log_time_ms` is that of its last command, because only commands carry a time. An election or
    a membership change may follow much later, so the time at which its upload began counts too.
    """
    times_ms = (max(snapshot.log_time_ms, snapshot.sent_log_ms) for snapshot in snapshots)
    return max((count for count, time_ms in enumerate(times_ms, 1) if time_ms <= log_time_ms), default=0)


def _thinned(catalogue: Catalogue, intact: Sequence[Upload], now_log_ms: int) -> list[Superseded]:
    """Returns the snapshots to thin out. The first and the last of `intact` are always kept."""
    superseded: list[Superseded] = []
    before = intact[0]
    for snapshot, after in pairwise(intact[1:]):
        spacing_ms = (now_log_ms - snapshot.log_time_ms) * SPACING_SHARE
        close = after.log_time_ms - before.log_time_ms <= spacing_ms
        is_needed = snapshot.pinned or snapshot == catalogue.newest_restorable
        if close and not is_needed and _log_covers(catalogue, before.index, snapshot.index):
            superseded.append(Superseded(snapshot, before))
        else:
            before = snapshot
    return superseded


def _log_covers(catalogue: Catalogue, index: int, to: int) -> bool:
    """Whether the log has every entry after `index` up to `to`. Also true if no log is kept, because
    snapshots are then independent and may be thinned out too.
    """
    if catalogue.has_lost(index + 1, to):
        return False
    return not catalogue.log or any(chain.first <= index + 1 and to <= chain.end for chain in catalogue.log)
