"""Reads the parts of a request for its handler, and rejects those that the handler would ignore."""

from __future__ import annotations

from codecs import BOM_UTF8
from functools import partial
from typing import Final, TypeVar

import msgspec

from raftkv.api.request import Request
from raftkv.api.routes import CONDITION_HEADERS
from raftkv.errors import BadRequest, RaftkvError
from raftkv.wire.headers import media_type
from raftkv.wire.parsing import body_too_large, check_key, decoded, quoted
from raftkv.wire.problems import UnsupportedMediaType
from raftkv.wire.responses import JSON

PERCENT: Final = ord("%")

_Body = TypeVar("_Body")


def key_of(request: Request) -> bytes:
    """Returns the key from the path or from `?key=`. Raises BadRequest or KeyTooLarge."""
    in_path = request.path_argument
    if in_path is None:
        key: bytes = request.query["key"]
        return key
    limits = request.pipeline.limits
    if PERCENT not in in_path and 0 < len(in_path) <= limits.key_bytes_max:  # a request line is ASCII
        return in_path
    return check_key(decoded(in_path, "path: key"), "path: key", limits)


def path_parameter(request: Request, name: str) -> str:
    """Returns the variable part of the path, decoded. `name` is for the error. Raises BadRequest."""
    assert request.path_argument is not None
    return decoded(request.path_argument, f"path: {name}").decode()


def refuse_conditions(request: Request) -> None:
    """Rejects conditional headers that the route would ignore, making the write unconditional."""
    headers = request.head.headers
    for name in CONDITION_HEADERS:
        if name in headers and request.route.effect == "write" and name not in request.route.headers:
            raise BadRequest(
                f"header {name}: {request.log_name} does not take it; conditions apply to a write of one "
                "key, or use compare in /v1/txn"
            )


async def no_body(request: Request, instead: str = "send an empty body") -> None:
    """Rejects a body that the route would ignore."""

    def not_allowed(size: int | None) -> RaftkvError:
        return BadRequest(f"body: {request.method} takes no body here; {instead}")

    await request.body.read(0, not_allowed)


async def read_body(request: Request, shape: type[_Body], allowed: str) -> _Body:
    """Decodes the JSON body, or `{}` if empty. Raises BadRequest, BodyTooLarge or UnsupportedMediaType."""
    refuse_media_type(request, JSON)
    limits = request.limits
    data = await request.body.read(limits.body_bytes_max, partial(body_too_large, limits))
    try:
        return msgspec.json.decode(data.removeprefix(BOM_UTF8) or b"{}", type=shape)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"body: {error}; expected {allowed}") from error


def refuse_encoding(request: Request) -> None:
    """Rejects a Content-Encoding. It is not stored, so readers could not decode the value."""
    encoding = request.head.headers.get("Content-Encoding")
    if encoding is not None and encoding.lower() != "identity":
        raise UnsupportedMediaType(
            f"header Content-Encoding: {quoted(encoding)} is not supported; use identity, or omit the header"
        )


def refuse_media_type(request: Request, *allowed: str) -> None:
    refuse_encoding(request)
    sent = request.head.headers.get("Content-Type")
    kind = sent if sent in allowed else media_type(sent)
    if kind is not None and kind not in allowed:
        raise UnsupportedMediaType(
            f"header Content-Type: {quoted(sent or '')} is not supported here; allowed: {', '.join(allowed)}"
        )


def bounded(request: Request, name: str, limit_name: str) -> int:
    """Returns a query parameter, which defaults to its limit."""
    value: int = request.query.get(name, getattr(request.limits, limit_name))
    return value
