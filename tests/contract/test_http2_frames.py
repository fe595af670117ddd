"""Fuzzes a socketless HTTP/2 connection with arbitrary bytes, and with frames in any order."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from time import monotonic
from typing import Any

import pytest
from hpack import Encoder
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftkv.api.http.app import ApiServer
from raftkv.api.http.http2 import CONNECTION_WINDOW_BYTES, FREE_CALLS_MAX, WAITING, Http2Connection
from raftkv.api.wire.http2 import frames
from raftkv.api.wire.http2.frames import HEAD, HEAD_BYTES, PREFACE, frame
from raftkv.api.wire.http2.grpc_calls import Grpc
from raftkv.api.wire.http2.streams import Stream
from raftkv.config.limits import Limits
from raftkv.kv.operations import Put
from raftkv.service.kv_service import KVService
from tests.contract.local import LocalConsensus
from tests.fuzz.http import Wire
from tests.support.seeds import sample


class Harness:
    """A node, and the connections that a test opens to it."""

    def __init__(self) -> None:
        self.loop_errors: list[object] = []
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(lambda _, context: self.loop_errors.append(context))
        consensus = LocalConsensus()
        consensus.machine.apply(1, 0, Put(b"a", b"v" * 100_000))
        self.api = ApiServer(KVService(consensus, name="n1"), limits=Limits())
        self.waiting: list[Stream] = []
        self.api.grpc = Grpc(
            {"/now": Stream.respond, "/later": lambda stream, _: self.waiting.append(stream)}, self.echo
        )

    def connect(self) -> Http2Connection:
        self.wire = Wire(self.loop)
        server_side = self.api.speak_http2(ops=False)
        self.wire.protocol = server_side
        server_side.connection_made(self.wire)
        return server_side

    async def echo(self, stream: Stream) -> None:
        while data := await stream.read():
            await stream.write(data)
        stream.end()

    async def settle(self) -> None:
        for _ in range(30):
            await asyncio.sleep(0)

    async def end(self) -> None:
        """Closes the connection and checks that nothing of it remains."""
        for stream in self.waiting:
            stream.respond(b"late")
        self.waiting.clear()
        self.wire.close()
        async with asyncio.timeout(60):
            while self.api.connections_open or self.api.requests_in_flight or self.api._tasks:  # noqa: ASYNC110
                await asyncio.sleep(0)
        assert self.api.memory.taken == 0
        assert self.loop_errors == []

    def sent_frames(self) -> list[tuple[int, int, int, bytes]]:
        """Returns the frames that the node has sent, as (type, flags, stream, payload)."""
        return list(split_frames(bytes(self.wire.written)))


def split_frames(data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    offset = 0
    while offset < len(data):
        high, low, kind, flags, stream = HEAD.unpack_from(data, offset)
        end = offset + HEAD_BYTES + (high << 8 | low)
        assert end <= len(data), "truncated frame"
        yield kind, flags, stream, data[offset + HEAD_BYTES : end]
        offset = end


@pytest.fixture(scope="module")
def harness() -> Iterator[Harness]:
    harness = Harness()
    yield harness
    harness.loop.close()


numbers = st.sampled_from([0, 1, 1, 1, 3, 3, 5, 7, 2, 99])
payloads = st.binary(max_size=12) | st.sampled_from(
    [bytes(4), bytes(5), bytes(8), b"\0\0\1\0", b"x" * 16_384]
)
any_frame = st.builds(frame, st.integers(0, 12), st.integers(0, 255), numbers, payloads)
known_frame = st.one_of(
    st.builds(frame, st.just(frames.DATA), st.sampled_from([0, 0, 1]), numbers, payloads),
    st.builds(
        frame, st.just(frames.WINDOW_UPDATE), st.just(0), numbers, st.sampled_from([b"\0\0\1\0", b"\0\1\0\0"])
    ),
    st.builds(frame, st.just(frames.RST_STREAM), st.just(0), numbers, st.just(bytes(4))),
    st.builds(
        frame,
        st.just(frames.SETTINGS),
        st.just(0),
        st.just(0),
        st.sampled_from([b"", b"\0\4\0\0\0\5", b"\0\4\0\1\0\0"]),
    ),
    st.builds(frame, st.just(frames.PING), st.just(0), st.just(0), st.just(bytes(8))),
)
requests = st.tuples(
    st.sampled_from(["GET", "PUT", "POST", "HEAD", "GE T", "CONNECT"]),
    st.sampled_from(
        ["/v1/kv/a", "/now", "/later", "/echo", "/v1/watch", "/v1/export", "/v1/batch", "*", "/%", "/ "]
    ),
    st.sampled_from(
        [
            (),
            (("content-type", "application/grpc"),),
            (("content-length", "5"),),
            (("expect", "100-continue"),),
            (("x", "y" * 500),),
        ]
    ),
    st.booleans(),
)
events = st.sampled_from(["turn", "settle", "pause", "resume", "look"])


@settings(max_examples=sample(400))
@given(st.lists(st.one_of(known_frame, requests, events, any_frame), max_size=30), st.integers(1, 40_000))
def test_a_connection_continues_or_closes_on_any_frames(
    harness: Harness, steps: list[bytes | tuple[str, str, tuple[tuple[str, str], ...], bool] | str], size: int
) -> None:
    async def scenario() -> None:
        server_side, encoder, newest = harness.connect(), Encoder(), -1
        server_side.data_received(PREFACE + frames.settings({}))
        for step in steps:
            if isinstance(step, tuple):
                method, path, extra_headers, ends = step
                newest += 2
                head = [
                    (":method", method),
                    (":scheme", "http"),
                    (":path", path),
                    (":authority", "n1"),
                    *extra_headers,
                ]
                step = frames.header_frames(newest, encoder.encode(head), ends=ends)
            if isinstance(step, bytes):
                for offset in range(0, len(step), size):
                    if (
                        server_side._state is WAITING
                    ):  # it has paused reading, so a real transport would deliver nothing
                        await asyncio.sleep(0)
                    if not harness.wire.is_closing() and server_side._state is not WAITING:
                        server_side.data_received(step[offset : offset + size])
            else:
                await inject(harness, server_side, step)
            assert len(server_side._unparsed) <= HEAD_BYTES + frames.PAYLOAD_BYTES_MAX + size
            assert len(server_side._streams) <= Limits().connections_max + FREE_CALLS_MAX
            unread = sum(sum(map(len, stream._incoming)) for stream in server_side._streams.values())
            assert unread <= CONNECTION_WINDOW_BYTES
        await harness.end()
        assert all(kind <= frames.CONTINUATION for kind, *_ in harness.sent_frames())

    harness.loop.run_until_complete(scenario())


class Client:
    """A conforming client that tracks its pending responses."""

    def __init__(self, server_side: Http2Connection, size: int) -> None:
        """The client's bytes arrive in chunks of `size`."""
        self.served = server_side
        self.size = size
        self.newest = -1
        self.sending: list[int] = []  # streams whose bodies have not ended
        self.waiting: list[int] = []  # streams without a complete response
        self._encoder = Encoder()
        self.send(PREFACE + frames.settings({}))

    def send(self, data: bytes) -> None:
        for offset in range(0, len(data), self.size):
            self.served.data_received(data[offset : offset + self.size])

    def open(self, method: str, path: str, extra_headers: tuple[tuple[str, str], ...], ends: bool) -> None:
        self.newest += 2
        self.waiting.append(self.newest)
        if not ends:
            self.sending.append(self.newest)
        head = [
            (":method", method),
            (":scheme", "http"),
            (":path", path),
            (":authority", "n1"),
            *extra_headers,
        ]
        self.send(frames.header_frames(self.newest, self._encoder.encode(head), ends=ends))

    def body(self, choice: int, size: int, ends: bool) -> None:
        if self.sending:
            stream = self.sending[choice % len(self.sending)]
            if ends:
                self.sending.remove(stream)
            self.send(frame(frames.DATA, frames.END_STREAM if ends else 0, stream, b"\n" * size))

    def reset(self, choice: int) -> None:
        if self.waiting:
            stream = self.waiting.pop(choice % len(self.waiting))
            if stream in self.sending:
                self.sending.remove(stream)
            self.send(frames.reset(stream, frames.CANCEL))

    def grow_window(self, choice: int, size: int) -> None:
        stream = self.waiting[choice % len(self.waiting)] if self.waiting and choice else 0
        self.send(frames.window_update(stream, size))


valid_steps = st.one_of(
    st.tuples(
        st.just("open"),
        st.sampled_from(["GET", "PUT", "POST", "HEAD", "DELETE"]),
        st.sampled_from(["/v1/kv/a", "/v1/kv/b", "/v1/kv?prefix=", "/v1/batch", "/v1/export", "/nothing"]),
        st.sampled_from([(), (("expect", "100-continue"),), (("x", "y" * 500),)]),
        st.booleans(),
    ),
    st.tuples(
        st.just("open"),
        st.just("POST"),
        st.sampled_from(["/now", "/later", "/echo"]),
        st.just((("content-type", "application/grpc"),)),
        st.booleans(),
    ),
    st.tuples(st.just("body"), st.integers(0, 9), st.sampled_from([0, 1, 3000]), st.booleans()),
    st.tuples(st.just("reset"), st.integers(0, 9)),
    st.tuples(st.just("grow_window"), st.integers(0, 3), st.sampled_from([1, 5000, 100_000])),
    events,
)


@settings(max_examples=sample(400))
# The body arrives after the handler has returned, while its response waits for the client.
@example(["pause", ("open", "PUT", "/nothing", (), False), "settle", *[("body", 0, 3000, False)] * 2], 40_000)
@given(st.lists(valid_steps, max_size=40), st.integers(1, 40_000))
def test_a_conforming_client_gets_every_response(harness: Harness, steps: list[Any], size: int) -> None:
    async def scenario() -> None:
        client = Client(harness.connect(), size)
        for step in steps:
            if isinstance(step, tuple):
                getattr(client, step[0])(*step[1:])
            else:
                await inject(harness, client.served, step)
        client.served.resume_writing()
        client.grow_window(0, 100_000_000)
        while client.sending:
            client.body(0, 0, True)
        for stream in client.waiting:
            client.send(frames.window_update(stream, 10_000_000))
        await harness.settle()
        for stream in harness.waiting:
            stream.respond(b"late")
        async with asyncio.timeout(60):
            while not completed_streams(harness.sent_frames()) >= set(client.waiting):  # noqa: ASYNC110
                await asyncio.sleep(0)
        assert not client.served._streams
        assert not [
            frame for frame in harness.sent_frames() if frame[0] in (frames.GOAWAY, frames.RST_STREAM)
        ]
        await harness.end()

    harness.loop.run_until_complete(scenario())


def completed_streams(sent: list[tuple[int, int, int, bytes]]) -> set[int]:
    """Returns the streams whose responses are complete."""
    return {
        stream
        for kind, flags, stream, _ in sent
        if kind in (frames.DATA, frames.HEADERS) and flags & frames.END_STREAM
    }


async def inject(harness: Harness, server_side: Http2Connection, event: str) -> None:
    if event == "pause":
        server_side.pause_writing()
    elif event == "resume":
        server_side.resume_writing()
    elif event == "look":
        server_side.check_timeouts(monotonic())
    elif event == "settle":
        await harness.settle()
    else:
        await asyncio.sleep(0)


@settings(max_examples=sample(200))
@given(st.lists(st.binary(max_size=60), max_size=10), st.booleans())
def test_a_connection_continues_or_closes_on_any_bytes(
    harness: Harness, chunks: list[bytes], with_preface: bool
) -> None:
    async def scenario() -> None:
        server_side = harness.connect()
        for chunk in [PREFACE, *chunks] if with_preface else chunks:
            if not harness.wire.is_closing():
                server_side.data_received(chunk)
        await harness.end()

    harness.loop.run_until_complete(scenario())


def initial_windows(*sizes: int) -> bytes:
    payload = b"".join(frames.SETTING.pack(frames.INITIAL_WINDOW, size) for size in sizes)
    return frame(frames.SETTINGS, 0, 0, payload)


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        pytest.param(frame(frames.GOAWAY, 0, 0, bytes(8)), frames.NO_ERROR, id="shortest GOAWAY"),
        pytest.param(frame(frames.GOAWAY, 0, 0, bytes(7)), frames.FRAME_SIZE_ERROR, id="truncated GOAWAY"),
        pytest.param(initial_windows(1 << 31), frames.FLOW_CONTROL_ERROR, id="oversized window"),
        pytest.param(initial_windows(1 << 31, 1), frames.FLOW_CONTROL_ERROR, id="oversized, then replaced"),
    ],
)
def test_goaway_says_what_was_wrong_with_a_frame(harness: Harness, sent: bytes, code: int) -> None:
    async def scenario() -> None:
        harness.connect().data_received(PREFACE + frames.settings({}) + sent)
        await harness.settle()
        goaways = [payload for kind, _, _, payload in harness.sent_frames() if kind == frames.GOAWAY]
        await harness.end()
        assert [int.from_bytes(payload[4:8], "big") for payload in goaways] == [code]

    harness.loop.run_until_complete(scenario())


def test_nothing_is_written_after_the_connection_is_lost(harness: Harness) -> None:
    """uvloop raises on such a write, which kept the other connections of that flush from being flushed."""

    async def run() -> None:
        server_side = harness.connect()  # queues its SETTINGS, and schedules a flush
        server_side.connection_lost(None)
        writes: list[bytes] = []
        harness.wire.write = writes.append
        await harness.settle()
        assert writes == []

    harness.loop.run_until_complete(run())
