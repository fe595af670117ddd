"""The format of the file that `etcdctl snapshot save` writes, and how it is loaded into a state machine.

The file is a bbolt database, followed by its SHA-256. These buckets matter:

    key    revision u64 | "_" | sub-revision u64 | "t" if it is a deletion  ->  KeyValue      big endian
    lease  id u64 big endian  ->  StoredLease
    meta   the revision of the last compaction, in the format of a key above
           "raftkvLevel"  ->  the cluster's protocol level in decimal; etcd ignores it
    raftkvAccess   raftkv's tokens, users and roles, as `kv/tokens.py` stores them; etcd ignores it
    auth, authUsers, authRoles   the users and roles again, for etcd: see `stored_auth.py`

A file from raftkv is compacted at its revision: it has the current version of each key, and no history.
Content types and idempotency keys have no place in it. `snapshot_writer.py` writes it.
"""

from __future__ import annotations

import hashlib
import mmap
import struct
from collections.abc import Container
from dataclasses import dataclass
from typing import Final

from google.protobuf.message import DecodeError

from raftkv.etcd import bbolt, stored_auth
from raftkv.etcd.conversions import unsigned
from raftkv.etcd.messages_pb2 import KeyValue, StoredLease
from raftkv.etcd.revision_order import POSITION
from raftkv.kv import record
from raftkv.kv.history.bounds import Window
from raftkv.kv.image import MachineState, Page, Section
from raftkv.kv.machine import Machine
from raftkv.kv.state_hash import HASH_BYTES
from raftkv.kv.tokens import RECORDS_MAX, TokenTable
from raftkv.levels import FIRST_LEVEL, WITH_LOGGED_LEASES
from raftkv.model import DEFAULT_CONTENT_TYPE

SOURCE: Final = "etcd"  # stands in for the old cluster's id in a restored state
# A backup whose log begins at entry 2 is taken to begin with an empty state, so this must be higher than 1.
_RESTORED_INDEX: Final = 2
_DIGEST_BYTES: Final = 32
_SECTOR_BYTES: Final = 512  # divides every page size
TOMBSTONE: Final = b"t"
ACCESS_BUCKET: Final = b"raftkvAccess"
LEVEL_KEY: Final = b"raftkvLevel"
COMPACTION_KEYS: Final = (b"finishedCompactRev", b"scheduledCompactRev")


@dataclass(frozen=True, slots=True)
class Loaded:
    """The state in a file, and what else the file says about its cluster."""

    machine: Machine
    verified: bool  # False for a database without a hash, such as a copy of `member/snap/db`
    had_auth: bool  # whether authentication was enabled
    level: int | None  # of the raftkv cluster that saved the file, 1 if unknown, or None if etcd saved it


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
        raise ValueError(f"it holds a damaged record: {error}") from error
    return Loaded(
        machine, verified=trailer_bytes > 0, had_auth=stored_auth.is_enabled(database), level=_level(database)
    )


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
    """Returns the pages of tokens. In a file from etcd its own users count, because any tokens that are left
    over from raftkv may have been revoked long ago."""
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
    # The first leader sets its own window. It sees from `SOURCE` that the state was restored.
    machine.keep_history(Window(changes=0, bytes=0, age_ms=0), time_ms=0)
    machine.open_history.adopt(SOURCE, revision, point=0)
    # At a lower level the keys of a lease are limited, while etcd's may have any number.
    machine.open_history.set_level(WITH_LOGGED_LEASES, leases_since_ms=0)
    return machine


def _revision_of(position: bytes) -> int:
    revision: int
    revision, _separator, _sub = POSITION.unpack_from(position)
    return revision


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
            revision = max(revision, item.mod_revision)  # No item may be newer than the history's floor.
            revisions = item.create_revision, item.mod_revision, item.version
            records[item.key] = record.pack(*revisions, DEFAULT_CONTENT_TYPE, item.value, lease)
    return records, revision
