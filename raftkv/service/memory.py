"""Decides whether a node's memory is too low for writes that add data. PURE.

Python returns the memory of small objects to the system only in arenas of 1 MiB, and a single live object
pins an arena. So deleting small keys hardly lowers the resident memory, although new keys reuse it. Such
memory counts toward the minimum, or a node that was full once would reject writes until its next restart.
"""

from __future__ import annotations

from raftkv.disk.stages import clear_level
from raftkv.kv.machine import Machine

KEY_OVERHEAD_BYTES = 100  # the headers of a key's two objects, and its slot in the table
# Large values cannot reuse the memory of small ones, so a part of the minimum must be free in any case.
REUSABLE_SHARE_MAX = 0.75


def memory_of(machine: Machine) -> int:
    """Estimates the memory that the keys and values take, in bytes."""
    return machine.items.bytes + KEY_OVERHEAD_BYTES * machine.keys


class Memory:
    """The verdict on the latest reading. Once memory is low, it stays so until it is clearly above the
    minimum, or writes would be accepted and rejected in turns."""

    def __init__(self) -> None:
        self.is_low = False
        self.left_bytes = 0  # what was compared with the minimum: the available and the reusable memory
        self._available_bytes = 0
        self._minimum = 0
        # The largest that the data has been, and the resident memory at that time.
        self._peak_data_bytes = 0
        self._resident_at_peak = 0

    def update(
        self, *, available: int | None, reserved: int, resident: int, data_bytes: int, minimum: int
    ) -> None:
        """Takes a reading in bytes. If `available` is unknown, memory is not low."""
        if data_bytes >= self._peak_data_bytes:
            self._peak_data_bytes, self._resident_at_peak = data_bytes, resident
        self._minimum = minimum
        self._available_bytes = max(0, (available or 0) - reserved)
        reusable = min(self._reusable_bytes(data_bytes, resident), int(minimum * REUSABLE_SHARE_MAX))
        self.left_bytes = self._available_bytes + reusable
        threshold = clear_level(minimum) if self.is_low else minimum
        self.is_low = available is not None and self.left_bytes < threshold

    def describe_shortage(self) -> str:
        """Returns the message for clients while memory is low."""
        return (
            f"the node has {self._available_bytes} bytes of memory left; below {self._minimum} "
            "(--memory-available-bytes-min) writes that add data are rejected, until there are "
            f"{clear_level(self._minimum)}: add memory, or delete keys"
        )

    def _reusable_bytes(self, data_bytes: int, resident: int) -> int:
        """Estimates the memory that was freed since the data was largest, but is still resident."""
        freed = self._peak_data_bytes - data_bytes
        returned = max(0, self._resident_at_peak - resident)
        return max(0, freed - returned)
