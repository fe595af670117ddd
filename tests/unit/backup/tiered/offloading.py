"""A node's offloader, driven by hand."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

from raftkv.backup.expiry.restorable import Restorable
from raftkv.backup.tiered.garbage import Collector
from raftkv.backup.tiered.offload import VALUE_BYTES_MIN, Marks, Offloader
from raftkv.kv.operations import Put
from raftkv.kv.operations.values import (
    TrimHistory,
)
from tests.unit.leader import Leader

KEYS = [b"a", b"b", b"c", b"d"]
SIZE = VALUE_BYTES_MIN
PRESSED, URGENT = Marks(move=0, stall=1 << 30), Marks(move=0, stall=0)


class Node(Leader):
    """Has a value at each of `KEYS`, which the history still has."""

    def __init__(self, directory: Path, **flags) -> None:
        super().__init__(directory, **flags)
        self.memory_is_low = False
        self.restorable = Restorable(1 << 60)
        machine = lambda: self.machine  # noqa: E731
        self.mover = Offloader(
            self.values, machine, self._propose, marks=PRESSED, memory_is_low=lambda: self.memory_is_low
        )
        self.collector = Collector(
            self.values,
            machine,
            self._propose,
            restorable=lambda: self.restorable,
            log_time_ms=self.log_time_ms,
        )
        for key in KEYS:
            self.apply(Put(key, value_of(key)))

    def _propose(self, command) -> asyncio.Future:
        future = asyncio.get_running_loop().create_future()
        future.set_result(self.apply(command))
        return future

    def forget_history(self) -> None:
        self.apply(TrimHistory(self.machine.revision))

    async def move(self) -> list[int | None]:
        """Takes one step, and returns the object of each key."""
        await self.mover.step()
        return [item.reference and item.reference.object for item in self.machine.scan(b"", None, 99)]


def value_of(key: bytes) -> bytes:
    return random.Random(key).randbytes(SIZE)
