"""What clients get: items and results as JSON, and the headers of answers. PURE."""

from __future__ import annotations

import base64
from collections.abc import Iterable
from typing import Any

import msgspec

from raftkv.kv.operations import Transaction
from raftkv.kv.operations.delete import Deleted, RangeDeleted
from raftkv.kv.operations.get import Got, GotRange
from raftkv.kv.operations.put import Written
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.model import DEFAULT_CONTENT_TYPE, Item, Result, key_fields
from raftkv.wire.problems import reason

JSON = "application/json"
NDJSON = "application/x-ndjson"
EVENTS = "text/event-stream"

encode_json = msgspec.json.Encoder().encode


def key_lists(keys: Iterable[bytes], name: str) -> dict[str, list[str]]:
    """Several keys. Those that are not UTF-8 are in a second list, if there are any."""
    made: dict[str, list[str]] = {name: []}
    for key in keys:
        for kind, text in key_fields(key, name).items():
            made.setdefault(kind, []).append(text)
    return made


def envelope(item: Item, *, keys_only: bool = False) -> dict[str, Any]:
    """An item in JSON: with `value` if that is UTF-8, else with `base64`; with neither if `keys_only`."""
    made: dict[str, Any] = {**key_fields(item.key)}
    if not keys_only:
        try:
            made["value"] = item.value.decode()
        except UnicodeDecodeError:
            made["base64"] = base64.b64encode(item.value).decode()
    made["content_type"] = item.content_type
    made["create_revision"] = item.create_revision
    made["mod_revision"] = item.mod_revision
    made["version"] = item.version
    if item.lease:
        made["lease"] = f"{item.lease:x}"
    return made


def result_body(result: Result, *, prev: bool = False, keys_only: bool = False) -> dict[str, Any] | None:
    """The answer of a single call with this result; None for a `get` of an absent key. `prev` and
    `keys_only`: as the request said."""
    match result:
        case Written(revision=revision, previous=previous):
            made: dict[str, Any] = {"revision": revision}
            if prev:
                made["prev"] = None if previous is None else envelope(previous)
            return made
        case Deleted(revision=revision, deleted=deleted, previous=previous):
            made = {"revision": revision, "deleted": deleted}
            if prev:
                made["prev"] = None if previous is None else envelope(previous)
            return made
        case RangeDeleted(revision=revision, deleted=deleted, more=more, previous=items):
            made = {"revision": revision, "deleted": deleted, "more": more}
            if prev:
                made["prevs"] = list(map(envelope, items))
            return made
        case Got(item=item):
            return None if item is None else envelope(item)
        case GotRange(items=items, count=count):
            return {"items": [envelope(item, keys_only=keys_only) for item in items], "count": count}
        case _:
            return msgspec.structs.asdict(result)


def transaction_body(done: TransactionDone, command: Transaction) -> dict[str, Any]:
    operations = command.success if done.succeeded else command.failure
    responses = [
        transaction_body(response, operation)
        if isinstance(response, TransactionDone) and isinstance(operation, Transaction)
        else result_body(
            response,
            prev=getattr(operation, "return_previous", False),
            keys_only=getattr(operation, "keys_only", False),
        )
        for response, operation in zip(done.responses, operations, strict=True)
    ]
    return {"succeeded": done.succeeded, "revision": done.revision, "responses": responses}


# --- whole answers ---------------------------------------------------------------------------------------


class Answer(msgspec.Struct, frozen=True, gc=False):
    """A complete answer. `headers` are added to those of every answer. `close`: the connection ends after it.
    `fields`: its own header lines, prepared for answers that are very frequent."""

    status: int
    body: bytes = b""
    content_type: str = JSON
    headers: tuple[tuple[str, str], ...] = ()
    close: bool = False
    fields: str = ""


def json_answer(status: int, body: object, *headers: tuple[str, str]) -> Answer:
    return Answer(status, encode_json(body), JSON, headers)


STATUS_LINES = {status: f"HTTP/1.1 {status} {reason(status)}\r\n" for status in range(200, 600)}


def item_answer(item: Item) -> Answer:
    """A value as its bytes. It is sandboxed: a client chose it and its type, so a browser must not run it as
    a page of this node. The type is checked again: older releases stored types with line ends."""
    kind = item.content_type
    headers = (
        ("ETag", f'"{item.mod_revision}"'),
        ("X-Content-Type-Options", "nosniff"),
        ("Content-Security-Policy", "default-src 'none'; sandbox"),
    )
    fits = kind.isascii() and kind.isprintable()
    return Answer(200, item.value, kind if fits else DEFAULT_CONTENT_TYPE, headers)


def value_answer(revision: int, value: bytes) -> Answer:
    """As `item_answer`, for a value of the default type, at a third of the cost."""
    fields = (
        f"Content-Type: {DEFAULT_CONTENT_TYPE}\r\nContent-Length: {len(value)}\r\n"
        f'ETag: "{revision}"\r\nX-Content-Type-Options: nosniff\r\n'
    )
    return Answer(200, value, fields=fields)


def written_answer(status: int, revision: int) -> Answer:
    """The answer to a put."""
    body = b'{"revision":%d}' % revision
    fields = f'Content-Type: {JSON}\r\nContent-Length: {len(body)}\r\nETag: "{revision}"\r\n'
    return Answer(status, body, fields=fields)


def fields_of(answer: Answer, *, chunked: bool | None = None) -> str:
    """The answer's own header lines. `chunked`: None for a body with a length; otherwise the body comes in
    chunks (True) or ends with the connection (False). No value may hold a line end."""
    if answer.fields:
        return answer.fields
    fields = ""
    if answer.status != 304:
        fields = f"Content-Type: {answer.content_type}\r\n"
        if chunked is None:
            fields += f"Content-Length: {len(answer.body)}\r\n"
        else:
            fields += "X-Accel-Buffering: no\r\n"  # or nginx holds events back until its buffer is full
    for name, value in answer.headers:
        fields += f"{name}: {value}\r\n"
    return fields + "Transfer-Encoding: chunked\r\n" if chunked else fields
