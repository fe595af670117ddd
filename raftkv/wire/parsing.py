"""Parses request targets, query parameters and headers. PURE.

It works on the raw bytes of the request target. URL libraries fold `//`, resolve `..` and decode `%2F` at the
wrong moment, and each of these would turn two keys into one. Sources: RFC 3986 §2.1 (percent-encoding), and
the WHATWG form encoding for queries, where `+` is a space.

Anything invalid raises `BadRequest` with the field, its value and the valid values.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Mapping
from typing import Any, TypeVar
from urllib.parse import unquote_to_bytes

from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, BodyTooLarge, KeyTooLarge, LimitExceeded, ValueTooLarge
from raftkv.kv.operations.parameter import Parameter
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.wire.responses import NDJSON

LimitError = TypeVar("LimitError", bound=LimitExceeded)

FORM = "application/x-www-form-urlencoded"

QUOTED_MAX = 80  # characters of a rejected value that an error message quotes


# --- the request target ----------------------------------------------------------------------------------

_BAD_PERCENT = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_ABSOLUTE_FORM = re.compile(rb"https?://[^/?]*", re.IGNORECASE)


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
    """Returns the value if it is not too large."""
    if len(value) > limits.value_bytes_max:
        raise value_too_large(limits, len(value), what)
    return value


def value_too_large(limits: Limits, size: int | None, what: str = "body") -> ValueTooLarge:
    return over_limit(ValueTooLarge, f"{what}: the value has", size, limits, "value_bytes_max")


def body_too_large(limits: Limits, size: int | None) -> BodyTooLarge:
    """Returns the error for an oversized JSON body."""
    return over_limit(BodyTooLarge, "body: it has", size, limits, "body_bytes_max")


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


# --- query parameters ------------------------------------------------------------------------------------

# The field names that `model.key_fields` uses for keys that are not UTF-8.
IN_BASE64 = {f"{name}_base64": name for name in ("key", "prefix", "start", "end")}

_INTEGER = re.compile(r"-?[0-9]{1,19}")
_SECONDS = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,20})?)(ms|s)?")
_BOOLEANS = {"true": True, "1": True, "false": False, "0": False}


def query_names(query: bytes | None) -> list[bytes]:
    """Returns the parameter names, still encoded, which is enough to select the operation."""
    return [pair.partition(b"=")[0] for pair in query.split(b"&") if pair] if query else []


def parse_query(query: bytes | None, allowed: Mapping[str, Parameter], limits: Limits) -> dict[str, Any]:
    """Returns the typed values of the query parameters. Rejects unknown and repeated ones."""
    values: dict[str, Any] = {}
    if not query:
        return values
    for pair in query.split(b"&"):
        if not pair:
            continue
        raw_name, equals, raw_value = pair.partition(b"=")
        field = decoded(raw_name, "query parameter name", form=True).decode()
        name = IN_BASE64.get(field, field)
        parameter = allowed.get(name)
        if parameter is None:
            names = ", ".join(sorted(allowed)) or "none"
            raise BadRequest(f"query parameter {quoted(field)}: unknown parameter; allowed: {names}")
        if name in values and not parameter.repeated:
            raise BadRequest(f"query parameter {name}: given more than once")
        # Base64 has plus signs, and no spaces.
        value = decoded(raw_value, f"query parameter {field}", form=field == name) if equals else None
        if value is not None and field != name:
            value = decode_base64(value.decode(), f"query parameter {field}")
        parsed = _parse_parameter(parameter, value, limits)
        values[name] = (*values.get(name, ()), parsed) if parameter.repeated else parsed
    return values


def _parse_parameter(parameter: Parameter, value: bytes | None, limits: Limits) -> Any:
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
        return parse_ttl_ms(text, what)
    if parameter.kind == "lease":
        return lease_of(text, what)
    parsed: Any = None
    match parameter.kind:
        case "integer":
            parsed = int(text) if _INTEGER.fullmatch(text) else None
            if parsed is not None and not parameter.minimum <= parsed <= _maximum(parameter, limits):
                parsed = None
        case "boolean":
            parsed = _BOOLEANS.get(text)
        case "choice":
            parsed = text if text in parameter.choices else None
        case "seconds":
            parsed = _parse_seconds(text, limits.timeout_seconds_max)
        case _:
            parsed = text
    if parsed is None:
        raise BadRequest(f"{what}: must be {_allowed(parameter, limits)}, not {quoted(text)}")
    return parsed


def parse_timeout(query: bytes | None, limits: Limits) -> float:
    """Returns the request's timeout in seconds. Safe to call before the request is validated."""
    for pair in query.split(b"&") if query else ():
        name, _, text = pair.partition(b"=")
        if name == b"timeout":
            return (
                _parse_seconds(text.decode("latin-1"), limits.timeout_seconds_max) or limits.timeout_seconds
            )
    return limits.timeout_seconds


def _parse_seconds(text: str, maximum: int) -> float | None:
    seconds = _to_seconds(text)
    return seconds if 0 < seconds <= maximum else None


def _to_seconds(text: str) -> float:
    """Returns -1 if `text` is not a duration."""
    match = _SECONDS.fullmatch(text)
    return -1.0 if match is None else float(match[1]) / (1000 if match[2] == "ms" else 1)


def _maximum(parameter: Parameter, limits: Limits) -> int:
    return getattr(limits, parameter.limit) if parameter.limit else parameter.maximum


def _allowed(parameter: Parameter, limits: Limits) -> str:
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
        case "key":
            return f"1 to {limits.key_bytes_max} bytes of UTF-8"
        case _:
            return f"up to {limits.key_bytes_max} bytes of UTF-8"


# --- leases and times to live ----------------------------------------------------------------------------

TTL_MS_MIN = 100
TTL_MS_MAX = 10 * 365 * 86_400_000
_TTL = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,20})?)(ms|s|m|h|d)?")
_TTL_UNITS = {None: 1_000, "ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_LEASE = re.compile(r"[0-9A-Fa-f]{1,16}")


def _duration_text(time: str | float) -> str:
    """Formats a duration from JSON. Numbers are seconds, and may have up to 17 digits or an exponent."""
    return f"{time:f}" if isinstance(time, float) else str(time)


def parse_ttl_ms(ttl: str | float, what: str) -> int:
    """Parses a TTL, given in seconds or with a unit, into milliseconds."""
    match = _TTL.fullmatch(_duration_text(ttl))
    ttl_ms = round(float(match[1]) * _TTL_UNITS[match[2]]) if match else 0
    if not TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX:
        raise BadRequest(
            f"{what}: must be a duration from 100ms to 3650d, such as 30s, 5m or 12h, not {quoted(str(ttl))}"
        )
    return ttl_ms


def parse_wait_s(wait: str | float, what: str, limits: Limits) -> float:
    """Parses the longest time to wait into seconds. Zero means not to wait."""
    maximum = limits.timeout_seconds_max
    seconds = _to_seconds(_duration_text(wait))
    if not 0 <= seconds <= maximum:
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


# --- headers ---------------------------------------------------------------------------------------------

# The headers that the service reads, by lower-case name. Only lists may be repeated.
HEADERS = {
    name.lower().encode(): name
    for name in (
        "Accept",
        "Accept-Encoding",
        "Authorization",
        "Content-Digest",
        "Content-Encoding",
        "Content-MD5",
        "Content-Range",
        "Content-Type",
        "Digest",
        "Expect",
        "Grpc-Metadata-Authorization",
        "Grpc-Metadata-Hasleader",
        "Grpc-Metadata-Token",
        "Grpc-Timeout",
        "Idempotency-Key",
        "If-Match",
        "If-None-Match",
        "If-Range",
        "Last-Event-ID",
        "Origin",
        "Raftkv-Forwarded-By",
        "Raftkv-Route",
        "Raftkv-Snapshot-Format",
        "Range",
        "Repr-Digest",
        "Request-Id",
        "Sec-Fetch-Site",
        "Traceparent",
        "Tracestate",
    )
}
# These headers are ignored if they are invalid. Joining repeats makes them invalid, and is no error.
TRACE_HEADERS = {"Traceparent", "Tracestate"}
RANGE_HEADERS = {"Range", "If-Range"}
DIGEST_HEADERS = ("Content-Digest", "Repr-Digest", "Digest")
METADATA_HEADERS = {name for name in HEADERS.values() if name.startswith("Grpc-")}  # of etcd's gateway
LIST_HEADERS = {
    "Accept",
    "Accept-Encoding",
    *DIGEST_HEADERS,
    *TRACE_HEADERS,
    *RANGE_HEADERS,
    *METADATA_HEADERS,
}


def collect_headers(raw: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    """Returns the headers that the service reads, under their canonical names."""
    headers: dict[str, str] = {}
    for raw_name, raw_value in raw:
        name = HEADERS.get(raw_name.lower())
        if name is None:
            continue
        if not raw_value.isascii() and name not in RANGE_HEADERS:
            if name in TRACE_HEADERS or name in METADATA_HEADERS:
                continue
            value = "its value" if name == "Authorization" else quoted(raw_value)
            raise BadRequest(f"header {name}: must be printable ASCII, not {value}")
        value = raw_value.decode("ascii", "replace").strip()
        if name not in headers:
            headers[name] = value
        elif name in LIST_HEADERS:
            headers[name] += ", " + value
        else:
            raise BadRequest(f"header {name}: given more than once")
    if token := headers.get("Grpc-Metadata-Token"):  # As in etcd, it takes precedence.
        headers["Authorization"] = as_bearer(token)
    elif token := headers.get("Grpc-Metadata-Authorization"):
        headers.setdefault("Authorization", as_bearer(token))
    return headers


def as_bearer(metadata: str) -> str:
    """Converts the token in etcd's metadata to an Authorization header. Over TLS, python-etcd3 sends it
    twice. Like etcd, we take the first."""
    token = metadata.partition(",")[0]
    return token if " " in token else f"Bearer {token}"


_REQUEST_ID = re.compile(r"[\x21-\x7e]{1,128}")
_IDEMPOTENCY_KEY = re.compile(r"[\x20-\x7e]{1,128}")
_CONTENT_TYPE = re.compile(r"[A-Za-z0-9!#$&^_.+-]{1,127}/[A-Za-z0-9!#$&^_.+-]{1,127}(?:[ \t]*;[\x20-\x7e]*)?")


def usable_request_id(headers: Mapping[str, str]) -> str | None:
    """Returns the client's request ID, or None if it is missing or invalid."""
    value = headers.get("Request-Id")
    return value if value is not None and _REQUEST_ID.fullmatch(value) else None


def parse_request_id(headers: Mapping[str, str]) -> str | None:
    """Returns the client's request ID, if any. Raises BadRequest if it is invalid."""
    value = headers.get("Request-Id")
    if value is None or _REQUEST_ID.fullmatch(value):
        return value
    raise BadRequest(
        f"header Request-Id: must be 1 to 128 printable ASCII characters without spaces, not {quoted(value)}"
    )


def parse_idempotency_key(headers: Mapping[str, str]) -> bytes | None:
    value = headers.get("Idempotency-Key")
    return None if value is None else check_idempotency_key(value, "header Idempotency-Key")


def check_idempotency_key(value: str, what: str) -> bytes:
    if not _IDEMPOTENCY_KEY.fullmatch(value):
        raise BadRequest(
            f"{what}: must be 1 to 128 printable ASCII characters, not {quoted(value)} ({len(value)} "
            "characters)"
        )
    return value.encode()


def stored_content_type(value: str | None, what: str, limits: Limits) -> str:
    """Returns the content type to store. A missing type, or curl's form type, becomes the default."""
    if value is None or value.partition(";")[0].strip().lower() == FORM:
        return DEFAULT_CONTENT_TYPE
    if len(value) > limits.content_type_bytes_max or not _CONTENT_TYPE.fullmatch(value):
        raise BadRequest(
            f"{what}: {quoted(value)} is not a media type; expected type/subtype with parameters, such as "
            f"text/plain; charset=utf-8, in at most {limits.content_type_bytes_max} bytes"
        )
    return value


def media_type(value: str | None) -> str | None:
    """Returns the lower-case type without parameters, or None if it is missing or curl's form type."""
    kind = None if value is None else value.partition(";")[0].strip().lower()
    return None if kind == FORM else kind


def wants_ndjson(headers: Mapping[str, str]) -> bool:
    accept = headers.get("Accept")
    return accept is not None and NDJSON in accept.lower()


def check_expect(headers: Mapping[str, str]) -> None:
    expect = headers.get("Expect")
    if expect is not None and expect.lower() != "100-continue":
        raise BadRequest(f"header Expect: must be 100-continue, not {quoted(expect)}")


def route_of(headers: Mapping[str, str]) -> str | None:
    """Returns `forward`, `redirect`, `local`, or None for the default. Nothing is forwarded twice."""
    value = headers.get("Raftkv-Route")
    if value is not None and value not in ("forward", "redirect", "local"):
        raise BadRequest(f"header Raftkv-Route: must be forward, redirect or local, not {quoted(value)}")
    return "local" if "Raftkv-Forwarded-By" in headers else value


def decode_base64(text: str, what: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        raise BadRequest(
            f"{what}: {quoted(text)} is not base64 ({error}); expected the standard alphabet with padding"
        ) from error
