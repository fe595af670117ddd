"""Parses the request target, and the values that any part of a request may have: keys, durations and ids.
PURE.

It works on the raw bytes of the request target. URL libraries fold `//`, resolve `..` and decode `%2F` (RFC
3986 §2.1) at the wrong moment, and each of these would turn two keys into one.

An error names the place, the value and the valid values. The argument `what` is that place, such as `query
parameter ttl` or `body.ttl`.
"""

from __future__ import annotations

import base64
import re
from typing import TypeVar
from urllib.parse import unquote_to_bytes

from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, BodyTooLarge, KeyTooLarge, LimitExceeded, ValueTooLarge

LimitError = TypeVar("LimitError", bound=LimitExceeded)

QUOTED_MAX = 80  # characters of a rejected value that an error message quotes


_BAD_PERCENT = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_ABSOLUTE_FORM = re.compile(rb"https?://[^/?]*", re.IGNORECASE)

TTL_MS_MIN = 100
TTL_MS_MAX = 10 * 365 * 86_400_000
_SECONDS = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,20})?)(ms|s)?")
_TTL = re.compile(r"(?P<number>[0-9]{1,12}(?:\.[0-9]{1,20})?)(?P<unit>ms|s|m|h|d)?")
_UNIT_MS = {None: 1_000, "ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_LEASE = re.compile(r"[0-9A-Fa-f]{1,16}")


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


def _duration_text(time: str | float) -> str:
    """Formats a duration from JSON. Numbers are seconds, and may have up to 17 digits or an exponent."""
    return f"{time:f}" if isinstance(time, float) else str(time)


def parse_ttl_ms(ttl: str | float, what: str) -> int:
    """Parses a TTL, given in seconds or with a unit, into milliseconds."""
    match = _TTL.fullmatch(_duration_text(ttl))
    ttl_ms = round(float(match["number"]) * _UNIT_MS[match["unit"]]) if match else None
    if ttl_ms is None or not TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX:
        raise BadRequest(
            f"{what}: must be a duration from 100ms to 3650d, such as 30s, 5m or 12h, not {quoted(str(ttl))}"
        )
    return ttl_ms


def to_seconds(text: str) -> float | None:
    """Parses a duration such as 2.5, 2s or 500ms. Returns None if `text` is not one."""
    match = _SECONDS.fullmatch(text)
    if match is None:
        return None
    number, unit = match.groups()
    return float(number) / 1000 if unit == "ms" else float(number)


def parse_wait_s(wait: str | float, what: str, limits: Limits) -> float:
    """Parses the longest time to wait into seconds. Zero means not to wait."""
    maximum = limits.timeout_seconds_max
    seconds = to_seconds(_duration_text(wait))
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
