"""Notices that this process did not run for a while: stopped by SIGSTOP, frozen with its container, asleep
with its machine, or starved.

Requests that clients sent meanwhile wait in the kernel, and look new afterwards. But their clients have long
asked another node. If the outcome under an idempotency key has expired, the same write would happen twice. So
the server resets every connection from before, also those that were not accepted yet. A reset is not an
answer: the client doesn't know whether its write happened.

After a pause, either a timer or a socket's event runs first. Both ask here.

Connections between members stay. Old messages do no harm there, because each one has its term, and
confirmations of reads have a number. Only `max_staleness_ms` may be wrong for some milliseconds, until newer
messages are read.
"""

from __future__ import annotations

import asyncio
import math
import socket
import struct
from collections.abc import Callable
from time import monotonic

from raftkv.clock import now_s

# Well below the 120 s for which outcomes are kept, and well above what a busy machine lets a process wait.
AWAY_S = 20.0

KERNEL_STEP_S = 0.01  # the kernel counts by its ticks: a new connection may seem to have waited for one

_TCP_LAST_DATA_SENT = struct.Struct("=44xI")  # struct tcp_info in linux/tcp.h: tcpi_last_data_sent, in ms
_NO_LINGER = struct.pack("ii", 1, 0)


class Presence:
    """Counts the periods between absences of this process. `clock` goes on during an absence. `on_return`
    gets the length of the last absence in seconds."""

    def __init__(
        self, away_s: float, on_return: Callable[[float], None], clock: Callable[[], float] = now_s
    ) -> None:
        self.away_s = away_s
        self.seen_at = clock()
        self._on_return = on_return
        self._clock = clock
        self._stay = 1
        self._returned_at = -math.inf

    def stay(self) -> int:
        """The number of the current period. Call this whenever something happens."""
        now = self._clock()
        away_s, self.seen_at = now - self.seen_at, now
        if away_s > self.away_s:
            self._stay += 1
            self._returned_at = now
            self._on_return(away_s)
        return self._stay

    def missed(self, waited_s: float) -> bool:
        """Whether a connection that has waited for so long is from before the last absence, or too old. The
        kernel doesn't count the time for which the machine slept."""
        return waited_s > min(self.away_s, self._clock() - self._returned_at + KERNEL_STEP_S)


def waited_s(transport: asyncio.BaseTransport) -> float:
    """How long a new connection has waited to be accepted. 0 if the kernel doesn't tell."""
    lent_at: float | None = transport.get_extra_info("lent_at")
    if lent_at is not None:  # `workers/lent.py`: another process has accepted it, and waited for this one
        return monotonic() - lent_at
    if not hasattr(socket, "TCP_INFO"):  # as on macOS
        return 0.0
    connection = transport.get_extra_info("socket")
    try:
        # Nothing was sent on it yet, so Linux counts from the moment when it was established.
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_LAST_DATA_SENT.size)
        return float(_TCP_LAST_DATA_SENT.unpack(info)[0]) / 1000
    except (AttributeError, OSError, struct.error):
        return 0.0


def reset(transport: asyncio.WriteTransport) -> None:
    """Resets the connection at once, so that the client can't mistake this for the end of an answer."""
    connection = transport.get_extra_info("socket")
    if connection is not None and not transport.is_closing():
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
    transport.abort()
