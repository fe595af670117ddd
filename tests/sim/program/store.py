"""The object store that all nodes share. It outlives them, and can be unavailable, slow or lossy."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftkv.backup.buckets.bucket import Register
from raftkv.errors import SnapshotMissing, StoreUnavailable
from tests.sim.bucket import MemoryBucket
from tests.sim.program import system


class Store:
    """A `Bucket`. `intact` is the same store without faults."""

    def __init__(self, url: str) -> None:
        self.intact = MemoryBucket(url)
        self.reachable = True
        self.responds = True  # If False, a request takes effect, but its caller gets an error.
        self.lost: set[str] = set()  # These are missing until an operator copies them back.
        self.damaged: set[str] = set()  # These have a wrong byte in every read until then.
        self.blocked: set[str] = set()  # Requests for these time out, while all others are served.
        self.unlisted: set[str] = set()  # Listings omit these.
        self.blocks_listings = False  # as while a placement group of Ceph is inactive
        self.reads: list[tuple[str, int]] | None = None  # If set, it gets each read's name and size.
        self.before_write: Callable[[str], None] = lambda name: None
        self.before_removal: Callable[[str], None] = lambda name: None

    @property
    def is_healthy(self) -> bool:
        return self.reachable and self.responds and not (self.lost or self.damaged or self.blocked)

    def heal(self) -> None:
        self.reachable = self.responds = True
        self.lost.clear()
        self.damaged.clear()
        self.blocked.clear()

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        if self.reads is not None:
            self.reads.append((name, len(self.intact.objects.get(name, b"")[offset:][:size])))
        self._fail_unless(name not in self.blocked)
        data = self._call(self.intact.read, name, offset, size)
        if name in self.lost:
            raise SnapshotMissing(f"there is no {name!r} in {self.url}")
        return data[:-1] + bytes([data[-1] ^ 1]) if name in self.damaged and data else data

    def load(self, name: str) -> Register | None:
        if self.reads is not None:
            self.reads.append((name, len(self.intact.objects.get(name, b""))))
        self._fail_unless(name not in self.blocked)
        return self._call(self.intact.load, name)

    def names(self, prefix: str) -> list[str]:
        if self.reads is not None:
            self.reads.append(("the listing", 0))
        self._fail_unless(not self.blocks_listings)
        return [name for name in self._call(self.intact.names, prefix) if name not in self.unlisted]

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        def write() -> None:
            for name, data in objects:
                self._fail_unless(name not in self.blocked)
                self.before_write(name)
                self.intact.write([(name, data)])

        self._call(write)

    def remove(self, names: Iterable[str]) -> None:
        def remove() -> None:
            for name in names:
                self._fail_unless(name not in self.blocked)
                if name in self.intact.objects:
                    self.before_removal(name)
                    self.intact.remove([name])

        self._call(remove)

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.intact, name)
        if not callable(attribute) or name == "close":
            return attribute
        return lambda *arguments, **kwargs: self._call(attribute, *arguments, **kwargs)

    def _call(self, method: Callable[..., Any], *arguments: Any, **kwargs: Any) -> Any:
        self._fail_unless(self.reachable and (system.running is None or system.running.host.reaches_store))
        result = method(*arguments, **kwargs)
        self._fail_unless(self.responds)
        return result

    def _fail_unless(self, healthy: bool) -> None:
        if not healthy:
            raise StoreUnavailable("the store is unavailable", reason="timed_out")
