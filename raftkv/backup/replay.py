"""Applies archived log entries to a state machine, up to a log index or a revision. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import msgspec

from raftkv.backup import ranges
from raftkv.backup.changes import Changes
from raftkv.backup.moments import Moment
from raftkv.backup.ranges import Range
from raftkv.errors import SnapshotDamaged
from raftkv.kv.command import decode_entry
from raftkv.kv.machine import Machine
from raftkv.model import FOUNDED_INDEX
from raftkv.snapshot.codec import Manifest


@dataclass(frozen=True, slots=True)
class Goal:
    """Where a replay ends: after a log entry, or after the command that created a revision."""

    unit: Literal["log entry", "revision"]
    number: int

    def __str__(self) -> str:
        return f"{self.unit} {self.number}"

    def position_of(self, index: int, revision: int) -> int:
        """Returns how far a state has come, in the unit of `number`."""
        return revision if self.unit == "revision" else index


@dataclass(frozen=True, slots=True)
class Base:
    """The state that a replay starts from. It has all of its last entry, whose term is `term`."""

    machine: Machine
    term: int
    snapshot: Manifest | None  # what the machine was loaded from; None if it began empty


class Replay:
    """Advances the machine of `base` in place, until it reaches `goal`."""

    def __init__(self, base: Base, goal: Goal) -> None:
        self.machine = base.machine
        self.snapshot = base.snapshot
        self.term = base.term  # of the last applied entry
        self.time_ms = 0  # the Unix time by which that entry was written; 0 until one is replayed
        self.ends_inside_entry = False  # whether only some of its commands were applied
        self.entries = 0
        self.ranges = 0
        self._goal = goal
        self._start = self._position

    @property
    def _position(self) -> int:
        return self._goal.position_of(self.machine.applied_index, self.machine.revision)

    @property
    def moment(self) -> Moment:
        return Moment(self.machine.applied_index, self.machine.revision, self.time_ms)

    @property
    def progress(self) -> tuple[int, int]:
        """The amount done and the total, in the goal's unit."""
        return self._position - self._start, self._goal.number - self._start

    def is_done(self) -> bool:
        return self._position >= self._goal.number

    def run(self, log_range: Range, changes: Changes | None = None) -> None:
        """Applies those entries of the range that lead up to the goal. Raises SnapshotDamaged."""
        machine = self.machine
        # A range knows the terms of its entries and of the one before them. A replay from the founding entry
        # has no snapshot, and so no term to compare.
        knows_last_term = log_range.head.first <= machine.applied_index + 1
        if knows_last_term and machine.applied_index > FOUNDED_INDEX:
            self._check_same_history(log_range)
        self.ranges += 1
        for index, written in enumerate(log_range.times(), log_range.head.first):
            if index <= machine.applied_index:
                continue
            payload = log_range.payload_at(index)
            try:
                self.ends_inside_entry = not apply_entry(machine, index, payload, self._reached_revision)
            except ValueError as error:
                raise SnapshotDamaged(f"the archived log entry {index} can't be read: {error}") from error
            self.term, self.time_ms = log_range.term_at(index), written.latest_ms
            self.entries += 1
            if changes is not None:
                changes.add(machine, self.time_ms)
            if self.is_done():
                return

    def _check_same_history(self, log_range: Range) -> None:
        index = self.machine.applied_index
        if log_range.term_at(index) != self.term:
            raise SnapshotDamaged(
                f"the log has term {log_range.term_at(index)} at entry {index}, and the snapshot "
                f"{self.term}: they belong to different histories"
            )

    def _reached_revision(self) -> bool:
        return self._goal.unit == "revision" and self.is_done()


def apply_entry(
    machine: Machine, index: int, payload: bytes, should_stop: Callable[[], bool] = lambda: False
) -> bool:
    """Applies one command at a time until `should_stop()` is true. Returns False if some commands were left
    out. Raises ValueError for an entry of unknown form, or one that meets an unreadable row of the state."""
    machine.advance(index)
    if payload[:1] != ranges.COMMANDS:
        return True
    log_time_ms, commands = decode_entry(payload[1:])
    for command in commands:
        if should_stop():
            return False
        try:
            machine.apply(index, log_time_ms, command)
        except msgspec.MsgspecError as error:  # Some rows of a snapshot are decoded only when they are used.
            raise ValueError(f"a row of the state can't be read: {error}") from error
    return True
