"""Enforces the quota and the minimum of free disk space and memory. PURE, except for logging.

A write that grows the data is rejected if it would exceed `--quota-bytes`, or while disk or memory is low.
Deletes, and values that don't grow, are always accepted, so a client can always get back below the quota.

Only the leader checks, when it admits a write. Nodes must agree on a command's effect, but their disks
differ, so nothing is checked when a command is applied. Writes in flight can therefore slightly exceed the
quota.

Python returns the memory of small objects to the system only in arenas of 1 MiB, and a single live object
pins an arena. So deleting small keys hardly lowers the resident memory, although new keys reuse it. Such
memory counts toward the minimum, or a node that was full once would reject writes until its next restart.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from raftkv.errors import DiskSpaceLow, MemoryLow, NoRoom, QuotaExceeded
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.kv.operations.operation import Sizes

log = logging.getLogger("raftkv.service.capacity")

Reason = Literal["quota", "disk", "memory"]

OVERHEAD_BYTES_MAX = 4096 + 1024  # a command's key and content type
CLEAR_DIVISOR = 8  # hysteresis: the alarm clears an eighth above the minimum
KEY_OVERHEAD_BYTES = 100  # the headers of a key's two objects, and its slot in the table
# Large values cannot reuse the memory of small ones, so a part of the minimum must be free in any case.
REUSABLE_SHARE_MAX = 0.75
TIGHT_FACTOR = 4  # memory is tight below this multiple of the minimum


@dataclass(frozen=True, slots=True)
class Reading:
    """Sizes in bytes, or None if unknown."""

    disk_free: int | None = None
    memory_available: int | None = None
    memory_resident: int | None = None


def memory_of(machine: Machine) -> int:
    """Estimates the memory that the keys and values take, in bytes."""
    return machine.items.bytes + KEY_OVERHEAD_BYTES * machine.keys


class Capacity:
    """A quota or a minimum of 0 disables that check."""

    def __init__(
        self, *, quota_bytes: int = 0, disk_free_bytes_min: int = 0, memory_available_bytes_min: int = 0
    ) -> None:
        self.quota_bytes = quota_bytes
        self.disk_free_bytes_min = disk_free_bytes_min
        self.memory_available_bytes_min = memory_available_bytes_min
        self.reading = Reading()
        self.refused = 0
        self._low: dict[Reason, str] = {}
        self._over_quota = False
        self._peak_data_bytes = self._resident_at_peak = 0
        self.bounded = quota_bytes > 0  # also set while disk or memory is low

    # --- free space --------------------------------------------------------------------------------

    def read(self, reading: Reading, data_bytes: int = 0) -> None:
        """Records the current free disk space and memory. `data_bytes` is the state's `memory_of`."""
        self.reading = reading
        free, minimum = reading.disk_free, self.disk_free_bytes_min
        if self._is_low("disk", free, minimum):
            self._low["disk"] = (
                f"the data directory's file system has {free} bytes left; below {minimum} "
                "(--disk-free-bytes-min) writes that add data are rejected: free some space, or delete keys"
            )
        available, minimum = reading.memory_available, self.memory_available_bytes_min
        reusable = min(self._reusable_bytes(data_bytes), int(minimum * REUSABLE_SHARE_MAX))
        if self._is_low("memory", None if available is None else available + reusable, minimum):
            self._low["memory"] = (
                f"the node has {available} bytes of memory left; below {minimum} "
                "(--memory-available-bytes-min) writes that add data are rejected: add memory, or delete "
                "keys"
            )
        self.bounded = self.quota_bytes > 0 or bool(self._low)

    @property
    def memory_is_tight(self) -> bool:
        """Whether writes could soon use up the memory, so that it should be read more often."""
        available = self.reading.memory_available
        return available is not None and available < TIGHT_FACTOR * self.memory_available_bytes_min

    def _reusable_bytes(self, data_bytes: int) -> int:
        """Estimates the memory that was freed since the data was largest, but is still resident."""
        resident = self.reading.memory_resident or 0
        if data_bytes >= self._peak_data_bytes:
            self._peak_data_bytes, self._resident_at_peak = data_bytes, resident
        returned = max(0, self._resident_at_peak - resident)
        return max(0, self._peak_data_bytes - data_bytes - returned)

    def _is_low(self, reason: Reason, free: int | None, minimum: int) -> bool:
        was_low = reason in self._low
        if free is None or not minimum:
            low = False
        else:
            low = free < (minimum + minimum // CLEAR_DIVISOR if was_low else minimum)
        if low and not was_low:
            log.warning("room_low what=%s left=%d least=%d", reason, free, minimum)
        if was_low and not low:
            log.info("room_again what=%s left=%d", reason, free or 0)
            del self._low[reason]
        return low

    def update_quota(self, state_bytes: int) -> None:
        """Logs when the state reaches the quota, and when it is below it again."""
        exceeded = 0 < self.quota_bytes <= state_bytes
        if exceeded and not self._over_quota:
            log.warning("room_low what=quota bytes=%d quota=%d", state_bytes, self.quota_bytes)
        elif self._over_quota and not exceeded:
            log.info("room_again what=quota bytes=%d quota=%d", state_bytes, self.quota_bytes)
        self._over_quota = exceeded

    def refusing(self, state_bytes: int) -> dict[str, str]:
        """Returns a message for each reason why writes that grow the state are currently rejected."""
        reasons: dict[str, str] = {}
        if 0 < self.quota_bytes <= state_bytes:
            reasons["quota"] = str(self._quota_exceeded(state_bytes))
        return {**reasons, **{str(reason): detail for reason, detail in self._low.items()}}

    # --- admitting writes --------------------------------------------------------------------------

    def fits(
        self, commands: Sequence[Command], machine: Machine, in_flight_bytes: int, size_bytes: int
    ) -> int:
        """Returns how many leading commands fit, given `in_flight_bytes` of other writes. `size_bytes` is the
        total size of their values. Call this only if `bounded`, and not for commands that were applied
        already."""
        used_bytes = machine.bytes + in_flight_bytes
        enough = used_bytes + size_bytes + OVERHEAD_BYTES_MAX * len(commands) <= self.quota_bytes
        if not self._low and enough:
            return len(commands)
        for number, command in enumerate(commands):
            growth = command.growth(Sizes(machine))
            if growth > 0 and (self._low or 0 < self.quota_bytes < used_bytes + growth):
                return number
            used_bytes += max(growth, 0)
        return len(commands)

    def refusal(self, machine: Machine) -> NoRoom:
        """Counts and returns the error for a command that did not fit."""
        self.refused += 1
        for reason, detail in self._low.items():
            return DiskSpaceLow(detail) if reason == "disk" else MemoryLow(detail)
        return self._quota_exceeded(machine.bytes)

    def _quota_exceeded(self, state_bytes: int) -> QuotaExceeded:
        return QuotaExceeded(
            f"keys and values have {state_bytes} bytes; with this write they would have more than the quota "
            f"of {self.quota_bytes} (--quota-bytes): delete keys, which is always allowed, or raise it",
            limit=self.quota_bytes,
            size=state_bytes,
            flag="--quota-bytes",
        )
