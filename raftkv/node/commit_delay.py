"""Saves the `Commit` messages between writes that follow each other closely.

After each commit, the leader sends `Commit` to its followers. If a client writes one key after another, the
next append carries the same commit index a moment later, and those messages only compete with it for the CPU.

So if an append has followed the last `Commit` within `HOLD_S`, the next `Commit` is held for that long, and
dropped if an append comes first. Nothing is held after an isolated write, nor for a follower that waits for
the commit because it has forwarded writes. Any other message to a follower, such as a read index, releases
its `Commit` first.

A `Commit` only makes a follower apply sooner, so holding or dropping one never affects safety.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.raft.messages import AppendEntries, Commit, Message

HOLD_S: Final = 0.002
FORWARDING_S: Final = 1.0  # how long after a forwarded write its follower is expected to send more


@dataclass(slots=True)
class _Peer:
    held: Commit | None = None  # Any later message to the peer replaces or releases it.
    committed_at: float = -math.inf  # when its last `Commit` was sent or held
    busy: bool = False  # an append has followed the last commit within HOLD_S
    forwards_until: float = -math.inf  # Nothing is held until then.


class CommitDelay:
    """Holds at most one `Commit` for each peer. Only the event loop uses it, so it needs no lock.

    `send` transmits a message, and `call_later` calls back after some seconds.
    """

    def __init__(
        self,
        send: Callable[[str, Message], object],
        clock: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self._send = send
        self._clock = clock
        self._call_later = call_later
        self._peers: defaultdict[str, _Peer] = defaultdict(_Peer)
        self._timer_runs = False  # One timer serves all peers.

    def send(self, name: str, message: Message) -> None:
        """Sends any message to the peer `name`. Only a `Commit` may be held."""
        peer = self._peers[name]
        if type(message) is Commit:
            now = peer.committed_at = self._clock()
            busy, peer.busy = peer.busy, False
            if busy and now > peer.forwards_until:
                peer.held = message
                self._start_timer(HOLD_S)
                return
            peer.held = None
        elif type(message) is AppendEntries:
            peer.held = None  # This message carries the commit index too.
            peer.busy = bool(message.entries) and self._clock() - peer.committed_at < HOLD_S
        elif peer.held is not None:  # for example before a read index, which the follower must apply up to
            self._release(name, peer)
        self._send(name, message)

    def forwarded(self, name: str) -> None:
        """Call this when the peer has forwarded writes."""
        self._peers[name].forwards_until = self._clock() + FORWARDING_S

    def _start_timer(self, seconds: float) -> None:
        if not self._timer_runs:
            self._timer_runs = True
            self._call_later(seconds, self._release_overdue)

    def _release_overdue(self) -> None:
        self._timer_runs = False
        now = self._clock()
        for name, peer in self._peers.items():
            if peer.held is None:
                continue
            remaining_s = peer.committed_at + HOLD_S - now
            if remaining_s < HOLD_S / 2:  # timers have a resolution of a millisecond
                self._release(name, peer)
            else:
                self._start_timer(remaining_s)

    def _release(self, name: str, peer: _Peer) -> None:
        held, peer.held = peer.held, None
        assert held is not None
        self._send(name, held)
