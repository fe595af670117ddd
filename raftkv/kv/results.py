"""Converts the result of a command to plain arrays and back. `idempotency.py` stores those as msgpack.

    result = [tag, field*]
    item   = [key, value, content_type, create_revision, mod_revision, version, lease?, reference?]

An item's last two elements are left out if they are not set, since older releases don't know them.

A field may be a result, an item, or an array of either. A tag is text and a key is bytes, so the type of the
first element tells the three apart.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import Any

from msgspec.structs import astuple

from raftkv.kv.columns import Items
from raftkv.model import Item, Reference, Refused, Result


def to_array(result: Result) -> list[Any]:
    return [_tag_of(type(result)), *map(_plain, astuple(result))]


def _plain(field: Any) -> Any:
    """Converts one field of a result."""
    if isinstance(field, tuple) or type(field) is Items:
        return list(map(_plain, field))
    if isinstance(field, Result):
        return to_array(field)
    if isinstance(field, Item):
        known = (field.key, field.value, field.content_type)
        revisions = (field.create_revision, field.mod_revision, field.version)
        if field.reference is not None:
            return (*known, *revisions, field.lease, field.reference)
        return (*known, *revisions, field.lease) if field.lease else known + revisions
    return field


def from_array(stored: Any) -> Any:
    """Reverses `to_array`, for a result or for any of its fields."""
    match stored:
        case [str(tag), *fields]:
            return _kind_of(tag)(*map(from_array, fields))
        case [bytes(), *_, list(reference)]:
            return replace(Item(*stored[:-1]), reference=Reference(*reference))
        case [bytes(), *_]:
            return Item(*stored)
        case [*several]:
            return tuple(map(from_array, several))
        case _:
            return stored


@cache
def _tag_of(kind: type[Result]) -> str:
    tag = kind.__struct_config__.tag
    assert isinstance(tag, str), f"{kind.__name__} has no tag, so it can't be stored"
    return tag


@cache
def _kind_of(tag: str) -> type[Result]:
    kinds = [*Result.__subclasses__(), *Refused.__subclasses__()]
    (match,) = (kind for kind in kinds if kind.__struct_config__.tag == tag)
    return match
