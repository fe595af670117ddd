"""The format of the small documents in a backup store, such as a catalogue. No I/O.

document = JSON | newline | SHA-256 of the JSON, in hex
"""

from __future__ import annotations

import hashlib
from typing import Generic, NamedTuple, TypeVar

import msgspec

from raftkv.errors import SnapshotDamaged

T = TypeVar("T")


class Loaded(NamedTuple, Generic[T]):
    """A stored document, and its version for a compare-and-swap, which is None if it doesn't exist."""

    document: T
    version: str | None


def encode(document: object) -> bytes:
    text = msgspec.json.encode(document)
    return text + b"\n" + hashlib.sha256(text).hexdigest().encode()


def checked(data: bytes, kind: type[T]) -> T:
    """Verifies and decodes the output of `encode`. Raises SnapshotDamaged."""
    text, _, digest = data.partition(b"\n")
    if digest != hashlib.sha256(text).hexdigest().encode():
        raise SnapshotDamaged("it doesn't match the checksum at its end")
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise SnapshotDamaged(f"it can't be read: {error}") from error
