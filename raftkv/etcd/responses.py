"""Responses that a method encodes itself, without building message objects."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

from raftkv.etcd.conversions import header
from raftkv.etcd.encoding import varint
from raftkv.service.kv_service import KVService

MESSAGE: Final = "application/x-protobuf"


@dataclass(frozen=True, slots=True)
class LargeMessage:
    """One message that is encoded while it is sent. `held_bytes` is the memory that it pins meanwhile."""

    size_bytes: int
    chunks: AsyncIterator[bytes]
    held_bytes: int = 0


# The header without its revision, and the leadership that it was encoded for.
_encoded_ids: list[tuple[object, bytes]] = [(None, b"")]


def header_field(service: KVService, revision: int) -> bytes:
    """Returns `conversions.header`, encoded as the first field of any response. Only the revision changes
    often, so it is appended to the other fields: protobuf allows any order."""
    consensus = service.consensus
    leadership, ids = _encoded_ids[0]
    if leadership is not consensus.leadership:
        ids = header(service, 0).SerializeToString()
        _encoded_ids[0] = consensus.leadership, ids
    number = varint(revision)
    # The header's tag and length, its other fields, and the revision's tag and value.
    return b"\x0a%c%b\x18%b" % (len(ids) + 1 + len(number), ids, number)
