"""A stream of the tunnel delivers its bytes complete and in order, or ends, and never overruns a reader."""

from __future__ import annotations

import asyncio
import random
from collections import deque

import pytest

from raftkv.node.peers.frames import KIND_TUNNEL, FrameError, Opener, Sealer
from raftkv.node.peers.tunnel import (
    WINDOW_BYTES,
    WINDOW_BYTES_MAX,
    Segment,
    Tunnel,
    decode_segment,
    encode_segment,
)
from tests.support.seeds import sample


class End(asyncio.Protocol):
    def __init__(self) -> None:
        self.sent, self.received = bytearray(), bytearray()
        self.reads = self.may_write = True
        self.losses = 0

    def connection_made(self, transport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        assert self.reads
        assert not self.losses
        self.received += data

    def pause_writing(self) -> None:
        self.may_write = False

    def resume_writing(self) -> None:
        self.may_write = True

    def connection_lost(self, error) -> None:
        self.losses += 1

    def read(self, reads: bool) -> None:
        self.reads = reads
        (self.transport.resume_reading if reads else self.transport.pause_reading)()


class Members:
    """The tunnels of `a` and `b`, and the segments on their way to each."""

    def __init__(self) -> None:
        self.in_flight = {"a": deque(), "b": deque()}
        self.tunnels = {
            "a": Tunnel(self._send, accept=lambda: None),
            "b": Tunnel(self._send, accept=self._accept),
        }
        self.accepted: list[End] = []
        self.connected = True
        self.serving = True

    def _accept(self) -> End | None:
        if not self.serving:
            return None
        self.accepted.append(End())
        return self.accepted[-1]

    def _send(self, peer: str, segment: Segment) -> bool:
        if self.connected:
            self.in_flight[peer].append(encode_segment(segment))
        return self.connected

    async def deliver(self, name: str) -> None:
        if self.in_flight[name]:
            sender = "b" if name == "a" else "a"
            self.tunnels[name].receive(sender, decode_segment(self.in_flight[name].popleft()))
        await asyncio.sleep(0)

    async def settle(self) -> None:
        for _ in range(2):
            await asyncio.sleep(0)
        while any(self.in_flight.values()):
            await self.deliver("a")
            await self.deliver("b")
        await asyncio.sleep(0)

    async def open(self) -> tuple[End, End]:
        opening = asyncio.create_task(self.tunnels["a"].open("b", end := End()))
        await self.settle()
        await opening
        return end, self.accepted[-1]

    def break_connection_to(self, name: str) -> None:
        """As in `Links`: the dialer notices first, and the other member when it is dialed again."""
        sender = "b" if name == "a" else "a"
        self.tunnels[sender].reset(name)
        self.in_flight[name].clear()
        self.tunnels[name].reset(sender)


@pytest.mark.parametrize("seed", range(sample(40)))
async def test_streams_deliver_exactly_what_was_written(seed: int) -> None:
    rng, members = random.Random(seed), Members()
    pairs = [await members.open() for _ in range(3)]
    ends = [end for pair in pairs for end in pair]
    breaks = seed % 4 == 0
    for _ in range(300):
        end, step = rng.choice(ends), rng.random()
        if step < 0.3 and end.may_write and not end.transport.is_closing():
            data = rng.randbytes(rng.choice((1, 100, WINDOW_BYTES, 3 * WINDOW_BYTES)))
            end.sent += data
            end.transport.write(data)
        elif step < 0.4:
            end.read(not end.reads)
        elif step < 0.405 and breaks:
            members.break_connection_to(rng.choice("ab"))
        else:
            await members.deliver(rng.choice("ab"))
        for queue in members.in_flight.values():
            assert sum(len(decode_segment(each).data) for each in queue) <= len(pairs) * WINDOW_BYTES
        assert all(len(each.transport._unread) <= WINDOW_BYTES for each in ends)
    for end in ends:
        end.read(True)
    closers = [rng.sample(pair, 2) for pair in pairs]
    for closer, _ in closers:
        closer.transport.close()
    await members.settle()
    for closer, other in closers:
        assert closer.sent.startswith(other.received) if breaks else other.received == closer.sent
        assert other.sent.startswith(closer.received)
    assert [end.losses for end in ends] == [1] * len(ends)
    assert not any(tunnel.streams for tunnel in members.tunnels.values())


async def test_a_stream_ends_if_both_ends_close_it_while_neither_reads() -> None:
    members = Members()
    ends = await members.open()
    for end in ends:
        end.read(False)
        end.transport.write(bytes(3 * WINDOW_BYTES))
    await members.settle()
    for end in ends:
        end.transport.close()
    await members.settle()
    assert [end.losses for end in ends] == [1, 1]


@pytest.mark.parametrize("fault", ["not connected", "not serving"])
async def test_a_stream_that_cannot_be_opened_is_refused_at_once(fault: str) -> None:
    members = Members()
    members.connected = fault != "not connected"
    members.serving = False
    with pytest.raises(ConnectionRefusedError):
        await members.open()
    assert not any(tunnel.streams for tunnel in members.tunnels.values())


async def test_giving_up_on_opening_a_stream_ends_it_at_the_peer() -> None:
    members = Members()
    opening = asyncio.create_task(members.tunnels["a"].open("b", End()))
    await asyncio.sleep(0)
    opening.cancel()
    await members.settle()
    assert [end.losses for end in members.accepted] == [1]
    assert not any(tunnel.streams for tunnel in members.tunnels.values())


def test_a_token_does_not_cross_the_raft_port_in_plain_text() -> None:
    sealer, opener = Sealer(bytes(32)), Opener(bytes(32), frame_bytes_max=1000)
    payloads = []
    for _ in range(2):
        payloads.append(payload := bytes([KIND_TUNNEL]) + sealer.encrypt(b"Bearer secret"))
        assert b"secret" not in payload
        assert [opener.decrypt(each[1:]) for each in opener.feed(sealer.seal(payload) + payload)] == [
            b"Bearer secret"
        ]
    assert payloads[0] != payloads[1]
    with pytest.raises(FrameError):
        opener.decrypt(memoryview(payloads[0][1:]))


@pytest.mark.parametrize(
    ("round_trip_s", "bytes_per_s", "window_bytes"),
    [(0.0001, 1e8, WINDOW_BYTES), (0.25, 125_000, WINDOW_BYTES), (0.25, 1e8, WINDOW_BYTES_MAX)],
    ids=["near", "thin", "distant"],
)
async def test_only_distance_widens_the_window(round_trip_s, bytes_per_s, window_bytes, monkeypatch) -> None:
    now, members = 0.0, Members()
    monkeypatch.setattr("raftkv.node.peers.tunnel.monotonic", lambda: now)
    members.tunnels["b"]._round_trip_s = lambda peer: round_trip_s
    writer, reader = await members.open()
    writer.transport.write(bytes(4 * WINDOW_BYTES_MAX))
    for _ in range(7):
        before = len(reader.received)
        now += max(round_trip_s, sum(map(len, members.in_flight["b"])) / bytes_per_s)
        for name in "ba":
            while members.in_flight[name]:
                await members.deliver(name)
    assert len(reader.received) - before == window_bytes
