"""raftkv and aiohttp find the same requests in the same bytes.

Two parsers that disagree on where a request ends let a client hide one request in another. So both read
random pipelines, first intact and then damaged. raftkv may reject a damaged request that aiohttp accepts,
because that closes the connection. It accepts one that aiohttp rejects only for the reasons in `LENIENT`.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

import pytest
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpProcessingError, HttpRequestParser

from raftkv.api.wire.body import Chunks
from raftkv.api.wire.parsing import split_target
from raftkv.api.wire.request_head import CLOSES, REQUEST_LINE, read_headers
from raftkv.config.limits import Limits
from raftkv.errors import RaftkvError
from tests.contract.conftest import start_node
from tests.support.seeds import seeds

LIMITS = Limits()
PIPELINES_PER_SEED = 200
METHODS = (b"GET", b"HEAD", b"PUT", b"POST", b"DELETE")
TARGETS = (b"/", b"/v1/kv/a", b"/v1/kv//a/../b%2Fc?prev&ttl=5s", b"/v1/kv?key=a+b", b"http://n1:8400/v1/kv/a")
# Parts of bodies, which a parser that has lost its place would take for framing.
BODY_PARTS = (b"value", b"\r\n", b"\r\n\r\n", b"0\r\n\r\n", b"\x00\xff", b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
STRAY_BYTES = (b"", b"\r", b"\n", b"\r\n", *(bytes([byte]) for byte in b' \t\x00\x0b\x7f\xa0:;,"+-_0x'))
STRAY_LINES = (
    b"Content-Length: 0",
    b"Content-Length: 5",
    b"Content-Length: 5, 5",
    b"Content-Length : 5",
    b"Transfer-Encoding: chunked",
    b"Transfer-Encoding: identity",
    b"Transfer-Encoding: gzip, chunked",
    b"Transfer-Encoding: chunked, gzip",
    b"Connection: close",
    b"Host: n2",
    b" folded",
)
# What only raftkv's parser accepts. None of it leaves the end of a request in doubt.
LENIENT = (
    rb"^(?!(GET|HEAD|PUT|POST|DELETE) )[A-Z]+ ",  # The router rejects an unknown method.
    rb"^\w+ http://(?!n1:8400/)",  # The host of an absolute URL is ignored.
    rb'\r\n[0-9A-Fa-f]+;(?!(name|a=b|a="b;c")\r\n)[\t -~\x80-\xff]*\r\n',  # So is a chunk extension,
    rb"\r\n0\r\n(X-Trailer: x\r\n)?(Connection|Content-Length|Host|Transfer-Encoding):",  # and a trailer.
    rb"(?i)(chunked|keep-alive)\t\r\n",  # A tab after a value is valid (RFC 9110 §5.5).
)


class Request(NamedTuple):
    method: bytes
    target: bytes
    host: bytes
    content_type: bytes
    closes: bool
    body: bytes


def read_by_raftkv(data: bytes) -> Iterator[tuple[Request, bytes]]:
    """Yields each request with its bytes, up to the first that is incomplete, rejected or the last."""
    while line := REQUEST_LINE.match(data := data.lstrip(b"\r\n")):
        if (end := data.find(b"\r\n\r\n", line.end() - 2)) < 0:
            return
        try:
            split_target(line[2])
            head = read_headers(data[line.end() : end + 2], LIMITS, is_http_1_0=line[5] == b"0")
            body, rest = split_body(data[end + 4 :], head.length)
        except (RaftkvError, EOFError):
            return
        if head.rejection is not None:
            return
        host = head.host.encode("latin-1")
        content_type = head.headers.get("Content-Type", "").encode("latin-1")
        closes = head.ending is CLOSES
        yield Request(line[1], line[2], host, content_type, closes, body), data[: len(data) - len(rest)]
        data = b"" if closes else rest


def split_body(data: bytes, length: int | None) -> tuple[bytes, bytes]:
    if length is not None:
        if len(data) < length:
            raise EOFError
        return data[:length], data[length:]
    pieces, rest = (chunks := Chunks()).take(data)
    if not chunks.ended:
        raise EOFError
    return b"".join(pieces), rest


def read_by_aiohttp(data: bytes) -> Iterator[Request]:
    loop = asyncio.get_running_loop()
    protocol = BaseProtocol(loop)
    parser = protocol._parser = HttpRequestParser(protocol, loop, 1 << 16)
    messages = []
    with suppress(HttpProcessingError, ValueError):  # The latter is for an invalid URL.
        for line in data.splitlines(keepends=True):  # An error discards all messages of the same call.
            messages += parser.feed_data(line)[0]
    for message, body in messages:
        if not body.is_eof() or body.exception():
            return
        # aiohttp's C parser keeps the whitespace after a value, which is not part of it (RFC 9110 §5.5).
        headers = {name.lower(): value.rstrip(b" \t") for name, value in message.raw_headers}
        yield Request(
            message.method.encode(),
            message.path.encode(errors="surrogateescape"),
            headers.get(b"host", b""),
            headers.get(b"content-type", b""),
            message.should_close,
            body.read_nowait(),
        )


def random_request(rng: random.Random, method: bytes, target: bytes, *, is_last: bool) -> bytes:
    def any_case(text: bytes) -> bytes:
        return rng.choice((text, text.lower(), text.upper()))

    is_http_1_0 = rng.random() < 0.2
    headers = {b"Host": b"localhost:8400", b"X-Note": rng.choice((b"", b"a: b", b"caf\xe9", b"a\tb"))}
    if is_last and rng.random() < 0.5:
        headers[b"Connection"] = any_case(rng.choice((b"Close", b"TE, Close")))
    elif is_http_1_0 and not is_last:
        headers[b"Connection"] = any_case(b"Keep-Alive")
    parts = rng.choices(BODY_PARTS, k=rng.randrange(4)) if method != b"HEAD" else []
    body = b"".join(parts)
    if parts:
        headers[b"Content-Type"] = rng.choice((b"text/plain", b'text/csv; header="present"'))
    if parts and not is_http_1_0 and rng.random() < 0.5:
        headers[b"Transfer-Encoding"] = any_case(b"Chunked")
        sizes, extensions = (b"%x", b"%X", b"%04x"), (b"", b"", b";name", b";a=b", b';a="b;c"')
        body = b"".join(
            rng.choice(sizes) % len(part) + rng.choice(extensions) + b"\r\n" + part + b"\r\n"
            for part in parts
        )
        body += b"0\r\n" + rng.choice((b"", b"X-Trailer: x\r\n")) + b"\r\n"
    elif parts or rng.random() < 0.5:
        headers[b"Content-Length"] = rng.choice((b"%d", b"%03d")) % len(body)
    lines = [any_case(name) + rng.choice((b":", b": ", b":\t ")) + value for name, value in headers.items()]
    rng.shuffle(lines)
    return b"\r\n".join([b"%b %b HTTP/1.%d" % (method, target, not is_http_1_0), *lines, b"", body])


def random_pipeline(rng: random.Random) -> list[bytes]:
    remaining = reversed(range(rng.randint(1, 3)))
    return [random_request(rng, rng.choice(METHODS), rng.choice(TARGETS), is_last=not n) for n in remaining]


def damaged(rng: random.Random, data: bytes) -> bytes:
    """Adds a line, or inserts, replaces or deletes a byte. Most changes are beside a delimiter."""
    if rng.random() < 0.25:
        at = rng.choice([found.end() for found in re.finditer(rb"\r\n", data)])
        return data[:at] + rng.choice(STRAY_LINES) + b"\r\n" + data[at:]
    delimiter = rng.choice([found.start() for found in re.finditer(rb"[\r\n :;]", data)])
    at = rng.choice((delimiter, delimiter + 1, rng.randrange(len(data))))
    return data[:at] + rng.choice(STRAY_BYTES) + data[at + rng.randrange(2) :]


def needs_lenience(request: bytes) -> bool:
    return any(re.search(pattern, request) for pattern in LENIENT)


@pytest.mark.parametrize("seed", seeds(5))
async def test_both_accept_valid_requests_and_read_them_alike(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(PIPELINES_PER_SEED):
        data = b"".join(pipeline := random_pipeline(rng))
        assert list(read_by_raftkv(data)) == list(zip(read_by_aiohttp(data), pipeline, strict=True)), data
        assert not any(map(needs_lenience, pipeline)), data


@pytest.mark.parametrize("seed", seeds(20))
async def test_a_damaged_request_is_rejected_or_read_alike(seed: int) -> None:
    rng, outcomes = random.Random(seed), Counter[str]()
    for _ in range(PIPELINES_PER_SEED):
        data = damaged(rng, b"".join(pipeline := random_pipeline(rng)))
        ours, theirs = list(read_by_raftkv(data)), list(read_by_aiohttp(data))
        for (request, _), expected in zip(ours, theirs, strict=False):
            # Given both `close` and `keep-alive`, only raftkv closes. Staying open fails the next check.
            assert request._replace(closes=expected.closes) == expected, data
        assert len(ours) <= len(theirs) or any(needs_lenience(sent) for _, sent in ours), data
        outcomes["rejected" if len(ours) < len(pipeline) else "accepted"] += 1
    assert min(outcomes["accepted"], outcomes["rejected"]) > PIPELINES_PER_SEED / 10


@pytest.mark.parametrize("seed", seeds(5))
async def test_a_node_stores_the_bodies_that_aiohttp_reads(seed: int) -> None:
    """This covers the connection, which combines the parsers that the other tests call."""
    rng = random.Random(seed)
    requests = (random_request(rng, b"PUT", b"/v1/kv/%d" % n, is_last=False) for n in range(50))
    data = b"".join(requests) + b"PUT /v1/kv/last HTTP/1.0\r\nContent-Length: 0\r\n\r\n"
    node = await start_node(LIMITS)
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", node.api.port)
        writer.write(data)
        await reader.read()
        writer.close()
        await writer.wait_closed()
        stored = [(b"/v1/kv/" + put.key, put.value) for put in node.consensus.proposed]
    finally:
        await node.close()
    assert stored == [(request.target, request.body) for request in read_by_aiohttp(data)]
    assert len(stored) == 51
