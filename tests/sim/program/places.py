"""The locations that hold stores, in runs whose operator has several (`store_world.py`)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from raftkv.backup.buckets.bucket import Bucket, KnownCatalogues, WrappedBucket
from raftkv.backup.buckets.encrypted import EncryptedBucket, UnencryptedBucket
from raftkv.backup.buckets.timeouts import AdaptiveTimeout
from raftkv.errors import StoreUnavailable
from tests.sim.bucket import MemoryBucket

TIMEOUT_S: Final = 15.0


class Place(WrappedBucket):
    """Like a directory, it takes no write before it is created. `intact` has its content without faults."""

    def __init__(self, address: str) -> None:
        self.address = address  # with options, which tell places with one URL apart
        self.intact = MemoryBucket(address.partition("?")[0])
        super().__init__(self.intact)
        self.exists = False
        self.is_down = False
        self.is_full = False
        self.unreadable: set[str] = set()  # These objects have a bad sector until they are written again.
        self.blocked: set[str] = set()  # Every request for these times out, as for Ceph's unfound objects.
        self.listed_share = 1.0  # A listing silently ends after this share of the names.
        # How long a byte takes on a thin link. Simulated jobs take no time, so transfers have their own
        # clock.
        self.seconds_per_byte = 0.0
        self.timeouts = 0
        self._link_s = 0.0
        self._pace = AdaptiveTimeout(TIMEOUT_S, lambda: self._link_s)

    @property
    def _bucket(self) -> Bucket:
        if self.is_down:
            raise StoreUnavailable(f"{self.url} does not respond", reason="timed_out")
        return self.intact

    @property
    def url(self) -> str:
        return self.intact.url

    def destroy(self) -> None:
        self.intact.objects.clear()
        self.unreadable.clear()
        self.blocked.clear()
        self.exists = False

    def prepare(self) -> None:
        self._bucket.prepare()
        self.exists = True

    def close(self) -> None: ...

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        data = self._bucket.read(name, offset, size)
        self._transfer(name, data)
        if name in self.unreadable:
            raise StoreUnavailable(f"{self.url}: Input/output error", reason="io")
        return data

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        for name, data in objects:
            self._writable(name, data).write([(name, data)])
            self.unreadable.discard(name)

    def create(self, name: str, data: bytes) -> None:
        self._writable(name, data).create(name, data)

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        return self._writable(name, data).swap(name, data, version)

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self._transfer(name, b"")
            self._bucket.remove([name])

    def names(self, prefix: str) -> list[str]:
        names = self._bucket.names(prefix)
        return names[: round(len(names) * self.listed_share)]

    def _transfer(self, name: str, data: bytes) -> None:
        """Times out as a backend does whose timeout covers a whole request, such as Ceph."""
        with self._pace.transfer(len(data)) as factor:
            needed_s = len(data) * self.seconds_per_byte
            self._link_s += min(needed_s, factor * TIMEOUT_S)
            if name in self.blocked or needed_s > factor * TIMEOUT_S:
                self.timeouts += 1
                raise StoreUnavailable(f"{self.url} did not respond in time", reason="timed_out")

    def _writable(self, name: str, data: bytes) -> Bucket:
        bucket = self._bucket
        self._transfer(name, data)
        if not self.exists:
            raise StoreUnavailable(f"{self.url}: No such file or directory", reason="io")
        if self.is_full:
            raise StoreUnavailable(f"{self.url} is full", reason="full")
        return bucket


def with_keys(bucket: Bucket, keys: Sequence[bytes]) -> Bucket:
    bucket = KnownCatalogues(bucket)
    return EncryptedBucket(bucket, keys) if keys else UnencryptedBucket(bucket)
