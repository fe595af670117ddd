"""Responses: their header lines, and the JSON in which the native API renders items and results. PURE (no
I/O).

`api/http/response_heads.py` adds the lines that every response has. All lines are in the syntax of HTTP/1.1,
and are converted if the connection speaks HTTP/2.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from typing import Any

import msgspec

from raftkv.api.wire.problems import reason
from raftkv.kv import record
from raftkv.kv.operations import Transaction
from raftkv.kv.operations.delete import Deleted, RangeDeleted
from raftkv.kv.operations.get import Got, GotRange
from raftkv.kv.operations.put import Written
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.model import DEFAULT_CONTENT_TYPE, Item, Result, key_fields

JSON = "application/json"
NDJSON = "application/x-ndjson"
EVENTS = "text/event-stream"

_NO_PROXY_BUFFERING = "X-Accel-Buffering: no\r\n"  # Otherwise nginx delays events until its buffer fills.

encode_json = msgspec.json.Encoder().encode
encode_lines = msgspec.json.Encoder().encode_lines


class Response:
    """A complete response. `headers` are added to the common ones, and `close` closes the connection
    afterwards.

    The most frequent responses come with `fields`, their header lines already formatted. These then replace
    `content_type` and `headers`.
    """

    __slots__ = ("body", "close", "content_type", "fields", "headers", "status")

    def __init__(
        self,
        status: int,
        body: bytes = b"",
        content_type: str = JSON,
        headers: tuple[tuple[str, str], ...] = (),
        close: bool = False,
        fields: str = "",
    ) -> None:
        self.status = status
        self.body = body
        self.content_type = content_type
        self.headers = headers
        self.close = close
        self.fields = fields


class StaticFile(Response):
    """A response whose ETag is a hash of its body, so that a browser may store and revalidate it."""

    __slots__ = ()


def json_response(status: int, body: object, *headers: tuple[str, str]) -> Response:
    return Response(status, encode_json(body), JSON, headers)


STATUS_LINES = {status: f"HTTP/1.1 {status} {reason(status)}\r\n" for status in range(200, 600)}


def item_response(item: Item) -> Response:
    """Returns a raw value. It is sandboxed because a client chose its content and type, so a browser must not
    run it as a page of this node. The type is validated again, since stored data may have a type with line
    breaks."""
    kind = item.content_type
    headers = (
        ("ETag", f'"{item.mod_revision}"'),
        ("X-Content-Type-Options", "nosniff"),
        ("Content-Security-Policy", "default-src 'none'; sandbox"),
    )
    is_valid_header = kind.isascii() and kind.isprintable()
    return Response(200, item.value, kind if is_valid_header else DEFAULT_CONTENT_TYPE, headers)


def value_response(revision: int, value: bytes) -> Response:
    """Like `item_response`, for a value of the default type, at a third of the cost."""
    fields = (
        f"Content-Type: {DEFAULT_CONTENT_TYPE}\r\nContent-Length: {len(value)}\r\n"
        f'ETag: "{revision}"\r\nX-Content-Type-Options: nosniff\r\n'
    )
    return Response(200, value, JSON, (), False, fields)  # A keyword makes creating an object much slower.


def written_response(status: int, revision: int) -> Response:
    """Returns the response to a put."""
    body = b'{"revision":%d}' % revision
    fields = f'Content-Type: {JSON}\r\nContent-Length: {len(body)}\r\nETag: "{revision}"\r\n'
    return Response(status, body, JSON, (), False, fields)


def head_only(response: Response, length: int, *headers: tuple[str, str]) -> Response:
    """Returns the head of a response whose body has `length` bytes and is streamed, or omitted for HEAD."""
    fields = f"Content-Type: {response.content_type}\r\nContent-Length: {length}\r\n{_NO_PROXY_BUFFERING}"
    return Response(response.status, fields=fields + _lines(response.headers + headers))


def fields_of(response: Response) -> str:
    """Returns the header lines of a complete response."""
    if response.fields:
        return response.fields
    fields = ""
    if response.status != 304:  # Not Modified has no body to describe.
        fields = f"Content-Type: {response.content_type}\r\nContent-Length: {len(response.body)}\r\n"
    return fields + _lines(response.headers) if response.headers else fields


def streamed_fields_of(head: Response, *, chunked: bool) -> str:
    """Returns the header lines of a response whose body follows in pieces."""
    if head.fields:  # `head_only` has given it a length.
        return head.fields
    fields = f"Content-Type: {head.content_type}\r\n{_NO_PROXY_BUFFERING}{_lines(head.headers)}"
    return fields + "Transfer-Encoding: chunked\r\n" if chunked else fields


def _lines(headers: tuple[tuple[str, str], ...]) -> str:
    """The values must not contain line breaks."""
    lines = ""
    for name, value in headers:
        lines += f"{name}: {value}\r\n"
    return lines


def key_lists(keys: Iterable[bytes], name: str) -> dict[str, list[str]]:
    """Renders a list of keys. Any that are not UTF-8 go into a second list."""
    body: dict[str, list[str]] = {name: []}
    for key in keys:
        for kind, text in key_fields(key, name).items():
            body.setdefault(kind, []).append(text)
    return body


def envelope(item: Item, *, keys_only: bool = False) -> dict[str, Any]:
    """Renders an item, with `value` if it is UTF-8 and `base64` otherwise. `keys_only` omits both. A large
    value has `size` and `sha256` instead. Any other offloaded value must have been fetched."""
    body: dict[str, Any] = {**key_fields(item.key)}
    if item.reference is not None and not keys_only:
        assert item.reference.large, "the cold value was not resolved"
        body["size"], body["sha256"] = item.reference.length, item.reference.digest.hex()
    elif not keys_only:
        try:
            body["value"] = item.value.decode()
        except UnicodeDecodeError:
            body["base64"] = base64.b64encode(item.value).decode()
    body["content_type"] = item.content_type
    body["create_revision"] = item.create_revision
    body["mod_revision"] = item.mod_revision
    body["version"] = item.version
    if item.lease:
        body["lease"] = f"{item.lease:x}"
    return body


class _TextItem(msgspec.Struct, gc=False):
    key: str
    value: str | msgspec.UnsetType
    content_type: str
    create_revision: int
    mod_revision: int
    version: int


def envelopes(rows: Iterable[tuple[bytes, record.Record]], *, keys_only: bool = False) -> list[object]:
    """Returns objects that encode to the same JSON as the `envelope` of each key and record. Text without a
    lease, which is most of a long listing, needs neither an `Item` nor a dict."""
    rendered: list[object] = []
    add, unpack_head, head_bytes = rendered.append, record.unpack_head, record.HEAD_BYTES
    for key, stored in rows:
        created, modified, version, extras = unpack_head(stored)
        # `extras` is the length of the content type, unless it has flags for a lease or an offloaded value.
        if not (extras and record.may_have_flags(extras)):
            value_at = head_bytes + extras
            try:
                kind = stored[head_bytes:value_at].decode() if extras else DEFAULT_CONTENT_TYPE
                value = msgspec.UNSET if keys_only else stored[value_at:].decode()
                add(_TextItem(key.decode(), value, kind, created, modified, version))
                continue
            except UnicodeDecodeError:
                pass
        add(envelope(record.item(key, stored), keys_only=keys_only))
    return rendered


def result_body(result: Result, *, prev: bool = False, keys_only: bool = False) -> dict[str, Any] | None:
    """Returns the response body for one operation, or None for a `get` of an absent key. `prev` and
    `keys_only` come from the request."""
    match result:
        case Written():  # A pattern with attributes would be slower.
            body: dict[str, Any] = {"revision": result.revision}
            if prev:
                body["prev"] = None if result.previous is None else envelope(result.previous)
            return body
        case Deleted(revision=revision, deleted=deleted, previous=previous):
            body = {"revision": revision, "deleted": deleted}
            if prev:
                body["prev"] = None if previous is None else envelope(previous)
            return body
        case RangeDeleted(revision=revision, deleted=deleted, more=more, previous=items):
            body = {"revision": revision, "deleted": deleted, "more": more}
            if prev:
                body["prevs"] = list(map(envelope, items))
            return body
        case Got(item=item):
            return None if item is None else envelope(item)
        case GotRange(items=items, count=count):
            return {"items": [envelope(item, keys_only=keys_only) for item in items], "count": count}
        case _:
            return msgspec.structs.asdict(result)


def transaction_body(done: TransactionDone, command: Transaction) -> dict[str, Any]:
    """Renders the results of the branch that ran. `command` says what each operation has asked for."""
    operations = command.success if done.succeeded else command.failure
    responses: list[dict[str, Any] | None] = []
    for response, operation in zip(done.responses, operations, strict=True):
        if type(response) is TransactionDone and isinstance(operation, Transaction):
            responses.append(transaction_body(response, operation))
        else:
            prev = getattr(operation, "return_previous", False)
            keys_only = getattr(operation, "keys_only", False)
            responses.append(result_body(response, prev=prev, keys_only=keys_only))
    return {"succeeded": done.succeeded, "revision": done.revision, "responses": responses}
