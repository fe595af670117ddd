"""The storage interface of a backup store, implemented by `directory.py`, `rados.py` and `s3.py`.

A bucket maps names to bytes. An *object* is normally written once, though a repair or a change of keys may
replace it. A *register* changes only by compare-and-swap, so writers can't undo each other's work, and a
delayed write is rejected. The wrappers below each add one behaviour to a bucket, as `encrypted.py` does.

After StoreUnavailable with the reason "timed_out", a write may have happened, or may still happen. Every
write is safe to repeat. Two conditional writes of the same bytes may both report success, so a writer that
needs to be the only one includes its own id.
"""

from __future__ import annotations

import hashlib
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final, Protocol, TypeVar

from raftkv.errors import ConfigError, SnapshotMissing, StoreUnavailable
from raftkv.system.threads import DaemonExecutor

RECORD: Final = "store"  # The name of the register that holds a store's identity.
# Each retry means that another process changed the same register within milliseconds, which is rare.
CHANGES_MAX: Final = 20
CONCURRENCY: Final = 4  # requests in flight per `write`, which thus holds about 5 objects of 8 MiB
_CHECKSUM_BYTES: Final = 32

T = TypeVar("T")

# A long job calls this before each transfer, so that its caller sees progress and can abort it by raising.
Step = Callable[[], None]


@dataclass(frozen=True, slots=True)
class Register:
    """A register's content, and the version to pass to `swap`."""

    version: str
    data: bytes


class Bucket(Protocol):
    """A flat namespace of objects and registers. `load` returns None for a name that doesn't exist.

    Every method blocks, and raises StoreUnavailable if the backend does not respond. A hung backend may
    block a call forever, so use daemon threads.
    """

    @property
    def url(self) -> str:
        """The URL for messages and status. It contains no secrets."""

    def prepare(self) -> None:
        """Creates the storage location if it is missing. It does no harm to an existing store."""

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        """Writes the objects, overwriting any that exist, and returns once they are durable. Writes may run
        concurrently. The iterable is consumed lazily, to bound memory.
        """

    def create(self, name: str, data: bytes) -> None:
        """Durably creates an object. Raises FileExistsError if the name is taken."""

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        """Returns up to `size` bytes from `offset` on, or all the rest if `size` is None. Raises
        SnapshotMissing, or SnapshotDamaged if an encrypted object was altered."""

    def remove(self, names: Iterable[str]) -> None:
        """Ignores names that don't exist."""

    def names(self, prefix: str) -> list[str]:
        """Lists objects and registers in sorted order. Some backends silently omit names, so a missing name
        proves nothing.
        """

    def load(self, name: str) -> Register | None: ...

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        """Atomically and durably replaces a register if it still has `version` (None: if it doesn't exist).

        Returns the new version, or None on a mismatch. `load` and `swap` also work on objects, which
        `EncryptedBucket.rekey` relies on.
        """

    def index_of_format_1(self) -> Mapping[str, bytes]:
        """Returns the index of backups in format 1 (`older/`), which has no registers. It is empty if the
        store has none. Raises SnapshotDamaged.
        """

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        """Replaces that index, atomically and durably, if it still equals `expected`. Returns False if it
        does not, and always for a kind of store that the first release cannot use."""

    def close(self) -> None: ...


def version_of(data: bytes) -> str:
    """Derives a version from the content, for backends that have no versions of their own."""
    return hashlib.sha256(data).hexdigest()[:32]


def is_full(error: BaseException | None) -> bool:
    return isinstance(error, StoreUnavailable) and error.reason == "full"


@contextmanager
def unless_full() -> Iterator[None]:
    """Skips the rest of the block if the store has no space for it."""
    try:
        yield
    except StoreUnavailable as error:
        if not is_full(error):
            raise


def run_concurrently(jobs: Iterable[Callable[[], T]]) -> list[T]:
    """Runs the jobs with bounded concurrency. After a failure, waits for those that have started."""
    results: list[T] = []
    in_flight: deque[Future[T]] = deque()
    with DaemonExecutor(CONCURRENCY, "raftkv-store") as pool:
        for job in jobs:
            if len(in_flight) == CONCURRENCY:
                results.append(in_flight.popleft().result())
            in_flight.append(pool.submit(job))
        return results + [future.result() for future in in_flight]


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


def layers_of(bucket: Bucket) -> Iterator[Bucket]:
    """Yields a bucket and those that it wraps. It opens no `LazyBucket`, and so never blocks."""
    yield bucket
    if isinstance(bucket, WrappedBucket):
        inner = bucket._opened if isinstance(bucket, LazyBucket) else bucket._wrapped
        if inner is not None:
            yield from layers_of(inner)


class KnownCatalogues(WrappedBucket):
    """Caches each cluster's catalogue, which the leader would otherwise download for every periodic check.

    Encrypted or not, a register ends with a checksum of its content. If the stored register ends with the
    same checksum as the cached one, it has not changed. Threads share the cache without a lock, because each
    access is a single operation on a dict.
    """

    def __init__(self, bucket: Bucket) -> None:
        super().__init__(bucket)
        self._known: dict[str, Register] = {}

    def load(self, name: str) -> Register | None:
        if (known := self._known.get(name)) is not None:
            end = known.data[-_CHECKSUM_BYTES:]
            with suppress(SnapshotMissing):  # One more byte shows whether the register has grown.
                if self._bucket.read(name, len(known.data) - len(end), len(end) + 1) == end:
                    return known
        register = self._bucket.load(name)
        if register is not None and name.endswith(".catalogue"):
            self._known[name] = register
        return register

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        self._known.pop(name, None)  # If it is corrupt, the swap fails, and the next load must see why.
        return self._bucket.swap(name, data, version)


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
