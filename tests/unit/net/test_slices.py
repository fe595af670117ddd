"""Long writes reach TLS in slices, complete and in order, however slowly the client reads."""

from __future__ import annotations

import asyncio
import socket
from random import Random

import pytest

from raftkv.net.tls.slices import QUEUED_BYTES_MAX, SLICE_BYTES, SlicedWrites
from tests.seeds import sample


class Ends(asyncio.Protocol):
    """The protocol above `SlicedWrites`, and the transport below it, which fills up at random."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.received = bytearray()
        self.is_full = self.is_paused = self.is_ending = self.is_closed = False
        self.socket: socket.socket | None = None
        self.sliced = SlicedWrites(self)
        self.sliced.connection_made(self)

    def write(self, data: bytes) -> None:
        assert self.is_ending or (len(data) <= SLICE_BYTES and not self.is_full)
        assert not self.is_closed
        self.received += data
        if not self.is_full and self.random.random() < 0.3:
            self.is_full = True
            self.sliced.pause_writing()

    def pause_writing(self) -> None:
        assert not self.is_paused
        self.is_paused = True

    def resume_writing(self) -> None:
        assert self.is_paused
        self.is_paused = False

    def set_write_buffer_limits(self, high: int) -> None: ...

    def get_extra_info(self, name: str) -> object:
        return self.socket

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
