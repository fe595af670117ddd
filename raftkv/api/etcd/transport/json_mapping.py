"""Converts the gateway's requests from JSON to protobuf, and its responses back.

This is protobuf's JSON mapping: 64-bit integers are strings, bytes are base64, and fields with default values
are omitted.

Requests are read as etcd reads them. `google.protobuf.json_format` is not used for them, because it changes
data: it skips whatever is not base64, and rounds a lease id that is written with an exponent. A few forms
that etcd rejects are accepted, since their meaning is certain. `tests/etcd/README.md` lists them.
"""

from __future__ import annotations

import asyncio
import base64
import json
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, suppress
from decimal import Decimal
from functools import cache, partial
from typing import Any, Final, NamedTuple, TypeVar

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.conversions import serialized
from raftkv.api.etcd.errors import HTTP_STATUS, grpc_status
from raftkv.api.wire.responses import encode_json
from raftkv.errors import BadRequest, RaftkvError

M = TypeVar("M", bound=Message)

DEPTH_MAX: Final = 100  # the limit on nested messages, as in protobuf's binary parser

# An object becomes a tuple of its members, so that a repeated name can be noticed.
_DECODER: Final = json.JSONDecoder(object_pairs_hook=tuple, parse_float=Decimal)
_NOT_BLANK: Final = re.compile(r"[^ \t\r\n]")

INLINE_BYTES_MAX: Final = 16 << 10  # larger messages become JSON in a thread; this size takes up to 5 ms


def decode(body: bytes, kind: type[M], count_max: int) -> list[M]:
    """Returns up to `count_max` of the requests in a body. An empty body, or null, is one empty request.

    Raises BadRequest if the first is malformed. As in etcd, a later malformed one only ends the list."""
    requests: list[M] = []
    try:
        for value in _values(body.decode(errors="surrogateescape")):
            requests.append(kind(**_fields(kind.DESCRIPTOR, () if value is None else value, depth=1)))
            if len(requests) == count_max:
                break
    except (ValueError, ArithmeticError, RecursionError) as error:
        if not requests:
            raise BadRequest(f"body: {error}; expected a {kind.DESCRIPTOR.name} in JSON") from error
    return requests or [kind()]


async def encode(kind: type[Message], encoded: bytes, *, wrapped: bool = False) -> bytes:
    """Converts an encoded message. The messages of a stream are `wrapped` in an object with a `result`."""

    def convert() -> bytes:
        body = _as_json(kind.FromString(encoded))
        return encode_json({"result": body} if wrapped else body)

    return convert() if len(encoded) <= INLINE_BYTES_MAX else await asyncio.to_thread(convert)


async def large_range(chunks: AsyncGenerator[bytes, None]) -> AsyncIterator[bytes]:
    """Converts a large `RangeResponse` chunk by chunk. The first has everything but the keys."""
    async with aclosing(chunks):
        yield (await encode(pb.RangeResponse, await anext(chunks))).removesuffix(b"}") + b',"kvs":['
        separator = b""
        async for chunk in chunks:
            kvs = await encode(pb.RangeResponse, chunk)
            yield separator + kvs.removeprefix(b'{"kvs":[').removesuffix(b"]}")
            separator = b","
    yield b"]}"


async def lines(kind: type[Message], responses: AsyncGenerator[Any, None]) -> AsyncIterator[bytes]:
    """Yields a line for each response. An error is the last line, as in etcd's gateway."""
    try:
        async with aclosing(responses):
            async for response in responses:
                yield await encode(kind, serialized(response), wrapped=True) + b"\n"
    except RaftkvError as error:
        # `bare` drops the traceback, which would form a cycle with the watch stream.
        code, text = grpc_status(error.code, str(error.bare()))
        details = {
            "grpc_code": int(code),
            "http_code": HTTP_STATUS[code],
            "code": int(code),
            "message": text,
        }
        yield encode_json({"error": details}) + b"\n"


async def all_lines(responses: Sequence[Message]) -> bytes:
    """Returns a line for each response. There may be thousands, so several are converted in a thread."""

    def convert() -> bytes:
        return b"".join([encode_json({"result": _as_json(response)}) + b"\n" for response in responses])

    return convert() if len(responses) == 1 else await asyncio.to_thread(convert)


def _as_json(response: Message) -> dict[str, Any]:
    return MessageToDict(response, preserving_proto_field_name=True)


def _values(text: str) -> Iterator[Any]:
    """Yields the JSON values that follow each other in the text."""
    end = 0
    while start := _NOT_BLANK.search(text, end):
        value, end = _DECODER.raw_decode(text, start.start())
        yield value


class _Field(NamedTuple):
    name: str
    group: str  # its oneof, or else its own name. A message has one value for each group.
    is_repeated: bool
    message: Any  # the descriptor of its type, if that is a message
    scalar: Callable[[Any], Any] | None  # converts any other type


@cache
def _fields_by_name(message: Any) -> dict[str, _Field]:
    """Returns the fields of a message's descriptor, each under both of its spellings."""
    return {
        name: _Field(
            field.name,
            (field.containing_oneof or field).name,
            field.is_repeated,
            field.message_type,
            partial(_enum, field.enum_type) if field.enum_type else _SCALARS.get(field.type),
        )
        for field in message.fields
        for name in (field.name, field.json_name)
    }


def _fields(message: Any, members: Any, depth: int) -> dict[str, Any]:
    """Returns the arguments for the message's class. Unknown names and nulls are ignored."""
    if type(members) is not tuple and members not in ([], ""):  # PHP and Lua write an empty object as []
        raise ValueError("must be an object")
    if depth > DEPTH_MAX:
        raise RecursionError(f"messages are nested more than {DEPTH_MAX} deep")
    known = _fields_by_name(message)
    groups: dict[str, tuple[str, Any]] = {}  # the name and the value of the field that each group has
    names: set[str] = set()  # the field names so far, as the client has spelled them
    for name, value in members:
        field = known.get(name)
        if field is None or value is None:
            continue
        try:
            argument = field.name, _field(field, value, depth)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None
        earlier = groups.get(field.group, argument)
        is_in_oneof = field.group != field.name
        # Two different values are accepted only under a field's two spellings, such as `prevKv` and
        # `prev_kv`. Then the later one counts.
        if earlier != argument and (name in names or is_in_oneof):
            raise ValueError(f"{name}: contradicts an earlier member of the object")
        groups[field.group] = argument
        names.add(name)
    return dict(groups.values())


def _field(field: _Field, value: Any, depth: int) -> Any:
    convert = field.scalar or partial(_fields, field.message, depth=depth + 1)
    if not field.is_repeated:
        return convert(value)
    if type(value) is not list:
        raise ValueError("must be an array")
    return [element for element in map(convert, value) if element is not None]


def _enum(enum: Any, value: Any) -> int | None:
    """Returns None for an unknown name, which is ignored like an unknown field."""
    if type(value) is str and not value.isdecimal():
        named = enum.values_by_name.get(value)
        return None if named is None else int(named.number)
    return _integer(-(1 << 31), 1 << 31, value)


def _integer(start: int, end: int, value: Any) -> int:
    if type(value) in (int, str, Decimal):
        with suppress(ArithmeticError):
            number = Decimal(value)
            if start <= number < end and number == int(number):
                return int(number)
    raise ValueError(f"must be an integer from {start} to {end - 1}")


def _boolean(value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError("must be true or false")
    return value


def _string(value: Any) -> str:
    if type(value) is not str:
        raise ValueError("must be a string")
    return value


def _bytes(value: Any) -> bytes:
    if type(value) is list and value:  # etcd 3.4 takes an array of numbers. An empty one may be a mistake.
        return bytes(_integer(0, 256, byte) for byte in value)
    return _base64(value)


def _base64(value: Any) -> bytes:
    """Takes either alphabet, with exact padding or none, and ignores line breaks. Text that mixes the
    alphabets, such as `/my-app/`, is rejected. The error doesn't quote the value, which may be a secret."""
    text = _string(value).replace("\r", "").replace("\n", "")
    digits = text.rstrip("=")
    padded = digits + "=" * (-len(digits) % 4)
    if text in (digits, padded):
        with suppress(ValueError):
            return base64.b64decode(padded, None if "+" in text or "/" in text else b"-_", validate=True)
    raise ValueError("must be encoded in base64")


_SCALARS: Final[dict[int, Callable[[Any], Any]]] = {
    FieldDescriptor.TYPE_BOOL: _boolean,
    FieldDescriptor.TYPE_BYTES: _bytes,
    FieldDescriptor.TYPE_INT64: partial(_integer, -(1 << 63), 1 << 63),
    FieldDescriptor.TYPE_STRING: _string,
    FieldDescriptor.TYPE_UINT64: partial(_integer, 0, 1 << 64),
}
