"""`Range`: decodes the request for `service/scans.py`, and encodes the result."""

from __future__ import annotations

from typing import Final

from raftkv.api.request import Call
from raftkv.errors import Compacted
from raftkv.etcd.answers import compacted, header, key_value
from raftkv.etcd.errors import FUTURE_REVISION, INVALID_SORT, NO_KEY, Refused
from raftkv.etcd.messages_pb2 import RangeRequest, RangeResponse, ResponseHeader
from raftkv.kv.operations import GetRange
from raftkv.kv.operations.get import GotRange, Order
from raftkv.kv.operations.transaction import ANSWER_BYTES_MAX
from raftkv.kv.record import Key
from raftkv.service.reads import Freshness
from raftkv.service.scans import KEYS_PER_STEP, Selection, scan

ALL: Final = 1 << 62  # the limit of a request that has none

ORDERS: Final[dict[int, Order]] = {
    RangeRequest.KEY: "key",
    RangeRequest.VERSION: "version",
    RangeRequest.CREATE: "create_revision",
    RangeRequest.MOD: "mod_revision",
    RangeRequest.VALUE: "value",
}


def bounds(key: bytes, range_end: bytes) -> tuple[Key, Key | None]:
    """Returns `(start, end)` with `start <= key < end`. An empty `range_end` means a single key, and a
    single zero byte means that the range has no end."""
    if not key:
        raise Refused(NO_KEY)
    if not range_end:
        return key, key + b"\0"
    return key, None if range_end == b"\0" else range_end


def get_range(request: RangeRequest) -> GetRange:
    """Returns the operation for a request. Its limit is one higher, which shows whether more keys follow."""
    start, end = bounds(request.key, request.range_end)
    if request.sort_target not in ORDERS or not 0 <= request.sort_order <= RangeRequest.DESCEND:
        raise Refused(INVALID_SORT)
    limit = request.limit + 1 if 0 < request.limit < ALL else ALL
    return GetRange(
        start,
        end,
        0 if request.count_only else limit,
        ANSWER_BYTES_MAX + 1,
        ORDERS[request.sort_target],
        request.sort_order == RangeRequest.DESCEND,
        request.keys_only,
        (request.min_create_revision, request.max_create_revision),
        (request.min_mod_revision, request.max_mod_revision),
    )


async def select(call: Call, request: RangeRequest) -> Selection:
    """Reads the range from this node's state. Raises Compacted, and Refused for a future revision."""
    service, revision = call.service, request.revision
    if revision > service.machine.revision:
        raise Refused(FUTURE_REVISION)
    if revision > 0 and revision < compacted(service.machine):
        raise Compacted(revision, oldest_revision=compacted(service.machine))
    query = get_range(request)
    return await scan(lambda: service.machine, query, revision if revision > 0 else None, call.next_turn)


async def read_range(call: Call, request: RangeRequest) -> RangeResponse:
    call.permit(get_range(request))
    service = call.service
    freshness = Freshness("stale" if request.serializable else "linearizable")
    await service.reach(freshness, timeout_s=call.timeout_s)
    if request.range_end or service.has_long_value(request.key):
        await call.turn()
    call.admission.still(call.caller)
    # Clients watch from the header's revision on, so it must not move while the keys are read.
    began = header(service)
    selection = await select(call, request)
    items = list(selection.items(keys_only=request.keys_only))
    more = 0 < request.limit < len(items)
    if more:
        items.pop()
    response = RangeResponse(header=began, more=more, count=selection.count)
    for at in range(0, len(items), KEYS_PER_STEP):
        await call.next_turn()
        response.kvs.extend(map(key_value, items[at : at + KEYS_PER_STEP]))
    return response


def range_response(header: ResponseHeader, request: RangeRequest, found: GotRange) -> RangeResponse:
    """Returns the response to a range within a transaction."""
    items = found.items[: request.limit] if request.limit > 0 else found.items
    more = len(items) < len(found.items)
    return RangeResponse(header=header, kvs=map(key_value, items), more=more, count=found.count)
