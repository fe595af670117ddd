"""Applies archived log entries to a state machine, up to a log index or a revision. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.backup import ranges
from raftkv.backup.changes import Changes
from raftkv.backup.ranges import Range
from raftkv.errors import SnapshotDamaged
from raftkv.kv.command import decode_entry
from raftkv.kv.machine import Machine

FOUNDED_INDEX: Final = 1  # where a log begins: the membership entry


class Replay:
    """Applies archived entries up to an index, or until a revision is reached. 0 means no such limit."""

    def __init__(
        self, machine: Machine | None = None, term: int = 0, *, to_index: int = 0, to_revision: int = 0
    ):
        self.to_index = to_index
        self.to_revision = to_revision
        self.start(machine or Machine(), term)

    def start(self, machine: Machine, term: int) -> None:
        self.machine = machine
        self._from = self._position
        self.term = term
        self.entries = 0
        self.ranges = 0
        self.time_ms = 0
        self.partly = False  # only some commands of the last entry were applied

    @property
    def _position(self) -> int:
        return self.machine.revision if self.to_revision else self.machine.applied_index

    @property
    def _end(self) -> int:
        return self.to_revision or self.to_index

    @property
    def progress(self) -> tuple[int, int]:
        """The amount done and the total, in revisions or entries."""
        return self._position - self._from, self._end - self._from

    def reached_target(self) -> bool:
        return self._position >= self._end

    def run(self, log_range: Range, changes: Changes | None = None) -> bool:
        """Applies the range, and returns True if the target is reached. Raises SnapshotDamaged."""
        machine = self.machine
        if log_range.head.first <= machine.applied_index + 1 and machine.applied_index > FOUNDED_INDEX:
            self._check_same_history(log_range)
        self.ranges += 1
        for (index, (term, payload)), (_, latest_ms) in zip(
            enumerate(log_range.entries, log_range.head.first), log_range.times(), strict=True
        ):
            if index <= machine.applied_index:
                continue
            try:
                self.partly = not apply_entry(machine, index, payload, self._reached_revision)
            except ValueError as error:
                raise SnapshotDamaged(f"the archived log entry {index} can't be read: {error}") from error
            self.term, self.time_ms = term, latest_ms
            self.entries += 1
            if changes is not None:
                changes.add(machine, latest_ms)
            if self.reached_target():
                return True
        return False

    def _check_same_history(self, log_range: Range) -> None:
        index = self.machine.applied_index
        if log_range.term_at(index) != self.term:
            raise SnapshotDamaged(
                f"the log has term {log_range.term_at(index)} at entry {index}, and the snapshot "
                f"{self.term}: they belong to different histories"
            )

    def _reached_revision(self) -> bool:
        return self.to_revision > 0 and self.machine.revision >= self.to_revision


def apply_entry(
    machine: Machine, index: int, payload: bytes, should_stop: Callable[[], bool] = lambda: False
) -> bool:
    """Applies one command at a time until `should_stop()` is true. Returns False if some commands were left
    out. Raises ValueError for an entry of unknown form."""
    machine.advance(index)
    if payload[:1] != ranges.COMMANDS:
        return True
    log_time_ms, commands = decode_entry(payload[1:])
    for command in commands:
        if should_stop():
            return False
        machine.apply(index, log_time_ms, command)
    return True
