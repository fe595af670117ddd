"""Converts keys and values between Python and the JSON of the HTTP API. PURE.

The cluster stores arbitrary bytes, but JSON carries only text. So each has two forms on the wire:

               in Python    if it is UTF-8    otherwise
    a key      str          "key"             "key_base64"
    a value    bytes        "value"           "base64"

In a key, bytes that are not UTF-8 become surrogates, as in Python's file names. So every key that a node
returns can be sent back unchanged.
"""

from __future__ import annotations

import base64
import binascii
import dataclasses
import json
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

import msgspec

from raftkv.client.durations import seconds_text
from raftkv.client.responses import Item, not_a_raftkv

Json = dict[str, Any]

BINARY: Final = "application/octet-stream"  # the default content type

# The fields of operations and comparisons that hold keys, each as text or as NAME_base64.
_KEY_FIELDS: Final = ("key", "prefix", "start", "end", "queue")
_SHORT_VALUE_BYTES_MAX: Final = 1024  # up to this size, it isn't worth comparing the two forms of a value


def key_bytes(key: str) -> bytes:
    return key.encode(errors="surrogateescape")


def key_text(key: bytes) -> str:
    return key.decode(errors="surrogateescape")


def fields_of_key(key: str, name: str = "key") -> dict[str, str]:
    """Returns `{"key": …}` if the key is UTF-8, else `{"key_base64": …}`."""
    raw = key_bytes(key)
    try:
        return {name: raw.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(raw).decode()}


def fields_of_keys(**keys: str | None) -> dict[str, str]:
    """Like `fields_of_key`, for each argument that is not None."""
    fields: dict[str, str] = {}
    for name, key in keys.items():
        if key is not None:
            fields |= fields_of_key(key, name)
    return fields


def key_of(document: Mapping[str, Any]) -> str:
    """Decodes `key` or `key_base64`. Raises KeyError if both are missing."""
    if "key" in document:
        return str(document["key"])
    return key_text(_from_base64(document["key_base64"]))


def value_of(document: Mapping[str, Any]) -> bytes | None:
    """Decodes `value`, which is UTF-8 text, or `base64`. Returns None if both are missing."""
    if "value" in document:
        return str(document["value"]).encode()
    if "base64" in document:
        return _from_base64(document["base64"])
    return None


def item_of(document: Mapping[str, Any]) -> Item:
    """Parses an item's JSON envelope."""
    try:
        return Item(
            key=key_of(document),
            value=value_of(document),
            content_type=document.get("content_type", ""),
            create_revision=document["create_revision"],
            mod_revision=document["mod_revision"],
            version=document["version"],
            lease=document.get("lease"),
            size=document.get("size"),
            sha256=document.get("sha256"),
        )
    except KeyError as error:
        raise not_a_raftkv(f"an item in the response is missing the field {error}") from None


class _Envelope(msgspec.Struct, gc=False):
    create_revision: int
    mod_revision: int
    version: int
    key: str | None = None
    key_base64: bytes = b""
    value: str | None = None
    base64: bytes | None = None
    content_type: str = ""
    lease: str | None = None
    size: int | None = None
    sha256: str | None = None


class _Page(msgspec.Struct):
    items: list[_Envelope] = []
    next_cursor: str | None = None


_decode_page: Final = msgspec.json.Decoder(_Page).decode
_UnfrozenItem: Final = dataclasses.make_dataclass(
    "_UnfrozenItem", Item.__match_args__, slots=True, eq=False, repr=False
)


def page_of(body: bytes) -> tuple[list[Item], str]:
    """Parses a listing. Returns its items, and the next page's cursor or "". Raises NotARaftkv.

    The constructor of a frozen dataclass would take most of the time. So each item is built as a mutable one
    with the same slots, and then frozen by changing its class."""
    try:
        page = _decode_page(body)
    except msgspec.MsgspecError as error:
        raise not_a_raftkv(f"the response is not a list of items: {error}") from None
    items = []
    for each in page.items:
        item = _UnfrozenItem(
            each.key or key_text(each.key_base64),
            each.base64 if each.value is None else each.value.encode(),
            each.content_type,
            each.create_revision,
            each.mod_revision,
            each.version,
            each.lease,
            each.size,
            each.sha256,
        )
        item.__class__ = Item
        items.append(item)
    return items, page.next_cursor or ""


def _from_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, TypeError) as error:
        raise not_a_raftkv(f"an item in the response has unreadable base64: {error}") from None


def fields_of_value(value: bytes) -> Json:
    """Returns `{"value": …}` if the bytes are UTF-8, else `{"base64": …}`."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(value).decode()}


def _shortest_fields_of_value(value: bytes) -> Json:
    """Like `fields_of_value`, but also uses base64 where that is shorter. A node's size limits leave room for
    the overhead of base64, while JSON escapes can make a value six times as long."""
    fields = fields_of_value(value)
    if "base64" in fields or len(value) <= _SHORT_VALUE_BYTES_MAX:
        return fields
    base64_bytes = len(value) * 4 // 3
    if len(msgspec.json.encode(fields)) > base64_bytes:
        return {"base64": base64.b64encode(value).decode()}
    return fields


def bytes_of(value: object) -> bytes:
    """Encodes a str as UTF-8 and passes bytes through. Raises TypeError for any other type."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    raise TypeError(
        f"a value must be bytes or str, not {type(value).__name__}: for a document, use put_json, or pass "
        "json.dumps(value)"
    )


def idempotency_text(key: object) -> str:
    """Returns an idempotency key as it is sent. Raises TypeError."""
    if isinstance(key, str):
        return key
    if isinstance(key, UUID):
        return str(key)
    raise TypeError(f"idempotency_key must be a str or a UUID, not {type(key).__name__}")


def json_bytes(document: object) -> bytes:
    """Encodes a document as compact JSON. Raises TypeError or ValueError if JSON can't represent it."""
    return json.dumps(document, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def to_json(part: Any) -> Any:
    """Converts operations and comparisons to a form that JSON carries without loss. Raises TypeError.

    JSON has no bytes, and an encoder would silently turn them into base64 text, which is a different value.
    """
    if isinstance(part, list | tuple):
        return [to_json(item) for item in part]
    if isinstance(part, bytes):
        raise TypeError("only a value can be bytes: everything else is text, a number or a list")
    if not isinstance(part, Mapping):
        return seconds_text(part) if isinstance(part, timedelta) else part
    if any(name in part or f"{name}_base64" in part for name in _KEY_FIELDS):
        return _operands_to_json(part)
    return {name: to_json(member) for name, member in part.items()}


def _operands_to_json(part: Mapping[str, Any]) -> Json:
    """Converts the fields of one operation or comparison."""
    # In a comparison, "value" may also be a number, or for another target a lease or a boolean.
    is_number = "target" in part and type(part.get("value")) is int
    has_stored_value = part.get("target", "value") == "value" and not is_number
    converted: Json = {}
    for name, member in part.items():
        if name in _KEY_FIELDS:
            if not isinstance(member, str):
                raise TypeError(f"a key must be str, not {type(member).__name__}")
            converted |= fields_of_key(member, name)
        elif name == "value" and has_stored_value:
            converted |= _shortest_fields_of_value(bytes_of(member))
        elif name == "json":  # the caller's own document, whose field names mean nothing here
            converted[name] = msgspec.Raw(json_bytes(member))
        else:
            converted[name] = to_json(member)
    return converted


def from_json(part: Any) -> Any:
    """Decodes the result of an operation, with all values as bytes."""
    if isinstance(part, list):
        return [from_json(item) for item in part]
    if not isinstance(part, dict):
        return part
    converted = {name: from_json(member) for name, member in part.items()}
    if "key_base64" in converted:
        converted["key"] = key_of(converted)
        del converted["key_base64"]
    # Only an item has a key. Elsewhere, as in the result of an increment, "value" is a number.
    value = value_of(converted) if "key" in converted else None
    if value is not None:
        converted.pop("base64", None)
        converted["value"] = value
    return converted
