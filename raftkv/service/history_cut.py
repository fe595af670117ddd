"""Shortens the history while the disk is low.

A value that was deleted or replaced stays in the history, and so in every snapshot. Without this, deleting
keys would free no space until the history's own limits drop them, which for etcd's clients may be never.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Final

from raftkv.kv.operations import Compact
from raftkv.kv.operations.values import TrimHistory
from raftkv.service.capacity import CLEAR_DIVISOR
from raftkv.service.kv_service import KVService

log = logging.getLogger("raftkv.service.capacity")

# The history is cut on every node. So a leader first waits for its own early snapshot, and for a handover to
# a member that has space.
PATIENCE_S: Final = 5.0
KEPT_SHARE_DIVISOR: Final = 8  # the history is cut to this share of the data
KEPT_BYTES_MIN: Final = 64 << 10


class HistoryCut:
    def __init__(self, service: KVService) -> None:
        self._service = service
        self._low_since: float | None = None
        self._is_cutting = False
        self._in_flight = False

    def check(self, now: float, low_rooms_of_others: Collection[int], spaces: Collection[int] = ()) -> None:
        """Call it after each reading of the disk. Each call drops about half of the history, if that is
        due. `spaces` are the sizes of the snapshots that members with a full disk could still receive."""
        service, capacity = self._service, self._service.capacity
        machine, history = service.machine, service.machine.history
        # A member that the cluster can do without costs everybody's history only if that ends its shortage.
        enough_bytes = capacity.room_bytes_min + capacity.room_bytes_min // CLEAR_DIVISOR
        helps_another = any(room < enough_bytes <= room + history.bytes_kept for room in low_rooms_of_others)
        helps_another |= any(0 < machine.image_bytes - space <= history.bytes_kept for space in spaces)
        if not capacity.disk_is_low and not helps_another:
            self._low_since = None
        elif self._low_since is None:
            self._low_since = now
        if not service.leads or history.bytes_kept <= max(
            KEPT_BYTES_MIN, machine.bytes // KEPT_SHARE_DIVISOR
        ):
            self._is_cutting = False
            return
        has_waited = self._low_since is not None and now - self._low_since >= PATIENCE_S
        if not self._is_cutting and (has_waited or capacity.takes_only_deletes()):
            log.warning("history_cut_for_space bytes=%d", history.bytes_kept)
            self._is_cutting = True
        if self._is_cutting and not self._in_flight:
            self._in_flight = True
            command = TrimHistory if machine.level else Compact
            service.writes.write_own(command(history.middle_revision()), self._ended)

    def _ended(self, outcome: object) -> None:
        self._in_flight = False  # after a failure, the next check tries again
