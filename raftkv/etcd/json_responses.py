"""Converts responses from protobuf to the JSON of the gateway.

In JSON, 64-bit integers are strings, bytes are base64, and fields with default values are omitted.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from typing import Any, Final

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from raftkv.errors import RaftkvError
from raftkv.etcd import messages_pb2 as pb
from raftkv.etcd.conversions import serialized
from raftkv.etcd.errors import HTTP_STATUS, grpc_status
from raftkv.wire.responses import encode_json

INLINE_BYTES_MAX: Final = 16 << 10  # larger messages become JSON in a thread; this size takes up to 5 ms


async def message(kind: type[Message], encoded: bytes, *, wrapped: bool = False) -> bytes:
    """Converts an encoded message. The messages of a stream are `wrapped` in an object with a `result`."""

    def convert() -> bytes:
        body = _as_json(kind.FromString(encoded))
        return encode_json({"result": body} if wrapped else body)

    return convert() if len(encoded) <= INLINE_BYTES_MAX else await asyncio.to_thread(convert)


async def large_range(chunks: AsyncGenerator[bytes, None]) -> AsyncIterator[bytes]:
    """Converts a large `RangeResponse` chunk by chunk. The first has everything but the keys."""
    async with aclosing(chunks):
        yield (await message(pb.RangeResponse, await anext(chunks))).removesuffix(b"}") + b',"kvs":['
        separator = b""
        async for chunk in chunks:
            kvs = await message(pb.RangeResponse, chunk)
            yield separator + kvs.removeprefix(b'{"kvs":[').removesuffix(b"]}")
            separator = b","
    yield b"]}"


async def lines(kind: type[Message], responses: AsyncGenerator[Any, None]) -> AsyncIterator[bytes]:
    """Yields a line for each response. An error is the last line, as in etcd's gateway."""
    try:
        async with aclosing(responses):
            async for response in responses:
                yield await message(kind, serialized(response), wrapped=True) + b"\n"
    except RaftkvError as error:
        code, text = grpc_status(error.code, str(error))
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
