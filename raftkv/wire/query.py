"""Parses a query string into typed values, as the route's `Parameter`s declare them. PURE.

The encoding is that of HTML forms (WHATWG URL standard), where `+` is a space. An unknown parameter is an
error, because ignoring a misspelt condition would make a write unconditional.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from raftkv.config.limits import Limits
from raftkv.errors import BadRequest
from raftkv.kv.operations.parameter import Parameter
from raftkv.wire.parsing import check_key, decode_base64, decoded, lease_of, parse_ttl_ms, quoted, to_seconds

# The field names that `model.key_fields` uses for keys that are not UTF-8.
IN_BASE64 = {f"{name}_base64": name for name in ("key", "prefix", "start", "end")}

_INTEGER = re.compile(r"-?[0-9]{1,19}")
_BOOLEANS = {"true": True, "1": True, "false": False, "0": False}


def query_names(query: bytes | None) -> list[bytes]:
    """Returns the parameter names, still encoded, which is enough to select the operation."""
    return [pair.partition(b"=")[0] for pair in query.split(b"&") if pair] if query else []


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
            raise BadRequest(f"query parameter {quoted(field)}: unknown parameter; allowed: {names}")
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
        return parse_ttl_ms(text, what)
    if parameter.kind == "lease":
        return lease_of(text, what)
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


def parse_timeout(query: bytes | None, limits: Limits) -> float:
    """Returns the request's timeout in seconds, or the default if it is missing or invalid. This never
    raises, so it is safe to call before the request is validated."""
    for pair in query.split(b"&") if query else ():
        name, _, text = pair.partition(b"=")
        if name == b"timeout":
            seconds = _timeout_s(text.decode("latin-1"), limits)
            return limits.timeout_seconds if seconds is None else seconds
    return limits.timeout_seconds


def _timeout_s(text: str, limits: Limits) -> float | None:
    seconds = to_seconds(text)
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
        case "key":
            return f"1 to {limits.key_bytes_max} bytes of UTF-8"
        case _:
            return f"up to {limits.key_bytes_max} bytes of UTF-8"
