"""Picks the request headers that raftkv reads, and validates their values. PURE (no I/O).

A header that is not in `HEADERS` never reaches a handler. `conditions.py` and `content.py` parse the headers
that have a grammar of their own. An invalid value raises `BadRequest`, except in trace and range
headers and in gRPC metadata.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Literal, cast

from raftkv.api.wire.parsing import quoted
from raftkv.api.wire.responses import NDJSON
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest
from raftkv.model import DEFAULT_CONTENT_TYPE

FORM = "application/x-www-form-urlencoded"  # what `curl -d` declares, whatever it sends

Routing = Literal["forward", "redirect", "local"]  # what a follower does with a request for the leader

# The headers that raftkv reads, by lower-case name. Only `LIST_HEADERS` may be repeated.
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
        "Raftkv-Acknowledged",
        "Raftkv-Forwarded-By",
        "Raftkv-Heartbeat",
        "Raftkv-Lock-Name",
        "Raftkv-Lock-Token",
        "Raftkv-Predecessors",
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
OLD_CLIENT = "from 0.11.0"  # a mark among the headers, which no header name can equal
# An invalid trace or range header is ignored instead of failing the request. So repeating one must not fail
# the request either, and they are among the `LIST_HEADERS`, whose values are joined.
TRACE_HEADERS = {"Traceparent", "Tracestate"}
RANGE_HEADERS = {"Range", "If-Range"}
DIGEST_HEADERS = ("Content-Digest", "Repr-Digest", "Digest")
# The gRPC metadata that the etcd JSON gateway accepts.
METADATA_HEADERS = {name for name in HEADERS.values() if name.startswith("Grpc-")}
LIST_HEADERS = {
    "Accept",
    "Accept-Encoding",
    *DIGEST_HEADERS,
    *TRACE_HEADERS,
    *RANGE_HEADERS,
    *METADATA_HEADERS,
}


def collect_headers(raw: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    """Returns the headers that raftkv reads, under their canonical names."""
    headers: dict[str, str] = {}
    for raw_name, raw_value in raw:
        name = HEADERS.get(raw_name.lower())
        if name is None:
            if raw_value == b"raftkv-python":  # Only the client of 0.11.0 sends this, as its User-Agent.
                headers[OLD_CLIENT] = ""
            continue
        if not raw_value.isascii() and name not in RANGE_HEADERS:
            if name in TRACE_HEADERS or name in METADATA_HEADERS:
                continue
            value = "its value" if name == "Authorization" else quoted(raw_value)  # never quote a secret
            raise BadRequest(f"header {name}: must be printable ASCII, not {value}")
        value = raw_value.decode("ascii", "replace").strip()
        if name not in headers:
            headers[name] = value
        elif name in LIST_HEADERS:
            headers[name] += ", " + value
        else:
            raise BadRequest(f"header {name}: given more than once")
    # Clients of etcd's JSON gateway may send their token as gRPC metadata.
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


_ZERO_WEIGHT = re.compile(r"q=0(?:\.0*)?")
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


def parse_acknowledged(headers: Mapping[str, str], key: bytes) -> int:
    """For idempotency keys of the form `NAME/NUMBER`, returns the number up to which the client will not
    retry, or 0. Raises BadRequest."""
    value = headers.get("Raftkv-Acknowledged")
    if value is None:
        return 0
    if not value.isdigit() or len(value) > 18:
        raise BadRequest(f"header Raftkv-Acknowledged: must be a sequence number, not {quoted(value)}")
    _, slash, number = key.rpartition(b"/")
    if slash and number.isdigit() and int(number) <= int(value):
        raise BadRequest(
            f"header Raftkv-Acknowledged: must be below the number of the idempotency key {quoted(key)}, "
            f"not {value}"
        )
    return int(value)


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


def accepts_gzip(headers: Mapping[str, str]) -> bool:
    """Returns whether Accept-Encoding names gzip. A weight of 0 forbids it (RFC 9110 §12.5.3)."""
    for member in headers.get("Accept-Encoding", "").lower().split(","):
        coding, _, weight = member.partition(";")
        if coding.strip() in ("gzip", "x-gzip"):
            return not _ZERO_WEIGHT.fullmatch(weight.strip())
    return False


def check_expect(headers: Mapping[str, str]) -> None:
    expect = headers.get("Expect")
    if expect is not None and expect.lower() != "100-continue":
        raise BadRequest(f"header Expect: must be 100-continue, not {quoted(expect)}")


def route_of(headers: Mapping[str, str]) -> Routing | None:
    """Returns what a follower is to do if the request needs the leader: `forward`, `redirect`, `local`, or
    None for the node's default. A request that a follower has already relayed is always `local`."""
    value = headers.get("Raftkv-Route")
    if value is not None and value not in ("forward", "redirect", "local"):
        raise BadRequest(f"header Raftkv-Route: must be forward, redirect or local, not {quoted(value)}")
    return "local" if "Raftkv-Forwarded-By" in headers else cast("Routing | None", value)
