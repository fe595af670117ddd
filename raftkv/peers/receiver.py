"""Turns the bytes of an admitted inbound connection into messages for the node.

It is also the acceptor's half of the protocol in `pings.py`. It tells the peer that its bytes arrive, with
pongs and receipts. While a large message is incomplete, it tells the node that the peer is alive, because the
peer's heartbeats wait behind that message.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from time import monotonic
from typing import TypeVar

from raftkv.peers.context import PeerContext
from raftkv.peers.forming import decode_control
from raftkv.peers.frames import (
    KIND_CONTROL,
    KIND_PING,
    KIND_RAFT,
    KIND_TUNNEL,
    FrameError,
    Opener,
    Sealer,
    reverse_key,
)
from raftkv.peers.handshake import Established
from raftkv.peers.pings import PONG, RECEIPT, RECEIPT_S, STALL_CHECK_S, STALL_TIMEOUTS_MAX
from raftkv.peers.tunnel import decode_segment
from raftkv.raft import messages

T = TypeVar("T")


class Receiver:
    """Delivers one peer's messages to the context's callbacks, in order, until `stop`.

    `probe` pings the named peer on the outbound connection, and returns whether it has responded lately.
    """

    def __init__(
        self,
        context: PeerContext,
        transport: asyncio.Transport,
        handshake: Established,
        probe: Callable[[str], bool],
    ) -> None:
        self._context = context
        self._transport = transport
        self._peer = handshake.peer
        self._probe = probe
        self._timeout_s = context.limits.peer_timeout_ms / 1000
        key, frame_bytes_max = handshake.frame_key, context.limits.frame_bytes_max
        self._opener = Opener(key, handshake.frame_form, frame_bytes_max=frame_bytes_max)
        self._sealer = Sealer(reverse_key(key))  # for pongs and receipts
        self._heard_at = monotonic()  # when bytes last arrived
        # Bytes that arrive after this time get a receipt. None do before the first ping, because an older
        # peer would take a receipt for an error.
        self._receipt_at = math.inf
        self._stall_check: asyncio.TimerHandle | None = None  # None unless `_check_stall` is scheduled
        self._is_stopped = False

    @property
    def is_silent(self) -> bool:
        return monotonic() - self._heard_at > self._timeout_s

    @property
    def has_partial_message(self) -> bool:
        return self._opener.buffered_bytes > 0

    def stop(self) -> None:
        """Discards all undelivered messages. A callback may call it in the middle of `feed`."""
        self._is_stopped = True

    def feed(self, data: bytes) -> None:
        """Delivers each message that `data` completes. Raises FrameError at the first invalid one."""
        self._heard_at = monotonic()
        callbacks, opener = self._context.callbacks, self._opener
        for payload in opener.feed(data):
            if self._is_stopped:
                return
            kind, body = payload[0], payload[1:]
            if kind == KIND_RAFT:
                try:  # This is `_decode`, without a call for each message.
                    message = messages.decode(body)
                except ValueError as error:
                    raise FrameError(str(error)) from error
                callbacks.on_message(self._peer, message)
            elif kind == KIND_PING:
                self._respond(PONG)
            elif kind == KIND_TUNNEL:
                callbacks.on_segment(self._peer, _decode(decode_segment, opener.decrypt(body)))
            elif kind == KIND_CONTROL:
                callbacks.on_control(self._peer, _decode(decode_control, bytes(body)))
            else:
                raise FrameError(f"a frame of unknown kind {kind}")
        if opener.buffered_bytes and not self._is_stopped:
            callbacks.on_part(self._peer)
            if self._stall_check is None:
                self._check_stall_later()
        if self._heard_at >= self._receipt_at:
            self._respond(RECEIPT)

    def _check_stall_later(self) -> None:
        self._stall_check = asyncio.get_running_loop().call_later(STALL_CHECK_S, self._check_stall)

    def _check_stall(self) -> None:
        """While a message is incomplete, takes a response on the other connection as a sign of life. That
        bridges the time in which TCP recovers from packet loss."""
        now = monotonic()
        is_hopeless = now > self._heard_at + STALL_TIMEOUTS_MAX * self._timeout_s
        if self._is_stopped or not self.has_partial_message or is_hopeless:
            self._stall_check = None
            return
        self._check_stall_later()
        if self._probe(self._peer.name):
            self._context.callbacks.on_part(self._peer)
            if now >= self._receipt_at:
                self._respond(RECEIPT)

    def _respond(self, payload: bytes) -> None:
        """Sends a pong or a receipt. Either shows that bytes arrive, so the next receipt is postponed."""
        self._receipt_at = monotonic() + RECEIPT_S
        if not self._transport.is_closing():
            self._transport.write(self._sealer.seal(payload) + payload)


def _decode(decoder: Callable[[bytes], T], body: bytes) -> T:
    """Only a decoder's ValueError is the peer's fault. One from a callback must not become a FrameError."""
    try:
        return decoder(body)
    except ValueError as error:
        raise FrameError(str(error)) from error
