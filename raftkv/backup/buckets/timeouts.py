"""The two rules for a request that a store does not answer in time.

**A large transfer gets more time.** `AdaptiveTimeout` stretches a backend's timeout with the size of a
request, and with the rate that earlier ones have reached. So a slow link makes a store slower, and does not
stop it.

**A request that fails while the store answers others concerns its object.** Ceph never returns an error for
an object of which it has no good copy. Requests for it block, and everything else is served. `ObjectErrors`
tells that from an outage, so that the caller can continue with another copy, or with the other objects.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Final, TypeVar

from raftkv.backup.buckets.bucket import CONCURRENCY, RECORD, Bucket, Register, WrappedBucket
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable

T = TypeVar("T")

SLOWEST_BYTES_PER_S: Final = 125_000  # 1 Mbit/s. A link is assumed to be this slow until it is measured.
MEASURED_BYTES_MIN: Final = 128 << 10  # The time of a smaller transfer is mostly latency.
# The multipliers for a timeout. There are only a few, because each one needs a connection of its own.
FACTORS: Final = (1, 3, 9, 27, 81)

BLOCKED: Final = "blocked"  # the reason of an ObjectUnreadable whose requests get no response
# After an object is found blocked, requests for it fail immediately for this long. Removals are retried less
# often, because they are not urgent and each timeout would delay the backups.
BLOCKED_READ_S: Final = 30.0
BLOCKED_REMOVAL_S: Final = 3_600.0
# These failures can concern a single object: a bad sector, its permissions, or a flipped bit in its header.
_OBJECT_FAILURES: Final = frozenset({"io", "refused", "no_key", "other_key", "newer_format"})


def slowest_transfer_s(size: int) -> float:
    """Returns what a caller that waits for a bucket must add to its own timeout, for `size` bytes."""
    return size / SLOWEST_BYTES_PER_S


class AdaptiveTimeout:
    """Measures the transfers to one store, whose small requests time out after `timeout_s`.

    Threads share it. Each update stores one number, and it does no harm if one is lost."""

    def __init__(self, timeout_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._timeout_s = timeout_s
        self._clock = clock
        self._seconds_per_byte = slowest_transfer_s(1)

    @contextmanager
    def transfer(self, size: int) -> Iterator[int]:
        """Surrounds one request, and yields the factor by which to multiply its timeouts."""
        if size < MEASURED_BYTES_MIN:
            yield 1
            return
        needed_s = CONCURRENCY * size * self._seconds_per_byte  # Concurrent requests may share the link.
        factor = next((each for each in FACTORS if each * self._timeout_s >= needed_s), FACTORS[-1])
        began = self._clock()
        try:
            yield factor
        except StoreUnavailable as error:
            if error.reason == "timed_out":  # Lower the estimated rate, so a retry gets a higher factor.
                self._seconds_per_byte = 2 * factor * self._timeout_s / (CONCURRENCY * size)
            raise
        self._seconds_per_byte = (self._clock() - began) / size


class ListingWatch:
    """Lets the code that monitors a job see that the job is in a `long_listing`, during which it reports no
    progress but is not hung. `on_progress` is called when a listing begins and when it ends.
    """

    def __init__(self, on_progress: Callable[[], None]) -> None:
        self._on_progress = on_progress
        self.is_listing = False

    def run(self, job: Callable[[], T]) -> T:
        token = _watch.set(self)
        try:
            return job()
        finally:
            _watch.reset(token)

    def note(self, *, is_listing: bool) -> None:
        self._on_progress()
        self.is_listing = is_listing


# The watch of the job that runs in this thread. It can't be a field of the bucket, which several jobs share.
_watch: Final[ContextVar[ListingWatch]] = ContextVar("listing_watch")


@contextmanager
def long_listing() -> Iterator[None]:
    """Surrounds a listing that can't report its progress, but fails by itself if a request times out."""
    watch = _watch.get(ListingWatch(lambda: None))
    watch.note(is_listing=True)
    try:
        yield
    finally:
        watch.note(is_listing=False)


class ObjectUnreadable(SnapshotDamaged):
    """A working store can't deliver one object. `reason` is `BLOCKED`, or that of the store's own error."""

    def __init__(self, message: str, *, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class ObjectErrors(WrappedBucket):
    """Raises ObjectUnreadable, not StoreUnavailable, for an object that a working store can't deliver.

    Don't use this to decide what to delete: the object may be intact, and only this process may lack its key.

    Threads share it. Each of their steps is a single operation on a dict or a field.
    """

    def __init__(self, bucket: Bucket, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(bucket)
        self._clock = clock
        self._blocked_at: dict[str, float] = {}  # by name, when the object was last found blocked
        self.overdue = ""  # the name of an object that has timed out before, while it is being tried again

    @classmethod
    def of(cls, bucket: Bucket) -> ObjectErrors:
        """Wraps the bucket, unless it is wrapped already: that wrapper knows which objects block."""
        return bucket if isinstance(bucket, ObjectErrors) else cls(bucket)

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        read = partial(self._request, name, partial(self._bucket.read, name, offset, size), BLOCKED_READ_S)
        try:
            return read()
        except StoreUnavailable as error:
            if error.reason not in _OBJECT_FAILURES or not self._responds():
                raise
        try:  # The store works now, but it may have failed as a whole a moment ago.
            return read()
        except StoreUnavailable as error:
            if error.reason not in _OBJECT_FAILURES:
                raise
            raise ObjectUnreadable(f"{name} can't be read: {error}", reason=error.reason) from error

    def has(self, name: str) -> bool:
        """Whether the object's first byte can be read. Unlike a listing, this never misses one."""
        with suppress(SnapshotMissing, SnapshotDamaged):
            return bool(self.read(name, 0, 1))
        return False

    def listing(self, prefix: str) -> list[str]:
        """Like `names`, but returns [] if the listing times out while the store is otherwise working. Ceph
        lists one placement group after another, so a single inactive one blocks every listing.
        """
        try:
            return self._bucket.names(prefix)
        except StoreUnavailable as error:
            if not self._concerns_object(error):
                raise
        return []

    def rewrite(self, name: str, data: bytes) -> None:
        """Replaces a damaged object. Raises ObjectUnreadable if it blocks writes too, as in Ceph."""
        self.overdue = name if name in self._blocked_at else ""
        try:
            self._bucket.write([(name, data)])
        except StoreUnavailable as error:
            if error.reason == "timed_out" and name in self._blocked_at:
                raise self._blocks(name) from error
            raise
        finally:
            self.overdue = ""
        self._blocked_at.pop(name, None)

    def remove(self, names: Iterable[str]) -> None:
        """If an object blocks, the others are removed before ObjectUnreadable is raised."""
        names = list(names)
        if not any(name in self._blocked_at for name in names):
            try:
                self._bucket.remove(names)
                return
            except StoreUnavailable as error:
                if not self._concerns_object(error):
                    raise
        failure = None
        for name in names:
            try:
                self._request(name, partial(self._bucket.remove, [name]), BLOCKED_REMOVAL_S)
            except ObjectUnreadable as error:
                failure = error
        if failure is not None:
            raise failure

    def _request(self, name: str, request: Callable[[], T], known_s: float) -> T:
        """Raises ObjectUnreadable if the object blocks, or was found to within the last `known_s`."""
        blocked_at = self._blocked_at.get(name)
        if blocked_at is None:
            try:
                return request()
            except StoreUnavailable as error:
                if not self._concerns_object(error):
                    raise
        elif self._clock() < blocked_at + known_s:
            raise self._blocks(name)
        self._probe_object(name)
        return request()

    def _probe_object(self, name: str) -> None:
        """Asks for a single byte, which even a slow link delivers. Two timeouts in a row also outlast the
        time that Ceph takes to replace an OSD that has stopped responding."""
        self.overdue = name
        try:
            with suppress(SnapshotMissing, SnapshotDamaged):
                self._bucket.read(name, 0, 1)
        except StoreUnavailable as error:
            if not self._concerns_object(error):
                raise
            self._blocked_at[name] = self._clock()
            raise self._blocks(name) from error
        finally:
            self.overdue = ""
        self._blocked_at.pop(name, None)

    def _concerns_object(self, error: StoreUnavailable) -> bool:
        return error.reason == "timed_out" and self._responds()

    def _responds(self) -> bool:
        """Raises StoreUnavailable in an outage. Without its identity record, the store may not be mounted."""
        return self._bucket.load(RECORD) is not None

    def _blocks(self, name: str) -> ObjectUnreadable:
        return ObjectUnreadable(describe_blocked(name, self.url), reason=BLOCKED)


class BlockedRegisters(ObjectErrors):
    """Also treats a register whose requests hang as empty, for a restore that can do without it."""

    def load(self, name: str) -> Register | None:
        try:
            return self._request(name, partial(self._bucket.load, name), math.inf)
        except ObjectUnreadable:
            return Register(version="", data=b"")


class ExceptDenials(ObjectErrors):
    """Wraps an `ObjectErrors`, and raises StoreUnavailable for an object that this user may not read."""

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        try:
            return self._bucket.read(name, offset, size)
        except ObjectUnreadable as error:
            if is_permission_denied(error):
                raise StoreUnavailable(str(error), reason=error.reason) from error
            raise


def is_permission_denied(error: BaseException | None) -> bool:
    return isinstance(error, ObjectUnreadable) and error.reason == "refused"


def describe_blocked(name: str, url: str) -> str:
    return f"requests for {name} get no response, while {url} serves other objects"
