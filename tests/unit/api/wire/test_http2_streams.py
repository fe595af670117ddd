"""HTTP/2 streams with a client that reads slowly."""

from __future__ import annotations

import tracemalloc
from typing import Any, cast

from raftkv.api.wire.http2.frames import HEAD_BYTES
from raftkv.api.wire.http2.header_blocks import RequestHeaders
from raftkv.api.wire.http2.streams import Stream, StreamConnection
from raftkv.budget import Budget
from raftkv.config.limits import Limits


class Client:
    """The connection of a client that opens its windows step by step."""

    who = "client"
    active_at = 0.0
    send_window = initial_send_window = 0
    paused = False

    def __init__(self) -> None:
        self.memory = Budget(1 << 30)
        self.received = b""
        self.stream = Stream(cast(StreamConnection, self), 1, cast(RequestHeaders, None))

    def open_window(self, size: int) -> None:
        self.send_window += size
        self.stream.adjust_send_window(size)
        self.stream.push()

    def send(self, *parts: bytes) -> None:
        frames = b"".join(parts)
        while frames:
            end = HEAD_BYTES + int.from_bytes(frames[:3], "big")
            self.received += frames[HEAD_BYTES:end]
            frames = frames[end:]

    def spend_window(self, size: int) -> None:
        self.send_window -= size

    def wait_for_window(self, stream: Any) -> None: ...
    def reset(self, number: int, code: int) -> None: ...
    def finished(self, stream: Any) -> None: ...


def test_single_byte_sends_copy_only_that_byte() -> None:
    """Each send used to copy the whole remainder, so one slow client could keep a node busy."""
    body = bytes(range(256)) * 4096
    client = Client()
    client.stream.send(body, last=True)
    tracemalloc.start()
    try:
        for _ in range(100):
            client.open_window(1)
        assert tracemalloc.get_traced_memory()[1] < len(body) / 10
    finally:
        tracemalloc.stop()
    assert client.memory.taken == len(body)
    client.open_window(len(body))
    assert client.received == body
    assert client.stream.ended
    assert not client.memory.taken


def test_a_stream_does_not_time_out_while_it_waits_for_a_slow_connection() -> None:
    client = Client()
    client.stream.send(b"the end of a long list", last=True)
    for client.paused in (True, False):
        client.stream.check_timeouts(client.stream.moved_at + 3_600, Limits())
        assert client.stream.ended != client.paused
