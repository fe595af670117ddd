"""The store that all nodes share, and that outlives them. It can be away, slow, or lose objects."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftkv.errors import SnapshotMissing, StoreUnavailable
from tests.sim.bucket import MemoryBucket


class Store:
    """A `Bucket`. `intact` is the same store without faults."""

    def __init__(self, url: str) -> None:
        self.intact = MemoryBucket(url)
        self.hears = True
        self.answers = True  # If False, a request takes effect, but its caller gets an error.
        self.lost: set[str] = set()  # These are missing until an operator copies them back.
        self.damaged: set[str] = set()  # These have a wrong byte in every read until then.
        self.before_write: Callable[[str], None] = lambda name: None
        self.before_removal: Callable[[str], None] = lambda name: None

    @property
    def is_well(self) -> bool:
        return self.hears and self.answers and not (self.lost or self.damaged)

    def heal(self) -> None:
        self.hears = self.answers = True
        self.lost.clear()
        self.damaged.clear()

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        data = self._call(self.intact.read, name, offset, size)
        if name in self.lost:
            raise SnapshotMissing(f"there is no {name!r} in {self.url}")
        return data[:-1] + bytes([data[-1] ^ 1]) if name in self.damaged and data else data

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        def write() -> None:
            for name, data in objects:
                self.before_write(name)
                self.intact.write([(name, data)])

        self._call(write)

    def remove(self, names: Iterable[str]) -> None:
        def remove() -> None:
            for name in names:
                if name in self.intact.objects:
                    self.before_removal(name)
                    self.intact.remove([name])

        self._call(remove)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.intact, name)
        if not callable(found) or name == "close":
            return found
        return lambda *arguments, **named: self._call(found, *arguments, **named)

    def _call(self, method: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        self._fail_unless(self.hears)
        result = method(*arguments, **named)
        self._fail_unless(self.answers)
        return result

    def _fail_unless(self, well: bool) -> None:
        if not well:
            raise StoreUnavailable("the store is away", reason="timed_out")
