"""Damages offloaded values."""

from __future__ import annotations

from collections.abc import Iterable

from raftkv.backup.tiered.objects import Objects
from raftkv.errors import StoreUnavailable
from tests.sim.bucket import MemoryBucket


def damage(objects: Objects, number: int, part: int = 0) -> None:
    name = objects.part_name(number, part)
    data = bytearray(objects.bucket.read(name))
    data[20] ^= 1
    objects.bucket.write([(name, bytes(data))])


class BadSectors(MemoryBucket):
    """The objects in `unreadable` fail with `reason` until they are written again."""

    def __init__(self, reason: str = "io") -> None:
        super().__init__()
        self.reason = reason
        self.unreadable: set[str] = set()
        self.objects["store"] = b"{}"

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        if name in self.unreadable:
            raise StoreUnavailable("Input/output error", reason=self.reason)
        return super().read(name, offset, size)

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        for name, data in objects:
            self.unreadable.discard(name)
            super().write([(name, data)])
