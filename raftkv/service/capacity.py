"""Enforces the quota and the minimum of free disk space and memory. PURE, except for logging.

A write that grows the data is rejected if it would exceed `--quota-bytes`, or while disk or memory is low.
Deletes are always accepted, so a client can always get back below the quota. So are values that don't grow,
except on the last megabytes of the disk, because they too take space in the journal and the history.

A *reading* is a periodic measurement of disk and memory. From it, `disks.py` and `memory.py` decide whether
either is short. `quota.py` does the same for the quota, and this module applies all three to writes.

Only the leader checks, when it admits a write. Nodes must agree on a command's effect, but their disks
differ, so nothing is checked when a command is applied. Writes in flight can therefore slightly exceed the
quota.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.disk import stages
from raftkv.disk.stages import Stage
from raftkv.errors import DiskSpaceLow, MemoryLow, NoRoom, Overloaded
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.kv.operations.operation import Sizes
from raftkv.service.disks import FOLLOWERS_ARE_LOW, Disks
from raftkv.service.memory import Memory
from raftkv.service.quota import Quota
from raftkv.service.readings import TIGHT_FACTOR, Reading, log_shortage

OVERHEAD_BYTES_MAX = 4096 + 1024  # a command's key and content type


class Capacity:
    """Decides which writes there is space for, and explains why the others are rejected.

    A quota or a minimum of 0 disables that check, except for the last `ROOM_BYTES_MIN` of the disk.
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
        self.quota = Quota(quota_bytes, has_margin=full_near_quota)
        self.disks = Disks(disk_free_bytes_min)
        self._memory = Memory()
        self.memory_available_bytes_min = memory_available_bytes_min
        self.refused = 0  # the writes that got a NoRoom error, for the metrics
        # While it is False, no limit can be reached before the next reading, so writes skip `fits`.
        self.bounded = quota_bytes > 0
        self.reading = Reading()  # the latest

    def read(self, reading: Reading, data_bytes: int = 0) -> None:
        """Records the current free disk space and memory. `data_bytes` is the state's `memory_of`."""
        self.reading = reading
        self.disks.read(reading, data_bytes)
        self._read_memory(reading, data_bytes)
        self.bounded = self.quota.limit_bytes > 0 or self.disks.may_run_short or self._stops_growth

    @property
    def _stops_growth(self) -> bool:
        return self._memory.is_low or self.disks.stage >= Stage.RECLAIMING

    def successor_room_bytes_min(self, state_bytes: int) -> int | None:
        """Returns the room on disk that makes another member a better leader. Returns None unless this node's
        disk is LOW and nothing else is short."""
        if self.disks.own_stage is not Stage.LOW or self._memory.is_low or self.quota.is_full(state_bytes):
            return None
        return stages.successor_room_bytes_min(self.disks.own_disk())

    @property
    def memory_is_low(self) -> bool:
        return self._memory.is_low

    @property
    def memory_is_tight(self) -> bool:
        """Whether writes could soon use up the memory, so that it should be read more often."""
        available = self.reading.memory_available
        return available is not None and available < TIGHT_FACTOR * self.memory_available_bytes_min

    def _read_memory(self, reading: Reading, data_bytes: int) -> None:
        memory, minimum = self._memory, self.memory_available_bytes_min
        was_low = memory.is_low
        memory.update(
            available=reading.memory_available,
            reserved=reading.memory_reserved,
            resident=reading.memory_resident or 0,
            data_bytes=data_bytes,
            minimum=minimum,
        )
        log_shortage("memory", memory.left_bytes, minimum, was_low=was_low, is_low=memory.is_low)

    def refusing(self, state_bytes: int) -> dict[str, str]:
        """Returns a message for each reason why writes that grow the state are currently rejected."""
        reasons = self.own_shortages(state_bytes)
        if self.reading.followers_stage >= Stage.LOW:
            reasons.setdefault("disk", FOLLOWERS_ARE_LOW)
        return reasons

    def own_shortages(self, state_bytes: int) -> dict[str, str]:
        """Like `refusing`, without what any other leader would lack as well: the followers' disks."""
        reasons: dict[str, str] = {}
        if self.quota.is_full(state_bytes):
            reasons["quota"] = str(self.quota.error(state_bytes))
        if self.disks.own_stage >= Stage.LOW:
            reasons["disk"] = self.disks.describe_shortage()
        if self._memory.is_low:
            reasons["memory"] = self._memory.describe_shortage()
        return reasons

    def fits(
        self, commands: Sequence[Command], machine: Machine, in_flight_bytes: int, size_bytes: int
    ) -> int:
        """Returns how many leading commands fit, given `in_flight_bytes` of other writes. `size_bytes` is the
        total size of their values. Call this only if `bounded`, and not for commands that were applied
        already."""
        used_bytes = machine.bytes + in_flight_bytes
        used_bytes_max = used_bytes + size_bytes + OVERHEAD_BYTES_MAX * len(commands)
        may_exceed_quota = self.quota.limit_bytes != 0 and used_bytes_max > self.quota.limit_bytes
        self.disks.notice_burst()
        only_deletes = not self.disks.hold(in_flight_bytes + size_bytes)
        is_low = self._stops_growth
        if not (may_exceed_quota or is_low or only_deletes):
            return len(commands)  # They fit even if each adds a key, so none has to be looked up.
        for number, command in enumerate(commands):
            sizes = Sizes(machine)
            growth = command.growth(sizes)
            if only_deletes and _stores_bytes(command, sizes):
                return number
            if growth > 0 and (is_low or self.quota.is_exceeded_by(used_bytes + growth)):
                return number
            used_bytes += max(growth, 0)
        return len(commands)

    def reject(
        self, command: Command, machine: Machine, in_flight_bytes: int = 0, *, values_leave: bool = False
    ) -> NoRoom | Overloaded:
        """Records that a command did not fit, and returns its error: Overloaded if the obstacle goes away by
        itself. `values_leave` says that values are moving from memory to the store."""
        if values_leave and self.disks.stage < Stage.RECLAIMING:
            return Overloaded("memory is full until more values have moved to the store; try again shortly")
        error = self._reject_for_good(command, machine, in_flight_bytes)
        if error is None:
            return Overloaded(
                "writes arrive faster than a nearly full disk is cleared of its journal and history; try "
                "again shortly"
            )
        self.refused += 1
        return error

    def _reject_for_good(self, command: Command, machine: Machine, in_flight_bytes: int) -> NoRoom | None:
        """Returns the error for a shortage that somebody must resolve, or None if it ends by itself."""
        if self.disks.own_stage >= Stage.LOW:
            return DiskSpaceLow(self.disks.describe_shortage())
        if self._memory.is_low:
            return MemoryLow(self._memory.describe_shortage())
        if self.disks.stage >= Stage.LOW:
            return DiskSpaceLow(FOLLOWERS_ARE_LOW)
        if self.disks.stage is Stage.RECLAIMING:
            return None
        if not self.disks.hold(command.size_bytes, copies=0):  # even without the writes in flight
            return DiskSpaceLow(
                "the disk of the leader, or of a follower that it needs, has no room for this write: free "
                "some space, or delete keys"
            )
        growth = command.growth(Sizes(machine))
        if growth <= 0 or not self.quota.is_exceeded_by(machine.bytes + in_flight_bytes + growth):
            return None
        return self.quota.reject(machine.bytes)


def _stores_bytes(command: Command, sizes: Sizes) -> bool:
    """Whether the command does more than delete. `sizes` is as the command's `growth` has left it."""
    return command.size_bytes > 0 and any(size is not None for size in sizes.values())
