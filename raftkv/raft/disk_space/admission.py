"""Stops writes when a disk that they need has no headroom for them. No I/O.

A write needs the leader's disk, and those of enough followers for a majority. `stages.py` has the rules. This
module keeps the state that they need from one reading of the disk to the next. `service/capacity.py` asks it
about each write.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import NamedTuple

from raftkv.errors import DiskSpaceLow
from raftkv.raft.disk_space.space import DiskSpace
from raftkv.raft.disk_space.stages import (
    COPIES_ON_DISK,
    HEADROOM_BYTES_MIN,
    HEADROOM_INODES_MIN,
    Disk,
    Shortage,
    Stage,
    Usage,
    clear_level,
    holds,
    stage_of,
    successor_headroom_bytes_min,
    trim_delay_s,
)
from raftkv.raft.status import DiskHeadroom
from raftkv.system.units import readable_size

log = logging.getLogger("raftkv.service.capacity")

FOLLOWERS_ARE_LOW = (
    "too few members have disk space left to form a majority, so writes that add data are rejected: free "
    "some space on the members that report the no_room alarm for their own disk, or delete keys"
)
INODES_ARE_LOW = (
    "the data directory's file system is running out of inodes, so writes that add data are rejected: delete "
    "files of other programs on it (see df -i)"
)
CHECKED_HEADROOM_BYTES = 2 << 30  # no node writes this much between two readings
TIGHT_FACTOR = 4  # Below this multiple of its minimum, memory or disk is *tight*, and is read more often.


@dataclass(frozen=True, slots=True)
class DiskReading:
    """What a node has measured of its disk, and heard about the others. Sizes are in bytes, or None if they
    are unknown. Until a node has joined a cluster, it has no `headroom` or `space`."""

    disk_free: int | None = None
    headroom: DiskHeadroom | None = None
    space: DiskSpace | None = None  # Tracks the writes since this reading, as a burst can fill a disk.
    taken_at: float = 0.0  # on the monotonic clock
    followers_stage: Stage = Stage.AMPLE  # covers only the followers that this leader depends on
    least_headroom_of_others: int | None = None


class _Onset(NamedTuple):
    """The last reading before the disk's current shortage, or the latest one if there is none."""

    at: float
    data_bytes: int


class Disks:
    """This node's disk, and what it knows of its followers'. A disk is *short* from RECLAIMING on."""

    def __init__(self, free_bytes_min: int) -> None:
        self.free_bytes_min = free_bytes_min
        self.own_stage = Stage.AMPLE  # follows each reading; `notice_burst` can also update it between two
        self._onset = _Onset(at=0.0, data_bytes=0)
        # The arguments of the last `read`.
        self._reading = DiskReading()
        self._data_bytes = 0

    def read(self, reading: DiskReading, data_bytes: int) -> None:
        """Takes a reading, and the size of the data at that time."""
        self._reading = reading
        self._data_bytes = data_bytes
        self._update_stage()

    def notice_burst(self) -> None:
        """Updates the stage if writes have used up the headroom since the last reading."""
        headroom_bytes = self.headroom_bytes
        if (
            headroom_bytes is not None
            and headroom_bytes < self.headroom_bytes_min
            and self.own_stage < Stage.RECLAIMING
        ):
            self._update_stage()

    @property
    def stage(self) -> Stage:
        """The worse stage of this node's disk, and of the followers' that it depends on."""
        return max(self.own_stage, self._reading.followers_stage)

    @property
    def headroom_bytes(self) -> int | None:
        """This node's headroom, or None if it is unknown. Before it joins a cluster, all free space
        counts."""
        headroom, space = self._reading.headroom, self._reading.space
        if headroom is None:
            return self._reading.disk_free
        return headroom.bytes if space is None else headroom.bytes - space.used_since_measured()

    @property
    def headroom_bytes_min(self) -> int:
        """The headroom below which the disk is short. A member keeps HEADROOM_BYTES_MIN whatever is
        configured."""
        if self._reading.headroom is None:
            return self.free_bytes_min
        return max(self.free_bytes_min, HEADROOM_BYTES_MIN)

    @property
    def low_headroom_bytes(self) -> int | None:
        """`headroom_bytes` if this node's own disk is short, and otherwise None."""
        return self.headroom_bytes if self.own_stage >= Stage.RECLAIMING else None

    @property
    def may_run_short(self) -> bool:
        """Whether writes could use up the headroom of any member before the next reading."""
        own = None if self._reading.headroom is None else self._reading.headroom.bytes
        safe_bytes = self.headroom_bytes_min + CHECKED_HEADROOM_BYTES
        return any(
            headroom < safe_bytes
            for headroom in (own, self._reading.least_headroom_of_others)
            if headroom is not None
        )

    @property
    def are_tight(self) -> bool:
        """Whether a disk is short, or this node's nearly so. Readings should then be more frequent."""
        if self.stage >= Stage.RECLAIMING:
            return True
        headroom_bytes = self.headroom_bytes
        return headroom_bytes is not None and headroom_bytes < TIGHT_FACTOR * self.headroom_bytes_min

    def least_headroom_bytes(self, copies: int = COPIES_ON_DISK) -> int:
        """The headroom of this node, or of the followers that it depends on if that is less. Each byte that
        was logged after their reports counts `copies` times, because a value is stored in the journal and
        again in the next snapshot."""
        own, space = self.headroom_bytes or 0, self._reading.space
        followers = None if space is None else space.others.expected_headroom_bytes(copies)
        return own if followers is None else min(own, followers)

    def hold(self, value_bytes: int, copies: int = COPIES_ON_DISK) -> bool:
        """Whether this node, and the followers that it depends on, have headroom for values of this size."""
        return self._reading.headroom is None or holds(self.least_headroom_bytes(copies), value_bytes)

    def error_for(self, value_bytes: int) -> DiskSpaceLow | None:
        """Returns the error for a rejected write of this size, if the cause is a shortage of disk space that
        does not end on its own."""
        if self.own_stage >= Stage.LOW:
            return DiskSpaceLow(self.describe_shortage())
        if self.stage >= Stage.LOW:
            return DiskSpaceLow(FOLLOWERS_ARE_LOW)
        if self.stage is Stage.RECLAIMING or self.hold(value_bytes, copies=0):  # without the writes in flight
            return None
        return DiskSpaceLow(
            "the disk of the leader, or of a follower needed for a quorum, has no space for this write: free "
            "some space, or delete keys"
        )

    def successor_headroom_bytes_min(self) -> int | None:
        """Returns the headroom that makes another member a better leader, or None unless this disk is LOW."""
        return successor_headroom_bytes_min(self._own_disk()) if self.own_stage is Stage.LOW else None

    def trim_delay_s(self, space: DiskSpace) -> float:
        """Returns how long the shortage may last before the history is trimmed, or infinity."""
        disk, others = (
            Disk(DiskHeadroom(self.least_headroom_bytes()), self.headroom_bytes_min, space.usage()),
            space.others,
        )
        return trim_delay_s(
            self.stage, disk, others.low_headroom_by_peer().values(), others.snapshot_space_of_full_members()
        )

    def _own_disk(self) -> Disk:
        """Describes this node's disk as it is now, for the rules of `stages.py`."""
        measured, space = self._reading.headroom, self._reading.space
        headroom = DiskHeadroom(self.headroom_bytes or 0, None if measured is None else measured.inodes)
        return Disk(headroom, self.headroom_bytes_min, Usage() if space is None else space.usage())

    def describe_shortage(self) -> str:
        """Returns the message for clients while this node's stage is LOW or NO_INODES."""
        if self.own_stage is Stage.NO_INODES:
            return INODES_ARE_LOW
        left_bytes, minimum = max(0, self.headroom_bytes or 0), self.headroom_bytes_min
        return (
            f"the data directory's file system has {readable_size(left_bytes)} left after "
            f"the next snapshot. Below {readable_size(minimum)} (--disk-free-bytes-min), writes "
            f"that add data are rejected until it has {readable_size(clear_level(minimum))}: "
            "free some space, enlarge the volume, or delete keys if they use most of the space"
        )

    def _update_stage(self) -> None:
        """Updates this node's own stage, and logs when it becomes or stops being LOW or NO_INODES."""
        shortage = self._shortage()
        if shortage is None:
            self._onset = _Onset(self._reading.taken_at, self._data_bytes)
        before, disk = self.own_stage, self._own_disk()
        self.own_stage = Stage.AMPLE if self.headroom_bytes is None else stage_of(disk, shortage)

        def log_change(what: str, stage: Stage, *, left: int, minimum: int) -> None:
            log_shortage(what, left, minimum, was_low=before is stage, is_low=self.own_stage is stage)

        log_change("disk", Stage.LOW, left=disk.headroom.bytes, minimum=disk.headroom_bytes_min)
        log_change("inodes", Stage.NO_INODES, left=disk.headroom.inodes or 0, minimum=HEADROOM_INODES_MIN)

    def _shortage(self) -> Shortage | None:
        """Returns what has happened since this node's disk became short, or None if it is not short."""
        if self.own_stage < Stage.RECLAIMING:
            return None
        return Shortage(
            self.own_stage,
            lasted_s=self._reading.taken_at - self._onset.at,
            data_has_halved=self._data_bytes < self._onset.data_bytes // 2,
        )


def log_shortage(what: str, left: int, minimum: int, *, was_low: bool, is_low: bool) -> None:
    """Logs the beginning and the end of a shortage of `what`."""
    if is_low and not was_low:
        log.warning("room_low what=%s left=%d least=%d", what, left, minimum)
    elif was_low and not is_low:
        log.info("room_again what=%s left=%d", what, left)
