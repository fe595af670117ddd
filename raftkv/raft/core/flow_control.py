"""Flow control: how much may be on its way to a peer. Pure.

`Progress` is what a leader tracks for each peer, for one term, beyond PySyncObj's `next_index` and
`match_index`. Its `LinkWindow` measures the link. Forwarded writes and snapshot transfers each use a
`LinkWindow` too.

A message with entries is first *in transit*. Once the peer echoes a later message, it is *received*, and only
waits for the peer's disk. An acknowledgement ends either stage. The link's capacity limits the bytes in
transit, whereas only memory limits the received ones. A follower applies committed entries without waiting
for its disk, so even with a slow one it serves its clients promptly, as long as it is sent the entries.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

import msgspec

WINDOW_BYTES_MIN = 64 << 10  # takes half a second at 1 Mbit/s
IN_FLIGHT_MESSAGES_MAX = 64  # in transit; beyond this, entries wait and then share a message

# Data in flight takes memory at both ends, so the limit is `LAN_BYTES_MAX` and grows only with the round-trip
# time.
LAN_BYTES_MAX = 4 << 20
DISTANT_BYTES_PER_S = 125_000_000  # 1 Gbit/s
DISTANT_BYTES_MAX = 32 << 20
ROUND_TRIP_S_MAX = 0.3  # No two regions are much further apart, so a longer one comes from a queue.
CLOCK_STEP_S = 0.001  # A delivery that seems to take less may have taken this long.


class ProgressState(Enum):
    """Whether the leader believes that `next_index` is where the peer's log continues.

    A term begins in REPLICATE. `restart` leads to PROBE, and the next acknowledgement leads back.
    """

    REPLICATE = auto()
    # `next_index` is a guess after a rejection, a reconnect or a snapshot. Entries in memory are sent all the
    # same, but each message asks for an echo, and none are read from the journal (`snapshots/sending.py`).
    PROBE = auto()


# Each message checks these, and Python 3.11 looks up an enum's members slowly.
REPLICATE, PROBE = ProgressState


class _Sent(msgspec.Struct, frozen=True, gc=False):
    last_index: int
    size_bytes: int
    sequence: int
    sent_at: float
    queue_bytes: int  # what was in transit once it was sent, including itself


@dataclass(slots=True)
class Progress:
    """The leader's view of one peer.

    Times are seconds on the engine's clock, and minus infinity means that the event has not happened yet.
    """

    # How many bytes may be in transit, and how many unacknowledged.
    window: LinkWindow
    # When the peer last showed that it follows this leader. It starts when the leader begins to track it.
    last_response: float
    # The first sequence number since replication was restarted. Rejections of earlier ones are obsolete.
    probe_sequence: int
    state: ProgressState = REPLICATE
    # The highest sequence number that the peer has accepted. It never decreases, nor exceeds the leader's.
    echoed: int = 0
    # For this long after its latest echo, the peer votes for nobody else. 0 if it promises nothing.
    promise_ms: int = 0
    # Whether the peer may be sent more entries. It is always true if none are unacknowledged.
    window_open: bool = True
    # How long the peer needs to get what is committed. It is infinite until the peer has got that once.
    lag_s: float = math.inf

    # The unacknowledged messages, oldest first. All received ones precede all that are in transit.
    _received: deque[_Sent] = field(default_factory=deque)
    _in_transit: deque[_Sent] = field(default_factory=deque)
    # The size of the entries in both queues, and in the second alone.
    _unacknowledged_bytes: int = 0
    _in_transit_bytes: int = 0
    # How much of the oldest message in transit has probably arrived, and when the one before it did.
    _arriving_bytes: int = 0
    _arrived_at: float = -math.inf
    # The commit index at the time `_round_began_at`, which the peer has yet to reach.
    _round_index: int = 0
    _round_began_at: float = -math.inf

    def restart(self, sequence: int) -> None:
        """Forgets the unacknowledged messages, which were lost or rejected. The next one has `sequence`."""
        self.probe_sequence = sequence
        self.state = PROBE
        self.window_open = True
        self._received.clear()
        self._in_transit.clear()
        self._unacknowledged_bytes = self._in_transit_bytes = self._arriving_bytes = 0

    def sent(self, last_index: int, size_bytes: int, sequence: int, now: float) -> None:
        self._unacknowledged_bytes += size_bytes
        self._in_transit_bytes += size_bytes
        queue_bytes = self._in_transit_bytes - self._arriving_bytes
        self._in_transit.append(_Sent(last_index, size_bytes, sequence, now, queue_bytes))
        self._update_window()

    def on_echo(self, sequence: int, promise_ms: int, now: float) -> None:
        """Several messages may share a sequence number, so an echo proves only that earlier ones arrived."""
        self.echoed = max(self.echoed, sequence)
        self.promise_ms = promise_ms
        self.last_response = now
        while self._in_transit and self._in_transit[0].sequence < self.echoed:
            self._received.append(self._arrived(now))
        if not self.window_open:
            self._update_window()

    def acknowledged(self, index: int, now: float) -> None:
        """The peer's disk has the log up to `index`."""
        self.state = REPLICATE
        while self._received and self._received[0].last_index <= index:
            self._unacknowledged_bytes -= self._received.popleft().size_bytes
        while self._in_transit and self._in_transit[0].last_index <= index:
            self._unacknowledged_bytes -= self._arrived(now).size_bytes
        if not self.window_open:
            self._update_window()

    def estimate_arrival(self, now: float) -> None:
        """Opens the window shortly before a message has arrived that is larger than it.

        If the next one waited for the response, the link would be idle for a round trip each time, and a
        distant peer would fall ever further behind a near one.
        """
        if not self._in_transit:
            return
        oldest = self._in_transit[0]
        if oldest.size_bytes >= self.window.bytes:
            carried_bytes = self.window.carried_bytes(now - max(oldest.sent_at, self._arrived_at))
            self._arriving_bytes = min(carried_bytes, oldest.size_bytes)
            self._update_window()

    def measure_lag(self, match_index: int, commit_index: int, now: float) -> None:
        """Times rounds of replication (thesis §4.2.1). A number of entries would say little, because a
        distant peer of a busy leader always lacks many."""
        round_s = now - self._round_began_at
        if match_index >= self._round_index:
            self.lag_s, self._round_index, self._round_began_at = round_s, commit_index, now
        else:
            self.lag_s = max(self.lag_s, round_s)

    def known_lag_s(self, now: float) -> float:
        """Like `lag_s`, but until that is measured, how long the first round has taken so far."""
        if self.lag_s < math.inf:
            return self.lag_s
        return 0.0 if self._round_began_at == -math.inf else now - self._round_began_at

    def _arrived(self, now: float) -> _Sent:
        """Takes the oldest message out of transit, and measures the link by it."""
        message = self._in_transit.popleft()
        self._in_transit_bytes -= message.size_bytes
        self._arriving_bytes, self._arrived_at = 0, now
        if message.queue_bytes >= WINDOW_BYTES_MIN:  # Less says nothing about the bandwidth.
            self.window.delivered(message.queue_bytes, now - message.sent_at)
        return message

    def _update_window(self) -> None:
        self.window_open = (
            len(self._in_transit) < IN_FLIGHT_MESSAGES_MAX
            and self._in_transit_bytes - self._arriving_bytes < self.window.bytes
            and self._unacknowledged_bytes < self.window.bytes_max
        )


class LinkWindow:
    """How many bytes of bulk data may be on their way to or from one member.

    Too few leave a long link idle. Too many only wait in buffers, and every heartbeat and read waits behind
    them. So the window is what the link carries in two round trips plus `queue_s`. Each delivery measures
    that rate. On an idle link a delivery takes one round trip, so the window at least doubles until the link
    is full.

    `round_trip_s` returns the link's recent round-trip time, which includes the time in its queues.
    """

    __slots__ = (
        "_bytes_min", "_bytes_per_s", "_idle_round_trip_s", "_queue_s", "_round_trip_s", "bytes", "bytes_max",
    )  # fmt: skip

    def __init__(self, bytes_min: int, queue_s: float, round_trip_s: Callable[[], float]) -> None:
        self.bytes = bytes_min  # The limit on what is in transit.
        self.bytes_max = LAN_BYTES_MAX  # The limit on that and what waits for the receiver's disk, together.
        self._bytes_min = bytes_min
        self._queue_s = queue_s
        self._round_trip_s = round_trip_s
        self._idle_round_trip_s = 0.0
        self._bytes_per_s = 0.0  # The rate of the latest delivery.

    def carried_bytes(self, seconds: float) -> int:
        """Estimates how much the link carries in this time."""
        return int(self._bytes_per_s * seconds)

    def delivered(self, size_bytes: int, seconds: float) -> None:
        """A message has arrived after `seconds`. `size_bytes` includes what was in transit ahead of it."""
        # An increase of the round-trip time is accepted only if our own queueing can't have caused it: the
        # window is at its minimum, or far below a single message. Otherwise, a larger window would lengthen
        # the queue and the round trip, which would enlarge the window again.
        is_smallest = self.bytes <= max(self._bytes_min, size_bytes // 2)
        believed_s = ROUND_TRIP_S_MAX if is_smallest else self._idle_round_trip_s
        round_trip_s = self._idle_round_trip_s = min(self._round_trip_s(), believed_s)
        target_s = 2 * round_trip_s + self._queue_s
        self.bytes_max = min(LAN_BYTES_MAX + int(round_trip_s * DISTANT_BYTES_PER_S), DISTANT_BYTES_MAX)
        self._bytes_per_s = size_bytes / max(seconds, CLOCK_STEP_S)
        # A prompt delivery of few bytes does not show that the link could not have carried more.
        floor_bytes = self.bytes if seconds <= target_s else self._bytes_min
        self.bytes = min(max(self.carried_bytes(target_s), floor_bytes), self.bytes_max)

    def abandoned(self, size_bytes: int, seconds: float) -> None:
        """A message was given up after `seconds`. It may not have arrived, so the window can only shrink."""
        before = self.bytes
        self.delivered(size_bytes, seconds)
        self.bytes = min(self.bytes, before)
