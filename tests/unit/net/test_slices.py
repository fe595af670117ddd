"""Long writes reach TLS in slices, complete and in order, however slowly the client reads."""

from __future__ import annotations

import asyncio
import socket
import ssl
from pathlib import Path
from random import Random

import pytest
import uvloop

from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.slices import QUEUED_BYTES_MAX, SLICE_BYTES, FlushingSSLObject, SlicedWrites
from tests.support.certificates import Certificates
from tests.support.seeds import sample


class Ends(asyncio.Protocol):
    """The protocol above `SlicedWrites`, and the transport and TLS below it, which fill up at random."""

    flush = FlushingSSLObject.flush

    def __init__(self, random: Random) -> None:
        self.random = random
        self.received = bytearray()
        self.is_full = self.is_paused = self.is_ending = self.is_closed = False
        self.socket: socket.socket | None = None
        self.sliced = SlicedWrites(self)
        self.sliced.connection_made(self)

    def write(self, data: bytes) -> int:
        assert self.is_ending or (len(data) <= SLICE_BYTES and not self.is_full)
        assert not self.is_closed
        self.received += data
        if not self.is_full and self.random.random() < 0.3:
            self.is_full = True
            self.sliced.pause_writing()
        return len(data)

    def pause_writing(self) -> None:
        assert not self.is_paused
        self.is_paused = True

    def resume_writing(self) -> None:
        assert self.is_paused
        self.is_paused = False

    def set_write_buffer_limits(self, high: int) -> None: ...

    def get_extra_info(self, name: str) -> object:
        return self if name == "ssl_object" else self.socket

    def is_closing(self) -> bool:
        return self.is_closed

    def close(self) -> None:
        self.is_closed = True

    abort = close


@pytest.mark.parametrize("ending", ["close", "eof_received"])
@pytest.mark.parametrize("seed", range(sample(5)))
def test_every_byte_arrives_and_a_slow_client_pauses_the_protocol(seed: int, ending: str) -> None:
    random = Random(seed)
    ends, sent = Ends(random), bytearray()
    for _ in range(30):
        while ends.is_full and random.random() < 0.4:
            ends.is_full = False
            ends.sliced.resume_writing()
        assert ends.is_full or (ends.received == sent and not ends.is_paused)
        data = random.randbytes(random.choice((0, 1, SLICE_BYTES, SLICE_BYTES + 1, QUEUED_BYTES_MAX)))
        sent += data
        ends.sliced.writelines([data])
        assert ends.is_paused or len(sent) - len(ends.received) < 2 * QUEUED_BYTES_MAX
    ends.is_ending = ending == "eof_received"
    getattr(ends.sliced, ending)()
    while ending == "close" and not ends.is_closed:  # The time for TLS's shutdown does not run yet.
        assert ends.is_full
        assert ends.sliced.is_closing()
        ends.is_full = False
        ends.sliced.resume_writing()
    assert ends.received == sent


def test_nothing_is_encrypted_for_a_client_that_has_gone() -> None:
    ends = Ends(Random(0))
    with socket.socket() as ends.socket:
        ends.sliced.write(bytes(10 * SLICE_BYTES))
    assert (ends.received, ends.is_closed) == (b"", True)


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_a_long_response_survives_a_tcp_half_close(tmp_path: Path, new_loop) -> None:
    certificates, response = Certificates(tmp_path), Random(0).randbytes(32 * SLICE_BYTES)
    accepted, dialed = socket.socketpair()
    dialed.settimeout(30)

    class Responder(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            self.transport.write(response)

    context = client_context(certificates.ca)
    if new_loop is asyncio.SelectorEventLoop:
        # Unlike uvloop, on which nodes run, asyncio sends no close_notify after a half-close. OpenSSL 3 would
        # reply with an alert after the last byte, and fail to write it.
        context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)

    def fetch() -> bytes:
        with context.wrap_socket(dialed, server_hostname="127.0.0.1") as tls:
            tls.sendall(b"request")
            first = tls.recv(1)
            socket.socket.shutdown(tls, socket.SHUT_WR)  # The subclass's method would drop TLS.
            return first + b"".join(iter(lambda: tls.recv(SLICE_BYTES), b""))

    async def serve() -> bytes:
        accepting = asyncio.get_running_loop().connect_accepted_socket(
            lambda: SlicedWrites(Responder()), accepted, ssl=certificates.api().server
        )
        _, received = await asyncio.gather(accepting, asyncio.to_thread(fetch))
        return received

    with asyncio.Runner(loop_factory=new_loop) as runner:
        received = runner.run(serve())

    assert len(received) == len(response)
    assert received == response
