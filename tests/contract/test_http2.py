"""The HTTP/1.1 tests repeated over HTTP/2, and the behaviour that is specific to streams."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import struct
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from time import monotonic

import pytest
from h2.events import ConnectionTerminated, DataReceived, ResponseReceived, SettingsAcknowledged
from h2.settings import SettingCodes
from hpack import Encoder

from raftkv.api.http.http2 import CLOSED, FREE_CALLS_MAX, Http2Connection
from raftkv.api.wire.http2 import frames
from raftkv.api.wire.http2.grpc_calls import Grpc
from raftkv.api.wire.http2.streams import Stream
from raftkv.api.wire.pause_detector import PauseDetector
from raftkv.api.wire.problems import PROBLEM
from raftkv.config.limits import Limits
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import Node, start_node
from tests.contract.connections import BROKEN, SAME, both
from tests.contract.garbage import assert_freed
from tests.contract.http2 import Client, Http2, grpc_headers, request_headers, to_http2
from tests.contract.plain import DEADLINE_S
from tests.contract.test_http import *  # noqa: F403
from tests.support.certificates import Certificates
from tests.support.waiting import until

__all__ = ["both"]


@pytest.fixture
async def node(limits: Limits) -> AsyncIterator[Node]:
    node = await start_node(limits)
    yield node
    await node.api.close()


@pytest.fixture(params=[pytest.param(None, id=pytest.HIDDEN_PARAM, marks=pytest.mark.slow)])
async def http(node: Node) -> Http2:
    """The first group has these tests over HTTP/1.1, and leaves their repeats to `--all`."""
    return Http2("127.0.0.1", node.api.port)


@pytest.fixture
async def client(node: Node) -> AsyncIterator[Client]:
    async with Client("127.0.0.1", node.api.port) as client:
        yield client


# --- Parity with HTTP/1.1 --------------------------------------------------------------------------------

VOLATILE = re.compile(rb'("request_id":")[^"]*')


def comparable(status: int, headers: Mapping[str, str], body: bytes) -> tuple[int, dict[str, str], bytes]:
    """Returns a response without the parts that always differ or are specific to HTTP/1.1."""
    ignored = {"date", "request-id", "connection", "transfer-encoding", ":status"}
    if headers.get("content-type") == PROBLEM:
        ignored.add("content-length")  # the request's id is in the body
    remaining = {name: value for name, value in headers.items() if name not in ignored}
    return status, remaining, VOLATILE.sub(rb"\1", body)


@pytest.mark.slow
async def test_both_versions_return_the_same_response(both: tuple[Node, Node]) -> None:
    """Covers each request in the tables of `test_connections.py`."""
    http1_node, http2_node = both
    compared, mismatches = 0, {}
    for case in [*SAME, *BROKEN]:
        request = to_http2(case.data)
        if request is None or case.half_close:
            continue
        expected = await http1_node.http.raw(case.data, method=case.method)
        async with Client("127.0.0.1", http2_node.api.port) as client:
            try:
                response = await client.request(*request)
            except ConnectionResetError:  # HTTP/2 protocol errors get no response
                if expected.status not in (400, 413):
                    mismatches[case.name] = expected, None
                continue
        compared += 1
        normalized = comparable(expected.status, expected.headers, expected.body)
        if comparable(response.status, response.headers, response.body) != normalized:
            mismatches[case.name] = expected, response
    assert mismatches == {}
    assert compared > 200
    assert http1_node.service.machine.state_hash == http2_node.service.machine.state_hash


async def test_a_watch_delivers_changes_alongside_other_streams(node: Node, client: Client) -> None:
    watch = client.open(request_headers("GET", "/v1/watch", ("accept", "application/x-ndjson")), ends=True)
    assert dict((await client.event(ResponseReceived, watch)).headers)[":status"] == "200"
    assert len(node.api.watch_streams) == 1
    for value in (b"1", b"2"):
        assert (await client.request(request_headers("PUT", "/v1/kv/a"), value)).status in (200, 201)
        message = json.loads((await client.event(DataReceived, watch)).data)
        assert message["changes"][0]["value"] == value.decode()
    client.h2.reset_stream(watch)
    client.flush()
    await until(lambda: not node.api.watch_streams)
    assert (await client.request(request_headers("GET", "/v1/kv/a"))).body == b"2"


async def test_an_unread_watch_does_not_block_other_streams(node: Node, client: Client) -> None:
    watch = client.open(request_headers("GET", "/v1/watch", ("accept", "application/x-ndjson")), ends=True)
    await client.event(ResponseReceived, watch)
    client.reads_bodies = False  # the watch's window stays fixed, while the connection's grows
    client.h2.increment_flow_control_window(1 << 20)
    client.flush()
    written = [(await node.http("PUT", "/v1/kv/a", b"v" * 30_000)).json["revision"] for _ in range(5)]
    await until(lambda: any(follower._paused for follower in node.api.watch_streams))
    assert (await client.request(request_headers("GET", "/v1/kv/absent"))).status == 404
    client.reads_bodies = True
    client.h2.increment_flow_control_window(1 << 20, watch)
    client.flush()
    lines = b""
    while lines.count(b"\n") < 5:
        lines += (await client.event(DataReceived, watch)).data
    assert [json.loads(line)["revision"] for line in lines.splitlines()] == written


async def test_a_larger_window_is_acknowledged_before_it_is_used(client: Client) -> None:
    """Until then the client enforces the old window, and h2 would close the connection."""
    await client.event(SettingsAcknowledged)  # the initial settings
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    client.flush()
    await client.event(SettingsAcknowledged)
    stream = client.open(request_headers("GET", "/livez"), ends=True)
    await client.event(ResponseReceived, stream)
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1000})
    client.flush()
    assert b"ok" in (await client.event(DataReceived, stream)).data


@pytest.mark.needs("curl")
async def test_curl_speaks_http2_with_and_without_tls(tmp_path: Path, node: Node) -> None:
    certificates = Certificates(tmp_path)
    tls_node = await start_node(Limits(), security=Security(certificates.api()))
    for url, options in (
        (f"http://127.0.0.1:{node.api.port}", ["--http2-prior-knowledge"]),
        (f"https://127.0.0.1:{tls_node.api.port}", ["--cacert", str(certificates.ca)]),
    ):
        command = ["curl", "-sS", *options, "-w", " %{http_version} %{http_code}", f"{url}/v1/kv/a"]
        curl = await asyncio.create_subprocess_exec(*command, "-T", "-", stdin=PIPE, stdout=PIPE)
        assert (await curl.communicate(b"value"))[0].endswith(b" 2 201")
        curl = await asyncio.create_subprocess_exec(*command, stdout=PIPE)
        assert (await curl.communicate())[0] == b"value 2 200"
    await tls_node.api.close()


# --- Resource limits -------------------------------------------------------------------------------------

ENHANCE_YOUR_CALM = 11
BLOCK = Encoder().encode(grpc_headers("/t/Never"))


def ping(number: int) -> bytes:
    return frames.frame(frames.PING, 0, 0, bytes(8))


def settings(number: int) -> bytes:
    return frames.settings({frames.INITIAL_WINDOW: number})


def rapid_reset(number: int) -> bytes:
    """Returns the frames of a rapid reset attack (CVE-2023-44487)."""
    stream = 2 * number + 1
    return frames.header_frames(stream, BLOCK, ends=True) + frames.reset(stream, frames.CANCEL)


def continuation(number: int) -> bytes:
    """Returns the frames of a CONTINUATION flood (CVE-2024-27316)."""
    kind = frames.CONTINUATION if number else frames.HEADERS
    return frames.frame(kind, 0, 1, b"" if number else BLOCK)


def empty_data(number: int) -> bytes:
    """Returns the frames of an empty DATA flood (CVE-2019-9518)."""
    first = b"" if number else frames.header_frames(1, BLOCK, ends=False)
    return first + frames.frame(frames.DATA, 0, 1)


@pytest.mark.usefixtures("no_refill")
@pytest.mark.parametrize("flood", [ping, settings, rapid_reset, continuation, empty_data])
async def test_a_flood_ends_the_connection(node: Node, client: Client, flood: Callable[[int], bytes]) -> None:
    started = 0

    async def hang(stream: Stream) -> None:
        nonlocal started
        started += 1
        await asyncio.Event().wait()

    node.api.grpc = Grpc(serve=hang)
    client.writer.write(b"".join(map(flood, range(20_000))))
    assert await client.closed() in (ENHANCE_YOUR_CALM, None)  # None if a reset overtook the GOAWAY
    await until(lambda: not node.api._tasks and not node.api.connections_open)
    assert started <= 1000


async def read_frames(client: Client, kind: int, flags: int, count: int) -> None:
    """Reads frames without h2, which does not know about the frames that a test wrote by hand."""
    while count:
        head = await asyncio.wait_for(client.reader.readexactly(frames.HEAD_BYTES), DEADLINE_S)
        payload = await client.reader.readexactly(int.from_bytes(head[:3], "big"))
        assert head[3] != frames.GOAWAY, payload
        count -= head[3] == kind and head[4] & flags == flags


@pytest.fixture
def no_refill(node: Node) -> None:
    """Stops the flood budget from refilling over time, so that a slow machine cannot mask a failure."""
    node.api._timeout_check.cancel()


@pytest.mark.usefixtures("no_refill")
async def test_a_ping_and_a_reset_after_each_response_are_not_a_flood(node: Node, client: Client) -> None:
    node.api.grpc = Grpc({"/t/Never": lambda stream, body: stream.respond(b"")})
    for first in range(1, 4000, 1000):
        numbers = range(first, first + 1000, 2)
        client.writer.write(b"".join(frames.header_frames(number, BLOCK, ends=True) for number in numbers))
        await read_frames(client, frames.HEADERS, frames.END_STREAM, len(numbers))
        client.writer.write(b"".join(frames.reset(number, frames.NO_ERROR) + ping(0) for number in numbers))
        await read_frames(client, frames.PING, frames.ACK, len(numbers))


@pytest.mark.usefixtures("no_refill")
async def test_a_ping_after_each_stream_message_is_not_a_flood(node: Node, client: Client) -> None:
    async def events(stream: Stream) -> None:
        stream.begin(200, ())
        for _ in range(3000):
            await stream.write(b"event")

    node.api.grpc = Grpc(serve=events)
    client.writer.write(frames.header_frames(1, BLOCK, ends=True))
    await read_frames(client, frames.DATA, 0, 3000)
    client.writer.write(ping(0) * 3000)
    await read_frames(client, frames.PING, frames.ACK, 3000)


@pytest.mark.usefixtures("no_refill")
async def test_cancelling_long_running_calls_is_not_a_flood(node: Node, client: Client) -> None:
    waiting: list[Stream] = []
    node.api.grpc = Grpc({"/t/Never": lambda stream, body: waiting.append(stream)})
    for first in range(1, 4000, 1000):
        numbers = range(first, first + 1000, 2)
        client.writer.write(b"".join(frames.header_frames(number, BLOCK, ends=True) for number in numbers))
        await until(lambda: len(waiting) == 500)
        while waiting:
            waiting.pop().began -= 1
        client.writer.write(b"".join(frames.reset(number, frames.CANCEL) for number in numbers) + ping(0))
        await read_frames(client, frames.PING, frames.ACK, 1)


async def test_a_header_bomb_ends_the_connection(client: Client) -> None:
    encoder = Encoder()
    first = encoder.encode([*request_headers("GET", "/v1/kv/a"), ("x", "v" * 3900)], huffman=False)
    client.writer.write(frames.header_frames(1, first, ends=True))
    client.writer.write(frames.header_frames(3, first[:4] + b"\xbe" * 10_000, ends=True))
    assert await client.closed() in (ENHANCE_YOUR_CALM, None)


@pytest.mark.parametrize("limits", [Limits(connections_max=10)])
async def test_excess_streams_are_refused_individually(node: Node, client: Client) -> None:
    """There are more refusals than the client has credit for control frames."""
    calls = []
    node.api.grpc = Grpc({"/t/Never": lambda stream, body: calls.append(stream)})
    numbers = range(1, 5 * FREE_CALLS_MAX, 2)
    client.writer.write(b"".join(frames.header_frames(number, BLOCK, ends=True) for number in numbers))
    seen = b""
    async with asyncio.timeout(60):
        while frames.reset(numbers[-1], frames.NO_ERROR) not in seen:
            seen += await client.reader.read(1 << 16)
            assert not client.reader.at_eof()
    assert node.api.requests_in_flight == len(calls) == FREE_CALLS_MAX + 9
    assert seen.count(b"--connections-max") == len(numbers) - len(calls)
    for stream in calls:
        stream.respond(b"")
    assert node.api.slots.taken == 1


PAST_ALL_TIMEOUTS_S = 1000.0


async def server_connection(node: Node) -> Http2Connection:
    """Returns the server side of the only connection."""
    await until(lambda: any(isinstance(connection, Http2Connection) for connection in node.api.connections))
    (server_side,) = node.api.connections
    assert isinstance(server_side, Http2Connection)
    return server_side


@pytest.mark.parametrize(
    "started",
    [
        frames.frame(frames.HEADERS, 0, 1, BLOCK),
        frames.frame(frames.HEADERS, 0, 1, BLOCK)[:-1],
        frames.frame(frames.PING, 0, 0, bytes(8))[:5],
    ],
    ids=["a header block", "a request", "a frame"],
)
async def test_incomplete_input_times_out(node: Node, client: Client, started: bytes) -> None:
    server_side = await server_connection(node)
    client.writer.write(started)
    await until(lambda: bool(server_side._unparsed or server_side._block))
    server_side.check_timeouts(monotonic() + 5)
    assert server_side._state is not CLOSED
    server_side.check_timeouts(monotonic() + PAST_ALL_TIMEOUTS_S)
    assert await client.closed() == ENHANCE_YOUR_CALM


async def test_a_unary_call_whose_body_does_not_end_is_reset(node: Node, client: Client) -> None:
    node.api.grpc = Grpc({"/t/Never": lambda stream, body: None})
    stream = client.open(grpc_headers("/t/Never"))
    await client.send(stream, b"x" * 10_000)
    await until(lambda: node.api.memory.taken == 10_000)
    (await server_connection(node)).check_timeouts(monotonic() + PAST_ALL_TIMEOUTS_S)
    with pytest.raises(ConnectionResetError):
        await client.response(stream)
    assert (node.api.memory.taken, node.api.requests_in_flight) == (0, 0)


async def test_a_response_blocked_by_flow_control_is_reset(node: Node, client: Client) -> None:
    node.api.grpc = Grpc({"/t/Large": lambda stream, body: stream.respond(b"v" * 200_000)})
    client.reads_bodies = False
    stream = client.open(grpc_headers("/t/Large"), ends=True)
    await client.event(DataReceived, stream)
    server_side = await server_connection(node)
    server_side.check_timeouts(monotonic())
    assert len(server_side._streams) == 1
    server_side.check_timeouts(monotonic() + PAST_ALL_TIMEOUTS_S)
    with pytest.raises(ConnectionResetError):
        await client.response(stream)


async def test_an_early_response_is_delivered_in_full(client: Client) -> None:
    """The rest of the body is drained for a while, because a reset could destroy the response."""
    stream = client.open(request_headers("PUT", "/nothing"))
    assert (await client.response(stream)).status == 404
    await client.send(stream, b"v" * 2_000_000, ends=True)
    assert (await client.request(request_headers("GET", "/v1/kv/absent"))).status == 404


# --- Closing a connection --------------------------------------------------------------------------------


async def test_an_idle_connection_gets_goaway_and_is_closed(node: Node, client: Client) -> None:
    server_side = await server_connection(node)
    server_side.check_timeouts(monotonic() + PAST_ALL_TIMEOUTS_S)
    client.open(request_headers("PUT", "/v1/kv/a"))  # before the client sees the GOAWAY
    assert (await client.event(ConnectionTerminated)).last_stream_id == 0  # so it may retry elsewhere
    await until(lambda: server_side._newest == 1)
    server_side.check_timeouts(monotonic())
    assert await client.closed() is None
    assert node.consensus.proposed == []


async def test_in_flight_requests_complete_before_shutdown(node: Node, client: Client) -> None:
    node.consensus.hold()
    stream = client.open(request_headers("PUT", "/v1/kv/a"))
    await client.send(stream, b"v", ends=True)
    await until(lambda: len(node.consensus.proposed) == 1)
    closing = asyncio.create_task(node.api.close(timeout_s=60))
    await asyncio.sleep(0)
    node.consensus.release()
    assert (await client.response(stream)).status == 201
    assert await client.closed() == 0
    await closing


async def test_an_endless_stream_is_notified_of_shutdown(node: Node, client: Client) -> None:
    client.open(request_headers("GET", "/v1/watch"), ends=True)
    await client.event(DataReceived)
    node.api.retire()
    (await server_connection(node)).check_timeouts(monotonic())
    seen = b""
    while frames.goaway(1, frames.NO_ERROR, "") not in seen:
        seen += await client.reader.read(1 << 16)


async def test_requests_buffered_during_a_pause_are_dropped(node: Node, client: Client) -> None:
    assert (await client.request(request_headers("GET", "/v1/kv/a"))).status == 404
    node.api.pauses.seen_at -= 30
    with pytest.raises(ConnectionError):
        await client.request(request_headers("PUT", "/v1/kv/a"), b"late")
    assert node.consensus.proposed == []


@pytest.mark.skipif(not hasattr(socket, "TCP_INFO"), reason="the kernel doesn't report a closed connection")
@pytest.mark.parametrize("has_given_up", [False, True])
async def test_a_request_whose_client_left_during_a_pause_is_dropped(node, client, has_given_up) -> None:
    assert (await client.request(request_headers("GET", "/v1/kv/a"))).status == 404
    node.api.pauses.seen_at -= 5
    stream = client.open(request_headers("PUT", "/v1/kv/a"), ends=True)
    if has_given_up:
        client.writer.write_eof()
        await until(lambda: not node.api.connections)
    else:
        assert (await client.response(stream)).status == 201
    assert bool(node.consensus.proposed) != has_given_up


def test_the_server_catches_up_only_briefly_after_a_short_pause() -> None:
    pauses = PauseDetector(20, on_resume=pytest.fail, clock=iter([0, 1, 6, 7, 8]).__next__)
    assert [pauses.period() and pauses.is_catching_up for _ in range(4)] == [False, True, True, False]


# --- gRPC ------------------------------------------------------------------------------------------------


async def test_an_unknown_grpc_method_is_unimplemented(client: Client) -> None:
    response = await client.grpc("/nobody/Asks", b"\0\0\0\0\0")
    assert (response.status, response.trailers) == (200, {"grpc-status": "12"})


async def test_a_unary_call_responds_immediately_or_later(node: Node, client: Client) -> None:
    waiting: list[Stream] = []
    node.api.grpc = Grpc(
        {
            "/t/Now": lambda stream, body: stream.respond(body[::-1]),
            "/t/Later": lambda stream, body: waiting.append(stream),
            "/t/Never": lambda stream, body: stream.respond(body[1_000_000]),
        }
    )
    later = client.open(grpc_headers("/t/Later"), ends=True)
    large = b"ab" * 300_000  # more than the windows and a frame
    for body in (b"", b"abc", large):
        response = await client.grpc("/t/Now", body)
        assert response.body == body[::-1]
        assert response.headers == {":status": "200", "content-type": "application/grpc"}
        assert response.trailers == {"grpc-status": "0"}
    waiting[0].respond(b"x", (("grpc-status", "5"), ("grpc-message", "m" * 300)))
    response = await client.response(later)
    assert (response.body, response.trailers) == (b"x", {"grpc-status": "5", "grpc-message": "m" * 300})
    assert (await client.grpc("/t/Never", b"")).trailers["grpc-status"] == "13"
    assert node.api.requests_in_flight == 0


async def test_a_stream_is_full_duplex(node: Node, client: Client) -> None:
    async def echo(stream: Stream) -> None:
        assert (stream.received.method, stream.path, stream.headers["te"]) == (b"POST", "/t/Echo", "trailers")
        stream.begin(200, [("content-type", "application/grpc"), ("x", "y")])
        while data := await stream.read():
            await stream.write(data)
        stream.end([("grpc-status", "0")])

    node.api.grpc = Grpc(serve=echo)
    stream = client.open(grpc_headers("/t/Echo"))
    large = b"xyz" * 200_000
    await client.send(stream, large, ends=True)
    response = await client.response(stream)
    assert (response.headers["x"], response.body, response.trailers) == ("y", large, {"grpc-status": "0"})


async def test_a_handler_ends_when_its_client_resets_the_stream(node: Node, client: Client) -> None:
    started, finished = asyncio.Event(), asyncio.Event()

    async def wait(stream: Stream) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            finished.set()

    node.api.grpc = Grpc(serve=wait)
    stream = client.open(grpc_headers("/t/Wait"))
    await started.wait()
    client.h2.reset_stream(stream)
    client.flush()
    async with asyncio.timeout(60):
        await finished.wait()


async def test_a_large_value_is_freed_with_its_stream(node: Node, http: Http2) -> None:
    """`test_connections.py` checks the same for HTTP/1.1."""
    value = bytes(100_000)
    with assert_freed(value):
        assert (await http("PUT", "/v1/kv/a", value)).status == 201
        await until(lambda: not node.api.connections_open and not node.api._tasks)


@pytest.mark.usefixtures("no_refill")
@pytest.mark.parametrize(
    ("kind", "lasting"),
    [
        ("call", 0),
        ("unanswered", 0),
        *((kind, 200) for kind in ("lock", "stream", "answered", "silent", "watch")),
    ],
)
async def test_clients_queue_behind_slow_calls_but_not_behind_lasting_streams(
    node: Node, client: Client, kind: str, lasting: int
) -> None:
    async def serve(stream: Stream) -> None:
        await stream.read()
        if kind == "answered":
            stream.begin(200, ())
        await asyncio.Event().wait()

    unary = {"/t/Never": lambda stream, body: None} if kind in ("call", "lock") else {}
    node.api.grpc = Grpc(unary, serve, frozenset(["/t/Never"] if kind in ("lock", "stream") else ()))
    block = Encoder().encode(request_headers("GET", "/v1/watch?prefix=a")) if kind == "watch" else BLOCK
    server_side, numbers, announced = await server_connection(node), range(1, 400, 2), []

    async def streams_max_after(sent: bytes) -> int:
        client.writer.write(sent + ping(0))
        while True:
            head = await asyncio.wait_for(client.reader.readexactly(frames.HEAD_BYTES), DEADLINE_S)
            payload = await client.reader.readexactly(int.from_bytes(head[:3], "big"))
            if head[3] == frames.PING:
                return announced[-1]
            if head[3] == frames.SETTINGS and payload:
                announced.append(dict(struct.iter_unpack(">HI", payload))[frames.STREAMS_MAX])

    opened = await streams_max_after(
        b"".join(frames.header_frames(n, block, ends=kind != "silent") for n in numbers)
    )
    assert opened == 1000 + (lasting if kind == "stream" else 0)
    server_side.check_timeouts(server_side.active_at + 3)
    assert await streams_max_after(b"") == 1000 + lasting
    await streams_max_after(b"".join(frames.reset(number, frames.CANCEL) for number in numbers))
    server_side.check_timeouts(server_side.active_at)
    assert await streams_max_after(b"") == 1000
