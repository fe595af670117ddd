"""The format of the file that `etcdctl snapshot save` writes, and how it is loaded and written.

The file is a bbolt database, followed by its SHA-256. These buckets matter:

    key    revision u64 | "_" | sub-revision u64 | "t" if it is a deletion  ->  KeyValue      big endian
    lease  id u64 big endian  ->  StoredLease
    meta   the revision of the last compaction, in the format of a key above
           "raftkvLevel"  ->  the cluster's protocol level in decimal; etcd ignores it
    raftkvAccess   raftkv's tokens, users and roles, as `kv/tokens.py` stores them; etcd ignores it
    auth, authUsers, authRoles   the users and roles again, for etcd: see `stored_auth.py`

A file from raftkv is compacted at its revision: it has the current version of each key, and no history.
Content types and idempotency keys have no place in it.
"""

from __future__ import annotations

import hashlib
import math
import mmap
import struct
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Final

from google.protobuf.message import DecodeError

from raftkv.api.etcd.conversions import signed, unsigned
from raftkv.api.etcd.encoding import message_sizes, messages
from raftkv.api.etcd.messages_pb2 import KeyValue, StoredLease
from raftkv.api.etcd.snapshot import bbolt, stored_auth
from raftkv.api.etcd.snapshot.revision_order import (
    POSITION,
    SortedItems,
    partition_by_revision,
    positions,
    sorted_batches,
)
from raftkv.api.wire.parsing import quoted
from raftkv.backup.tiered.resolver import Resolver, blank, stream_deadline
from raftkv.errors import ValueNotInline
from raftkv.kv import record
from raftkv.kv.collector import release
from raftkv.kv.history.bounds import Window
from raftkv.kv.history.changes import is_gone
from raftkv.kv.image import PAGE_RECORDS, MachineState, Page, Section
from raftkv.kv.leases import LeaseTable
from raftkv.kv.machine import Machine
from raftkv.kv.state_hash import HASH_BYTES
from raftkv.kv.table import Table
from raftkv.kv.tokens import RECORDS_MAX, TokenTable
from raftkv.levels import FIRST_LEVEL, WITH_CURRENT_RULES
from raftkv.model import DEFAULT_CONTENT_TYPE, ETCD_CLUSTER

# The log index of a state that is loaded from a file. It must be higher than 1, because a backup whose log
# begins at entry 2 is assumed to start from an empty state.
_RESTORED_INDEX: Final = 2
_DIGEST_BYTES: Final = 32
_SECTOR_BYTES: Final = 512  # divides every page size
TOMBSTONE: Final = b"t"
ACCESS_BUCKET: Final = b"raftkvAccess"
LEVEL_KEY: Final = b"raftkvLevel"
COMPACTION_KEYS: Final = (b"finishedCompactRev", b"scheduledCompactRev")

CHUNK_BYTES: Final = 128 << 10
_ANY_POSITION: Final = bytes(POSITION.size)  # a stand-in key for the layout pass, which needs only its size
# etcd expects these to exist, and `etcdutl snapshot restore` fills them.
_EMPTY_BUCKETS: Final = (b"alarm", b"cluster", b"members", b"members_removed")


@dataclass(frozen=True, slots=True)
class Loaded:
    """The state in a file, and what else the file says about its cluster."""

    machine: Machine
    verified: bool  # False for a database without a hash, such as a copy of `member/snap/db`
    # The protocol level of the raftkv cluster that saved the file, 1 if unknown, or None if etcd saved it.
    level: int | None


def load(data: bytes | mmap.mmap) -> Loaded:
    """Returns the newest state in the file. Equal files give equal state hashes. Raises ValueError."""
    database = bbolt.Reader(data)
    if b"key" not in database or b"meta" not in database:
        raise ValueError("it is a bbolt database, but not one of etcd 3")
    # The database consists of whole pages, so a remainder can only be the hash.
    trailer_bytes = len(data) % _SECTOR_BYTES
    with memoryview(data) as view:
        digest = hashlib.sha256(view[: len(data) - trailer_bytes]).digest()
    if trailer_bytes and (trailer_bytes != _DIGEST_BYTES or data[-_DIGEST_BYTES:] != digest):
        raise ValueError("it does not match the hash at its end")
    try:
        machine = _machine(database, digest[:HASH_BYTES])
    except (DecodeError, struct.error) as error:
        raise ValueError(f"it contains a damaged record: {error}") from error
    return Loaded(machine, verified=trailer_bytes > 0, level=_level(database))


class SnapshotWriter:
    """Writes the machine as it is when this object is created. It shares the records, and copies no value.

    The file begins with its size and the place of its root, which are known only once all pages are laid out.
    But it may be too large to build in memory, and its values may be in the backup store. So there are two
    passes: `prepare` lays the file out from the sizes alone, and `chunks` streams the same layout with the
    contents.

    Exhaust `prepare`, then send what `chunks` yields, and call `close` in any case. Both generators do little
    work in each step, so that they can run on the event loop while writes continue. `prepare` raises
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
        # The changes of the newest revision, if the history still has them. `_tombstones` needs its
        # deletions.
        self._last_changes = history.after(self.revision - 1) if history.has(self.revision - 1) else iter(())
        # What `prepare` fills, and `chunks` sends.
        self._batches: deque[SortedItems] = deque()  # the keys that are yet to be sent, by revision
        self._put_count = 0  # the number of keys that the last revision wrote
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
        partitions = yield from partition_by_revision(self._items)
        self._items = Table()  # The partitions have all items now, so the copy can be freed.
        while not self._lease_view.is_over:
            self._leases.leases.extend(*self._lease_view.read(PAGE_RECORDS))
            yield
        for segment in self._last_changes:
            self._deleted += compress(segment.keys, map(is_gone, segment.news))
            yield
        while partitions:
            for batch in sorted_batches(partitions.popleft()):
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
        # `release` frees the batches without blocking the event loop.
        release(unsent, sum(len(batch.keys) for batch in unsent))

    def _lay_out(self, batch: SortedItems) -> None:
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


def token_records(tokens: TokenTable) -> list[bbolt.Pair]:
    """Returns the contents of `ACCESS_BUCKET`."""
    keys, records, _ = tokens.table.read(b"", None, RECORDS_MAX)
    return list(zip(keys, records, strict=True))


def _was_saved_by_etcd(database: bbolt.Reader) -> bool:
    """Only etcd fills `members`. Its file may still have raftkv's level and tokens, because an etcd that was
    restored from a raftkv file keeps them forever."""
    return any(database.items(b"members"))


def _level(database: bbolt.Reader) -> int | None:
    if _was_saved_by_etcd(database):
        return None
    return int(dict(database.items(b"meta")).get(LEVEL_KEY, FIRST_LEVEL))


def _access_pages(database: bbolt.Reader) -> list[Page]:
    """Returns the pages of tokens. For a file that etcd saved, etcd's own users are loaded, because any
    tokens that are left over from raftkv may have been revoked long ago."""
    access = dict(database.items(ACCESS_BUCKET))
    if not access or _was_saved_by_etcd(database):
        access = dict(token_records(stored_auth.load(database)))
    return [Page(Section.TOKENS, list(access), list(access.values()))] if access else []


def _machine(database: bbolt.Reader, state_hash: bytes) -> Machine:
    """Builds a machine with the file's newest keys, its leases and its users, and with an empty history."""
    leases = (StoredLease.FromString(value) for _, value in database.items(b"lease"))
    ttls_s = {unsigned(lease.ID): lease.TTL for lease in leases if lease.ID}
    records, revision = _newest_records(database, ttls_s)
    keys = sorted(records)
    state = MachineState(_RESTORED_INDEX, revision, log_time_ms=0, sequence=0, hash=state_hash)
    items = Page(Section.ITEMS, keys, [records[key] for key in keys])
    machine = Machine.load(state, [items, *_access_pages(database)])
    for lease, ttl_s in ttls_s.items():
        machine.leases.add(lease, ttl_s * 1000, _RESTORED_INDEX, now_ms=machine.log_time_ms)
    for key in keys:
        machine.leases.move(key, before=0, after=record.lease(records[key]))
    # The first leader sets its own history retention. The state gets the placeholder cluster ID
    # `ETCD_CLUSTER`, from which that leader sees that it was restored.
    machine.keep_history(Window(changes=0, bytes=0, age_ms=0), time_ms=0)
    machine.open_history.adopt(ETCD_CLUSTER, revision, point=0)
    # The legacy rules limit the keys of a lease, and etcd does not.
    machine.open_history.raise_level(WITH_CURRENT_RULES, log_time_ms=0)
    return machine


def _revision_of(position: bytes) -> int:
    revision, _separator, _sub = POSITION.unpack_from(position)
    return int(revision)


def _newest_records(
    database: bbolt.Reader, leases: Container[int]
) -> tuple[dict[record.Key, record.Record], int]:
    """Replays etcd's history. Returns the keys that exist at its end, and the revision there.

    A key whose lease is not among `leases` is kept, without a lease."""
    records: dict[record.Key, record.Record] = {}
    revision = 1
    for name, value in database.items(b"meta"):
        if name in COMPACTION_KEYS:
            revision = max(revision, _revision_of(value))
    for position, value in database.items(b"key"):
        revision = max(revision, _revision_of(position))
        item = KeyValue.FromString(value)
        if position[POSITION.size :] == TOMBSTONE:
            records.pop(item.key, None)
        elif item.key:  # `etcdutl snapshot restore --bump-revision` leaves an empty record
            lease = unsigned(item.lease) if unsigned(item.lease) in leases else 0
            # No item may be newer than the revision at which the history begins.
            revision = max(revision, item.mod_revision)
            revisions = item.create_revision, item.mod_revision, item.version
            records[item.key] = record.pack(*revisions, DEFAULT_CONTENT_TYPE, item.value, lease)
    return records, revision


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


def _measurable(batch: SortedItems) -> list[record.Record]:
    """Returns the records with zeros in place of offloaded values. Raises ValueNotInline for a large,
    streamed value."""
    records = list(map(blank, batch.records))
    for key, data in zip(batch.keys, records, strict=True):
        if record.is_reference(data):
            raise ValueNotInline(
                f"raftkv: the value of key {quoted(key)} has {record.value_length(data)} bytes, which is "
                "too large for an etcd snapshot; delete the key, or use `raftkv backup create`"
            )
    return records
