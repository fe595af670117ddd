"""Enforces the quota and the minimum of free disk space and memory. PURE, except for logging.

A write that grows the data is rejected if it would exceed `--quota-bytes`, or while disk or memory is low.
Deletes are always accepted, so a client can always get back below the quota. So are values that don't grow,
except on the last megabytes of the disk, because they too take space in the journal and the history.

A *reading* is a periodic measurement of disk and memory. `raft/disk_stages.py` derives the disk's stage from
it, and `memory.py` whether memory is low. This module applies both to writes. A disk's *room* is the space
that will be left after its next snapshot.

Only the leader checks, when it admits a write. Nodes must agree on a command's effect, but their disks
differ, so nothing is checked when a command is applied. Writes in flight can therefore slightly exceed the
quota.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftkv.errors import DiskSpaceLow, MemoryLow, NoRoom, Overloaded, QuotaExceeded
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.kv.operations.operation import Sizes
from raftkv.raft import disk_stages
from raftkv.raft.disk_stages import (
    COPIES_ON_DISK,
    ROOM_BYTES_MIN,
    ROOM_INODES_MIN,
    Disk,
    Shortage,
    Stage,
    Usage,
    clear_level,
    holds,
    stage_of,
)
from raftkv.raft.status import Room
from raftkv.service.memory import Memory

log = logging.getLogger("raftkv.service.capacity")

# The data never reaches the quota, because the write that would get it there is rejected. So the quota counts
# as full once a large value no longer fits, or, if the quota is small, when a 64th of it is left.
FULL_ROOM_BYTES = 2 << 20
FULL_ROOM_DIVISOR = 64
OVERHEAD_BYTES_MAX = 4096 + 1024  # a command's key and content type
TIGHT_FACTOR = 4  # memory and disk are tight below this multiple of their minimum
FOLLOWERS_ARE_LOW = (
    "too few members have disk space left to form a majority, so writes that add data are rejected: free "
    "some space on the members that raise no_room themselves, or delete keys"
)
INODES_ARE_LOW = (
    "the data directory's file system is running out of inodes, so writes that add data are rejected: delete "
    "files of other programs on it (see df -i)"
)
CHECKED_ROOM_BYTES = 2 << 30  # no node writes this much between two readings


class Gauge(Protocol):
    """What is known about the disks without I/O. A burst of writes can fill one between two readings."""

    def used_since_measured(self) -> int: ...
    def usage(self) -> Usage: ...
    def expected_room_of_followers(self, copies: int) -> int | None: ...


@dataclass(frozen=True, slots=True)
class Reading:
    """Sizes in bytes, or None if unknown. Until a node has joined a cluster, it has no `room` or `gauge`."""

    disk_free: int | None = None
    memory_available: int | None = None
    memory_resident: int | None = None
    room: Room | None = None
    gauge: Gauge | None = None
    taken_at: float = 0.0  # on the monotonic clock
    followers_stage: Stage = Stage.AMPLE  # of those that this leader depends on
    least_room_of_others: int | None = None
    memory_reserved: int = 0  # must stay available too, on top of the minimum


class _Onset(NamedTuple):
    """The last reading before the disk's current shortage, or the latest one if there is none."""

    at: float
    data_bytes: int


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
        self.refused = 0  # the writes that got a NoRoom error, for the metrics
        # While it is False, no limit can be reached before the next reading, so writes skip `fits`.
        self.bounded = quota_bytes > 0

        # The arguments of the last `read`.
        self.reading = Reading()
        self._data_bytes = 0

        # The disk's stage follows each reading. A burst of writes can also worsen it between two.
        self._own_stage = Stage.AMPLE
        self._onset = _Onset(0.0, 0)

        self._memory = Memory()

        # The quota itself needs no state. These serve only the log and the alarm.
        self._over_quota = False  # as last logged
        self._rejected_at_bytes: int | None = None  # the size of the state when the quota rejected a write

    def read(self, reading: Reading, data_bytes: int = 0) -> None:
        """Records the current free disk space and memory. `data_bytes` is the state's `memory_of`."""
        self.reading = reading
        self._data_bytes = data_bytes
        self._check_disk()
        self._check_memory()
        rooms = (None if reading.room is None else reading.room.bytes, reading.least_room_of_others)
        could_be_low = any(
            each is not None and each < self.room_bytes_min + CHECKED_ROOM_BYTES for each in rooms
        )
        self.bounded = self.quota_bytes > 0 or could_be_low or self._stops_growth

    @property
    def stage(self) -> Stage:
        """The worse stage of this node's disk, and of the followers' that it depends on."""
        return max(self._own_stage, self.reading.followers_stage)

    @property
    def _stops_growth(self) -> bool:
        return self._memory.is_low or self.stage >= Stage.RECLAIMING

    @property
    def room_bytes(self) -> int | None:
        """The disk space that is left after the next snapshot, or None if it is unknown."""
        room, gauge = self.reading.room, self.reading.gauge
        if room is None:
            return self.reading.disk_free
        return room.bytes if gauge is None else room.bytes - gauge.used_since_measured()

    @property
    def room_bytes_min(self) -> int:
        return max(self.disk_free_bytes_min, 0 if self.reading.room is None else ROOM_BYTES_MIN)

    @property
    def low_room_bytes(self) -> int | None:
        """`room_bytes` if this node's own disk is short, and otherwise None."""
        return self.room_bytes if self._own_stage >= Stage.RECLAIMING else None

    @property
    def disk_is_tight(self) -> bool:
        """Whether writes could soon use up the disk, so that it should be read more often."""
        room_bytes = self.room_bytes
        return self.stage >= Stage.RECLAIMING or (
            room_bytes is not None and room_bytes < TIGHT_FACTOR * self.room_bytes_min
        )

    def least_room_bytes(self, copies: int = COPIES_ON_DISK) -> int:
        """The room of this node, or of the followers that it depends on if that is less. Each byte that was
        logged after their reports counts `copies` times."""
        own, gauge = self.room_bytes or 0, self.reading.gauge
        followers = None if gauge is None else gauge.expected_room_of_followers(copies)
        return own if followers is None else min(own, followers)

    def successor_room_bytes_min(self, state_bytes: int) -> int | None:
        """The room that makes another member a better leader, if room is all that this one lacks."""
        if self._own_stage is not Stage.LOW or self._memory.is_low or self._quota_is_full(state_bytes):
            return None
        return disk_stages.successor_room_bytes_min(self._disk())

    def _disks_hold(self, value_bytes: int, copies: int = COPIES_ON_DISK) -> bool:
        """Whether this node, and the followers that it depends on, have room for values of this size."""
        return self.reading.room is None or holds(self.least_room_bytes(copies), value_bytes)

    def _disk(self) -> Disk:
        measured, gauge = self.reading.room, self.reading.gauge
        room = Room(self.room_bytes or 0, None if measured is None else measured.inodes)
        return Disk(room, self.room_bytes_min, Usage() if gauge is None else gauge.usage())

    def _check_disk(self) -> None:
        """Updates this node's own stage, and logs when a shortage begins or ends."""
        before = self._own_stage
        now = self.reading.taken_at
        shortage = None
        if before >= Stage.RECLAIMING:
            has_halved = self._data_bytes < self._onset.data_bytes // 2
            shortage = Shortage(before, lasted_s=now - self._onset.at, data_has_halved=has_halved)
        else:
            self._onset = _Onset(now, self._data_bytes)
        disk = self._disk()
        self._own_stage = stage = Stage.AMPLE if self.room_bytes is None else stage_of(disk, shortage)
        for what, low, left, minimum in (
            ("disk", Stage.LOW, disk.room.bytes, disk.room_bytes_min),
            ("inodes", Stage.NO_INODES, disk.room.inodes or 0, ROOM_INODES_MIN),
        ):
            _log_change(what, left, minimum, was_low=before is low, is_low=stage is low)

    def _disk_detail(self) -> str:
        if self._own_stage is Stage.NO_INODES:
            return INODES_ARE_LOW
        return (
            f"the data directory's file system has {max(0, self.room_bytes or 0)} bytes left after the next "
            f"snapshot; below {self.room_bytes_min} (--disk-free-bytes-min) writes that add data are "
            f"rejected, until there are {clear_level(self.room_bytes_min)}: free some space, enlarge the "
            "volume, or delete keys if they are what fills it"
        )

    @property
    def memory_is_tight(self) -> bool:
        """Whether writes could soon use up the memory, so that it should be read more often."""
        available = self.reading.memory_available
        return available is not None and available < TIGHT_FACTOR * self.memory_available_bytes_min

    def _check_memory(self) -> None:
        reading, memory, minimum = self.reading, self._memory, self.memory_available_bytes_min
        was_low = memory.is_low
        memory.update(
            available=reading.memory_available,
            reserved=reading.memory_reserved,
            resident=reading.memory_resident or 0,
            data_bytes=self._data_bytes,
            minimum=minimum,
        )
        _log_change("memory", memory.left_bytes, minimum, was_low=was_low, is_low=memory.is_low)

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
        if self.reading.followers_stage >= Stage.LOW:
            reasons.setdefault("disk", FOLLOWERS_ARE_LOW)
        return reasons

    def own_shortages(self, state_bytes: int) -> dict[str, str]:
        """Like `refusing`, without what any other leader would lack as well: the followers' disks."""
        reasons: dict[str, str] = {}
        if self._quota_is_full(state_bytes):
            reasons["quota"] = str(self._quota_error(state_bytes))
        if self._own_stage >= Stage.LOW:
            reasons["disk"] = self._disk_detail()
        if self._memory.is_low:
            reasons["memory"] = self._memory.describe_shortage()
        return reasons

    def _quota_is_full(self, state_bytes: int) -> bool:
        if not self.quota_bytes:
            return False
        margin = min(FULL_ROOM_BYTES, self.quota_bytes // FULL_ROOM_DIVISOR) if self._full_near_quota else 0
        return state_bytes + margin >= self.quota_bytes

    def _exceeds_quota(self, state_bytes: int) -> bool:
        return self.quota_bytes != 0 and state_bytes > self.quota_bytes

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
        used_bytes_max = used_bytes + size_bytes + OVERHEAD_BYTES_MAX * len(commands)
        may_exceed_quota = self.quota_bytes != 0 and used_bytes_max > self.quota_bytes
        room_bytes = self.room_bytes
        if room_bytes is not None and room_bytes < self.room_bytes_min and self._own_stage < Stage.RECLAIMING:
            self._check_disk()  # Writes have used up the room since the last reading.
        only_deletes = not self._disks_hold(in_flight_bytes + size_bytes)
        is_low = self._stops_growth
        if not (may_exceed_quota or is_low or only_deletes):
            return len(commands)  # They fit even if each adds a key, so none has to be looked up.
        for number, command in enumerate(commands):
            sizes = Sizes(machine)
            growth = command.growth(sizes)
            if only_deletes and _stores_bytes(command, sizes):
                return number
            if growth > 0 and (is_low or self._exceeds_quota(used_bytes + growth)):
                return number
            used_bytes += max(growth, 0)
        return len(commands)

    def refusal(
        self, command: Command, machine: Machine, in_flight_bytes: int = 0, *, values_leave: bool = False
    ) -> NoRoom | Overloaded:
        """Returns the error for a command that did not fit: Overloaded if the obstacle goes away by itself.
        `values_leave` says that values are moving from memory to the store."""
        if values_leave and self.stage < Stage.RECLAIMING:
            return Overloaded("memory is full until more values have moved to the store; try again shortly")
        error = self._lasting_refusal(command, machine, in_flight_bytes)
        if error is None:
            return Overloaded(
                "writes arrive faster than a nearly full disk is cleared of its journal and history; try "
                "again shortly"
            )
        self.refused += 1
        return error

    def _lasting_refusal(self, command: Command, machine: Machine, in_flight_bytes: int) -> NoRoom | None:
        """Returns the error for a shortage that somebody must resolve, or None if it ends by itself."""
        if self._own_stage >= Stage.LOW:
            return DiskSpaceLow(self._disk_detail())
        if self._memory.is_low:
            return MemoryLow(self._memory.describe_shortage())
        if self.stage >= Stage.LOW:
            return DiskSpaceLow(FOLLOWERS_ARE_LOW)
        if self.stage is Stage.RECLAIMING:
            return None
        if not self._disks_hold(command.size_bytes, copies=0):  # even without the writes in flight
            return DiskSpaceLow(
                "the disk of the leader, or of a follower that it needs, has no room for this write: free "
                "some space, or delete keys"
            )
        growth = command.growth(Sizes(machine))
        if growth <= 0 or not self._exceeds_quota(machine.bytes + in_flight_bytes + growth):
            return None
        # Below half of the quota, the write was too large, and space is not short.
        if self._full_near_quota and machine.bytes >= self.quota_bytes // 2:
            self._rejected_at_bytes = machine.bytes
        return self._quota_error(machine.bytes)

    def _quota_error(self, state_bytes: int) -> QuotaExceeded:
        return QuotaExceeded(
            f"keys and values have {state_bytes} bytes; with this write they would have more than the quota "
            f"of {self.quota_bytes} (--quota-bytes): delete keys, which is always allowed, or raise it",
            limit=self.quota_bytes,
            size=state_bytes,
            flag="--quota-bytes",
        )


def _stores_bytes(command: Command, sizes: Sizes) -> bool:
    """Whether the command does more than delete. `sizes` is as the command's `growth` has left it."""
    return command.size_bytes > 0 and any(size is not None for size in sizes.values())


def _log_change(what: str, left: int, minimum: int, *, was_low: bool, is_low: bool) -> None:
    if is_low and not was_low:
        log.warning("room_low what=%s left=%d least=%d", what, left, minimum)
    elif was_low and not is_low:
        log.info("room_again what=%s left=%d", what, left)
