"""Splits the body of a batch into lines, and decodes them with the parts in `bodies.py`. No I/O.

    {"key": "a", "value": "1"}               a put, which is the default
    {"op": "incr", "key": "a", "by": 2}      any other operation on one key

An export is a valid batch. So a put may have an item's revisions, which are ignored, as is the `_end` line.
The time that an exported item had left becomes its TTL.

The body is split as it arrives, in bounded memory. A line above the size limit is discarded, and becomes a
`TooLongLine`. So it fails alone, and the lines after it keep their numbers.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, defstruct

from raftkv.api.rest.keyspace.bodies import (
    ON_KEY,
    TOP_LEVEL,
    KeyBody,
    Number,
    StrictBody,
    Text,
    Ttl,
    check_utf8,
    decode_json,
    key_operation,
    member,
    members_of,
    parse_value,
)
from raftkv.api.wire.headers import check_idempotency_key
from raftkv.api.wire.parsing import check_key, lease_of, parse_ttl_ms, quoted
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, RaftkvError
from raftkv.kv.long_lived import TTL_MS_MAX
from raftkv.kv.operations import Fenced, Get, KeyWrites, LeasedPut, Put
from raftkv.kv.operations.operation import Condition, KeyWrite
from raftkv.kv.operations.parameter import INTEGER_MAX
from raftkv.model import TTL_MS_MIN
from raftkv.service.lock_queue import lock_prefix

PIECE_BYTES_MIN = 4 << 10  # smaller pieces of an unfinished line are joined, since each has an overhead


class TooLongLine:
    """A placeholder for a line that was skipped because it exceeded the size limit."""

    def __len__(self) -> int:
        return 0  # It holds no memory, so it adds nothing to the size of a list of lines.


RawLine = bytes | TooLongLine


async def lines_of(pieces: AsyncIterator[bytes], line_bytes_max: int) -> AsyncIterator[list[RawLine]]:
    """Yields the non-blank lines of a body as they arrive. The last one may lack its newline."""
    unfinished = _UnfinishedLine(line_bytes_max)
    async for piece in pieces:
        end = piece.rfind(b"\n") + 1
        if end:
            yield unfinished.complete(piece[: end - 1])
        unfinished.add(piece[end:])
    if last := unfinished.complete(b""):
        yield last


class _UnfinishedLine:
    """Buffers a line in pieces. Growing one buffer would fragment the heap, which no limit accounts for."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._pieces: list[bytes] = []
        self._size = 0

    def add(self, piece: bytes) -> None:
        self._size += len(piece)
        if self._size > self._bytes_max:
            self._pieces.clear()
        elif self._pieces and len(self._pieces[-1]) < PIECE_BYTES_MIN:
            self._pieces[-1] += piece
        else:
            self._pieces.append(piece)

    def complete(self, data: bytes) -> list[RawLine]:
        """Returns this line, which `data` ends, and the other whole lines in `data`."""
        first, *following = data.split(b"\n")
        self.add(first)
        lines: list[RawLine] = [TooLongLine()] if self._size > self._bytes_max else []
        for line in (b"".join(self._pieces), *following):
            if len(line) > self._bytes_max:
                lines.append(TooLongLine())
            elif line and not line.isspace():
                lines.append(line)
        self._pieces, self._size = [], 0
        return lines


class Line(msgspec.Struct, frozen=True, gc=False):
    """`operation` is None for the trailer of an export, which is a no-op."""

    operation: KeyWrites | Fenced | Get | None
    idempotency_key: bytes | None = None
    prev: bool = False  # The response includes the item that was replaced.
    idempotency_ttl_ms: int = 0
    is_exported: bool = False


class PlainPut(StrictBody, gc=False):
    """The most common line: a put without special cases. Many of these are decoded in one call."""

    key: str
    value: Text = UNSET
    base64: Text = UNSET
    op: Literal["put"] = "put"
    content_type: str | None = None
    if_revision: Number = UNSET
    idempotency_key: Text = UNSET
    prev: bool = False
    create_revision: Number = UNSET
    mod_revision: Number = UNSET
    version: Number = UNSET
    lease: Text = UNSET


class _Head(msgspec.Struct):
    """Reads only which kind of line it is, and ignores the rest."""

    op: str = "put"
    end: bool = msgspec.field(name="_end", default=False)


_OP = msgspec.Meta(description="The operation.")
_OF_WRITE = (
    member("if_revision", Number, "Write only if the key is at this revision. If 0, it must not exist."),
    member("idempotency_key", Text, "Makes this line safe to retry."),
    member("lock", Text, "Write only if `token` still holds this lock."),
    member("token", Number, "Fencing token of the lock holder."),
    member("idempotency_ttl", Ttl, "How long to retain the idempotency key."),
)
# The lines of an export are puts as well, with more members.
_OF_EXPORT = (
    member("create_revision", Number, "Ignored."),
    member("mod_revision", Number, "Marks a line of an export, whose `lease` is ignored."),
    member("version", Number, "Ignored."),
    member("expires_in_ms", Number, "In a line of an export, the TTL. A key on a granted lease stays there."),
)


def _line_body(name: str) -> type[msgspec.Struct]:
    """Returns a line's type: the operation's members, plus what a request has in its headers and query."""
    kind = ON_KEY[name]
    members = list(members_of(kind.parameters).values())
    if issubclass(kind, KeyWrite):
        members += _OF_WRITE
    if kind is Put:
        op = ("op", Annotated[Literal["put"], _OP], "put")
        return defstruct("PutLine", [op, *members, *_OF_EXPORT], bases=(KeyBody,))
    required_op = ("op", Annotated[Literal[name], _OP])
    return defstruct(f"{kind.__name__}Line", [required_op, *members], bases=(KeyBody,), kw_only=True)


LINE_BODIES = {name: _line_body(name) for name in ON_KEY}
_head_decoder = msgspec.json.Decoder(_Head)
_line_decoders = {name: msgspec.json.Decoder(body) for name, body in LINE_BODIES.items()}
_plain_decoder = msgspec.json.Decoder(PlainPut)


def parse_lines(lines: Sequence[bytes], limits: Limits) -> list[Line | RaftkvError]:
    """Returns the result or the error of `parse_line` for each line. This is much faster if all are plain
    puts. No line may exceed the size limit or contain a newline."""
    plain = _plain_puts(lines)
    parsed: list[Line | RaftkvError] = []
    for line in lines if plain is None else plain:
        try:
            parsed.append(parse_line(line, limits) if isinstance(line, bytes) else _plain_line(line, limits))
        except RaftkvError as error:
            parsed.append(error.bare())
    return parsed


def _plain_puts(lines: Sequence[bytes]) -> Sequence[PlainPut] | None:
    """Decodes all lines in one call. Returns None unless each is one JSON object that is a plain put.

    The decoder reads one value after another and ignores newlines. But each line begins with { and ends with
    }, and no value can continue with a { after that }. So each line holds only whole values. If there are as
    many values as lines, each line holds exactly one."""
    joined = b"\n".join(lines)
    if joined[:1] != b"{" or joined[-1:] != b"}" or joined.count(b"}\n{") != len(lines) - 1:
        return None
    try:
        check_utf8(joined, "lines")
        puts = _plain_decoder.decode_lines(joined)
    except (BadRequest, msgspec.MsgspecError, RecursionError):
        return None
    return puts if len(puts) == len(lines) else None


def _plain_line(body: PlainPut, limits: Limits) -> Line:
    """Returns what `parse_line` would for the same line, and raises the same errors."""
    key = check_key(body.key.encode(), "line.key", limits)
    condition = None if body.if_revision is UNSET else _revision_condition(body.if_revision)
    value, content_type = parse_value(body.value, body.base64, UNSET, body.content_type, "line", limits)
    operation = Put(key, value, content_type, condition, body.prev)
    if body.lease is not UNSET and body.mod_revision is UNSET:  # An exported item's lease is ignored.
        lease = lease_of(body.lease, "line.lease")
        operation = LeasedPut(key, value, content_type, condition, body.prev, lease=lease)
    return Line(operation, _idempotency_key(body.idempotency_key), body.prev)


def parse_line(line: bytes, limits: Limits) -> Line:
    """Raises BadRequest, KeyTooLarge, ValueTooLarge."""
    check_utf8(line, "line")
    head = decode_json(_head_decoder, line, "line", {TOP_LEVEL: "op and key"})
    if head.end:
        return Line(operation=None)
    if head.op not in LINE_BODIES:
        raise BadRequest(f"line.op: must be one of {', '.join(LINE_BODIES)}, not {quoted(head.op)}")
    allowed = ", ".join(LINE_BODIES[head.op].__struct_fields__)
    body: Any = decode_json(_line_decoders[head.op], line, "line", {TOP_LEVEL: allowed})
    if not issubclass(ON_KEY[head.op], KeyWrite):
        return Line(key_operation(head.op, body, "line", limits))
    is_exported = getattr(body, "mod_revision", UNSET) is not UNSET
    if is_exported:
        body.lease = UNSET  # an export names a lease of the cluster that it came from
        if body.expires_in_ms is not UNSET and body.ttl is UNSET:
            body.ttl = f"{max(body.expires_in_ms, TTL_MS_MIN)}ms"
    elif getattr(body, "expires_in_ms", UNSET) is not UNSET:
        raise BadRequest("line.expires_in_ms: only an exported item has it; to make a key expire, use ttl")
    condition = None if body.if_revision is UNSET else _revision_condition(body.if_revision)
    operation = _fenced(key_operation(head.op, body, "line", limits, condition), body, limits)
    ttl = body.idempotency_ttl
    ttl_ms = 0 if ttl is UNSET else parse_ttl_ms(ttl, "line.idempotency_ttl", TTL_MS_MAX)
    key = _idempotency_key(body.idempotency_key)
    return Line(operation, key, getattr(body, "prev", False), ttl_ms, is_exported)


def _fenced(operation: KeyWrites, body: Any, limits: Limits) -> KeyWrites | Fenced:
    """If the line names a lock, makes the write apply only while its fencing token holds that lock."""
    if body.lock is UNSET and body.token is UNSET:
        return operation
    if body.lock is UNSET or body.token is UNSET:
        raise BadRequest("line: lock and token must both be given, or neither")
    if not 0 <= body.token <= INTEGER_MAX:
        raise BadRequest(f"line.token: must be a non-negative integer, not {body.token}")
    lock = check_key(body.lock.encode(), "line.lock", limits)
    return Fenced(lock_prefix(lock), body.token, operation)


def _revision_condition(revision: int) -> Condition:
    if not 0 <= revision <= INTEGER_MAX:
        raise BadRequest(f"line.if_revision: must be a non-negative integer, not {revision}")
    return Condition(revision)


def _idempotency_key(key: Text) -> bytes | None:
    return None if key is UNSET else check_idempotency_key(key, "line.idempotency_key")
