"""Raw requests that must get the same response on every kind of connection."""

# ruff: noqa: E501  # tables: one case a line where it fits

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

import pytest

from raftkv.config.limits import Limits
from raftkv.kv.operations import Append, Put
from tests.contract.bad_requests import ALL
from tests.contract.conftest import Node, start_node
from tests.contract.plain import request


@dataclass(frozen=True)
class Case:
    """What a client sends on one connection. `plain` means that it is served without a task."""

    name: str
    data: bytes
    method: str = "GET"
    plain: bool = True
    half_close: bool = False


def request_case(
    name: str,
    method: str,
    target: str,
    headers: Sequence[tuple[str, str]] = (),
    body: bytes | None = None,
    *,
    plain: bool = True,
) -> Case:
    return Case(name, request(method, target, headers, body), method, plain)


def header_case(method: str, name: str, value: str, body: bytes | None = None, *, plain: bool = True) -> Case:
    return request_case(
        f"{method} with {name}: {value}", method, "/v1/kv/a", [(name, value)], body, plain=plain
    )


# The store: `a` is "first" and then "value" (revision 2), `text` is HTML, `bytes` is not UTF-8.
STORE = [
    Put(b"a", b"first"),
    Put(b"a", b"value"),
    Put(b"text", b"<p>", "text/html; charset=utf-8"),
    Put(b"bytes", b"\xff\x00"),
    Append(b"d/e f", b"", 100),
]

SAME = [
    request_case("a read", "GET", "/v1/kv/a"),
    request_case("a head", "HEAD", "/v1/kv/a"),
    request_case("GET of a missing key", "GET", "/v1/kv/absent"),
    request_case("HEAD of a missing key", "HEAD", "/v1/kv/absent"),
    request_case("GET of active content", "GET", "/v1/kv/text"),
    request_case("a read of bytes", "GET", "/v1/kv/bytes"),
    request_case("GET of an empty value", "GET", "/v1/kv/d/e%20f"),
    request_case("a plus in a key", "GET", "/v1/kv/d/e+f"),
    request_case("dots and slashes", "GET", "/v1/kv/..//./a"),
    request_case("a stale read", "GET", "/v1/kv/a?consistency=stale"),
    request_case("stale GET of a missing key", "GET", "/v1/kv/absent?consistency=stale"),
    request_case("a stale read within a bound", "GET", "/v1/kv/a?consistency=stale&max_staleness_ms=100"),
    request_case("an envelope", "GET", "/v1/kv/a?format=json"),
    request_case("an envelope of bytes", "GET", "/v1/kv/bytes?format=json&consistency=stale"),
    request_case("HEAD of an envelope", "HEAD", "/v1/kv/a?format=json"),
    request_case("a read with a deadline", "GET", "/v1/kv/a?timeout=500ms"),
    request_case("GET with an applied min_revision", "GET", "/v1/kv/a?min_revision=3"),
    request_case("empty query", "GET", "/v1/kv/a?"),
    request_case("a doubled ampersand", "GET", "/v1/kv/a?&&timeout=1"),
    header_case("GET", "If-None-Match", '"3"'),
    header_case("HEAD", "If-None-Match", '"3"'),
    header_case("GET", "If-None-Match", '"1"'),
    header_case("GET", "If-None-Match", 'W/"3", "x"'),
    header_case("GET", "If-None-Match", "*"),
    header_case("GET", "If-Match", '"3"'),
    header_case("GET", "If-Match", '"7"'),
    header_case("GET", "If-Match", '"7", "3"'),
    header_case("GET", "Request-Id", "mine"),
    header_case("GET", "Accept", "text/plain"),
    header_case("GET", "raftkv-route", "local"),
    header_case("GET", "Cookie", "x=1; y=2"),
    header_case("GET", "X-Empty", ""),
    request_case("zero Content-Length", "GET", "/v1/kv/a", [("Content-Length", "0")]),
    request_case("a put", "PUT", "/v1/kv/b", [], b"value"),
    request_case("PUT of an empty value", "PUT", "/v1/kv/b", [], b""),
    request_case("a put without a length", "PUT", "/v1/kv/b"),
    request_case("PUT that overwrites", "PUT", "/v1/kv/a", [], b"third"),
    request_case("PUT with prev", "PUT", "/v1/kv/a?prev=true", [], b"third"),
    request_case("a put with a type", "PUT", "/v1/kv/a", [("Content-Type", "text/plain;charset=utf-8")], b"third"),
    request_case("PUT with curl's content type", "PUT", "/v1/kv/a", [("Content-Type", "application/x-www-form-urlencoded")], b"x"),
    request_case("PUT with a matching revision", "PUT", "/v1/kv/a?if_revision=3", [], b"third"),
    request_case("PUT with a mismatched revision", "PUT", "/v1/kv/a?if_revision=1", [], b"third"),
    header_case("PUT", "If-Match", '"3"', b"third"),
    header_case("PUT", "If-Match", '"1"', b"third"),
    header_case("PUT", "If-Match", '"1", "3"', b"third", plain=False),
    header_case("PUT", "If-Match", "*", b"third"),
    header_case("PUT", "If-None-Match", "*", b"third"),
    header_case("PUT", "Idempotency-Key", "k", b"third"),
    header_case("PUT", "Idempotency-Key", "client/1", b"third"),
    header_case("PUT", "Raftkv-Route", "redirect", b"third"),
    header_case("PUT", "Content-Encoding", "identity", b"third", plain=False),
    header_case("PUT", "Expect", "100-continue", b"third", plain=False),
    header_case("PUT", "Connection", "keep-alive", b"third"),
    header_case("PUT", "Connection", "close", b"third", plain=False),
    request_case("a delete", "DELETE", "/v1/kv/a"),
    request_case("DELETE of a missing key", "DELETE", "/v1/kv/absent"),
    request_case("DELETE with prev", "DELETE", "/v1/kv/a?prev"),
    header_case("DELETE", "If-Match", '"1"'),
    request_case("largest value", "PUT", "/v1/kv/a", [], b"v" * (1 << 20), plain=False),
    request_case("medium value", "PUT", "/v1/kv/a", [], b"v" * 40_000),
    request_case("longest key", "PUT", "/v1/kv/" + "k" * 4096, [], b"v"),
    request_case("a key that is too long", "PUT", "/v1/kv/" + "k" * 4097, [], b"v", plain=False),
    request_case("a key by query", "GET", "/v1/kv?key=a", plain=False),
    request_case("a list", "GET", "/v1/kv?prefix=a", plain=False),
    request_case("an append", "POST", "/v1/kv/a?op=append", [], b"x"),
    request_case("a status", "GET", "/livez", plain=False),
    request_case("the absolute form", "GET", "http://elsewhere/v1/kv/a", plain=False),
    Case("HTTP/1.0", b"GET /v1/kv/a HTTP/1.0\r\n\r\n", plain=False),
    Case("HTTP/1.0 with keep-alive", b"GET /v1/kv/a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", plain=False),
    Case("chunks", request("PUT", "/v1/kv/a", [("Transfer-Encoding", "chunked")]) + b"1\r\nx\r\n0\r\n\r\n", plain=False),
    Case("leading empty line", b"\r\n" + request("GET", "/v1/kv/a")),
    Case("half-close after a GET", request("GET", "/v1/kv/a"), half_close=True),
    Case("half-close after a PUT", request("PUT", "/v1/kv/a", [], b"v"), "PUT", half_close=True),
    Case("two lengths", b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\ncontent-length: 1\r\n\r\nx"),
    Case("two lengths in one header", b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 1, 1\r\n\r\nx"),
    Case("a length with a sign", b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: +1\r\n\r\nx"),
    Case("length with leading zeros", b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 01\r\n\r\nx"),
    Case("a length in hexadecimal", b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 0x1\r\n\r\nx"),
    Case("an empty Host", b"GET /v1/kv/a HTTP/1.1\r\nHost:\r\n\r\n"),
    Case("malformed Host", b"GET /v1/kv/a HTTP/1.1\r\nHost: a b\r\n\r\n"),
    Case("a Host of IPv6", b"GET /v1/kv/a HTTP/1.1\r\nHost: [::1]:80\r\n\r\n"),
    Case("a lone carriage return", b"GET /v1/kv/a HTTP/1.1\r\nHost: a\rb: c\r\n\r\n"),
    Case("a lone line feed in headers", b"GET /v1/kv/a HTTP/1.1\r\nHost: a\nb: c\r\n\r\n"),
    Case("a tab for a space", b"GET\t/v1/kv/a\tHTTP/1.1\r\nHost: a\r\n\r\n"),
    Case("two spaces", b"GET  /v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n"),
    Case("lowercase method", b"get /v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n"),
    Case("a fragment", b"GET /v1/kv/a#b HTTP/1.1\r\nHost: a\r\n\r\n"),
    Case("unescaped UTF-8", "GET /v1/kv/é HTTP/1.1\r\nHost: a\r\n\r\n".encode()),
]  # fmt: skip

BROKEN = [Case(case.name, case.raw, case.method, half_close=case.half_close) for case in ALL]


@pytest.fixture
async def both() -> AsyncIterator[tuple[Node, Node]]:
    """Provides two nodes in the same state: one uses the fast path, and one a task for every request.

    Neither forwards requests, which `test_forward.py` covers.
    """
    nodes = [await start_node(Limits(), route="redirect", tasks_only=tasks) for tasks in (False, True)]
    for node in nodes:
        for index, command in enumerate(STORE, 1):
            node.consensus.machine.apply(index, 0, command)
    yield nodes[0], nodes[1]
    for node in nodes:
        await node.api.close()
