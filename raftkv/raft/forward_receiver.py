"""The leader's side of forwarded writes; `forwarding.py` explains the protocol. No I/O.

Invariants:
- Each write of a session is accepted at most once, however often it is sent.
- A rejection is final: that write will never be in the log under this session.
- Once a write is rejected because leadership moves, so are all later ones, which would overtake it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby

from raftkv.errors import (
    BadRequest,
    RaftkvError,
)
from raftkv.kv.command import decode
from raftkv.kv.operations import Command
from raftkv.raft.core import Core
from raftkv.raft.forwarding import LEADERSHIP_MOVES, Send
from raftkv.raft.messages import Forward, ForwardRejected


@dataclass(slots=True)
class ForwardedWrites:
    """Consecutive writes of one token, numbered from `first`, for the leader to admit and propose.

    `reject(first, count, error)` reports writes that will never be in the log.
    """

    commands: Sequence[Command]
    sizes: Sequence[int]
    owner: str
    timeout_s: float
    session: int
    first: int
    reject: Callable[[int, int, RaftkvError], None]


class _Incoming:
    """What the leader remembers of a follower's session."""

    def __init__(self, peer: str, session: int, send: Send) -> None:
        self.session = session
        self.next_number = 0  # Writes with a lower number have been seen, and are skipped.
        self.closed_by: RaftkvError | None = None  # Once set, it rejects all later writes.
        self._peer = peer
        self._send = send

    def reject(self, first: int, count: int, error: RaftkvError) -> None:
        if isinstance(error, LEADERSHIP_MOVES):
            self.closed_by = error.bare()  # later writes must not overtake those that will be sent again
        self._send(
            self._peer, ForwardRejected(self.session, first, count, error.code, str(error), vars(error))
        )


class Receiver:
    """Passes each forwarded write to `accept` at most once."""

    def __init__(self, core: Core, send: Send, accept: Callable[[ForwardedWrites], None]) -> None:
        self.accept = accept
        self._core = core
        self._send = send
        self._sessions: dict[str, _Incoming] = {}  # the latest one of each peer

    def on_forward(self, peer: str, message: Forward) -> None:
        """Skips the writes that were sent before, and admits the rest in runs that belong to one token."""
        if not self._core.is_leader or message.term != self._core.term:
            return  # A rejection could be false: this may repeat a message that was accepted in that term.
        incoming = self._sessions.get(peer)
        if incoming is None or incoming.session != message.session:
            incoming = self._sessions[peer] = _Incoming(peer, message.session, self._send)
        number = max(message.first, incoming.next_number)
        unseen = message.writes[number - message.first :]
        for owner, group in groupby(unseen, _owner_of):
            encoded = [command for _, command in group]
            incoming.next_number = number + len(encoded)
            self._admit(incoming, number, encoded, owner, message.timeout_s)
            number += len(encoded)

    def _admit(
        self, incoming: _Incoming, first: int, encoded: list[bytes], owner: str, timeout_s: float
    ) -> None:
        if incoming.closed_by is not None:
            incoming.reject(first, len(encoded), incoming.closed_by)
            return
        try:
            commands = list(map(decode, encoded))
        except ValueError as error:
            incoming.reject(first, len(encoded), BadRequest(f"the leader cannot read the write: {error}"))
            return
        sizes = list(map(len, encoded))
        self.accept(
            ForwardedWrites(commands, sizes, owner, timeout_s, incoming.session, first, incoming.reject)
        )


def _owner_of(write: tuple[str, bytes]) -> str:
    owner, _ = write
    return owner
