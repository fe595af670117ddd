"""`Range` and `RangeStream`: decodes the request for `service/reads/scans.py`, and encodes the result.

The scan returns a selection, which only points to the stored keys and records. The selection is cut into
**parts** that take one step of the event loop to encode. Protobuf merges concatenated messages, so a response
is a summary (the header, `more` and `count`) followed by the encoded parts. A large one is sent part by part,
and is never in memory as a whole.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from itertools import chain
from typing import Final, NamedTuple

from raftkv.api.etcd.conversions import check_readable, header, key_value
from raftkv.api.etcd.encoding import LargeMessage, Piece, key_values, key_values_size, range_stream_response
from raftkv.api.etcd.errors import INVALID_SORT, NO_KEY, EtcdError
from raftkv.api.etcd.messages_pb2 import RangeRequest, RangeResponse, ResponseHeader
from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.reader import RangeView, Reader
from raftkv.api.pipeline.request import Request
from raftkv.api.wire.problems import NotImplementedHere
from raftkv.backup.tiered.resolver import blank, stream_deadline
from raftkv.kv.operations import GetRange
from raftkv.kv.operations.get import GotRange, Order
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.operations.transaction import RESPONSE_BYTES_MAX
from raftkv.kv.record import Items, Key
from raftkv.service.kv_service import LONG_BYTES
from raftkv.service.reads import scans
from raftkv.service.reads.barrier import Freshness
from raftkv.service.reads.scans import Selection
from raftkv.system.clock import Deadline

NO_END: Final = b"\0"  # the `range_end` of an unbounded range
# The first `RangeStream` message is small, as in etcd, so that the client can begin early.
FIRST_STREAMED_KEYS: Final = 10
PART_BYTES: Final = 512 << 10  # This much of a response is encoded in one step.
BUFFERED_PARTS_MAX: Final = 4  # a response with more is streamed

ORDERS: Final[dict[int, Order]] = {
    RangeRequest.KEY: "key",
    RangeRequest.VERSION: "version",
    RangeRequest.CREATE: "create_revision",
    RangeRequest.MOD: "mod_revision",
    RangeRequest.VALUE: "value",
}


def bounds(key: bytes, range_end: bytes) -> tuple[Key, Key | None]:
    """Converts etcd's range to the half-open interval `(start, end)`. An empty `range_end` means a single
    key, and a single zero byte means that the range has no end, for which `end` is None. Raises EtcdError for
    an empty key."""
    if not key:
        raise EtcdError(NO_KEY)
    if not range_end:
        return key, key + b"\0"
    return key, None if range_end == NO_END else range_end


def is_empty(key: bytes, range_end: bytes) -> bool:
    """Whether a range in etcd's notation has an end, and that end is not above its start."""
    return range_end not in (b"", NO_END) and range_end <= key


def get_range(message: RangeRequest) -> GetRange:
    """Returns the operation for a request. It asks for one key more than the request's limit, which shows
    whether more follow. A limit of 0 means no limit in etcd's request, but means "only count" in a
    `GetRange`."""
    start, end = bounds(message.key, message.range_end)
    if message.sort_target not in ORDERS or not 0 <= message.sort_order <= RangeRequest.DESCEND:
        raise EtcdError(INVALID_SORT)
    limit = message.limit + 1 if 0 < message.limit < ALL_KEYS else ALL_KEYS
    return GetRange(
        start,
        end,
        limit=0 if message.count_only else limit,
        bytes_max=RESPONSE_BYTES_MAX + 1,  # so that a response that is too large fails, and is not cut off
        order=ORDERS[message.sort_target],
        descending=message.sort_order == RangeRequest.DESCEND,
        keys_only=message.keys_only,
        create_revisions=(message.min_create_revision, message.max_create_revision),
        mod_revisions=(message.min_mod_revision, message.max_mod_revision),
    )


async def select(request: Request, keys: RangeView, message: RangeRequest) -> tuple[Selection, int]:
    """Reads the range from this node's state, and counts its keys. Raises Compacted, and EtcdError for a
    future revision."""
    revision = message.revision
    check_readable(request.service.machine, revision, (keys.start, keys.end))
    return await keys.select(get_range(message), revision if revision > 0 else None)


async def read_range(request: Request, message: RangeRequest) -> bytes | LargeMessage:
    """Returns the encoded response. A large one is encoded while it is sent, so it is never in memory."""
    summary, parts, memory_bytes = await _read(request, message)
    encoded_summary = summary.SerializeToString()
    if len(parts) <= BUFFERED_PARTS_MAX:
        return b"".join(
            chain([encoded_summary], *[await part.take_encoded(request.deadline) for part in parts])
        )
    size_bytes = len(encoded_summary)
    for part in parts:  # gRPC sends a message's length first
        await time_slices.take_next(request)
        size_bytes += part.size_bytes()
    # If the backup store is down, fail before the response begins.
    first_part = b"".join(await parts[0].take_encoded(request.deadline))

    async def chunks() -> AsyncIterator[bytes]:
        """Each chunk is a valid `RangeResponse` by itself. The JSON gateway relies on that."""
        nonlocal first_part
        with request.service.holds.reading():
            yield encoded_summary
            yield first_part
            del first_part  # or the generator would keep it until the whole response is sent
            for part in parts[1:]:
                await time_slices.take_next(request)
                request.recheck_rights()
                yield b"".join(await part.take_encoded(stream_deadline()))

    return LargeMessage(size_bytes, chunks(), memory_bytes)


async def range_stream(request: Request, message: RangeRequest) -> AsyncGenerator[bytes, None]:
    """Yields encoded `RangeStreamResponse` messages. Only the last has the header, `more` and `count`."""
    query = get_range(message)
    sorts_by_other_field = query.order != "key" and message.sort_order != RangeRequest.NONE
    if query.descending or sorts_by_other_field:
        raise NotImplementedHere("RangeStream does not support custom sort orders")
    if query.has_filters:
        raise NotImplementedHere("RangeStream does not support revision filters")
    with request.service.holds.reading():
        summary, parts, _ = await _read(request, message)
        if parts:
            parts[:1] = parts[0].split(FIRST_STREAMED_KEYS)
        deadline = request.deadline  # It applies only to the first message.
        for part in parts[:-1]:
            yield range_stream_response(b"".join(await part.take_encoded(deadline)))
            await time_slices.take_next(request)
            deadline = stream_deadline()
            request.recheck_rights()
        last = await parts[-1].take_encoded(deadline) if parts else []
    yield range_stream_response(b"".join([summary.SerializeToString(), *last]))


class _Part(NamedTuple):
    """A run of a selection's keys. Its offloaded values are fetched only while it is encoded."""

    request: Request
    selection: Selection
    rows: slice
    keys_only: bool

    def split(self, row: int) -> list[_Part]:
        """Cuts the part before this row of the selection, if it reaches that far."""
        if row >= self.rows.stop:
            return [self]
        return [
            self._replace(rows=slice(self.rows.start, row)),
            self._replace(rows=slice(row, self.rows.stop)),
        ]

    def size_bytes(self) -> int:
        """Returns the size of its encoding. Zeros stand in for offloaded values, so nothing is fetched."""
        records = self.selection.records[self.rows]
        if self._has_references:
            records = list(map(blank, records))
        return key_values_size(self.selection.keys[self.rows], records, keys_only=self.keys_only)

    async def take_encoded(self, deadline: Deadline) -> list[Piece]:
        """Encodes the rows, and releases them if the selection is long. So it works only once."""
        keys = self.selection.keys[self.rows]
        records = self.selection.records[self.rows]
        # Fetched values are cached only for a list with a single part.
        is_only_part = len(records) == len(self.selection.records)
        if len(self.selection.records) > scans.KEYS_PER_STEP:
            self.selection.release(self.rows)
        if self._has_references:
            records = await self.request.service.resolver.records(records, deadline, keep=is_only_part)
        return key_values(keys, records, keys_only=self.keys_only)

    @property
    def _has_references(self) -> bool:
        return self.selection.has_references and not self.keys_only


class _Unencoded(NamedTuple):
    summary: RangeResponse  # the response without its keys
    parts: list[_Part]
    memory_bytes: int  # The parts keep this much in memory.


async def _read(request: Request, message: RangeRequest) -> _Unencoded:
    """Authorizes the request, waits until this node is fresh enough for it, and selects its keys."""
    service, reader, query = request.service, Reader(request), get_range(message)
    keys = reader.between(query.start, query.end)
    freshness = Freshness("stale" if message.serializable else "linearizable")
    await request.read_barrier(freshness)
    if message.range_end or reader.value_bytes(message.key) > LONG_BYTES:
        await time_slices.take(request)
    request.recheck_rights()
    # Clients watch from the header's revision on, so it must not move while the keys are read.
    header_at_start = header(service)
    selection, count = await select(request, keys, message)
    more = 0 < message.limit < len(selection.keys)
    if more:  # `get_range` asked for one key too many
        selection.drop_last()

    parts: list[_Part] = []
    for part in selection.parts(PART_BYTES, keys_only=message.keys_only):
        parts.append(_Part(request, selection, part, message.keys_only))
        if len(selection.keys) > scans.KEYS_PER_STEP:
            await time_slices.take_next(request)
    summary = RangeResponse(header=header_at_start, more=more, count=count)
    return _Unencoded(summary, parts, selection.memory_bytes)


def range_response(header: ResponseHeader, message: RangeRequest, result: GotRange) -> list[bytes]:
    """Returns the pieces of the encoded response to a range within a transaction."""
    items = result.items[: message.limit] if message.limit > 0 else result.items
    more = len(items) < len(result.items)
    if not isinstance(items, Items):
        whole = RangeResponse(header=header, kvs=map(key_value, items), more=more, count=result.count)
        return [whole.SerializeToString()]
    pieces = [RangeResponse(header=header, more=more, count=result.count).SerializeToString()]
    # If this runs in a thread, short steps let the event loop take the GIL in between.
    for at in range(0, len(items), scans.KEYS_PER_STEP):
        part = items[at : at + scans.KEYS_PER_STEP]
        pieces.append(b"".join(key_values(part.keys, part.records, keys_only=part.keys_only)))
    return pieces
