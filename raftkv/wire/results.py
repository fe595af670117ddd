"""Renders items and the results of operations as the JSON objects of the native API. PURE."""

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
from raftkv.model import Item, Result, key_fields


def key_lists(keys: Iterable[bytes], name: str) -> dict[str, list[str]]:
    """Renders a list of keys. Any that are not UTF-8 go into a second list."""
    body: dict[str, list[str]] = {name: []}
    for key in keys:
        for kind, text in key_fields(key, name).items():
            body.setdefault(kind, []).append(text)
    return body


def envelope(item: Item, *, keys_only: bool = False) -> dict[str, Any]:
    """Renders an item, with `value` if it is UTF-8 and `base64` otherwise. `keys_only` omits both. A large
    value has `size` and `sha256` instead. A cold one must have been resolved."""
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
