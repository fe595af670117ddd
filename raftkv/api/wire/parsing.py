"""Parses the request target and its query, and the values that any part of a request may have: keys,
durations and ids. PURE (no I/O).

It works on the raw bytes of the request target. URL libraries fold `//`, resolve `..` and decode `%2F` (RFC
3986 §2.1) at the wrong moment, and each of these would turn two keys into one.

A query is encoded like an HTML form (WHATWG URL standard), where `+` is a space. Its values are typed as the
route's `Parameter`s declare them. An unknown parameter is an error, because ignoring a misspelt condition
would make a write unconditional.

An error names the place, the value and the valid values. The argument `what` is that place, such as `query
parameter ttl` or `body.ttl`.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, TypeVar
from urllib.parse import unquote_to_bytes

from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, BodyTooLarge, KeyTooLarge, LimitExceeded, ValueTooLarge
from raftkv.kv.glob import Glob
from raftkv.kv.operations.parameter import Parameter
from raftkv.model import TTL_MS_MIN
from raftkv.system.durations import parse_duration

LimitError = TypeVar("LimitError", bound=LimitExceeded)

QUOTED_MAX = 80  # characters of a rejected value that an error message quotes
# Parameters that carry binary keys in base64, each mapped to the name of its plain form.
IN_BASE64 = {f"{name}_base64": name for name in ("key", "prefix", "start", "end", "queue")}


_BAD_PERCENT = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_ABSOLUTE_FORM = re.compile(rb"https?://[^/?]*", re.IGNORECASE)

_DAY_MS = 86_400_000
TTL_MS_MAX = 10 * 365 * _DAY_MS
_LEASE = re.compile(r"[0-9A-Fa-f]{1,16}")
_INTEGER = re.compile(r"-?[0-9]{1,19}")
_BOOLEANS = {"true": True, "1": True, "false": False, "0": False}


class UnknownParameter(BadRequest):
    """The route has no query parameter `name`. The router may know what was meant."""

    def __init__(self, message: str, *, name: str) -> None:
        super().__init__(message)
        self.name = name


def split_target(target: bytes) -> tuple[bytes, bytes | None]:
    """Returns `(path, query)`, still encoded. `query` is None if there is no `?`. Accepts absolute URLs."""
    if not target.startswith(b"/"):
        match = _ABSOLUTE_FORM.match(target)
        if match is None:
            raise BadRequest(
                f"request target: {quoted(target)} is not a path; expected an absolute path, such as "
                "/v1/kv/KEY"
            )
        target = target[match.end() :] or b"/"
    if b"#" in target:
        raise BadRequest("request target: a literal # must be encoded as %23")
    path, mark, query = target.partition(b"?")
    return path, query if mark else None


def origin_form(target: bytes) -> str:
    """Returns the path and the query exactly as they were sent, without the host of an absolute URL."""
    path, query = split_target(target)
    return (path if query is None else path + b"?" + query).decode()


def query_names(query: bytes | None) -> list[bytes]:
    """Returns the decoded parameter names, which are enough to select the operation."""
    return [parameter_name(pair) for pair in query.split(b"&") if pair] if query else []


def parameter_name(pair: bytes) -> bytes:
    """Returns the name in `NAME=VALUE` as `parse_query` will read it, without validating it. A step that
    compared the encoded name would disagree with later steps about what the request means."""
    name = pair.partition(b"=")[0]
    return unquote_to_bytes(name) if b"%" in name else name


def parse_query(query: bytes | None, allowed: Mapping[str, Parameter], limits: Limits) -> dict[str, Any]:
    """Returns the typed values of the query parameters. Rejects unknown ones, and repeats unless the
    parameter is declared `repeated`. The value of such a parameter is a tuple."""
    values: dict[str, Any] = {}
    if not query:
        return values
    for pair in query.split(b"&"):
        if not pair:
            continue
        raw_name, equals, raw_value = pair.partition(b"=")
        field = decoded(raw_name, "query parameter name", form=True).decode()
        name = IN_BASE64.get(field, field)
        in_base64 = field in IN_BASE64
        parameter = allowed.get(name)
        if parameter is None:
            names = ", ".join(sorted(allowed)) or "none"
            raise UnknownParameter(
                f"query parameter {quoted(field)}: unknown parameter; allowed: {names}", name=field
            )
        if name in values and not parameter.repeated:
            raise BadRequest(f"query parameter {name}: given more than once")
        # Base64 has plus signs, and no spaces.
        value = decoded(raw_value, f"query parameter {field}", form=not in_base64) if equals else None
        if value is not None and in_base64:
            value = decode_base64(value.decode(), f"query parameter {field}")
        parsed = _parse_parameter(parameter, value, limits)
        values[name] = (*values.get(name, ()), parsed) if parameter.repeated else parsed
    return values


def _parse_parameter(parameter: Parameter, value: bytes | None, limits: Limits) -> Any:
    """`value` is None if the parameter has no `=`, as in `?prev`."""
    what = f"query parameter {parameter.name}"
    if parameter.kind == "boolean" and value is None:
        return True
    if value is None:
        raise BadRequest(f"{what}: has no value; expected {parameter.name}={_allowed(parameter, limits)}")
    if parameter.kind == "key":
        return check_key(value, what, limits)
    if parameter.kind == "bytes":
        return check_key(value, what, limits) if value else b""
    text = value.decode()
    if parameter.kind == "ttl":
        return parse_ttl_ms(text, what, min(parameter.maximum, TTL_MS_MAX))
    if parameter.kind == "delay":
        return parse_ttl_ms(text, what, ms_min=0)
    if parameter.kind == "lease":
        return lease_of(text, what)
    if parameter.kind == "glob":
        return _parse_glob(text, what)
    parsed: Any = None  # It stays None if the text is invalid.
    match parameter.kind:
        case "integer":
            if _INTEGER.fullmatch(text):
                number = int(text)
                parsed = number if parameter.minimum <= number <= _maximum(parameter, limits) else None
        case "boolean":
            parsed = _BOOLEANS.get(text)
        case "choice":
            parsed = text if text in parameter.choices else None
        case "seconds":
            parsed = _timeout_s(text, limits)
        case _:
            parsed = text
    if parsed is None:
        raise BadRequest(f"{what}: must be {_allowed(parameter, limits)}, not {quoted(text)}")
    return parsed


def _parse_glob(text: str, what: str) -> Glob:
    try:
        return Glob(text)
    except ValueError as error:
        raise BadRequest(f"{what}: {quoted(text)} is not a pattern: {error}") from error


def parse_timeout(query: bytes | None, limits: Limits) -> float:
    """Returns the request's timeout in seconds, or the default if it is missing or invalid. This never
    raises, so it is safe to call before the request is validated."""
    for pair in query.split(b"&") if query else ():
        if parameter_name(pair) == b"timeout":
            seconds = _timeout_s(unquote_to_bytes(pair.partition(b"=")[2]).decode("latin-1"), limits)
            return limits.timeout_seconds if seconds is None else seconds
    return limits.timeout_seconds


def _timeout_s(text: str, limits: Limits) -> float | None:
    seconds = _seconds(text)
    return seconds if seconds is not None and 0 < seconds <= limits.timeout_seconds_max else None


def _maximum(parameter: Parameter, limits: Limits) -> int:
    return getattr(limits, parameter.limit) if parameter.limit else parameter.maximum


def _allowed(parameter: Parameter, limits: Limits) -> str:
    """Describes the valid values, for an error message."""
    match parameter.kind:
        case "integer":
            flag = f" ({limits.flag(parameter.limit)})" if parameter.limit else ""
            return f"an integer from {parameter.minimum} to {_maximum(parameter, limits)}{flag}"
        case "boolean":
            return "true or false"
        case "choice":
            return " or ".join(parameter.choices)
        case "seconds":
            return f"seconds above 0 and up to {limits.timeout_seconds_max}, such as 2.5, 2s or 500ms"
        case "delay":
            return "a duration, such as 30s, 5m or 12h"
        case "key":
            return f"1 to {limits.key_bytes_max} bytes of UTF-8"
        case _:
            return f"up to {limits.key_bytes_max} bytes of UTF-8"


def decoded(raw: bytes, what: str, *, form: bool = False) -> bytes:
    """Percent-decodes `raw` and checks that it is UTF-8. With `form`, a plus sign is a space."""
    if form and b"+" in raw:
        raw = raw.replace(b"+", b" ")
    if b"%" in raw:
        bad = _BAD_PERCENT.search(raw)
        if bad is not None:
            escape = raw[bad.start() : bad.start() + 3]
            raise BadRequest(
                f"{what}: bad percent-encoding {quoted(escape)} at byte {bad.start()}; expected % and two "
                "hexadecimal digits (a percent sign itself is %25)"
            )
        raw = unquote_to_bytes(raw)
    if not raw.isascii():
        try:
            raw.decode()
        except UnicodeDecodeError as error:
            raise BadRequest(
                f"{what}: {raw[error.start : error.end].hex()} at byte {error.start} is not UTF-8"
            ) from error
    return raw


def check_key(key: bytes, what: str, limits: Limits) -> bytes:
    """Returns the key if it is valid."""
    if not key:
        raise BadRequest(f"{what}: the key is empty; expected 1 to {limits.key_bytes_max} bytes of UTF-8")
    if len(key) > limits.key_bytes_max:
        raise over_limit(KeyTooLarge, f"{what}: the key has", len(key), limits, "key_bytes_max")
    return key


def check_value(value: bytes, what: str, limits: Limits) -> bytes:
    """Returns the value if it is within the value limit of the etcd API. Transactions and batches use that
    limit too, so that any value that a cluster has stored can be imported or written back."""
    # Only `etcd_value_bytes_max` decides. It is never lower than `value_bytes_max`, which is compared first
    # because it is faster to look up.
    if len(value) > limits.value_bytes_max and len(value) > limits.etcd_value_bytes_max:
        raise value_too_large(replace(limits, value_bytes_max=limits.etcd_value_bytes_max), len(value), what)
    return value


def value_too_large(limits: Limits, size: int | None, what: str = "body") -> ValueTooLarge:
    return over_limit(ValueTooLarge, f"{what}: the value has", size, limits, "value_bytes_max")


def body_too_large(limits: Limits, size: int | None) -> BodyTooLarge:
    """Returns the error for an oversized JSON body."""
    return over_limit(BodyTooLarge, "body: the request body has", size, limits, "body_bytes_max")


def over_limit(
    kind: type[LimitError], what: str, size: int | None, limits: Limits, name: str, unit: str = "bytes"
) -> LimitError:
    """Returns the error for exceeding the limit `name`. `size` is None if the full size is unknown."""
    maximum, flag = getattr(limits, name), limits.flag(name)
    has = f"more than {maximum}" if size is None else size
    return kind(
        f"{what} {has} {unit}; at most {maximum} are allowed ({flag})", limit=maximum, size=size, flag=flag
    )


def quoted(value: bytes | str) -> str:
    """Quotes, escapes and truncates a rejected value for an error message."""
    text = value if isinstance(value, str) else value.decode("utf-8", "backslashreplace")
    cut = text if len(text) <= QUOTED_MAX else text[:QUOTED_MAX] + "…"
    return ascii(cut) if not cut.isprintable() or "'" in cut else f"'{cut}'"


def _seconds(duration: str | float) -> float | None:
    """Returns None if this is no duration. A number from JSON is in seconds, and may have an exponent."""
    try:
        return parse_duration(f"{duration:f}" if isinstance(duration, float) else str(duration))
    except ValueError:
        return None


def parse_ttl_ms(ttl: str | float, what: str, ms_max: int = TTL_MS_MAX, *, ms_min: int = TTL_MS_MIN) -> int:
    """Parses a TTL, given in seconds or with a unit, into milliseconds."""
    seconds = _seconds(ttl)
    ttl_ms = None if seconds is None else round(seconds * 1000)
    if ttl_ms is None or not ms_min <= ttl_ms <= ms_max:
        raise BadRequest(
            f"{what}: must be a duration from {ms_min}ms to {ms_max // _DAY_MS}d, "
            f"such as 30s, 5m or 12h, not {quoted(str(ttl))}"
        )
    return ttl_ms


def parse_wait_s(wait: str | float, what: str, limits: Limits) -> float:
    """Parses the longest time to wait into seconds. Zero means not to wait."""
    maximum = limits.timeout_seconds_max
    seconds = _seconds(wait)
    if seconds is None or seconds > maximum:
        text = quoted(str(wait))
        raise BadRequest(f"{what}: must be a duration from 0 to {maximum}s, such as 30s, not {text}")
    return seconds


def lease_of(text: str, what: str) -> int:
    """Parses a lease ID, which is hexadecimal as in etcd's clients."""
    lease = int(text, 16) if _LEASE.fullmatch(text) else 0
    if not lease:
        raise BadRequest(
            f"{what}: {quoted(text)} is not a lease id; expected 1 to 16 hexadecimal digits, other than 0"
        )
    return lease


def decode_base64(text: str, what: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        raise BadRequest(
            f"{what}: {quoted(text)} is not base64 ({error}); expected the standard alphabet with padding"
        ) from error
