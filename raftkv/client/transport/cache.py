"""The client-side read cache. PURE.

Only linearizable reads are cached. Such a read reflects every write that was acknowledged before the request
was sent, so a value's age counts from the request, not from the response. The age of a stale read's result is
unknown, so it is not cached.

A client always sees its own writes. From the start of a write, whatever its outcome, values read earlier are
not served, and reads that began before it ended are not cached.

The cache never shows half of a transaction. Once a read has returned something that was written at revision
R, a cached value is used only if it is known to have been current at R or later. Otherwise a node confirms it
first. A missing key doesn't say when it was deleted, so it counts as written at the *store revision*, the
cluster's revision when the node responded, unless it was also missing at the previous read.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import msgspec

from raftkv.client.responses import Value

ENTRY_BYTES = 400  # the estimated overhead of an entry, excluding its key and value
CHARACTER_BYTES_MAX = 4  # Python stores a character in at most this many bytes.


class _CacheEntry(msgspec.Struct):
    value: Value | None  # None: the key was missing
    current_at: float  # When the value was last known to be current, by the cache's clock.
    current_revision: int  # a store revision at which the key had this value


class PendingRead(msgspec.Struct, eq=False):
    """A linearizable read in flight. `known` is the cached value to revalidate."""

    key: str
    sent_at: float
    known: Value | None
    cluster: str = ""  # the ID of the cluster that `known` came from, if it has named itself
    invalidated: bool = False  # a write of this client has overlapped it, so its result is not cached


class Cache:
    """An LRU cache that uses at most about `bytes_max` of memory."""

    def __init__(self, bytes_max: int, clock: Callable[[], float]) -> None:
        self._bytes_max = bytes_max
        self._clock = clock
        self._entries: OrderedDict[str, _CacheEntry] = OrderedDict()
        self._bytes = 0
        self._revision_seen = 0  # the newest revision that a read has returned
        self._cluster = ""
        self._reads: set[PendingRead] = set()
        self._writing: Counter[str | None] = Counter()  # the writes in flight by key; None stands for any key

    def __len__(self) -> int:
        return len(self._entries)

    def fresh_value(self, key: str, *, age_ms_max: float, min_revision: int | None) -> Value | None:
        """Returns the cached value if it is at most `age_ms_max` old. Its `age_ms` bounds its age."""
        entry = self._entries.get(key)
        if entry is None or entry.value is None or self._has_write_in_flight(key):
            return None
        if entry.current_revision < self._revision_seen:
            return None
        age_ms = (self._clock() - entry.current_at) * 1000
        # A value written at or after `min_revision` also reflects that revision.
        if age_ms > age_ms_max or (min_revision is not None and entry.value.revision < min_revision):
            return None
        self._entries.move_to_end(key)
        return replace(entry.value, age_ms=age_ms)

    @contextmanager
    def reading(self, key: str) -> Iterator[PendingRead]:
        """Wraps a linearizable read. Call `keep` or `absent` with the result."""
        entry = self._entries.get(key)
        read = PendingRead(key, self._clock(), None if entry is None else entry.value, self._cluster)
        self._reads.add(read)
        try:
            yield read
        finally:
            self._reads.discard(read)

    def note_cluster(self, read: PendingRead, cluster: str) -> None:
        """Records which cluster has responded. If it is another one, the same revisions stand for other
        values there, so everything is forgotten, including `read.known`."""
        if self._cluster not in ("", cluster):
            self._invalidate(None)
            self._revision_seen = 0
        if read.cluster not in ("", cluster):
            read.known = None
        self._cluster = cluster

    def keep(self, read: PendingRead, value: Value, store_revision: int = 0) -> None:
        """Records that the key had this value at `store_revision`, no earlier than the read was sent.

        A `store_revision` of 0 means that the node did not report one.
        """
        self._revision_seen = max(self._revision_seen, value.revision)
        self._store(read, _CacheEntry(value, read.sent_at, max(store_revision, value.revision)))

    def absent(self, read: PendingRead, store_revision: int) -> None:
        """Records that the key did not exist at `store_revision`."""
        entry = self._entries.get(read.key)
        was_missing = entry is not None and entry.value is None
        if not was_missing:  # It may have been deleted as late as `store_revision`.
            self._revision_seen = max(self._revision_seen, store_revision)
        self._drop(read.key)
        self._store(read, _CacheEntry(value=None, current_at=read.sent_at, current_revision=store_revision))

    @contextmanager
    def writing(self, key: str | None) -> Iterator[None]:
        """Wraps a write of the key. None stands for any key."""
        self._invalidate(key)
        self._writing[key] += 1
        try:
            yield
        finally:
            self._writing[key] -= 1
            if not self._writing[key]:
                del self._writing[key]
            self._invalidate(key)

    def _store(self, read: PendingRead, entry: _CacheEntry) -> None:
        if read.invalidated or self._has_write_in_flight(read.key):
            return
        cached = self._entries.get(read.key)
        if cached is not None and cached.current_at > read.sent_at:
            return  # A later read has overtaken this one.
        self._drop(read.key)
        if _size(read.key, entry.value) > self._bytes_max:
            return  # It would evict everything else, and then itself.
        self._entries[read.key] = entry
        self._bytes += _size(read.key, entry.value)
        while self._bytes > self._bytes_max:
            self._drop(next(iter(self._entries)))

    def _has_write_in_flight(self, key: str) -> bool:
        return bool(self._writing) and (key in self._writing or None in self._writing)

    def _invalidate(self, key: str | None) -> None:
        for read in self._reads:
            if key is None or read.key == key:
                read.invalidated = True
        if key is not None:
            self._drop(key)
        else:
            self._entries.clear()
            self._bytes = 0

    def _drop(self, key: str) -> None:
        entry = self._entries.pop(key, None)
        if entry is not None:
            self._bytes -= _size(key, entry.value)


def _size(key: str, value: Value | None) -> int:
    value_bytes = 0 if value is None else len(value.value) + len(value.content_type)
    return ENTRY_BYTES + CHARACTER_BYTES_MAX * len(key) + value_bytes
