"""Enforces the quota and the minimum of free disk space and memory. PURE, except for logging.

A write that grows the data is rejected if it would exceed `--quota-bytes`, or while disk or memory is low.
Deletes are always accepted, so a client can always get back below the quota. So are values that don't grow,
except on the last megabytes of the disk, because they too take space in the journal and the history.

The disk counts as low by its room after the next snapshot, and not by its free space: `node/disk_space.py`.

Only the leader checks, when it admits a write. Nodes must agree on a command's effect, but their disks
differ, so nothing is checked when a command is applied. Writes in flight can therefore slightly exceed the
quota.

Python returns the memory of small objects to the system only in arenas of 1 MiB, and a single live object
pins an arena. So deleting small keys hardly lowers the resident memory, although new keys reuse it. Such
memory counts toward the minimum, or a node that was full once would reject writes until its next restart.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from raftkv.errors import DiskSpaceLow, MemoryLow, NoRoom, QuotaExceeded
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.kv.operations.operation import Sizes
from raftkv.raft.status import Room

log = logging.getLogger("raftkv.service.capacity")

Reason = Literal["quota", "disk", "inodes", "memory"]

# The data never reaches the quota, because the write that would get it there is rejected. So the quota counts
# as full once a large value no longer fits, or, if the quota is small, when a 64th of it is left.
FULL_ROOM_BYTES = 2 << 20
FULL_ROOM_DIVISOR = 64
OVERHEAD_BYTES_MAX = 4096 + 1024  # a command's key and content type
CLEAR_DIVISOR = 8  # hysteresis: the alarm clears an eighth above the minimum
KEY_OVERHEAD_BYTES = 100  # the headers of a key's two objects, and its slot in the table
# Large values cannot reuse the memory of small ones, so a part of the minimum must be free in any case.
REUSABLE_SHARE_MAX = 0.75
TIGHT_FACTOR = 4  # memory and disk are tight below this multiple of their minimum
# These three apply whatever the settings say, since a node without any room could never free space again.
# They lie within the part of the reserve that belongs to the journal (`journal/reserve.py`).
ROOM_BYTES_MIN = 6 << 20
DELETES_ONLY_BYTES = 4 << 20
ROOM_INODES_MIN = 16
FOLLOWERS_ARE_LOW = (
    "too few members have disk space left to form a majority, so writes that add data are rejected: free "
    "some space on the members that raise no_room themselves, or delete keys"
)
COPIES_ON_DISK = 3  # of a new value: in the journal, and in a snapshot's items and history
CHECKED_ROOM_BYTES = 2 << 30  # no node writes this much between two readings


@dataclass(frozen=True, slots=True)
class Reading:
    """Sizes in bytes, or None if unknown. Until a node has joined a cluster, it has no `room`."""

    disk_free: int | None = None
    memory_available: int | None = None
    memory_resident: int | None = None
    room: Room | None = None
    followers_room_bytes: int | None = None  # if this leader depends on a follower whose disk is low
    least_room_of_others: int | None = None
    memory_reserved: int = 0  # must stay available too, on top of the minimum


def memory_of(machine: Machine) -> int:
    """Estimates the memory that the keys and values take, in bytes."""
    return machine.items.bytes + KEY_OVERHEAD_BYTES * machine.keys


def _clear_level(minimum: int) -> int:
    return minimum + minimum // CLEAR_DIVISOR


class Capacity:
    """A quota or a minimum of 0 disables that check, except for the last `ROOM_BYTES_MIN` of the disk.

    Without `full_near_quota`, the quota raises no alarm until the data has reached it.
    """

    def __init__(
        self,
        *,
        quota_bytes: int = 0,
        disk_free_bytes_min: int = 0,
        memory_available_bytes_min: int = 0,
        full_near_quota: bool = True,
    ) -> None:
        self._full_near_quota = full_near_quota
        self.quota_bytes = quota_bytes
        self.disk_free_bytes_min = disk_free_bytes_min
        self.memory_available_bytes_min = memory_available_bytes_min
        self.reading = Reading()
        self.refused = 0
        self.disk_used_since_read: Callable[[], int] = lambda: 0
        self.expected_room_of_followers: Callable[[int], int | None] = lambda copies: None
        self._low: dict[Reason, str] = {}
        self._over_quota = False
        self._rejected_at_bytes: int | None = None  # the size of the state when the quota rejected a write
        self._only_deletes = False  # in the last call of `fits`
        self._peak_data_bytes = self._resident_at_peak = 0
        self.bounded = quota_bytes > 0  # also set while disk or memory is low, or the disk could soon be
        self._data_bytes = self._data_bytes_when_low = 0

    def read(self, reading: Reading, data_bytes: int = 0) -> None:
        """Records the current free disk space and memory. `data_bytes` is the state's `memory_of`."""
        self.reading = reading
        self._data_bytes = data_bytes
        self._check_disk()
        room = reading.room
        if self._is_low("inodes", None if room is None else room.inodes, ROOM_INODES_MIN):
            self._low["inodes"] = (
                "the data directory's file system is running out of inodes, so writes that add data are "
                "rejected: delete files of other programs on it (see df -i)"
            )
        available, minimum = reading.memory_available, self.memory_available_bytes_min
        reusable = min(self._reusable_bytes(data_bytes), int(minimum * REUSABLE_SHARE_MAX))
        if available is not None:
            available = max(0, available - reading.memory_reserved)
        if self._is_low("memory", None if available is None else available + reusable, minimum):
            self._low["memory"] = (
                f"the node has {available} bytes of memory left; below {minimum} "
                "(--memory-available-bytes-min) writes that add data are rejected, until there are "
                f"{_clear_level(minimum)}: add memory, or delete keys"
            )
        rooms = (None if room is None else room.bytes, reading.least_room_of_others)
        could_be_low = any(
            each is not None and each < self.room_bytes_min + CHECKED_ROOM_BYTES for each in rooms
        )
        self.bounded = self.quota_bytes > 0 or bool(self._low) or could_be_low or self.disk_is_low

    @property
    def room_bytes(self) -> int | None:
        """The disk space that is left after the next snapshot, or None if it is unknown."""
        room = self.reading.room
        return self.reading.disk_free if room is None else room.bytes - self.disk_used_since_read()

    @property
    def room_bytes_min(self) -> int:
        return max(self.disk_free_bytes_min, 0 if self.reading.room is None else ROOM_BYTES_MIN)

    @property
    def disk_is_low(self) -> bool:
        """Whether this node, or a follower that it depends on, lacks the bytes or inodes for more data."""
        return self.low_room_bytes is not None or self.reading.followers_room_bytes is not None

    @property
    def low_room_bytes(self) -> int | None:
        """`room_bytes` if this node's own disk is low, and otherwise None."""
        return self.room_bytes if "disk" in self._low or "inodes" in self._low else None

    @property
    def disk_is_tight(self) -> bool:
        """Whether writes could soon use up the disk, so that it should be read more often."""
        room_bytes = self.room_bytes
        return self.disk_is_low or (
            room_bytes is not None and room_bytes < TIGHT_FACTOR * self.room_bytes_min
        )

    def takes_only_deletes(self, size_bytes: int = 0) -> bool:
        """Whether the disk has no room for values of this size, even if they replace others."""
        room, followers_bytes = self.reading.room, self.reading.followers_room_bytes
        if room is None:
            return False
        room_bytes = room.bytes if followers_bytes is None else min(room.bytes, followers_bytes)
        room_bytes -= self.disk_used_since_read()
        if (expected_bytes := self.expected_room_of_followers(COPIES_ON_DISK)) is not None:
            room_bytes = min(room_bytes, expected_bytes)
        return room_bytes - COPIES_ON_DISK * size_bytes < DELETES_ONLY_BYTES

    def _check_disk(self) -> None:
        room_bytes, minimum = self.room_bytes, self.room_bytes_min
        if "disk" not in self._low:
            self._data_bytes_when_low = self._data_bytes
        # On a volume that is little larger than the minimum, no deletes could reach the hysteresis.
        has_shrunk = self._data_bytes < self._data_bytes_when_low // 2
        if self._is_low("disk", room_bytes, minimum, hysteresis=not has_shrunk):
            self._low["disk"] = self._disk_detail()

    def _disk_detail(self) -> str:
        return (
            f"the data directory's file system has {max(0, self.room_bytes or 0)} bytes left after the next "
            f"snapshot; below {self.room_bytes_min} (--disk-free-bytes-min) writes that add data are "
            f"rejected, until there are {_clear_level(self.room_bytes_min)}: free some space, enlarge the "
            "volume, or delete keys if they are what fills it"
        )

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

    def _is_low(self, reason: Reason, free: int | None, minimum: int, *, hysteresis: bool = True) -> bool:
        was_low = reason in self._low
        if free is None or not minimum:
            low = False
        else:
            low = free < (_clear_level(minimum) if was_low and hysteresis else minimum)
        if low and not was_low:
            log.warning("room_low what=%s left=%d least=%d", reason, free, minimum)
        if was_low and not low:
            log.info("room_again what=%s left=%d", reason, free or 0)
            del self._low[reason]
        return low

    def update_quota(self, state_bytes: int) -> None:
        """Logs when the state reaches the quota, and when it is below it again."""
        if not self.has_rejected(state_bytes):
            self.forget_rejection()
        exceeded = self._quota_is_full(state_bytes)
        if exceeded and not self._over_quota:
            log.warning("room_low what=quota bytes=%d quota=%d", state_bytes, self.quota_bytes)
        elif self._over_quota and not exceeded:
            log.info("room_again what=quota bytes=%d quota=%d", state_bytes, self.quota_bytes)
        self._over_quota = exceeded

    def refusing(self, state_bytes: int) -> dict[str, str]:
        """Returns a message for each reason why writes that grow the state are currently rejected."""
        reasons = self.own_shortages(state_bytes)
        if self.reading.followers_room_bytes is not None:
            reasons.setdefault("disk", FOLLOWERS_ARE_LOW)
        return reasons

    def own_shortages(self, state_bytes: int) -> dict[str, str]:
        """Like `refusing`, without what any other leader would lack as well: the followers' disks."""
        reasons: dict[str, str] = {}
        if self._quota_is_full(state_bytes):
            reasons["quota"] = str(self._quota_exceeded(state_bytes))
        for reason, detail in self._low.items():
            reasons.setdefault("disk" if reason == "inodes" else reason, detail)
        return reasons

    def _quota_is_full(self, state_bytes: int) -> bool:
        room_bytes_min = min(FULL_ROOM_BYTES, self.quota_bytes // FULL_ROOM_DIVISOR)
        return 0 < self.quota_bytes <= state_bytes + (room_bytes_min if self._full_near_quota else 0)

    def has_rejected(self, state_bytes: int) -> bool:
        """Whether the quota has rejected a write here, and no space has been freed since."""
        return self._rejected_at_bytes is not None and state_bytes >= self._rejected_at_bytes

    def forget_rejection(self) -> None:
        self._rejected_at_bytes = None

    def fits(
        self, commands: Sequence[Command], machine: Machine, in_flight_bytes: int, size_bytes: int
    ) -> int:
        """Returns how many leading commands fit, given `in_flight_bytes` of other writes. `size_bytes` is the
        total size of their values. Call this only if `bounded`, and not for commands that were applied
        already."""
        used_bytes = machine.bytes + in_flight_bytes
        enough = not 0 < self.quota_bytes < used_bytes + size_bytes + OVERHEAD_BYTES_MAX * len(commands)
        room_bytes = self.room_bytes
        if room_bytes is not None and room_bytes < self.room_bytes_min and "disk" not in self._low:
            self._check_disk()
        self._only_deletes = self.takes_only_deletes(in_flight_bytes + size_bytes)
        is_low = bool(self._low) or self.reading.followers_room_bytes is not None
        if enough and not is_low and not self._only_deletes:
            return len(commands)
        for number, command in enumerate(commands):
            sizes = Sizes(machine)
            growth = command.growth(sizes)
            if self._only_deletes and command.size_bytes and any(size is not None for size in sizes.values()):
                return number
            if growth > 0 and (is_low or 0 < self.quota_bytes < used_bytes + growth):
                return number
            used_bytes += max(growth, 0)
        return len(commands)

    def refusal(self, machine: Machine) -> NoRoom:
        """Counts and returns the error for a command that did not fit."""
        self.refused += 1
        for reason, detail in self._low.items():
            return MemoryLow(detail) if reason == "memory" else DiskSpaceLow(detail)
        if self.reading.followers_room_bytes is not None:
            return DiskSpaceLow(FOLLOWERS_ARE_LOW)
        if self._only_deletes:
            return DiskSpaceLow(
                "the disk of the leader, or of a follower that it needs, has no room for this write and "
                "those in flight: free some space, or delete keys"
            )
        # Below half of the quota, the write was too large, and space is not short.
        if self._full_near_quota and machine.bytes >= self.quota_bytes // 2:
            self._rejected_at_bytes = machine.bytes
        return self._quota_exceeded(machine.bytes)

    def _quota_exceeded(self, state_bytes: int) -> QuotaExceeded:
        return QuotaExceeded(
            f"keys and values have {state_bytes} bytes; with this write they would have more than the quota "
            f"of {self.quota_bytes} (--quota-bytes): delete keys, which is always allowed, or raise it",
            limit=self.quota_bytes,
            size=state_bytes,
            flag="--quota-bytes",
        )
