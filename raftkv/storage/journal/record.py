"""The records of the journal, each of which is one change to the log, the term or the vote. Pure.

The journal's format has three layers. A segment is a file with a header (`segment_header.py`) and a series of
frames (`frame.py`). The body of a frame is a series of records. In all three, numbers are little endian, and
checksums are zlib's CRC-32.

    record: kind u8 | length u32 (of what follows) | fields
     1 ENTRY      index u64 | term u64 | payload
     2 HARD_STATE term u64 | voted u8 (0: for nobody) | candidate's name, UTF-8
     3 TRUNCATE   index u64                          drops the entries from this index on
     4 COMMIT     index u64                          a hint: known to be committed when this was written
     5 COMPACT    index u64 | term u64 | payload     drops the entries before this one, which stays
     6 RESET      index u64 | term u64 | payload     the log is this one entry
     7 CARRY      term u64 | commit u64 | next index u64 | base index u64 | base term u64 |
                  voted u8 | name length u16 | name | base payload
                  The state at the end of the segment before, first in each one that continues another, so
                  that older ones can be deleted. Base index 0: the log was empty.

Invariant: a length read from a file is compared with the bytes that are there before anything is sliced
or allocated from it. Reading never raises anything but `Unreadable`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

_RECORD_HEAD = struct.Struct("<BI")
_WITH_PAYLOAD = struct.Struct("<BIQQ")
_INDEX_TERM = struct.Struct("<QQ")
_INDEX = struct.Struct("<Q")
_HARD_STATE = struct.Struct("<QB")
_CARRY = struct.Struct("<QQQQQBH")

KIND_ENTRY: Final = 1
KIND_HARD_STATE: Final = 2
KIND_TRUNCATE: Final = 3
KIND_COMMIT: Final = 4
KIND_COMPACT: Final = 5
KIND_RESET: Final = 6
KIND_CARRY: Final = 7

# An entry is a plain tuple, because that is how PySyncObj keeps them. These are the positions of its fields.
LogEntry = tuple[bytes, int, int]
PAYLOAD: Final = 0
INDEX: Final = 1
TERM: Final = 2


class Unreadable(ValueError):
    """The bytes are not in this release's format. `newer` is set if they have a later format version."""

    def __init__(self, message: str, *, newer: bool = False) -> None:
        super().__init__(message)
        self.newer = newer


@dataclass(frozen=True, slots=True)
class Entry:
    """Appends an entry to the log."""

    index: int
    term: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class HardState:
    """Sets the current term, and the vote in that term."""

    term: int
    voted_for: str | None


@dataclass(frozen=True, slots=True)
class Truncate:
    """Drops the entries from `index` on, which conflict with a leader's log."""

    index: int


@dataclass(frozen=True, slots=True)
class CommitHint:
    """A lower bound on the commit index, up to which a restart may apply entries without a leader."""

    index: int


@dataclass(frozen=True, slots=True)
class Compact:
    """Drops the entries before this one, because a snapshot covers them."""

    index: int
    term: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class Reset:
    """Replaces the whole log with this one entry."""

    index: int
    term: int
    payload: bytes


@dataclass(slots=True)  # Not frozen: each write creates one, which would take four times as long.
class Carry:
    """The state at the end of a segment. The next one repeats it, so that older ones can be deleted."""

    term: int
    voted_for: str | None
    commit_index: int
    next_index: int  # the index after the log's last entry, or 0 if the log is empty
    base: LogEntry | None  # the log's first entry, or None if the log is empty


Record = Entry | HardState | Truncate | CommitHint | Compact | Reset | Carry


def payload_head(kind: int, index: int, term: int, payload_bytes: int) -> bytes:
    """The bytes before the payload of an ENTRY, COMPACT or RESET. They are separate so that the payload is
    not copied."""
    return _WITH_PAYLOAD.pack(kind, _INDEX_TERM.size + payload_bytes, index, term)


def encode_hard_state(term: int, voted_for: str | None) -> bytes:
    name = b"" if voted_for is None else voted_for.encode()
    fields = _HARD_STATE.pack(term, voted_for is not None) + name
    return _RECORD_HEAD.pack(KIND_HARD_STATE, len(fields)) + fields


def encode_truncate(index: int) -> bytes:
    return _RECORD_HEAD.pack(KIND_TRUNCATE, _INDEX.size) + _INDEX.pack(index)


def encode_commit_hint(index: int) -> bytes:
    return _RECORD_HEAD.pack(KIND_COMMIT, _INDEX.size) + _INDEX.pack(index)


def encode_carry(carry: Carry) -> bytes:
    payload, base_index, base_term = carry.base or (b"", 0, 0)
    name = b"" if carry.voted_for is None else carry.voted_for.encode()
    fields = _CARRY.pack(
        carry.term,
        carry.commit_index,
        carry.next_index,
        base_index,
        base_term,
        carry.voted_for is not None,
        len(name),
    )
    size = len(fields) + len(name) + len(payload)
    return b"".join((_RECORD_HEAD.pack(KIND_CARRY, size), fields, name, payload))


def decode_body(body: memoryview, record_count: int) -> Iterator[Record]:
    """Decodes a frame's records in order. The checksum has matched, so Unreadable means a bug or a newer
    release, never a torn write."""
    at = 0
    count = 0
    while at < len(body):
        if at + _RECORD_HEAD.size > len(body):
            raise Unreadable(f"the frame's body ends inside record {count}")
        kind, length = _RECORD_HEAD.unpack_from(body, at)
        at += _RECORD_HEAD.size
        if at + length > len(body):
            raise Unreadable(f"record {count} of {length} bytes is longer than what is left of its frame")
        yield _decode_record(kind, body[at : at + length])
        at += length
        count += 1
    if count != record_count:
        raise Unreadable(f"the frame declares {record_count} records but contains {count}")


def _decode_record(kind: int, fields: memoryview) -> Record:
    try:
        if kind == KIND_ENTRY:
            return Entry(*_decode_log_entry(fields))
        if kind == KIND_HARD_STATE:
            return _decode_hard_state(fields)
        if kind == KIND_TRUNCATE:
            return Truncate(*_INDEX.unpack(fields))
        if kind == KIND_COMMIT:
            return CommitHint(*_INDEX.unpack(fields))
        if kind == KIND_COMPACT:
            return Compact(*_decode_log_entry(fields))
        if kind == KIND_RESET:
            return Reset(*_decode_log_entry(fields))
        if kind == KIND_CARRY:
            return _decode_carry(fields)
    except (struct.error, UnicodeDecodeError) as error:
        raise Unreadable(f"a record of kind {kind} with {len(fields)} bytes is malformed: {error}") from error
    raise Unreadable(f"a record of unknown kind {kind}", newer=True)


def _decode_log_entry(fields: memoryview) -> tuple[int, int, bytes]:
    """Returns the index, the term and the payload."""
    index, term = _INDEX_TERM.unpack_from(fields)
    return index, term, bytes(fields[_INDEX_TERM.size :])


def _decode_hard_state(fields: memoryview) -> HardState:
    term, voted = _HARD_STATE.unpack_from(fields)
    name = str(fields[_HARD_STATE.size :], "utf-8")
    if voted > 1 or (name and not voted):
        raise Unreadable("a hard state with a malformed vote")
    return HardState(term, name if voted else None)


def _decode_carry(fields: memoryview) -> Carry:
    term, commit, next_index, base_index, base_term, voted, name_bytes = _CARRY.unpack_from(fields)
    name_end = _CARRY.size + name_bytes
    if name_end > len(fields) or voted > 1 or (name_bytes and not voted):
        raise Unreadable("a carried state with a malformed vote")
    voted_for = str(fields[_CARRY.size : name_end], "utf-8") if voted else None
    base = (bytes(fields[name_end:]), base_index, base_term) if base_index else None
    if base is None and (base_term or name_end < len(fields)):
        raise Unreadable("a carried state of an empty log with a first entry")
    return Carry(term, voted_for, commit, next_index, base)
