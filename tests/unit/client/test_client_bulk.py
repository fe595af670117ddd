"""Batches are applied exactly once and in order despite node faults; truncated exports are reported."""

from __future__ import annotations

import asyncio
import hashlib
import json
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from itertools import pairwise
from types import TracebackType
from typing import Self
from unittest.mock import AsyncMock, Mock

import aiohttp
import pytest

from raftkv.client import BadRequest, Client, LineResult, OutcomeUnknown, StreamCut, Unavailable
from raftkv.client.transport.connections import read_lines
from tests.support.waiting import HANG_S
from tests.unit.fake_node import FakeNode, Raw, Reply, problem, refused_port, written


@dataclass
class Store:
    """The state shared by two nodes: the applied lines, in order, once per idempotency key."""

    applied: list[str] = field(default_factory=list)
    outcomes: dict[str, int] = field(default_factory=dict)

    def apply(self, line: dict[str, str]) -> dict[str, object]:
        key = line["idempotency_key"]
        if key not in self.outcomes:
            self.applied.append(line["value"])
            self.outcomes[key] = len(self.applied)
            return {"status": 201, "revision": len(self.applied)}
        return {"status": 201, "revision": self.outcomes[key], "replayed": True}


NO_LEADER = {"status": 503, "code": "no_leader", "outcome": "not_applied", "retryable": True, "detail": ""}
TIMED_OUT = {"status": 504, "code": "commit_timeout", "outcome": "unknown", "retryable": True, "detail": ""}
TOO_LARGE = {
    "status": 413,
    "code": "value_too_large",
    "outcome": "not_applied",
    "retryable": False,
    "detail": "",
}


@dataclass(frozen=True)
class Stream:
    """The script of one stream.

    The stream is cut after `cut_after` results and `extra` more applied lines. Alternatively, line
    `line_number` gets `response`, and is applied if `applied` is set.
    """

    cut_after: int | None = None
    extra: int = 0
    line_number: int | None = None
    response: dict[str, object] = field(default_factory=dict)
    applied: bool = False
    ends: bool = True  # if False, all results are sent but the end of the stream is lost


class BatchNode:
    """Serves batch streams as scripted. The last step repeats."""

    def __init__(self, store: Store, *script: Stream) -> None:
        self.store = store
        self.script = list(script)
        self.streams = 0
        self._server: asyncio.Server | None = None
        self.url = ""

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._server is not None
        self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.streams += 1
        stream = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"POST /v1/batch HTTP/1.1\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nRaftkv-Served-By: n1\r\nTransfer-Encoding: chunked\r\n\r\n")
            await self._respond(stream, _lines(reader), writer)
        except (ConnectionError, asyncio.IncompleteReadError):
            pass
        finally:
            writer.transport.abort()

    async def _respond(
        self, stream: Stream, lines: AsyncIterator[bytes], writer: asyncio.StreamWriter
    ) -> None:
        number = 0
        async for text in lines:
            number += 1
            line = json.loads(text)
            if stream.cut_after is not None and number > stream.cut_after:
                if number > stream.cut_after + stream.extra:
                    return
                self.store.apply(line)
                continue
            if number == stream.line_number:
                if stream.applied:
                    self.store.apply(line)
                response: dict[str, object] = stream.response
            else:
                response = self.store.apply(line)
            body = json.dumps(response).encode() + b"\n"
            writer.write(b"%x\r\n%b\r\n" % (len(body), body))
            await writer.drain()
        if not stream.ends:
            await asyncio.Future()
        writer.write(b"0\r\n\r\n")
        await writer.drain()
        await asyncio.sleep(0)


async def _lines(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yields the lines of a chunked request body as they arrive."""
    rest = b""
    while size := int(await reader.readline(), 16):
        *lines, rest = (rest + await reader.readexactly(size)).split(b"\n")
        await reader.readexactly(2)
        for line in lines:
            yield line
    await reader.readline()


def operations(count: int, *, keys: int | None = None) -> list[dict[str, str]]:
    """`value` is the line number. There are `keys` distinct keys, by default one per line."""
    return [{"op": "put", "key": f"k{n % (keys or count)}", "value": str(n)} for n in range(count)]


async def run(url: str, lines: list[dict[str, str]]) -> list[LineResult]:
    results: list[LineResult] = []
    async with Client(url) as client, asyncio.timeout(HANG_S):
        await client.batch(lines, results.append)
    return results


async def test_every_line_gets_its_result_in_order() -> None:
    store = Store()
    async with BatchNode(store, Stream()) as node:
        results = await run(node.url, operations(2000))
    assert [result.number for result in results] == list(range(1, 2001))
    assert all(result.error is None for result in results)
    assert store.applied == [str(n) for n in range(2000)]
    assert node.streams == 1


@pytest.mark.parametrize("extra", [0, 7, 200])
async def test_broken_stream_resumes_without_duplicates(extra: int) -> None:
    """`extra` lines were applied and their responses lost."""
    store = Store()
    script = [Stream(cut_after=50, extra=extra), Stream(cut_after=1, extra=3), Stream()]
    async with BatchNode(store, *script) as node:
        results = await run(node.url, operations(1000))
    assert sorted(result.number for result in results) == list(range(1, 1001))
    assert all(result.error is None for result in results)
    assert store.applied == [str(n) for n in range(1000)]
    assert node.streams == 3


@pytest.mark.parametrize(("response", "applied"), [(NO_LEADER, False), (TIMED_OUT, False), (TIMED_OUT, True)])
async def test_retryable_line_is_retried(response: dict[str, object], applied: bool) -> None:
    store = Store()
    async with BatchNode(store, Stream(line_number=10, response=response, applied=applied), Stream()) as node:
        results = await run(node.url, operations(1000))
    assert all(result.error is None for result in results)
    assert sorted(store.applied, key=int) == [str(n) for n in range(1000)]
    assert len(results) == 1000


async def test_batch_completes_if_the_end_of_its_stream_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """A firewall silently dropped the connection after the last result."""
    monkeypatch.setattr("raftkv.client.batch.SILENCE_SECONDS_MAX", 0.05)
    async with BatchNode(Store(), Stream(ends=False)) as node:
        assert len(await run(node.url, operations(10))) == 10


async def test_batch_waits_longer_after_each_silent_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    def respond_after_30_s(response, silence_s: float, **options):
        waits_s.append(silence_s)
        if silence_s < 30:
            raise TimeoutError
        return read_lines(response, silence_s, **options)

    waits_s: list[float] = []
    monkeypatch.setattr("raftkv.client.batch.read_lines", respond_after_30_s)
    async with BatchNode(Store(), Stream(), Stream(), Stream()) as node:
        assert [result.error for result in await run(node.url, operations(1))] == [None]
    assert waits_s == [10, 20, 40]


async def test_batch_continues_if_a_stream_fails_while_closing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node finished its response and closed the connection while the end of the body was in flight."""
    wait_for_close = aiohttp.ClientResponse.wait_for_close

    async def fail(response: aiohttp.ClientResponse) -> None:
        await wait_for_close(response)
        raise aiohttp.ClientConnectionResetError("Cannot write to closing transport")

    monkeypatch.setattr(aiohttp.ClientResponse, "wait_for_close", fail)
    async with BatchNode(Store(), Stream(cut_after=5), Stream()) as node:
        assert len(await run(node.url, operations(10))) == 10


async def test_writes_to_one_key_keep_their_order_across_retries() -> None:
    """Line 10 is rejected while later lines are applied. None of those may have its key."""
    store = Store()
    async with BatchNode(store, Stream(line_number=10, response=NO_LEADER), Stream()) as node:
        await run(node.url, operations(400, keys=8))
    for key in range(8):
        values = [int(value) for value in store.applied if int(value) % 8 == key]
        assert values == sorted(values)
    assert len(store.applied) == 400


async def test_rejected_line_is_reported_and_the_rest_continue() -> None:
    store = Store()
    async with BatchNode(store, Stream(line_number=10, response=TOO_LARGE)) as node:
        results = await run(node.url, operations(100))
    refused = [result for result in results if result.error is not None]
    assert [result.number for result in refused] == [10]
    assert isinstance(refused[0].error, BadRequest)
    assert len(store.applied) == 99


async def test_rejected_line_with_a_lost_response_blocks_no_other() -> None:
    """Its outcome is unknown, and would still be after 100 seconds."""
    store = Store()
    async with BatchNode(store, Stream(cut_after=9), Stream(line_number=1, response=TOO_LARGE)) as node:
        results = await run(node.url, operations(100))
    assert [(result.number, type(result.error)) for result in results if result.error] == [
        (10, OutcomeUnknown)
    ]
    assert len(store.applied) == 99


async def test_the_stream_goes_to_the_leader() -> None:
    store = Store()
    async with BatchNode(store, Stream()) as leader:
        response = written(1, **{"Raftkv-Leader": leader.url})
        async with FakeNode(response) as follower, Client([follower.url, leader.url]) as client:
            await client.put("k", b"v")
            results: list[LineResult] = []
            await client.batch(operations(10), results.append)
            assert len(follower.requests) == 1
    assert len(results) == 10
    assert len(store.applied) == 10


async def test_unreachable_cluster_yields_one_result_per_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.client.batch.LINE_SECONDS_MAX", 0.3)
    unavailable = problem(503, "no_leader", retryable=True)
    async with FakeNode(unavailable) as node:
        results = await run(node.url, operations(3))
    assert [type(result.error) for result in results] == [Unavailable] * 3
    async with BatchNode(Store(), Stream(cut_after=0)) as dropping_node:
        results = await run(dropping_node.url, operations(3))
    assert [type(result.error) for result in results] == [OutcomeUnknown] * 3


async def test_batch_to_a_wrong_address_ends_at_the_client_timeout() -> None:
    results: list[LineResult] = []
    async with asyncio.timeout(HANG_S), Client(refused_port(), timeout_s=0.2) as client:
        await client.batch(operations(3), results.append)
    assert [type(result.error) for result in results] == [Unavailable] * 3


async def test_a_batch_gets_past_a_paused_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.client.batch.ATTEMPT_SECONDS_FIRST", 0.5)
    results: list[LineResult] = []
    with socket.create_server(("127.0.0.1", 0)) as paused:
        url = f"http://127.0.0.1:{paused.getsockname()[1]}"
        async with BatchNode(Store(), Stream()) as node, Client([url, node.url]) as client:
            await client.batch(operations(3), results.append)
    assert [result.error for result in results] == [None] * 3


@pytest.mark.parametrize("slow", ["source", "on_result"])
async def test_slow_code_of_the_caller_leaves_the_loop_time_for_renewals(monkeypatch, slow: str) -> None:
    blocked_s, turns_at = 0.0, []

    def block(where: str, item=None):
        nonlocal blocked_s
        blocked_s += 0.1 * (where == slow)
        return item

    async def renew() -> None:
        while True:
            turns_at.append(blocked_s)
            await asyncio.sleep(0)

    monkeypatch.setattr("raftkv.client.batch.monotonic", lambda: blocked_s)
    store = Store()
    async with BatchNode(store, Stream()) as node, Client(node.url) as client:
        renewing = asyncio.create_task(renew())
        await client.batch((block("source", row) for row in operations(100)), lambda _: block("on_result"))
        renewing.cancel()
    assert max(after - before for before, after in pairwise([0, *turns_at, blocked_s])) < 0.5
    assert (store.applied, node.streams) == ([str(n) for n in range(100)], 1)


async def test_a_line_does_not_time_out_while_the_source_blocks(monkeypatch) -> None:
    loop, blocked_s = asyncio.get_running_loop(), 0.0
    real_time = loop.time

    def source():
        nonlocal blocked_s
        for number, row in enumerate(operations(6)):
            blocked_s += {0: 0.4, 4: 105.0}.get(number, 0.0)
            yield row

    monkeypatch.setattr(loop, "time", lambda: real_time() + blocked_s)
    monkeypatch.setattr("raftkv.client.batch.monotonic", lambda: blocked_s)
    store, results = Store(), []
    async with BatchNode(store, Stream(cut_after=1), Stream()) as node, Client(node.url) as client:
        await client.batch(source(), results.append)
    assert ([result.error for result in results], store.applied) == ([None] * 6, list("012345"))


async def test_responses_that_arrived_while_the_loop_was_blocked_are_not_silence() -> None:
    content = Mock(readany=AsyncMock(side_effect=TimeoutError), read_nowait=Mock(side_effect=[b"a\n", b""]))
    lines = read_lines(Mock(content=content), 10)
    assert await anext(lines) == b"a"
    with pytest.raises(TimeoutError):
        await anext(lines)


async def test_exception_in_on_result_aborts_the_batch() -> None:
    class Abort(Exception):
        pass

    def abort(result: LineResult) -> None:
        raise Abort

    async with BatchNode(Store(), Stream()) as node, Client(node.url) as client:
        with pytest.raises(Abort):
            await client.batch(operations(10), abort)


async def test_source_exception_is_raised_after_the_preceding_lines() -> None:
    async def source() -> AsyncIterator[dict[str, str]]:
        for operation in operations(5):
            yield operation
        raise RuntimeError("the file is broken")

    store = Store()
    results: list[LineResult] = []
    async with BatchNode(store, Stream()) as node, Client(node.url) as client:
        with pytest.raises(RuntimeError, match="the file is broken"):
            await client.batch(source(), results.append)
    assert len(store.applied) == len(results) == 5


# --- export --------------------------------------------------------------------------------------------


def exported(count: int, /, **overrides: object) -> bytes:
    lines = b"".join(
        b'{"key":"k%d","value":"v","content_type":"t","create_revision":1,"mod_revision":1,"version":1}\n' % n
        for n in range(count)
    )
    end = {
        "_end": True,
        "count": count,
        "revision": 9,
        "sha256": hashlib.sha256(lines).hexdigest(),
        **overrides,
    }
    return lines + json.dumps(end, separators=(",", ":")).encode() + b"\n"


async def test_complete_export_yields_lines_and_items() -> None:
    async with FakeNode(Reply(200, exported(3000))) as node, Client(node.url) as client:
        lines = [line async for line in client.export_lines("k")]
        assert b"".join(lines) == exported(3000)
        assert node.requests[0].target == "/v1/export?prefix=k"
        assert [item.key async for item in client.export("k")] == [f"k{n}" for n in range(3000)]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        exported(10).rsplit(b"\n", 2)[0] + b"\n",
        exported(10)[:-2],
        exported(10)[:100],
        exported(10, count=9),
        exported(10, sha256="0" * 64),
        exported(10).replace(b'"k3"', b'"k4"'),
        b'{"_end":true}\n',
    ],
)
async def test_incomplete_export_is_reported_as_truncated(body: bytes) -> None:
    async with FakeNode(Reply(200, body)) as node, Client(node.url) as client:
        with pytest.raises(StreamCut):
            async for _ in client.export_lines():
                pass


async def test_export_does_not_wait_for_a_dead_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.client.reads.SILENCE_S", 0.05)
    partial = (
        b"HTTP/1.1 200 OK\r\nRaftkv-Served-By: n1\r\nContent-Length: 1000000\r\n\r\n" + exported(10)[:500]
    )
    async with FakeNode(Raw(partial, silent=True)) as node, Client(node.url) as client:
        with pytest.raises(StreamCut, match=r"after . items: the node stopped sending"):
            async for _ in client.export_lines():
                pass


async def test_an_export_is_retried_when_the_node_is_overloaded() -> None:
    busy = problem(429, "overloaded", retryable=True, Retry_After=0)
    async with FakeNode(busy, busy, Reply(200, exported(1))) as node, Client(node.url) as client:
        assert len([line async for line in client.export_lines()]) == 2
