"""The parts of etcd's responses: headers, items and IDs."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from functools import lru_cache

from google.protobuf.message import Message

from raftkv.api.etcd.errors import FUTURE_REVISION, EtcdError
from raftkv.api.etcd.messages_pb2 import KeyValue, ResponseHeader
from raftkv.api.wire.parsing import quoted
from raftkv.errors import Compacted, ValueNotInline
from raftkv.kv.machine import Machine
from raftkv.model import Item
from raftkv.service.kv_service import KVService

Placeholders = tuple[tuple[str, str], ...]  # pairs of a member's name and that of its former placeholder


def header(service: KVService, revision: int | None = None) -> ResponseHeader:
    """Returns the header for `revision`, by default the store's. It is cached, so don't modify it."""
    if revision is None:
        revision = service.machine.revision
    leadership = service.leadership
    return _header(leadership.cluster, service.name, leadership.placeholders, revision, leadership.term)


@lru_cache(maxsize=16)
def _header(cluster: str, name: str, placeholders: Placeholders, revision: int, term: int) -> ResponseHeader:
    return ResponseHeader(
        cluster_id=_hashed_id(cluster),
        member_id=_member_id(cluster, name, placeholders),
        revision=revision,
        raft_term=term,
    )


def member_id(service: KVService, name: str) -> int:
    return _member_id(service.leadership.cluster, name, service.leadership.placeholders)


@lru_cache
def _member_id(cluster: str, name: str, placeholders: Placeholders) -> int:
    """Derives a member's ID. The etcd API adds a member by its address, and must return the ID before the
    member's name is known. Such a member first gets a placeholder name, and its ID is derived from the
    placeholder even after it has a real name."""
    return _hashed_id(f"{cluster}/{dict(placeholders).get(name, name)}")


def _hashed_id(text: str) -> int:
    """Hashes a name to a cluster or member ID. It has 63 bits, since some clients lack unsigned integers."""
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big") >> 1


def inline_value(item: Item) -> bytes:
    """Returns the item's value. Raises ValueNotInline for a large value, which etcd's API can't return."""
    if item.reference is not None:
        raise not_inline(item)
    return item.value


def not_inline(item: Item) -> ValueNotInline:
    """Returns the error for a large value. Any other offloaded value must have been fetched."""
    assert item.reference is not None
    assert item.reference.large, "the cold value was not resolved"
    return ValueNotInline(
        f"raftkv: the value of key {quoted(item.key)} has {item.size} bytes, which is too large for the etcd "
        "API; read it with GET /v1/kv/{key}. If this request was a write with prev_kv, it has been applied"
    )


def key_value(item: Item) -> KeyValue:
    """Raises ValueNotInline."""
    return KeyValue(
        key=item.key,
        value=inline_value(item),
        create_revision=item.create_revision,
        mod_revision=item.mod_revision,
        version=item.version,
        lease=signed(item.lease),
    )


def unsigned(lease: int) -> int:
    """Converts etcd's lease ID to ours. etcd reads the same 64 bits as a signed number."""
    return lease & 0xFFFF_FFFF_FFFF_FFFF


def signed(lease: int) -> int:
    """Converts our lease ID to etcd's."""
    return lease if lease < 1 << 63 else lease - (1 << 64)


def check_readable(machine: Machine, revision: int, key_range: tuple[bytes, bytes | None]) -> None:
    """Raises EtcdError for a future revision, and Compacted for an old one. 0 is the current revision."""
    if revision > machine.revision:
        raise EtcdError(FUTURE_REVISION)
    if 0 < revision < compacted_revision(machine) and not is_retained(machine, revision, key_range):
        raise Compacted(revision, oldest_revision=compacted_revision(machine))


def is_retained(machine: Machine, revision: int, key_range: tuple[bytes, bytes | None]) -> bool:
    """Whether a range can still be read below `compacted_revision`. As in etcd, nothing before a client's
    explicit compaction (`compacted_to`) can be read. After automatic compaction, a range remains readable if
    none of the dropped changes affect it."""
    history = machine.history
    return revision > history.compacted_to and history.position_for(revision, [key_range]) is not None


def compacted_revision(machine: Machine) -> int:
    """Returns what etcd calls the compacted revision, or 0 if the history is complete.

    In etcd, the changes of that revision can still be watched. Our history has only the changes after its
    floor, so the compacted revision is the one after the floor. It never exceeds the current revision, which
    can be read even if its changes did not fit into the history."""
    history = machine.history
    return 0 if history.is_whole else min(history.floor + 1, machine.revision)


def serialized(message: Message | bytes) -> bytes:
    return message if isinstance(message, bytes) else message.SerializeToString()


async def serialized_stream(
    first: Message | bytes, remaining: AsyncGenerator[Message | bytes, None]
) -> AsyncIterator[bytes]:
    async with aclosing(remaining):
        yield serialized(first)
        async for message in remaining:
            yield serialized(message)
