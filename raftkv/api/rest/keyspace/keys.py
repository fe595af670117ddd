"""Decodes single-key requests (`/v1/kv/{key}` and `/v1/kv?key=`), and encodes their responses.

The handlers are `Planned` (`api/pipeline/request.py`), so each has three parts. `_receive_…` reads the body,
and runs only in a task. `_decode_…` returns the plan, a `Lookup` or a `Write`, and has no side effects.
`_encode_…` makes the response. A request that needs more than one lookup or one command, such as a long poll,
decodes to a coroutine instead.

The writes are PUT, DELETE, and POST with `op`. Each operation in `kv/operations/` declares its own
parameters.

Requests with the same headers share a `Head`, which caches what its `parse_…` methods return. Reading the
cache first, as in `head.content_type or head.parse_content_type()`, saves most requests a call.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Final
from urllib.parse import quote

from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.reads import has_changed, name_cluster, not_changed, read_barrier
from raftkv.api.pipeline.request import (
    Lookup,
    Planned,
    Query,
    Request,
    RequestPlan,
    Steps,
    Streamed,
    Write,
    key_of,
    no_body,
    reject_encoding,
)
from raftkv.api.pipeline.routes import POSTED, WRITES
from raftkv.api.pipeline.writes import write
from raftkv.api.rest.keyspace import large_values
from raftkv.api.wire.conditions import (
    NO_READ_CONDITIONS,
    ByteRange,
    ReadConditions,
    WriteConditions,
    content_range,
    write_conditions,
)
from raftkv.api.wire.parsing import quoted, value_too_large
from raftkv.api.wire.problems import KeyNotFound
from raftkv.api.wire.responses import (
    Response,
    encode_json,
    envelope,
    item_response,
    json_response,
    result_body,
    value_response,
    written_response,
)
from raftkv.backup.tiered.resolver import blank
from raftkv.errors import BadRequest
from raftkv.kv import record
from raftkv.kv.operations import Command, KeyWrites, Put
from raftkv.kv.operations.delete import Deleted
from raftkv.kv.operations.parameter import VALUE
from raftkv.kv.operations.put import Written
from raftkv.model import Item, Result
from raftkv.service.kv_service import LONG_BYTES
from raftkv.service.reads.barrier import LINEARIZABLE


async def _receive_read(request: Request) -> bytes:
    _decode_read(request)  # This rejects a malformed request before any wait for its body.
    await no_body(request)
    return b""


def _decode_read(request: Request) -> RequestPlan:
    key, query = key_of(request), request.parsed.values
    if request.head.read_conditions is None:
        request.head.parse_read_conditions()  # for validation: a bad header fails before the key is read
    if request.whole_body:
        raise BadRequest("a read takes no body")
    freshness = request.parsed.freshness
    if query:
        # Only a stale read may limit its staleness. A `Lookup` doesn't check that, but `read_barrier` does.
        has_invalid_freshness = freshness.max_staleness_ms is not None and freshness.consistency != "stale"
        if "after" in query or "revision" in query or has_invalid_freshness:
            return partial(_read_in_steps, request, key)
    # A response to HEAD has no body, and neither has a 304. For those, an offloaded value is fetched only if
    # it turns out to be needed.
    needs_value = request.endpoint.method != "HEAD" and "If-None-Match" not in request.head.headers
    return Lookup(key, _encode_lookup, freshness, needs_value)


def _encode_lookup(request: Request, key: bytes, stored: record.Record | None) -> Response | Steps:
    if request.parsed.freshness.consistency == "stale":
        request.extra_headers += (
            f"Raftkv-Consistency: stale\r\nRaftkv-Applied-Revision: {request.revision}\r\n"
        )
    else:
        request.extra_headers += "Raftkv-Consistency: linearizable\r\n"
    return _answer_read(request, key, stored)


async def _read_in_steps(request: Request, key: bytes) -> Response | Streamed:
    """Serves a long poll, or a read of an earlier revision."""
    reader = Reader(request)
    view = reader.key(key)
    await read_barrier(request, is_long=reader.value_bytes(key) > LONG_BYTES)
    changed = await has_changed(request, view, (view.start, view.end))
    revision = request.query.get("revision")
    if changed and revision is not None:
        stored = await view.lookup_at(key, revision)
    else:
        stored, request.revision = view.lookup(key), request.service.machine.revision
    if not changed:
        return not_changed(0 if stored is None else record.mod_revision(stored))
    response = _answer_read(request, key, stored, revision)
    return response if isinstance(response, Response) else await response()


def _answer_read(
    request: Request, key: bytes, stored: record.Record | None, revision: int | None = None
) -> Response | Steps:
    """Responds with `stored`, the key's record, which is None if the key is absent. The record is from
    `revision`, or current if that is None.

    An offloaded value is fetched only if the response needs it. Raises KeyNotFound, ConditionFailed or
    RangeNotSatisfiable.
    """
    if stored is None:
        missing = f"no key {quoted(key)} at revision {revision or request.service.machine.revision}"
        if key.endswith(b"/"):
            missing += f". To list the keys under it, use GET /v1/kv?prefix={quote(key)}"
        raise KeyNotFound(missing)
    conditions = request.head.read_conditions or request.head.parse_read_conditions()
    as_json = request.parsed.values.get("format") == "json"
    plain = record.revision_and_value(stored)
    if plain is not None and conditions is NO_READ_CONDITIONS and not as_json:
        mod_revision, value = plain  # a shortcut for the most common read, with the same result
        return value_response(mod_revision, value)
    mod_revision = record.mod_revision(stored)
    if conditions is not NO_READ_CONDITIONS:
        name_cluster(request)
    if conditions.is_not_modified(mod_revision):
        return not_changed(mod_revision)
    reference = record.reference(stored)
    if reference is not None and not reference.large:
        if request.method != "HEAD" or as_json:
            return partial(_fetch_offloaded, request, key, stored, conditions, revision)
        stored = blank(stored)  # Only the length matters, so zeros stand in for the offloaded value.
    return _encode_item(request, key, stored, conditions, revision)


async def _fetch_offloaded(
    request: Request, key: bytes, stored: record.Record, conditions: ReadConditions, revision: int | None
) -> Response:
    """Fetches the value that `stored` refers to, and responds with it."""
    (fetched,) = await request.service.resolver.records([stored], request.deadline)
    request.recheck_rights()
    response = _encode_item(request, key, fetched, conditions, revision)
    assert isinstance(response, Response)  # Only a large value needs further steps.
    return response


def _encode_item(
    request: Request, key: bytes, stored: record.Record, conditions: ReadConditions, revision: int | None
) -> Response | Steps:
    """Encodes a record that holds its value, or refers to a large one, which is streamed."""
    if request.parsed.values.get("format") == "json":
        return _encode_json(request, record.item(key, stored), is_current=revision is None)
    plain = record.revision_and_value(stored)
    if plain is not None and conditions is NO_READ_CONDITIONS:
        mod_revision, value = plain
        return value_response(mod_revision, value)
    return _encode_raw(request, record.item(key, stored), conditions.byte_range)


def _encode_json(request: Request, item: Item, *, is_current: bool) -> Response:
    body = envelope(item)
    remaining_ms = request.service.leases.left_ms(item.lease) if item.lease and is_current else None
    if remaining_ms is not None:
        body["expires_in_ms"] = remaining_ms
    return json_response(200, body, ("ETag", f'"{item.mod_revision}"'))


def _encode_raw(request: Request, item: Item, byte_range: ByteRange | None) -> Response | Steps:
    """Returns the value's bytes, or the requested range of them. Raises RangeNotSatisfiable."""
    response, offsets = item_response(item), range(item.size)
    if byte_range is not None and request.method == "GET":
        part = byte_range.resolve(item.size, item.mod_revision)
        if part is not None:
            headers = (*response.headers, content_range(part, item.size))
            response = Response(206, item.value[part.start : part.stop], response.content_type, headers)
            offsets = part
    if item.reference is None:
        return response
    return partial(large_values.download, request, response, item.reference, offsets)


async def _receive_write(request: Request) -> bytes:
    """Reads the body, after all checks that don't need it, so that the client doesn't send it in vain."""
    _decode_write(request)
    operation = _operation(request.method, request.parsed)
    if not operation.takes_value:
        kind = operation.kind
        example = "".join(f"&{each.name}={each.default}" for each in kind.parameters if each.default)
        posted = f"other arguments belong in the query, as in ?op={kind.name}{example}"
        await no_body(request, posted if request.method == "POST" else "send an empty body")
        return b""
    reject_encoding(request)
    maximum, too_large = request.limits.value_bytes_max, partial(value_too_large, request.limits)
    request.body.check_length(maximum, too_large)
    request.check_writable(keyed="Idempotency-Key" in request.headers)
    value = await request.body.read(maximum, too_large)
    if len(value) > LONG_BYTES:
        await time_slices.take_for_write(request)
    return value


def _decode_write(request: Request) -> RequestPlan:
    command, conditions = _command(request)
    if conditions.revisions:
        return partial(_write_if_any_revision, request, command, conditions)
    return Write(command, _encode_result, len(request.whole_body))


def _command(request: Request) -> tuple[Command, WriteConditions]:
    """Builds the write. Before the body has been received, its value is empty."""
    head, query, value, limits = request.head, request.parsed, request.whole_body, request.pipeline.limits
    operation = _operation(request.endpoint.method, query)
    kind, arguments = operation.kind, operation.arguments
    key = key_of(request)
    if query.values:  # `if_revision` may add to the conditions in the headers.
        conditions = write_conditions(head.headers, query.values)
    else:
        conditions = head.write_conditions or head.parse_write_conditions()
    if operation.takes_value:
        content_type = head.content_type or head.parse_content_type()
        if len(value) > limits.value_bytes_max:
            raise value_too_large(limits, len(value))
        if kind is Put and not query.values:  # the most common write, which has no other arguments
            return Put(key, value, content_type, conditions.condition), conditions
        arguments = {**arguments, "value": value, "content_type": content_type}
    elif value:
        raise BadRequest(f"{kind.name} takes no body")
    return kind.of(key, conditions.condition, arguments, limits), conditions


@dataclass(frozen=True, slots=True)
class _Operation:
    """What the method and the query say about a write."""

    kind: type[KeyWrites]
    arguments: Mapping[str, Any]
    takes_value: bool  # whether the request's body is the value


@lru_cache(maxsize=256)
def _operation(method: str, query: Query) -> _Operation:
    kind = _posted(query.values) if method == "POST" else WRITES[method.lower()]
    arguments = {each.name: query.values.get(each.name, each.missing) for each in kind.parameters}
    return _Operation(kind, arguments, takes_value=VALUE in kind.parameters)


def _posted(query: Mapping[str, Any]) -> type[KeyWrites]:
    """Returns the operation that `op` names. The route takes the parameters of all such operations, so those
    of the others are rejected here."""
    op = query.get("op")
    if op is None:
        raise BadRequest(
            f"to set a value, use PUT. POST needs the query parameter op={' or op='.join(POSTED)}"
        )
    kind = POSTED[op]
    for other in POSTED.values():
        for parameter in other.parameters:
            if parameter.name in query and parameter not in kind.parameters:
                raise BadRequest(
                    f"query parameter {parameter.name}: op={op} does not accept it; it requires "
                    f"op={other.name}"
                )
    return kind


async def _write_if_any_revision(request: Request, command: Command, conditions: WriteConditions) -> Response:
    """Handles a write whose If-Match lists several revisions."""
    return _encode_result(
        request, await write(request, command, conditions, size_bytes=len(request.whole_body))
    )


def _encode_result(request: Request, result: Result) -> Response:
    prev = request.parsed.values.get("prev", False)
    revision: int | None  # the key's new revision, for the ETag
    match result:
        case Written():
            status, revision = 201 if result.created else 200, result.revision
            if not prev:
                return written_response(status, revision)
        case Deleted():
            status, revision = 200, None
        case _:  # The other results are not listed, so that a new operation needs no change here.
            status, revision = 200, getattr(result, "revision", None)
    tags = () if revision is None else (("ETag", f'"{revision}"'),)
    return Response(status, encode_json(result_body(result, prev=prev)), headers=tags)


class _PutOfAnySize(Planned):
    """Streams a large value to the backup store, and otherwise writes like any other operation."""

    async def __call__(self, request: Request) -> Response | Streamed:
        await large_values.catch_up_if_large(request)
        if large_values.accepts_uploads(request.service):
            put, conditions = _command(request)
            assert isinstance(put, Put)
            reject_encoding(request)
            # A follower that redirects or rejects writes does so before it reads the body. A follower that
            # forwards them must learn the size first. Raising NotLeader would relay the request to the
            # leader, but a large value must be uploaded by the node that receives it.
            if request.routing != "forward":
                request.check_writable(keyed="Idempotency-Key" in request.headers)
            if request.body.length is None and request.head.expects_continue:
                await request.read_barrier(LINEARIZABLE)  # A pipe can't be sent again, to another node.
            is_large = await request.body.read_if_within(request.limits.value_bytes_max) is None
            if is_large:  # Either way, `request.body` keeps what it has read for its next reader.
                return _encode_upload(request, await large_values.upload(request, put, conditions))
        return await super().__call__(request)


def _encode_upload(request: Request, uploaded: large_values.Uploaded) -> Response:
    result = uploaded.result
    assert isinstance(result, Written)
    body = result_body(result, prev=request.query.get("prev", False)) or {}
    body |= {"size": uploaded.length, "sha256": uploaded.digest.hex()}
    return json_response(201 if result.created else 200, body, ("ETag", f'"{result.revision}"'))


get_key: Final = Planned(_receive_read, _decode_read)
put_key: Final = _PutOfAnySize(_receive_write, _decode_write)
write_key: Final = Planned(_receive_write, _decode_write)
