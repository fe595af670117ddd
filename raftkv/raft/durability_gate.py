"""Holds back votes and acknowledgements until what they claim is on disk.

Such a message waits until the journal is durable up to the position that the core named, and waiting messages
keep their order. All other messages leave at once. In particular, a leader sends new entries while its own
disk is still writing them, so a commit waits for one disk write instead of two.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from raftkv.journal.wal import Wal
from raftkv.raft.messages import Message

# Sends a message to a peer once the journal is durable up to a position.
SendAfterSync = Callable[[str, Message, int], None]
AT_ONCE: Final = 0  # This position is always durable, so the message waits for nothing.


class _Held(msgspec.Struct, frozen=True, gc=False):
    position: int
    peer: str
    message: Message


class DurabilityGate:
    """The messages that wait for a sync. Only the event loop uses it, so it needs no lock."""

    def __init__(self, wal: Wal, send: Callable[[str, Message], None]) -> None:
        self._wal = wal
        self._send = send
        self._waiting: deque[_Held] = deque()  # Their positions never decrease.

    def send(self, peer: str, message: Message, position: int) -> None:
        if position <= self._wal.durable_position:
            self._send(peer, message)
        else:
            self._waiting.append(_Held(position, peer, message))

    def release(self) -> None:
        """Sends the messages whose position has become durable. Call it after each sync."""
        while self._waiting and self._waiting[0].position <= self._wal.durable_position:
            held = self._waiting.popleft()
            self._send(held.peer, held.message)
