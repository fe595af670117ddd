"""The bytes of a checkpoint. No I/O.

A checkpoint has a header line, and then one line for each object that the header names, all in the JSON
format of `codec.py`. Objects in their initial state are left out, so that a new object can be deployed before
all processes know it. The header maps each name to:

    digest      the SHA-256 of the object's line
    deleted     the attributes that the object has lost
    defaults    the fingerprints of the initial values of its attributes
    shared      (number, earlier object, number there) for each value that an earlier line has too
    undecided   the attributes that are left out because no method has changed them; may be absent
    positions   the field names of each type in the line that is stored by position; may be absent

The checkpoints of release 0.2.0 have a list of names instead.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raftkv.objects.log import ReplicaError
from raftkv.objects.state.codec import Codec


class SharedValue(NamedTuple):
    """A value that an earlier object has too. Each line numbers its lists, dicts, sets and instances in the
    order of encoding, and these are the value's numbers in the two lines."""

    number: int
    owner: str
    number_in_owner: int


@dataclass(frozen=True, slots=True)
class Saved:
    """The encoded state of one object. `digest` is None if release 0.2.0 saved it."""

    line: bytes
    digest: str | None = None
    deleted: Sequence[str] = ()
    defaults: Mapping[str, str] = field(default_factory=dict)
    shared: Sequence[SharedValue] = ()
    undecided: Sequence[str] = ()
    positions: Mapping[str, Sequence[str]] = field(default_factory=dict)
    # The attributes that could not be encoded. Only a state that is captured for a comparison may have any.
    unsavable: Sequence[str] = ()


Capture = Mapping[str, Saved]  # the state of several objects, by name


class Checkpoint(NamedTuple):
    objects: Capture
    has_digests: bool


def encode_checkpoint(codec: Codec, objects: Capture) -> bytes:
    header = {name: _header_of(saved) for name, saved in objects.items()}
    return b"\n".join((codec.encode(header), *(saved.line for saved in objects.values())))


def decode_checkpoint(codec: Codec, data: bytes) -> Checkpoint:
    """Checks the digests, but leaves the objects' lines encoded. Raises ReplicaError."""
    first, *lines = data.split(b"\n")
    try:
        header = codec.decode(first)
        has_digests = isinstance(header, dict)
        objects = {
            name: _saved_from(name, header[name], line) if has_digests else Saved(line)
            for name, line in zip(header, lines, strict=True)
        }
    except (KeyError, TypeError, ValueError) as error:
        raise ReplicaError(f"the checkpoint is damaged: {error}") from error
    return Checkpoint(objects, has_digests)


def digest_of(line: bytes) -> str:
    return hashlib.sha256(line).hexdigest()


def _header_of(saved: Saved) -> dict[str, object]:
    return {
        "digest": saved.digest,
        "deleted": saved.deleted,
        "defaults": saved.defaults,
        "shared": [tuple(value) for value in saved.shared],
        "undecided": saved.undecided,
        "positions": saved.positions,
    }


def _saved_from(name: str, header: Mapping[str, Any], line: bytes) -> Saved:
    if header["digest"] != digest_of(line):
        raise ValueError(f"the state of {name!r} does not match its digest")
    return Saved(
        line,
        digest=header["digest"],
        deleted=header["deleted"],
        defaults=header["defaults"],
        shared=[SharedValue(*value) for value in header["shared"]],
        undecided=header.get("undecided", ()),
        positions=header.get("positions", {}),
    )
