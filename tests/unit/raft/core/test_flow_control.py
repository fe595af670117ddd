"""How much a member may have on its way to another, and how it learns that the other is alive."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest

from raftkv.node.peers.frames import FrameError
from raftkv.node.peers.pings import PONG, RECEIPT, ROUND_TRIPS_KEPT, SILENT_PINGS_MAX, Pings
from raftkv.raft.core.flow_control import (
    DISTANT_BYTES_MAX,
    DISTANT_BYTES_PER_S,
    IN_FLIGHT_MESSAGES_MAX,
    LAN_BYTES_MAX,
    WINDOW_BYTES_MIN,
    LinkWindow,
    Progress,
)
from raftkv.raft.messages import SnapshotPart
from raftkv.raft.snapshots.part_stream import PART_BYTES_MAX, PartStream
from tests.unit.core_bench import Clock


class Sender:
    """Each message has one entry, whose index is also its sequence number."""

    def __init__(self, window_bytes: int) -> None:
        self.window = LinkWindow(window_bytes, 1, lambda: 0)
        self.progress, self.last = Progress(self.window, 0, 0), 0

    def fill(self, size_bytes: int = 1) -> int:
        first = self.last
        while self.progress.window_open and self.last < 1000:
            self.last += 1
            self.progress.sent(self.last, size_bytes, self.last, now=10)
        return self.last - first


def test_an_echo_frees_the_link_but_only_an_acknowledgement_frees_memory() -> None:
    sender = Sender(window_bytes=4)
    progress, sender.window.bytes_max = sender.progress, 7
    for start in (0, 13):
        assert sender.fill() == 4
        progress.on_echo(start + 3, 0, now=11)
        assert sender.fill() == 2
        progress.on_echo(start + 7, 0, now=11)
        assert sender.fill() == 1
        progress.acknowledged(start + 2, now=11)
        assert sender.fill() == 2
        progress.acknowledged(start + 9, now=11)
        assert sender.fill() == 4
        progress.restart(sender.last)


@pytest.mark.parametrize("echoed", [0, 3, 6], ids=["in transit", "partly received", "received"])
def test_messages_from_before_a_reconnect_neither_use_nor_free_the_window(echoed: int) -> None:
    sender = Sender(window_bytes=100)
    progress, sender.window.bytes_max = sender.progress, 5
    assert sender.fill() == 5
    progress.on_echo(echoed, 0, now=11)

    progress.restart(sender.last + 1)
    assert sender.fill() == 5
    progress.acknowledged(5, now=12)
    assert sender.fill() == 0
    progress.acknowledged(10, now=12)
    assert sender.fill() == 5


def test_the_number_of_messages_in_transit_is_bounded() -> None:
    assert Sender(window_bytes=10_000).fill() == IN_FLIGHT_MESSAGES_MAX


def test_the_window_becomes_what_the_link_has_carried() -> None:
    sender = Sender(WINDOW_BYTES_MIN)
    sender.progress.acknowledged(sender.fill(WINDOW_BYTES_MIN // 2), now=10.25)
    assert sender.window.bytes == 4 * WINDOW_BYTES_MIN
    for size_bytes, seconds, factor in ((1, 1, 4), (4 * WINDOW_BYTES_MIN, 2, 2), (1, 2, 1)):
        sender.window.delivered(size_bytes, seconds)
        assert sender.window.bytes == factor * WINDOW_BYTES_MIN


@pytest.mark.parametrize(
    ("round_trip_s", "limit"),
    [(0, LAN_BYTES_MAX), (0.125, LAN_BYTES_MAX + DISTANT_BYTES_PER_S // 8), (9, DISTANT_BYTES_MAX)],
)
def test_only_distance_justifies_more_memory_and_the_windows_own_queue_does_not(round_trip_s, limit) -> None:
    window = LinkWindow(1, 1, iter((round_trip_s, 9)).__next__)
    for _ in range(2):
        window.delivered(WINDOW_BYTES_MIN, 0)
        assert window.bytes == window.bytes_max == limit


def test_a_large_message_is_followed_by_the_next_before_the_link_is_idle() -> None:
    sender, size_bytes = Sender(WINDOW_BYTES_MIN), 8 * WINDOW_BYTES_MIN
    sender.window.delivered(size_bytes, 4)
    assert sender.fill(size_bytes) == 1
    for now, messages in ((12.9, 0), (13.1, 1), (99, 0)):
        sender.progress.estimate_arrival(now)
        assert sender.fill(size_bytes) == messages


def test_lag_is_the_time_that_a_peer_takes_to_get_what_was_committed() -> None:
    progress = Sender(1).progress
    for now, matched, committed, lag_s in ((1, 0, 5, math.inf), (3, 5, 9, 2), (4, 8, 9, 2), (7, 8, 9, 4)):
        progress.measure_lag(matched, committed, now)
        assert progress.lag_s == lag_s


def test_a_silent_transfer_is_probed_with_backoff_and_only_a_gap_repeats_a_part() -> None:
    def wait(seconds: int) -> list[tuple[float, int]]:
        requests.clear()
        for _ in range(seconds):
            clock.now += 1
            stream.tick()
        return requests

    def send(fetch) -> None:
        requests.append((clock.now - 1000, fetch.chunk))

    clock, requests = Clock(), []
    manifest = SimpleNamespace(id="s", chunks=[SimpleNamespace(bytes=PART_BYTES_MAX)] * 3)
    stream = PartStream(manifest, send, clock, lambda: 0)
    stream.want(range(3))
    stream.request(unwritten_bytes=LAN_BYTES_MAX)
    assert requests == []
    stream.request(0)
    assert requests == [(0, 0), (0, 1)]
    assert wait(23) == [(at, 1) for at in (1, 3, 7, 15, 23)]
    stream.reconnected()
    assert wait(3) == [(24, 1), (26, 1)]
    clock.now += 10
    stream.bytes_arrived()
    stream.tick()
    assert len(requests) == 2
    data = bytes(PART_BYTES_MAX)
    assert [stream.on_part(SnapshotPart(name, 1, 0, data)) for name in "xss"] == [None, data, None]
    stream.request(0)
    assert requests[2:] == [(36, 0), (36, 2)]


def test_any_response_ends_a_silence_but_only_a_pong_proves_life_after_its_ping() -> None:
    pings = Pings(dialed_at=5)
    for response, alive_after, round_trip_s in ((RECEIPT, 5, None), (PONG, 10, 20)):
        for _ in range(SILENT_PINGS_MAX):
            assert not pings.is_silent
            pings.sent(10)
        assert pings.is_silent
        pings.received(response, 30)
        assert (pings.alive_after, pings.round_trip_s) == (alive_after, round_trip_s)


def test_the_round_trip_is_the_shortest_recent_one_and_no_pong_counts_twice() -> None:
    pings, seen = Pings(dialed_at=0), []
    for seconds in (1, *[2] * ROUND_TRIPS_KEPT):
        pings.sent(10)
        pings.received(PONG, 10 + seconds)
        seen.append(pings.round_trip_s)
    assert seen == [1] * ROUND_TRIPS_KEPT + [2]
    with pytest.raises(FrameError, match="unsolicited response"):
        pings.received(PONG, 20)


@pytest.mark.parametrize(
    ("round_trip_s", "silent_s", "is_prompt"),
    [(0.001, 0.1, True), (0.001, 0.2, False), (0.3, 1.0, True), (0.3, 1.5, False), (5.0, 1.5, False)],
)
def test_a_response_vouches_for_its_sender_only_as_long_as_the_distance_requires(
    round_trip_s: float, silent_s: float, is_prompt: bool
) -> None:
    pings = Pings(dialed_at=0)
    pings.sent(0)
    assert not pings.is_prompt(0)
    pings.received(PONG, round_trip_s)
    assert pings.is_prompt(round_trip_s + silent_s) == is_prompt


def test_probes_measure_neither_silence_nor_the_round_trip() -> None:
    pings = Pings(dialed_at=0)
    for _ in range(SILENT_PINGS_MAX):
        pings.probed(1)
    assert not pings.is_silent
    pings.received(PONG, 2)
    assert (pings.alive_after, pings.round_trip_s) == (1, None)


def test_a_message_that_was_given_up_can_only_shrink_the_window() -> None:
    window = LinkWindow(100, 1, lambda: 0)
    window.delivered(1000, 1)
    sizes = []
    for seconds in (0.001, 5):
        window.abandoned(1000, seconds)
        sizes.append(window.bytes)
    assert sizes == [1000, 200]


def test_each_part_that_arrives_widens_the_window_and_postpones_the_probe() -> None:
    clock, requests = Clock(), []
    manifest = SimpleNamespace(id="s", chunks=[SimpleNamespace(bytes=PART_BYTES_MAX)] * 9)
    stream = PartStream(manifest, requests.append, clock, lambda: 0.3)
    stream.want(range(9))
    stream.request(0)
    clock.now += 0.1
    stream.on_part(SnapshotPart("s", 0, 0, bytes(PART_BYTES_MAX)))
    clock.now += 0.95
    stream.tick()
    assert len(requests) == 2
    stream.request(0)
    assert len(requests) > 3
