"""The locations that hold stores, in runs whose operator has several (`store_world.py`)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftkv.backup.buckets.bucket import Bucket, WrappedBucket
from raftkv.backup.buckets.encrypted import EncryptedBucket, UnencryptedBucket
from raftkv.errors import StoreUnavailable
from tests.sim.bucket import MemoryBucket


class Place(WrappedBucket):
    """Like a directory, it takes no write before it is created. `intact` has its content without faults."""

    def __init__(self, address: str) -> None:
        self.address = address  # with options, which tell places with one URL apart
        self.intact = MemoryBucket(address.partition("?")[0])
        self.exists = False
        self.is_down = False
        self.is_full = False
        self.unreadable: set[str] = set()  # These objects have a bad sector until they are written again.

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
        self.exists = False

    def prepare(self) -> None:
        self._bucket.prepare()
        self.exists = True

    def close(self) -> None: ...

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        data = self._bucket.read(name, offset, size)
        if name in self.unreadable:
            raise StoreUnavailable(f"{self.url}: Input/output error", reason="io")
        return data

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        for name, data in objects:
            self._writable().write([(name, data)])
            self.unreadable.discard(name)

    def create(self, name: str, data: bytes) -> None:
        self._writable().create(name, data)

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        return self._writable().swap(name, data, version)

    def _writable(self) -> Bucket:
        bucket = self._bucket
        if not self.exists:
            raise StoreUnavailable(f"{self.url}: No such file or directory", reason="io")
        if self.is_full:
            raise StoreUnavailable(f"{self.url} is full", reason="full")
        return bucket


def with_keys(bucket: Bucket, keys: Sequence[bytes]) -> Bucket:
    return EncryptedBucket(bucket, keys) if keys else UnencryptedBucket(bucket)
