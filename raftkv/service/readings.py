"""A reading: what a node measures periodically about its disk and memory, and hears about other disks."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Protocol

from raftkv.disk.stages import (
    Stage,
    Usage,
)
from raftkv.raft.status import Room

log = logging.getLogger("raftkv.service.capacity")

TIGHT_FACTOR = 4  # Below this multiple of its minimum, memory or disk is *tight*, and is read more often.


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


def log_shortage(what: str, left: int, minimum: int, *, was_low: bool, is_low: bool) -> None:
    """Logs the beginning and the end of a shortage of `what`."""
    if is_low and not was_low:
        log.warning("room_low what=%s left=%d least=%d", what, left, minimum)
    elif was_low and not is_low:
        log.info("room_again what=%s left=%d", what, left)
