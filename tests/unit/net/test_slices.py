"""Long writes reach TLS in slices, complete and in order, however slowly the client reads."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from raftkv.net.tls.slices import QUEUED_BYTES_MAX, SLICE_BYTES, SlicedWrites
from tests.seeds import sample


class Ends(asyncio.Protocol):
    """The protocol above `SlicedWrites`, and the transport below it, which fills up at random."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.received = bytearray()
        self.is_full = self.is_paused = self.is_ending = False
        self.sliced = SlicedWrites(self)
        self.sliced.connection_made(self)

    def write(self, data: bytes) -> None:
        assert self.is_ending or (len(data) <= SLICE_BYTES and not self.is_full)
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
    def close(self) -> None: ...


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
    ends.is_ending = True
    getattr(ends.sliced, ending)()
    assert ends.received == sent
