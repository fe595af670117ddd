"""Orders the backups of one cluster. No I/O of its own.

A backup *precedes* another if the other's log went through it, which the epochs tell (`shipping/epochs.py`).
Indexes alone can't, because a cluster whose disks were rolled back uses them again, and clocks may be wrong.
A *history* is a backup that precedes no other, together with those that precede it:

    Monday --- Tuesday --- Wednesday           the disks are then rolled back to Monday
          `--- Thursday                        two histories, which share Monday

A cluster has a latest backup only if it has one history. Where the epochs are unknown, as before protocol
level 13, the index decides. `survey.py` extends this order to the clusters that restores have created.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from raftkv.backup.layout.uploads import Upload

RECENT_EPOCHS: Final = 4  # A membership holds them, and its size is limited.


class Point(Protocol):
    """The end of a log. An epoch's ID is None if it is unknown, and "" before protocol level 13."""

    @property
    def index(self) -> int: ...
    @property
    def epoch(self) -> str | None: ...
    def epoch_at(self, index: int, /) -> str | None: ...


def precedes(earlier: Point, later: Point) -> bool:
    """Two backups of the same entry precede each other."""
    if earlier.index > later.index:
        return False
    return earlier.epoch in (None, later.epoch) or later.epoch_at(earlier.index) in (None, earlier.epoch)


@dataclass(frozen=True, slots=True)
class BackupEnd:
    """Where a snapshot ends, or else the stored log. `find_epoch` may block."""

    index: int
    epoch: str | None
    find_epoch: Callable[[int], str | None]
    snapshot: Upload | None = None

    def epoch_at(self, index: int) -> str | None:
        return self.epoch if index >= self.index else self.find_epoch(index)


@dataclass(slots=True)
class History:
    backups: list[BackupEnd]  # the latest first

    @property
    def index(self) -> int:
        return self.backups[0].index

    @property
    def epoch(self) -> str | None:
        return self.backups[0].epoch

    def epoch_at(self, index: int) -> str | None:
        """Asks the snapshots first, because one manifest lists all epochs, whereas the log has only parts."""
        reaching = [each for each in self.backups if each.index >= min(index, self.index)]
        answers = (each.epoch_at(index) for each in sorted(reaching, key=lambda each: each.snapshot is None))
        return next((each for each in answers if each is not None), None)

    @property
    def recent_epochs(self) -> tuple[str, ...]:
        """Those in which the latest backups end."""
        return tuple(dict.fromkeys(each.epoch or "" for each in self.backups))[:RECENT_EPOCHS]

    @property
    def snapshots(self) -> tuple[Upload, ...]:
        """Oldest first."""
        return tuple(each.snapshot for each in reversed(self.backups) if each.snapshot is not None)

    @property
    def has_log(self) -> bool:
        return any(each.snapshot is None for each in self.backups)


def histories_of(backups: Iterable[BackupEnd]) -> list[History]:
    """Returns the histories, the longest first. Backups of the same entry keep their order."""
    histories: list[History] = []
    for backup in sorted(backups, key=lambda each: each.index)[::-1]:
        continuing = [each for each in histories if precedes(backup, each)]
        for history in continuing:
            history.backups.append(backup)
        if not continuing:
            histories.append(History([backup]))
    return histories
