"""Values that this client has read, so that it can answer some reads itself. PURE.

Only answers to linearizable reads are kept. Such an answer includes every write that was acknowledged before
the request was sent. So the age of a value counts from the request, not from the answer. Nobody knows the age
of a stale read's answer, so it is not kept.

A client always sees its own writes. While a write is under way, and when it has ended in any way, the values
that were read before are not used, and reads that began before are not kept.

The cache never shows half of a transaction. Once a read has returned something that was written at revision
R, a cached value is used only if it is known to have been current at R or later. Otherwise a node confirms it
first. A missing key doesn't say when it was deleted, so it counts as written at the store's revision, unless
it was also missing at the previous read.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from raftkv.client.answers import Value

ENTRY_BYTES = 400  # an entry's objects and places, estimated; a key's and a value's bytes come on top


@dataclass(slots=True)
class Entry:
    value: Value | None  # None: the key was missing
    current_at: float  # on the cache's clock
    current_revision: int  # of the store, at which the key had this value


@dataclass(slots=True, eq=False)
class Read:
    """A linearizable read under way. `known` is the value that the node is asked to confirm."""

    key: str
    sent_at: float
    known: Value | None
    void: bool = field(default=False)


class Cache:
    """Uses about `bytes_max` of memory at most. The value that was not used for longest is dropped first."""

    def __init__(self, bytes_max: int, clock: Callable[[], float]) -> None:
        self._bytes_max = bytes_max
        self._clock = clock
        self._entries: OrderedDict[str, Entry] = OrderedDict()
        self._bytes = 0
        self._revision_seen = 0  # of the newest write that a read has returned
        self._reads: set[Read] = set()
        self._writing: Counter[str | None] = Counter()  # None: any key

    def __len__(self) -> int:
        return len(self._entries)

    def young(self, key: str, *, age_ms_max: float, min_revision: int | None) -> Value | None:
        """The key's value if it is known to be younger than this. Its `age_ms` says how old it can be."""
        entry = self._entries.get(key)
        if entry is None or entry.value is None or self._is_written(key):
            return None
        if entry.current_revision < self._revision_seen:
            return None
        age_ms = (self._clock() - entry.current_at) * 1000
        # A value that was written at a later revision than asked for reflects that one too.
        if age_ms > age_ms_max or (min_revision is not None and entry.value.revision < min_revision):
            return None
        self._entries.move_to_end(key)
        return replace(entry.value, age_ms=age_ms)

    @contextmanager
    def reading(self, key: str) -> Iterator[Read]:
        """Use it around a linearizable read, and call `keep` or `absent` with the answer."""
        entry = self._entries.get(key)
        read = Read(key, self._clock(), None if entry is None else entry.value)
        self._reads.add(read)
        try:
            yield read
        finally:
            self._reads.discard(read)

    def keep(self, read: Read, value: Value, store_revision: int = 0) -> None:
        """The key had this value when the read was sent, or later, and at `store_revision`."""
        self._revision_seen = max(self._revision_seen, value.revision)
        self._store(read, Entry(value, read.sent_at, max(store_revision, value.revision)))

    def absent(self, read: Read, store_revision: int) -> None:
        """The key did not exist at `store_revision`."""
        entry = self._entries.get(read.key)
        if entry is None or entry.value is not None:
            self._revision_seen = max(self._revision_seen, store_revision)
        self._drop(read.key)
        self._store(read, Entry(None, read.sent_at, store_revision))

    @contextmanager
    def writing(self, key: str | None) -> Iterator[None]:
        """Use it around a write of the key, or of any keys (None)."""
        self._forget(key)
        self._writing[key] += 1
        try:
            yield
        finally:
            self._writing[key] -= 1
            if not self._writing[key]:
                del self._writing[key]
            self._forget(key)

    def _store(self, read: Read, entry: Entry) -> None:
        other = self._entries.get(read.key)
        if read.void or self._is_written(read.key) or (other and other.current_at > read.sent_at):
            return
        self._drop(read.key)
        self._entries[read.key] = entry
        self._bytes += _size(read.key, entry.value)
        while self._bytes > self._bytes_max:
            self._drop(next(iter(self._entries)))

    def _is_written(self, key: str) -> bool:
        return bool(self._writing) and (key in self._writing or None in self._writing)

    def _forget(self, key: str | None) -> None:
        for read in self._reads:
            if key is None or read.key == key:
                read.void = True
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
    return ENTRY_BYTES + 4 * len(key) + (0 if value is None else len(value.value) + len(value.content_type))
