"""Streams the state machine as etcd's snapshot file, whose format `snapshot_file.py` describes.

The file begins with its size and the place of its root, which are known only once all pages are laid out. But
it may be too large to build in memory, and its values may be in the store. So there are two passes: `prepare`
lays the file out from the sizes alone, and `chunks` then streams the same layout with the contents.
"""

from __future__ import annotations

import hashlib
import math
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from itertools import compress
from typing import Final

from raftkv.errors import ValueNotInline
from raftkv.etcd import bbolt, stored_auth
from raftkv.etcd.conversions import signed
from raftkv.etcd.encoding import message_sizes, messages
from raftkv.etcd.messages_pb2 import KeyValue, StoredLease
from raftkv.etcd.revision_order import POSITION, Batch, deal, positions, sorted_batches
from raftkv.etcd.snapshot_file import ACCESS_BUCKET, COMPACTION_KEYS, LEVEL_KEY, TOMBSTONE, token_records
from raftkv.kv import record
from raftkv.kv.collector import release
from raftkv.kv.history.changes import is_gone
from raftkv.kv.image import PAGE_RECORDS
from raftkv.kv.leases import LeaseTable
from raftkv.kv.machine import Machine
from raftkv.kv.table import Table
from raftkv.kv.tokens import TokenTable
from raftkv.levels import FIRST_LEVEL
from raftkv.values.resolver import Resolver, blank, stream_deadline
from raftkv.wire.parsing import quoted

CHUNK_BYTES: Final = 128 << 10
_ANY_POSITION: Final = bytes(POSITION.size)  # All have the same size, and the layout needs no more.
# etcd expects these to exist, and `etcdutl snapshot restore` fills them.
_EMPTY_BUCKETS: Final = (b"alarm", b"cluster", b"members", b"members_removed")


class SnapshotWriter:
    """Writes the machine as it is when this object is created. It shares the records, and copies no value.

    Exhaust `prepare`, then send what `chunks` yields, and call `close` in any case. Both generators do little
    work in each step, so that they can run on the event loop while writes go on. `prepare` raises
    ValueNotInline for a large value.

    `tokens_required` means that the node runs with `--auth tokens`. `level` is the protocol level.
    """

    def __init__(self, machine: Machine, *, tokens_required: bool = False, level: int = FIRST_LEVEL) -> None:
        self.revision = max(machine.revision, 1)
        # What `prepare` reads. Later writes to the machine change none of it.
        self._items = Table()
        self._items.copy_from(machine.items)
        self._lease_view = machine.leases.leases.view()
        history = machine.history
        self._last_changes = history.after(self.revision - 1) if history.has(self.revision - 1) else iter(())
        # What `prepare` fills, and `chunks` sends.
        self._batches: deque[Batch] = deque()  # the keys that are yet to be sent, by revision
        self._put_count = 0  # of the keys that the last revision wrote
        self._leases = LeaseTable()
        self._deleted: list[bytes] = []  # the keys that the last revision deleted
        self._small_buckets = _small_buckets(
            machine.tokens, self.revision, level, tokens_required=tokens_required
        )
        self._dry_run = bbolt.Writer()  # the layout

    @property
    def database_bytes(self) -> int:
        """The size of the file without its hash."""
        return self._dry_run.size_bytes

    def prepare(self) -> Iterator[None]:
        """Sorts the keys by revision, as etcd stores them, and computes the layout. Yields between steps."""
        piles = yield from deal(self._items)
        self._items = Table()  # The piles have all items now, so the copy can be freed.
        while not self._lease_view.is_over:
            self._leases.leases.extend(*self._lease_view.read(PAGE_RECORDS))
            yield
        for segment in self._last_changes:
            self._deleted += compress(segment.keys, map(is_gone, segment.news))
            yield
        while piles:
            for batch in sorted_batches(piles.popleft()):
                self._lay_out(batch)
                yield
        for _ in self._pages_after_keys(self._dry_run):
            yield

    async def chunks(self, resolver: Resolver) -> AsyncIterator[bytes]:
        """Yields the file, once. The last chunk is the hash."""
        digest, chunk = hashlib.sha256(), bytearray()
        async for pages in self._pages(resolver):
            chunk += pages
            digest.update(pages)
            while len(chunk) > CHUNK_BYTES:
                yield bytes(chunk[:CHUNK_BYTES])
                del chunk[:CHUNK_BYTES]
        yield bytes(chunk)
        yield digest.digest()

    def close(self) -> None:
        """Frees whatever has not been sent."""
        self._items = Table()
        self._lease_view.close()
        unsent = list(self._batches)
        self._batches.clear()
        release(unsent, sum(len(batch.keys) for batch in unsent))

    def _lay_out(self, batch: Batch) -> None:
        """Reserves the pages of the next batch, and keeps it for the second pass."""
        self._batches.append(batch)
        self._put_count += len(batch.revisions) - bisect_left(batch.revisions, self.revision)
        records = _measurable(batch) if batch.has_references else batch.records
        self._dry_run.skip([_ANY_POSITION] * len(records), message_sizes(batch.keys, records))

    async def _pages(self, resolver: Resolver) -> AsyncIterator[bytes]:
        yield self._dry_run.head()
        writer = bbolt.Writer()
        while self._batches:  # Releasing millions of keys at the end would block the loop.
            batch = self._batches.popleft()
            records: Sequence[record.Record] = batch.records
            if batch.has_references:
                records = await resolver.records(list(records), stream_deadline(), keep=False)
            yield writer.add(positions(batch), messages(batch.keys, records))
        for pages in self._pages_after_keys(writer):
            yield pages

    def _pages_after_keys(self, writer: bbolt.Writer) -> Iterator[bytes]:
        """Yields the pages that follow those of the existing keys."""
        yield from writer.bucket(b"key", self._tombstones())
        yield from writer.bucket(b"lease", self._lease_bucket())
        for name, pairs in self._small_buckets.items():
            yield from writer.bucket(name, pairs)
        yield from writer.finish()

    def _tombstones(self) -> Iterator[bbolt.Pair]:
        """Yields the deletions of the last revision, numbered after its puts. As in etcd they stay in the
        file, because `etcdutl` reports the revision of the last entry as that of the snapshot."""
        for sub, key in enumerate(self._deleted, self._put_count):
            yield POSITION.pack(self.revision, b"_", sub) + TOMBSTONE, KeyValue(key=key).SerializeToString()

    def _lease_bucket(self) -> Iterator[bbolt.Pair]:
        for lease in self._leases:
            message = StoredLease(ID=signed(lease.id), TTL=math.ceil(lease.ttl_ms / 1000))
            yield lease.id.to_bytes(8, "big"), message.SerializeToString()


def _small_buckets(
    tokens: TokenTable, revision: int, level: int, *, tokens_required: bool
) -> dict[bytes, Iterable[bbolt.Pair]]:
    """Returns all buckets except those of the keys and the leases."""
    compaction = POSITION.pack(revision, b"_", 0)
    meta = dict.fromkeys(COMPACTION_KEYS, compaction) | {LEVEL_KEY: b"%d" % level}
    return {
        **dict.fromkeys(_EMPTY_BUCKETS, ()),
        **stored_auth.buckets(tokens, protected=tokens_required or tokens.enabled),
        ACCESS_BUCKET: token_records(tokens),
        b"meta": sorted(meta.items()),
    }


def _measurable(batch: Batch) -> list[record.Record]:
    """Returns the records with zeros in place of cold values. Raises ValueNotInline for a large one."""
    records = list(map(blank, batch.records))
    for key, data in zip(batch.keys, records, strict=True):
        if record.is_reference(data):
            raise ValueNotInline(
                f"raftkv: the value of key {quoted(key)} has {record.value_length(data)} bytes, which is too "
                "large for an etcd snapshot; delete the key, or use `raftkv snapshot create`"
            )
    return records
