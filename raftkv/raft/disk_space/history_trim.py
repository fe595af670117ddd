"""Compacts the revision history while a disk is short of space. `stages.trim_delay_s` decides when.
Exhausted memory causes a trim too (`service/exhaustion.py`).

A value that was deleted or replaced stays in the history, and so in every snapshot. Without this, deleting
keys would free no space until the history's own limits drop them, which for etcd clients may be never.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from enum import Enum, auto

from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.kv.operations.values import TrimHistory
from raftkv.raft.requests.proposals import Done

log = logging.getLogger("raftkv.service.capacity")


class _State(Enum):
    IDLE = auto()
    # Once begun, a trim continues until the history is at its minimum. Otherwise the next writes would soon
    # require another.
    TRIMMING = auto()
    WRITING = auto()  # One step of the trim is in flight.


class HistoryTrim:
    """`write` proposes an internal command, which needs no client token."""

    def __init__(self, write: Callable[[Command, Done], None]) -> None:
        self._write = write
        self._state = _State.IDLE
        # When the current shortage began, or infinity. Followers track it too, so that a new leader does not
        # wait all over again.
        self._short_since = math.inf

    def check(self, now: float, machine: Machine, *, leads: bool, delay_s: float, spare_bytes: int) -> None:
        """Call it after each measurement. A trim begins once the shortage has lasted for
        `delay_s`, which is infinite if no trim is needed. `spare_bytes` is how much of the history may be
        dropped. During a trim, each call drops about half of the history."""
        self._short_since = math.inf if delay_s == math.inf else min(self._short_since, now)
        if self._state is _State.WRITING:
            return
        if not leads or not spare_bytes:
            self._state = _State.IDLE
        elif self._state is _State.TRIMMING:
            self._drop_half(machine)
        elif now >= self._short_since + delay_s:
            log.warning("history_cut_for_space bytes=%d", machine.history.bytes_kept)
            self._drop_half(machine)

    def _drop_half(self, machine: Machine) -> None:
        self._state = _State.WRITING
        self._write(TrimHistory(machine.history.middle_revision()), self._written)

    def _written(self, outcome: object) -> None:
        self._state = _State.TRIMMING  # After a failure, the next check tries again.
