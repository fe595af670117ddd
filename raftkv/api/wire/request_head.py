"""Parses the head of a request: its request line and headers. PURE (no I/O).

    GET /v1/kv/a?prev HTTP/1.1\r\n      method, target, version
    Host: n1\r\n                        headers: a name, a colon, a value
    \r\n                                and the empty line

This follows RFC 9112 strictly. If a proxy and a node read the same bytes differently, one client can send
requests in the name of another. So a bare line feed, a folded line, a space before a colon, a second Host or
a second length is an error that closes the connection.

A parser in C is not faster here. httptools takes 0.55 µs, and then the headers still have to be read. The
regular expression takes 0.3 µs, and the parsed headers are usually cached from an earlier request.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, TypeVar, cast

from raftkv.access.caller import Caller
from raftkv.api.wire.conditions import ReadConditions, WriteConditions, read_conditions, write_conditions
from raftkv.api.wire.content import INTEGRITY_HEADERS
from raftkv.api.wire.headers import (
    Routing,
    check_expect,
    collect_headers,
    parse_idempotency_key,
    parse_request_id,
    route_of,
    stored_content_type,
    usable_request_id,
)
from raftkv.api.wire.origins import AllowedSites, may_be_from_browser
from raftkv.api.wire.parsing import over_limit, quoted, split_target
from raftkv.api.wire.problems import (
    HeadersTooLarge,
    HttpVersionNotSupported,
    NotImplementedHere,
    RequestLineTooLarge,
)
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, RaftkvError

T = TypeVar("T")

# This also captures the key of a single-key request, so that such a request can skip the router.
REQUEST_LINE = re.compile(
    rb"([A-Z]+) "  # group 1: the method
    rb"("  # group 2: the target, in printable ASCII without "#"
    rb"(?:/v1/kv/([!-\"$->@-~]+)|[!-\"$->@-~]*)"  # the path up to "?"; group 3: its key, if any
    rb"(?:\?([!-\"$-~]*))?"  # group 4: the query, if any
    rb") HTTP/1\.([01])\r\n"  # group 5: the minor version
)
# The beginning of a request line.
_PARTIAL_LINE = re.compile(rb"[A-Z]+(?: [!-~]*(?: [!-~]*\r?)?)?")
# Whatever has the shape of a request line, to tell the client what is wrong with it.
_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+) ([^ ]+)(?: (HTTP/[0-9]\.[0-9]))?")
HEADER = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+:[\t\x20-\x7e\x80-\xff]*")
_HEADERS = re.compile(rb"(?:%b\r\n)*" % HEADER.pattern)
_LENGTH = re.compile(rb"[0-9]{1,19}")

# The end of a response head, which depends on the request's Connection header.
PERSISTENT = "\r\n"
CLOSES = "Connection: close\r\n\r\n"
KEEP_ALIVE = "Connection: keep-alive\r\n\r\n"  # HTTP/1.0 clients need this header


class Head:
    """The parsed headers of a request. Requests with the same header bytes may share one (`Heads`), so all
    that depends only on those bytes is worked out here, once.

    For the same reason, `headers` must not be changed: `with_idempotency_key` and `without_token` return
    copies.
    """

    __slots__ = (
        "_limits",
        "caller",
        "content_type",
        "ending",
        "expects_continue",
        "from_browser",
        "headers",
        "host",
        "idempotency_key",
        "length",
        "plain",
        "predecessors",
        "read_conditions",
        "rejection",
        "request_id",
        "routing",
        "write_conditions",
    )

    def __init__(
        self,
        headers: dict[str, str],
        length: int | None,
        ending: str,
        rejection: RaftkvError | None,
        limits: Limits,
        *,
        host: str = "",
        from_browser: bool = False,
    ) -> None:
        self._limits = limits
        self.headers = headers  # only those that raftkv reads, by their names in `headers.HEADERS`
        self.from_browser = from_browser  # A browser may have sent it, so `origins.py` applies.
        self.host = host  # empty if there is no Host header
        self.length = length  # the length of the body, or None if it is chunked
        self.ending = ending  # PERSISTENT, CLOSES or KEEP_ALIVE
        # Set if the headers are well-formed but unacceptable. The request then fails with this error.
        self.rejection = rejection
        self.request_id = usable_request_id(headers)  # None if the server is to generate one
        self.routing: Routing | None = _if_valid(lambda: route_of(headers))  # None for the endpoint's default
        # The IDs of the clusters that the client knows to have been replaced by a restore or a recovery.
        # Those clusters must reject the request.
        self.predecessors = headers.get("Raftkv-Predecessors", "")
        self.expects_continue = length != 0 and "Expect" in headers
        self.caller: Caller | None = (
            None  # the permissions of its token, cached by `api/pipeline/authentication.py`
        )
        self.idempotency_key = _if_valid(lambda: parse_idempotency_key(headers))  # None if absent or invalid
        # These cache the results of the `parse_…` methods, so that most requests need no call. They are
        # parsed on demand, because an invalid header is an error only on the routes that use it.
        self.read_conditions: ReadConditions | None = None
        self.write_conditions: WriteConditions | None = None
        self.content_type: str | None = None
        # Whether these headers allow the fast path (`api/pipeline/pipeline.py`), which makes none of these
        # checks.
        self.plain = (
            rejection is None
            and ending is PERSISTENT
            and length is not None
            and not self.expects_continue
            and "Content-Encoding" not in headers
            and INTEGRITY_HEADERS.isdisjoint(headers)
            and (self.idempotency_key is not None or "Idempotency-Key" not in headers)
        )

    def parse_read_conditions(self) -> ReadConditions:
        """Raises BadRequest, as the next two methods do."""
        self.read_conditions = read_conditions(self.headers)
        return self.read_conditions

    def parse_write_conditions(self) -> WriteConditions:
        self.write_conditions = write_conditions(self.headers, query={})
        return self.write_conditions

    def parse_content_type(self) -> str:
        """Returns the type to store with the body."""
        given = self.headers.get("Content-Type")
        self.content_type = stored_content_type(given, "header Content-Type", self._limits)
        return self.content_type

    def restrict_to(self, sites: AllowedSites) -> None:
        """Keeps a request that `sites` might reject off the fast path, which checks no origin or host."""
        if not sites.always_accepts(self.host, self.headers):
            self.plain = False

    def with_idempotency_key(self, key: str) -> Head:
        """Returns a copy with an idempotency key that the client did not send, so that a retry is safe.
        Raftkv-Acknowledged is dropped. It frees the stored responses up to a sequence number in the client's
        keys, so with a key that this node has generated, it would free the wrong ones."""
        headers = {**self.headers, "Idempotency-Key": key}
        headers.pop("Raftkv-Acknowledged", None)
        return self._with_headers(headers)

    def without_token(self) -> Head:
        headers = {name: value for name, value in self.headers.items() if name != "Authorization"}
        return self._with_headers(headers)

    def _with_headers(self, headers: dict[str, str]) -> Head:
        return Head(
            headers,
            self.length,
            self.ending,
            self.rejection,
            self._limits,
            host=self.host,
            from_browser=self.from_browser,
        )


def _if_valid(parse: Callable[[], T | None]) -> T | None:
    try:
        return parse()
    except RaftkvError:
        return None


class Heads:
    """Caches parsed heads by their bytes, since clients repeat them. Heads with per-request headers are not
    cached. All connections of a server share one cache."""

    HEADS_MAX: Final = 1024
    HEAD_BYTES_MAX: Final = 512
    PER_REQUEST: Final = frozenset({"Idempotency-Key", "Traceparent", "Request-Id"})

    def __init__(self, limits: Limits, sites: AllowedSites) -> None:
        self._limits = limits
        self._sites = sites
        self._known: dict[bytes, Head] = {}
        self.find = self._known.get  # Call this before `read`. A method would cost each request a call.

    def read(self, lines: bytes) -> Head:
        """Parses and caches a head. `lines` runs from the minor version in the request line to the last CRLF.
        Raises the same errors as `read_headers`."""
        minor_version, _, header_lines = lines.partition(b"\r\n")
        head = read_headers(header_lines, self._limits, is_http_1_0=minor_version == b"0")
        if head.from_browser:
            head.restrict_to(self._sites)
        if (
            len(lines) <= self.HEAD_BYTES_MAX
            and head.rejection is None
            and self.PER_REQUEST.isdisjoint(head.headers)
        ):
            if len(self._known) >= self.HEADS_MAX:
                self._known.clear()
            self._known[lines] = head
        return head


def read_headers(lines: bytes, limits: Limits, *, is_http_1_0: bool) -> Head:
    """Parses CRLF-terminated header lines. Raises BadRequest, HeadersTooLarge or NotImplementedHere."""
    if not _HEADERS.fullmatch(lines):
        raise _malformed_header(lines)
    *header_lines, _ = lines.split(b"\r\n")
    if len(header_lines) > limits.headers_max:
        raise over_limit(
            HeadersTooLarge, "the request has", len(header_lines), limits, "headers_max", "headers"
        )
    hosts: list[bytes] = []
    lengths: list[bytes] = []
    codings: list[bytes] = []
    options: list[bytes] = []
    pairs: list[tuple[bytes, bytes]] = []
    for line in header_lines:
        name, _, value = line.partition(b":")
        name, value = name.lower(), value.strip(b" \t")
        if name == b"host":
            hosts.append(value)
        elif name == b"content-length":
            lengths.append(value)
        elif name == b"transfer-encoding":
            codings.append(value)
        elif name == b"connection":
            options.append(value)
        else:
            pairs.append((name, value))
    if len(hosts) > 1 or (not hosts and not is_http_1_0):
        raise BadRequest(f"header Host: must be given once, not {len(hosts)} times")
    length = _body_length(lengths, codings, is_http_1_0=is_http_1_0) if lengths or codings else 0
    ending = _ending(options, is_http_1_0=is_http_1_0) if options or is_http_1_0 else PERSISTENT
    host = hosts[0].decode("latin-1") if hosts else ""
    headers, rejection = _collect_and_check(pairs, is_http_1_0=is_http_1_0)
    return Head(
        headers, length, ending, rejection, limits, host=host, from_browser=may_be_from_browser(dict(pairs))
    )


def _collect_and_check(
    pairs: list[tuple[bytes, bytes]], *, is_http_1_0: bool
) -> tuple[dict[str, str], RaftkvError | None]:
    """Returns the headers that raftkv reads, and why they are unacceptable, if they are. That error is not
    raised, because the end of the request is known, so the connection can continue."""
    headers: dict[str, str] = {}
    try:
        headers = collect_headers(pairs)
        if is_http_1_0:
            headers.pop("Expect", None)  # HTTP/1.0 has no 100 Continue (RFC 9110 §10.1.1)
        # These only validate. `Head` reads the values that it needs.
        parse_request_id(headers)
        check_expect(headers)
        route_of(headers)
    except RaftkvError as error:
        return headers, error
    return headers, None


def _malformed_header(lines: bytes) -> BadRequest:
    for line in lines.split(b"\r\n"):
        if not HEADER.fullmatch(line):
            name = line.partition(b":")[0]  # the value may be a secret
            return BadRequest(
                f"headers: the one that begins with {quoted(name)} is malformed; expected a line such as "
                "`Name: value`, without control characters, and with \\r\\n at its end"
            )
    raise AssertionError("every header line is well-formed")


def _body_length(lengths: list[bytes], codings: list[bytes], *, is_http_1_0: bool) -> int | None:
    """Returns the length of the body, or None if it is chunked."""
    if lengths and codings:
        raise BadRequest("headers Content-Length and Transfer-Encoding: cannot be combined")
    if codings:
        if len(codings) > 1 or codings[0].lower() != b"chunked":
            raise NotImplementedHere(
                f"header Transfer-Encoding: {quoted(b', '.join(codings))} is not implemented; use chunked"
            )
        if is_http_1_0:
            raise BadRequest(
                "header Transfer-Encoding: not supported in HTTP/1.0; use Content-Length, or HTTP/1.1"
            )
        return None
    if len(lengths) > 1 or not _LENGTH.fullmatch(lengths[0]):
        raise BadRequest(
            f"header Content-Length: must be a single number of bytes, not {quoted(b', '.join(lengths))}"
        )
    return int(lengths[0])


def _ending(options: list[bytes], *, is_http_1_0: bool) -> str:
    tokens = {option.strip(b" \t") for option in b",".join(options).lower().split(b",")}
    if b"close" in tokens or (is_http_1_0 and b"keep-alive" not in tokens):
        return CLOSES
    return KEEP_ALIVE if is_http_1_0 else PERSISTENT


# Placeholders for requests that could not be parsed.
NO_LINE = cast(re.Match[bytes], REQUEST_LINE.match(b"NONE  HTTP/1.1\r\n"))
NO_HEAD = Head(headers={}, length=0, ending=CLOSES, rejection=None, limits=Limits())


def check_unfinished(data: bytes, limits: Limits) -> None:
    """Raises an error unless these bytes can still become a valid head."""
    end = data.find(b"\n")
    line = data if end < 0 else data[: end + 1]
    if len(line) > limits.request_line_bytes_max + len(b"\r\n"):
        raise over_limit(RequestLineTooLarge, "the request line has", None, limits, "request_line_bytes_max")
    if not (_PARTIAL_LINE if end < 0 else REQUEST_LINE).fullmatch(line):
        raise _malformed_line(line.rstrip(b"\r\n"))
    if len(data) - len(line) > limits.header_bytes_max:
        raise over_limit(HeadersTooLarge, "the header lines have", None, limits, "header_bytes_max")


def _malformed_line(line: bytes) -> RaftkvError:
    if line.startswith(b"\x16\x03"):  # the type and the major version of a TLS handshake record
        return BadRequest(
            "the connection began with a TLS handshake; this port speaks plain HTTP: use http://"
        )
    match = _LINE.fullmatch(line)
    if match is not None:
        method, target, version = match.groups()
        if version not in (b"HTTP/1.1", b"HTTP/1.0"):
            description = "a request without a version" if version is None else version.decode()
            return HttpVersionNotSupported(f"{description} is not supported; use HTTP/1.1 or HTTP/1.0")
        if not method.isalpha():
            return NotImplementedHere(
                f"method {quoted(method)} is not implemented; allowed: GET, HEAD, PUT, POST, DELETE"
            )
        if not target.isascii():
            return BadRequest(
                f"request target: {quoted(target)} contains bytes that are not ASCII; send them as "
                "percent-encoded UTF-8"
            )
        try:
            split_target(target)
        except BadRequest as error:
            return error
    return BadRequest(
        f"the request is not HTTP/1.1: its first line is {quoted(line)}; expected a line such as `GET "
        "/v1/kv/KEY HTTP/1.1`, ending in \\r\\n"
    )
