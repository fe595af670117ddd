"""Buckets that add one behaviour to another bucket. `encrypted.py` has two more."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from raftkv.backup.bucket import RECORD, Bucket, Register
from raftkv.errors import ConfigError, SnapshotDamaged, StoreUnavailable

# These failures can concern a single object: a bad sector, its permissions, or a flipped bit in its header.
# A timeout is not among them, because it says nothing about the object.
_OBJECT_FAILURES: Final = frozenset({"io", "refused", "no_key", "other_key", "newer_format"})


class WrappedBucket:
    """Passes every call on to another bucket."""

    def __init__(self, bucket: Bucket) -> None:
        self._wrapped = bucket

    @property
    def _bucket(self) -> Bucket:
        return self._wrapped

    @property
    def url(self) -> str:
        return self._bucket.url

    def prepare(self) -> None:
        self._bucket.prepare()

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        self._bucket.write(objects)

    def create(self, name: str, data: bytes) -> None:
        self._bucket.create(name, data)

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        return self._bucket.read(name, offset, size)

    def remove(self, names: Iterable[str]) -> None:
        self._bucket.remove(names)

    def names(self, prefix: str) -> list[str]:
        return self._bucket.names(prefix)

    def load(self, name: str) -> Register | None:
        return self._bucket.load(name)

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        return self._bucket.swap(name, data, version)

    def index_of_format_1(self) -> Mapping[str, bytes]:
        return self._bucket.index_of_format_1()

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        return self._bucket.swap_format_1(index, expected)

    def close(self) -> None:
        self._bucket.close()


class ObjectUnreadable(SnapshotDamaged):
    """A working store can't deliver one object. `reason` is that of the store's own error."""

    def __init__(self, message: str, *, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class ObjectErrors(WrappedBucket):
    """Raises ObjectUnreadable, not StoreUnavailable, for an object that a working store can't deliver.

    The reader can then go on with another copy, or with the other objects. Don't use this to decide what to
    delete: the object may be intact, and only this process may lack its key.
    """

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        try:
            return self._bucket.read(name, offset, size)
        except StoreUnavailable as error:
            if error.reason not in _OBJECT_FAILURES or self._bucket.load(RECORD) is None:
                raise
        try:  # The store works now, but it may have failed as a whole a moment ago.
            return self._bucket.read(name, offset, size)
        except StoreUnavailable as error:
            if error.reason not in _OBJECT_FAILURES:
                raise
            raise ObjectUnreadable(f"{name} can't be read: {error}", reason=error.reason) from error


class LazyBucket(WrappedBucket):
    """Opens its bucket on first use. That may import a library, which must not block the event loop."""

    def __init__(self, url: str, open_bucket: Callable[[], Bucket]) -> None:
        self._url = url
        self._open = open_bucket
        self._opened: Bucket | None = None
        self._lock = threading.Lock()

    @property
    def _bucket(self) -> Bucket:
        with self._lock:
            if self._opened is None:
                try:
                    self._opened = self._open()
                except ConfigError as error:
                    raise StoreUnavailable(str(error), reason="no_store") from error
            return self._opened

    @property
    def url(self) -> str:
        return self._url

    def close(self) -> None:
        if self._opened is not None:
            self._opened.close()
