"""Detects that this process was paused: by SIGSTOP, a frozen container, a suspended machine, or CPU
starvation.

Requests sent during a pause wait in the kernel and look new afterwards, although their clients have long
since retried on another node. If the outcome stored under an idempotency key has expired, the write would be
applied twice. So the server resets every connection opened before the pause ended, including those not yet
accepted. A reset is not a response: the client doesn't know whether its write happened.

A gRPC client has no idempotency keys, and its keepalive gives up sooner. So while the server catches up
after a short pause, it also resets each HTTP/2 connection that its client has closed.

After a pause, either a timer or a socket event may run first, so both must call `PauseDetector.period`.

Peer connections stay open. Old messages are harmless there, because each carries its term and read
confirmations are numbered.
"""

from __future__ import annotations

import asyncio
import math
import socket
import struct
from collections.abc import Callable

from raftkv.system.clock import now_s

# Well below the 120 s for which the outcomes of idempotency keys are kept, and well above scheduling delays
# on a busy machine.
PAUSE_THRESHOLD_S = 20.0
SHORT_PAUSE_S = 2.0  # An idle server looks at the clock every second.

KERNEL_STEP_S = 0.01  # the kernel counts in ticks, so a new connection may appear one tick old

_TCP_LAST_DATA_SENT = struct.Struct("=44xI")  # struct tcp_info in linux/tcp.h: tcpi_last_data_sent, in ms
_TCP_ESTABLISHED = b"\1"  # tcpi_state, the first field
_NO_LINGER = struct.pack("ii", 1, 0)  # struct linger: on, for 0 seconds, which makes `close` send RST


class PauseDetector:
    """Numbers the periods between pauses of this process. `clock` must keep running during a pause.
    `on_resume` is called with the length of each pause in seconds."""

    def __init__(
        self, away_s: float, on_resume: Callable[[float], None], clock: Callable[[], float] = now_s
    ) -> None:
        self.away_s = away_s  # A longer gap between two calls of `period` is a pause.
        self.seen_at = clock()  # the last of those calls
        self.is_catching_up = False  # whether a short pause had just ended at that call
        self._catching_up_until = -math.inf
        self._on_resume = on_resume
        self._clock = clock
        self._period = 1
        self._resumed_at = -math.inf  # when the last pause ended

    def period(self) -> int:
        """Returns the number of the current period. Call this on every event."""
        now = self._clock()
        away_s, self.seen_at = now - self.seen_at, now
        if away_s > SHORT_PAUSE_S:
            self._catching_up_until = now + SHORT_PAUSE_S
        self.is_catching_up = now < self._catching_up_until
        if away_s > self.away_s:
            self._period += 1
            self._resumed_at = now
            self._on_resume(away_s)
        return self._period

    def missed(self, waited_s: float) -> bool:
        """Returns whether a connection that has waited `waited_s` to be accepted must be reset.

        The length of the wait is not enough to tell, because the kernel does not count the time during which
        the machine was suspended.
        """
        predates_resume = waited_s > self._clock() - self._resumed_at + KERNEL_STEP_S
        return predates_resume or waited_s > self.away_s


def waited_s(transport: asyncio.BaseTransport) -> float:
    """Returns how long a new connection waited to be accepted, or 0 if the kernel doesn't report it."""
    if not hasattr(socket, "TCP_INFO"):  # as on macOS
        return 0.0
    connection = transport.get_extra_info("socket")
    try:
        # Nothing was sent on it yet, so Linux counts from the moment when it was established.
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_LAST_DATA_SENT.size)
        (waited_ms,) = _TCP_LAST_DATA_SENT.unpack(info)
        return float(waited_ms) / 1000
    except (AttributeError, OSError, struct.error):
        return 0.0


def is_abandoned(transport: asyncio.BaseTransport) -> bool:
    """Returns whether the kernel knows that the client has closed the connection, even with data unread."""
    if not hasattr(socket, "TCP_INFO"):  # as on macOS
        return False
    try:
        connection = transport.get_extra_info("socket")
        return bool(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != _TCP_ESTABLISHED)
    except (AttributeError, OSError):
        return False


def reset(transport: asyncio.WriteTransport) -> None:
    """Resets the connection immediately, so that the client can't mistake this for the end of a response."""
    connection = transport.get_extra_info("socket")
    if connection is not None and not transport.is_closing():
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
    transport.abort()
