"""Fuzzes a socketless HTTP/2 connection with arbitrary bytes, and with frames in any order."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from time import monotonic
from typing import Any

import pytest
from hpack import Encoder
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.config.limits import Limits
from raftkv.http.app import ApiServer
from raftkv.http.http2_connection import CLIENT_ROOM_BYTES, STREAMS_MAX, Http2Connection
from raftkv.kv.operations import Put
from raftkv.service.kv_service import KVService
from raftkv.wire.http2 import frames
from raftkv.wire.http2.frames import HEAD, HEAD_BYTES, PREFACE, frame
from raftkv.wire.http2.streams import Grpc, Stream
from tests.contract.local import LocalConsensus
from tests.fuzz.http import Wire


class World:
    """A node, and a series of connections to it."""

    def __init__(self) -> None:
        self.complaints: list[object] = []
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(lambda _, context: self.complaints.append(context))
        consensus = LocalConsensus()
        consensus.machine.apply(1, 0, Put(b"a", b"v" * 100_000))
        self.api = ApiServer(KVService(consensus, name="n1"), limits=Limits())
        self.waiting: list[Stream] = []
        self.api.grpc = Grpc(
            {"/now": Stream.respond, "/later": lambda stream, _: self.waiting.append(stream)}, self.echo
        )

    def connect(self) -> Http2Connection:
        self.wire = Wire(self.loop)
        served = self.api.speak_http2(ops=False)
        self.wire.protocol = served
        served.connection_made(self.wire)
        return served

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
        assert self.complaints == []

    def told(self) -> list[tuple[int, int, int, bytes]]:
        """Returns the frames that the node has sent, as (type, flags, stream, payload)."""
        return list(split(bytes(self.wire.written)))


def split(data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    at = 0
    while at < len(data):
        high, low, kind, flags, stream = HEAD.unpack_from(data, at)
        end = at + HEAD_BYTES + (high << 8 | low)
        assert end <= len(data), "half a frame"
        yield kind, flags, stream, data[at + HEAD_BYTES : end]
        at = end


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    world = World()
    yield world
    world.loop.close()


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


@settings(max_examples=400)
@given(st.lists(st.one_of(known_frame, requests, events, any_frame), max_size=30), st.integers(1, 40_000))
def test_a_connection_continues_or_closes_on_any_frames(
    world: World, steps: list[bytes | tuple[str, str, tuple[tuple[str, str], ...], bool] | str], size: int
) -> None:
    async def live() -> None:
        served, encoder, newest = world.connect(), Encoder(), -1
        served.data_received(PREFACE + frames.settings({}))
        for step in steps:
            if isinstance(step, tuple):
                method, path, more, ends = step
                newest += 2
                head = [
                    (":method", method),
                    (":scheme", "http"),
                    (":path", path),
                    (":authority", "n1"),
                    *more,
                ]
                step = frames.header_frames(newest, encoder.encode(head), ends=ends)
            if isinstance(step, bytes):
                for at in range(0, len(step), size):
                    if (
                        served._has_backlog
                    ):  # it has paused reading, so a real transport would deliver nothing
                        await asyncio.sleep(0)
                    if not world.wire.is_closing() and not served._has_backlog:
                        served.data_received(step[at : at + size])
            else:
                await happen(world, served, step)
            assert len(served._unparsed) <= HEAD_BYTES + frames.PAYLOAD_BYTES_MAX + size
            assert len(served._streams) <= STREAMS_MAX
            unread = sum(sum(map(len, stream._incoming)) for stream in served._streams.values())
            assert unread <= CLIENT_ROOM_BYTES
        await world.end()
        assert all(kind <= frames.CONTINUATION for kind, *_ in world.told())

    world.loop.run_until_complete(live())


class Client:
    """A conforming client that tracks its pending responses."""

    def __init__(self, served: Http2Connection, size: int) -> None:
        """Its bytes arrive in pieces of `size`."""
        self.served = served
        self.size = size
        self.newest = -1
        self.sending: list[int] = []  # streams whose bodies have not ended
        self.waiting: list[int] = []  # streams without a complete response
        self._encoder = Encoder()
        self.send(PREFACE + frames.settings({}))

    def send(self, data: bytes) -> None:
        for at in range(0, len(data), self.size):
            self.served.data_received(data[at : at + self.size])

    def open(self, method: str, path: str, more: tuple[tuple[str, str], ...], ends: bool) -> None:
        self.newest += 2
        self.waiting.append(self.newest)
        if not ends:
            self.sending.append(self.newest)
        head = [(":method", method), (":scheme", "http"), (":path", path), (":authority", "n1"), *more]
        self.send(frames.header_frames(self.newest, self._encoder.encode(head), ends=ends))

    def body(self, which: int, size: int, ends: bool) -> None:
        if self.sending:
            stream = self.sending[which % len(self.sending)]
            if ends:
                self.sending.remove(stream)
            self.send(frame(frames.DATA, frames.END_STREAM if ends else 0, stream, b"\n" * size))

    def reset(self, which: int) -> None:
        if self.waiting:
            stream = self.waiting.pop(which % len(self.waiting))
            if stream in self.sending:
                self.sending.remove(stream)
            self.send(frames.reset(stream, frames.CANCEL))

    def widen(self, which: int, size: int) -> None:
        stream = self.waiting[which % len(self.waiting)] if self.waiting and which else 0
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
    st.tuples(st.just("widen"), st.integers(0, 3), st.sampled_from([1, 5000, 100_000])),
    events,
)


@settings(max_examples=400)
@given(st.lists(valid_steps, max_size=40), st.integers(1, 40_000))
def test_a_conforming_client_gets_every_response(world: World, steps: list[Any], size: int) -> None:
    async def live() -> None:
        client = Client(world.connect(), size)
        for step in steps:
            if isinstance(step, tuple):
                getattr(client, step[0])(*step[1:])
            else:
                await happen(world, client.served, step)
        client.served.resume_writing()
        client.widen(0, 100_000_000)
        while client.sending:
            client.body(0, 0, True)
        for stream in client.waiting:
            client.send(frames.window_update(stream, 10_000_000))
        await world.settle()
        for stream in world.waiting:
            stream.respond(b"late")
        async with asyncio.timeout(60):
            while not ended(world.told()) >= set(client.waiting):  # noqa: ASYNC110
                await asyncio.sleep(0)
        assert not client.served._streams
        assert not [frame for frame in world.told() if frame[0] in (frames.GOAWAY, frames.RST_STREAM)]
        await world.end()

    world.loop.run_until_complete(live())


def ended(told: list[tuple[int, int, int, bytes]]) -> set[int]:
    """Returns the streams whose responses are complete."""
    return {
        stream
        for kind, flags, stream, _ in told
        if kind in (frames.DATA, frames.HEADERS) and flags & frames.END_STREAM
    }


async def happen(world: World, served: Http2Connection, event: str) -> None:
    if event == "pause":
        served.pause_writing()
    elif event == "resume":
        served.resume_writing()
    elif event == "look":
        served.check_timeouts(monotonic())
    elif event == "settle":
        await world.settle()
    else:
        await asyncio.sleep(0)


@settings(max_examples=200)
@given(st.lists(st.binary(max_size=60), max_size=10), st.booleans())
def test_a_connection_continues_or_closes_on_any_bytes(
    world: World, pieces: list[bytes], begins: bool
) -> None:
    async def live() -> None:
        served = world.connect()
        for piece in [PREFACE, *pieces] if begins else pieces:
            if not world.wire.is_closing():
                served.data_received(piece)
        await world.end()

    world.loop.run_until_complete(live())


def test_nothing_is_written_after_the_connection_is_lost(world: World) -> None:
    """uvloop raises on such a write, which kept the other connections of that flush from being flushed."""

    async def run() -> None:
        served = world.connect()  # queues its SETTINGS, and schedules a flush
        served.connection_lost(None)
        writes: list[bytes] = []
        world.wire.write = writes.append
        await world.settle()
        assert writes == []

    world.loop.run_until_complete(run())
