"""Checks a connection from end to end, and measures its round trip. No I/O.

An open socket proves nothing: a proxy acknowledges whatever it is sent, long after its own connection has
died. So the dialer sends pings, and the acceptor responds on the same connection, whose way back is otherwise
unused. A ping may wait behind megabytes, so the acceptor also confirms that bytes keep arriving.

    dialer                acceptor
      PING        ->
                  <-      PONG        one for each, in order
      any bytes   ->
                  <-      RECEIPT     if it has sent nothing for `RECEIPT_S`

After heavy packet loss, TCP can take seconds to fill the gap in a large message, and delivers nothing behind
it meanwhile. The acceptor knows better than the dialer that this is no outage: it has a part of a message,
and the peer responds on the other connection between the two. So it sends extra pings there, called probes,
and for a limited time treats each response as if more of the message had arrived. A response counts only
briefly, or else a leader that dies in the middle of a message would be replaced late.

Likewise, a dialer waits longer while a large message of its peer is arriving, because that may crowd out the
pongs.

An acceptor sends nothing before the first ping, because an older dialer would take that for an error. So a
ping must precede every message.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple

from raftkv.node.peers.frames import KIND_PING, FrameError
from raftkv.raft.core.flow_control import ROUND_TRIP_S_MAX

PING: Final = bytes([KIND_PING])
PONG: Final = b"\x00"
RECEIPT: Final = b"\x01"

RECEIPT_S: Final = 0.5
# Silence is counted in pings, not in seconds, so that a pause of this process is not held against the peer.
SILENT_PINGS_MAX: Final = 4
# The interval of probes during an incomplete message, where they replace heartbeats.
STALL_CHECK_S: Final = 0.1
STALL_TIMEOUTS_MAX: Final = 4  # A message that makes no progress for this many peer timeouts is lost.
REPAIR_ROUND_TRIPS: Final = 4  # The responses may be lost too, and TCP needs a few to send them again.
# The round trip is the minimum of this many samples. With more, an increase after a route change would be
# noticed later, and flow control would keep too little data in flight until then.
ROUND_TRIPS_KEPT: Final = 6


class _Ping(NamedTuple):
    sent_at: float
    is_probe: bool


class Pings:
    """The dialer's side. `dialed_at` is when the handshake began."""

    def __init__(self, dialed_at: float) -> None:
        # The peer has responded to something that was sent at this time, so it was alive afterwards. The time
        # of arrival would not prove that, because a proxy can deliver the last bytes of a dead process late.
        self.alive_after = dialed_at
        self._unanswered: deque[_Ping] = deque()
        self._round_trips_s: deque[float] = deque(maxlen=ROUND_TRIPS_KEPT)
        self._silent_pings = 0  # sent since the last response, not counting probes
        self._heard_at = -math.inf  # when the last pong or receipt arrived

    @property
    def is_silent(self) -> bool:
        return self._silent_pings >= SILENT_PINGS_MAX

    @property
    def may_be_congested(self) -> bool:
        """Whether the silence is short enough to be explained by a full link."""
        return self._silent_pings < STALL_TIMEOUTS_MAX * SILENT_PINGS_MAX

    @property
    def round_trip_s(self) -> float | None:
        """The shortest of the latest round trips, which is the one that has spent least time in queues. It is
        None until one has been measured."""
        return min(self._round_trips_s, default=None)

    def sent(self, now: float) -> None:
        self._unanswered.append(_Ping(now, is_probe=False))
        self._silent_pings += 1

    def probed(self, now: float) -> None:
        """Probes are frequent and meet a full link, so they measure neither silence nor the round trip."""
        self._unanswered.append(_Ping(now, is_probe=True))

    def is_prompt(self, now: float) -> bool:
        """Returns whether the peer has responded within about one probe interval, plus time for TCP to
        retransmit.
        """
        interval_s = 1.5 * STALL_CHECK_S  # A check may run late.
        repair_s = REPAIR_ROUND_TRIPS * min(self.round_trip_s or 0.0, ROUND_TRIP_S_MAX)
        return now - self._heard_at <= interval_s + repair_s

    def received(self, payload: bytes, now: float) -> None:
        """Raises FrameError unless the payload is a receipt, or a pong that was due."""
        if payload == PONG and self._unanswered:
            self.alive_after, is_probe = self._unanswered.popleft()
            if not is_probe:
                self._round_trips_s.append(now - self.alive_after)
        elif payload != RECEIPT:
            raise FrameError("an unsolicited response")
        self._silent_pings = 0
        self._heard_at = now
