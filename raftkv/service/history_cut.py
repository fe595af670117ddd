"""Shortens the history while a disk is short of room. `disk_stages.cut_delay_s` decides when.

A value that was deleted or replaced stays in the history, and so in every snapshot. Without this, deleting
keys would free no space until the history's own limits drop them, which for etcd's clients may be never.
"""

from __future__ import annotations

import logging
import math
from enum import Enum, auto

from raftkv.kv.operations import Compact
from raftkv.kv.operations.values import TrimHistory
from raftkv.levels import WITH_LASTING_HISTORY
from raftkv.service.kv_service import KVService

log = logging.getLogger("raftkv.service.capacity")


class _State(Enum):
    IDLE = auto()
    CUTTING = auto()  # A cut goes on until no history is spare, or the next writes would need another.
    WRITING = auto()  # One step of the cut is in flight.


class HistoryCut:
    def __init__(self, service: KVService) -> None:
        self._service = service
        self._state = _State.IDLE
        # When the current shortage began, or infinity. Followers track it too, so that a new leader does not
        # wait all over again.
        self._short_since = math.inf

    def check(self, now: float, *, delay_s: float, spare_bytes: int) -> None:
        """Call it after each reading of the disk. During a cut, each call drops about half of the history."""
        self._short_since = math.inf if delay_s == math.inf else min(self._short_since, now)
        if self._state is _State.WRITING:
            return
        if not self._service.leads or not spare_bytes:
            self._state = _State.IDLE
        elif self._state is _State.CUTTING:
            self._drop_half()
        elif now >= self._short_since + delay_s:
            log.warning("history_cut_for_space bytes=%d", self._service.machine.history.bytes_kept)
            self._drop_half()

    def _drop_half(self) -> None:
        machine = self._service.machine
        command = TrimHistory if machine.level >= WITH_LASTING_HISTORY else Compact
        self._state = _State.WRITING
        self._service.writes.write_own(command(machine.history.middle_revision()), self._written)

    def _written(self, outcome: object) -> None:
        self._state = _State.CUTTING  # After a failure, the next check tries again.
