"""Forwards a follower's writes to the leader, many in one message. Each is applied at most once. No I/O.

The leader sends no results back. It puts a `Forwarded` marker in front of the commands in its log entry, and
the follower finds the results when it applies that entry itself. So the log decides the fate of every write:

    the follower applies its marker                 applied; the result follows the marker
    the leader rejects it                           not applied, unless its error says "unknown"
    the follower applies an entry of a later term   not applied, because terms in a log never decrease
    its deadline passes, or a snapshot skips ahead  unknown

The third line holds because writes are sent in a *session*, which belongs to one term, and the leader accepts
them in that term only. A write that was not applied because leadership moved is sent again in a new session.
None of this needs an idempotency key, which would cost every member about as much as the write itself.

Writes keep their order. They are numbered, the link is first in, first out, and a new session starts only
when each write of the previous one has reached a line of the table above. After a reconnect the follower
resends what is in flight, and the leader skips the numbers that it has seen.

`Forwarder` is the follower's side, and `ForwardReceiver` the leader's.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from typing import Final

from raftkv import errors
from raftkv.errors import (
    BadRequest,
    CommitTimeout,
    Draining,
    InternalErrorOnWrite,
    LeaderChanged,
    NoLeader,
    NotLeader,
    RaftkvError,
)
from raftkv.kv.command import decode
from raftkv.kv.operations import Command
from raftkv.kv.operations.forwarded import ForwardedResults
from raftkv.model import Applied
from raftkv.raft.core.core import Core
from raftkv.raft.core.flow_control import LinkWindow
from raftkv.raft.messages import Forward, ForwardRejected, Message
from raftkv.raft.requests.proposals import EXPIRE_S, Done

# A message fits into one log entry. A single larger command is sent alone.
MESSAGE_WRITES_MAX: Final = 512
MESSAGE_BYTES_MAX: Final = 1 << 20
WINDOW_BYTES_MIN: Final = 256 << 10  # takes two seconds at 1 Mbit/s
# A rejection takes the leader about 0.1 ms. A follower can have so many small writes in flight that rejecting
# them all without a pause would delay heartbeats and cause an election.
REJECTIONS_PER_ROUND: Final = 128
SESSION_ID_BITS: Final = 63  # IDs are random, so that none repeats after a restart.
RETRY_S: Final = 0.02  # before a new session in the same term, whose leader has just rejected one

# A write that is rejected with one of these is sent again, and its client learns nothing of it.
_LEADERSHIP_MOVES: Final = (NotLeader, NoLeader, Draining)
_ERRORS: Final[dict[str, type[RaftkvError]]] = {
    kind.code: kind
    for kind in reversed(vars(errors).values())  # a base class wins over those that inherit its code
    if isinstance(kind, type) and issubclass(kind, RaftkvError)
} | {InternalErrorOnWrite.code: InternalErrorOnWrite}  # Its bases would promise "not applied".

_Send = Callable[[str, Message], None]


class _Write:
    __slots__ = ("command", "deadline", "done", "number", "owner")

    def __init__(self, number: int, command: bytes, owner: str, done: Done, deadline: float) -> None:
        self.number = number
        self.command = command
        self.owner = owner
        self.done = done
        self.deadline = deadline


@dataclass(slots=True)
class _Session:
    """`closed`: the leader has rejected a write because leadership is moving, and rejects all later ones."""

    id: int
    term: int
    leader: str
    closed: bool = False


@dataclass(slots=True)
class _Sample:
    """A write in flight that is being timed. `queue_bytes` includes the writes ahead of it."""

    number: int
    queue_bytes: int
    sent_at: float


class Forwarder:
    """The follower's side. If this node becomes the leader, it forwards what it still holds to itself."""

    def __init__(self, core: Core, rng: random.Random, send: _Send) -> None:
        self._core = core
        self._clock = core.clock
        self._rng = rng
        self._send = send
        self._queue: deque[_Write] = deque()  # certainly not applied, in order
        self._in_flight: dict[int, _Write] = {}  # sent in the current session, in order
        self._in_flight_bytes = 0
        # The link also carries this node's reads and acknowledgements, which must not queue behind many large
        # values. A write is in flight until it is applied, so the window allows for the syncs too.
        self._window = LinkWindow(WINDOW_BYTES_MIN, core.timing.lag_s_max, self._round_trip_s)
        self._sample: _Sample | None = None  # At most one write is timed at once.
        self._session: _Session | None = None  # It is replaced only while nothing is in flight.
        # After a session was closed, no new one starts in the same term before this time.
        self._retry_at = -math.inf
        self._expire_at = -math.inf  # when `tick` next checks the deadlines
        self.writes = 0  # accepted since the start, and so the number of the latest one

    @property
    def has_writes(self) -> bool:
        return bool(self._queue or self._in_flight)

    def holds_writes(self) -> bool:
        """Whether a write that is proposed directly could overtake one that was forwarded before it."""
        session = self._session
        # Writes of an earlier term may turn out to be lost, and are then sent again.
        is_earlier_term = session is not None and session.term != self._core.term
        return bool(self._queue) or (is_earlier_term and bool(self._in_flight))

    def add(self, command: bytes, owner: str, done: Done, timeout_s: float) -> None:
        """Queues a write of the token `owner`. `done` gets its result once this node has applied it, or an
        error. It waits through an election. Raises NoLeader if there has been no leader for longer."""
        if not self._core.expects_leader:
            raise self._core.liveness.no_leader_error()
        self.writes += 1
        self._queue.append(_Write(self.writes, command, owner, done, self._clock() + timeout_s))

    def advance(self) -> None:
        """Sends the queued writes, as far as that is possible now."""
        queue = self._queue
        if not queue:
            return
        session = self._usable_session()
        if session is None:
            return
        now, in_flight, window_bytes = self._clock(), self._in_flight, self._window.bytes
        writes: list[_Write] = []
        # An overdue write is left for `tick`: this process may have been paused, and its client has moved on.
        while queue and self._in_flight_bytes < window_bytes and queue[0].deadline > now:
            write = queue.popleft()
            in_flight[write.number] = write
            self._in_flight_bytes += len(write.command)
            writes.append(write)
        if self._in_flight_bytes >= WINDOW_BYTES_MIN and writes and self._sample is None:
            self._sample = _Sample(writes[-1].number, self._in_flight_bytes, now)
        self._transmit(session, writes, now)

    def _round_trip_s(self) -> float:
        return 0.0 if self._session is None else self._core.round_trip_s(self._session.leader)

    def _usable_session(self) -> _Session | None:
        """Returns the session to send in, and opens one if necessary. Returns None if writes must wait."""
        core, session = self._core, self._session
        leader = core.leader
        if leader is None:
            return None
        # A log that does not match the leader's may be replaced by a snapshot, which would hide the results.
        matches_leader = leader in core.connected and core.follower.matched_term == core.term
        if not core.is_leader and not matches_leader:
            return None
        if session is not None and session.term == core.term:
            if not session.closed:
                return session
            if self._clock() < self._retry_at:
                return None
        if self._in_flight:
            return None  # The fate of the previous session's writes must be known first.
        self._session = _Session(self._rng.getrandbits(SESSION_ID_BITS), core.term, leader)
        return self._session

    def _transmit(self, session: _Session, writes: Sequence[_Write], now: float) -> None:
        """Splits the writes into messages. A message names only its first number, so a gap ends it too."""
        start = size = 0
        for end, write in enumerate(writes, 1):
            size += len(write.command)
            if (
                end == len(writes)
                or end - start == MESSAGE_WRITES_MAX
                or size + len(writes[end].command) > MESSAGE_BYTES_MAX
                or writes[end].number != write.number + 1
            ):
                self._send(session.leader, _message(session, writes[start:end], now))
                start, size = end, 0

    def peer_connected(self, peer: str) -> None:
        """Resends what may have been lost with the previous connection."""
        session = self._session
        if session is not None and session.leader == peer:
            now = self._clock()
            self._transmit(
                session, [write for write in self._in_flight.values() if write.deadline > now], now
            )

    def applied(self, term: int, results: Sequence[Applied]) -> None:
        """Completes the writes whose fate an applied entry decides."""
        session = self._session
        if session is None or not self._in_flight:
            return
        if term > session.term:
            self._requeue(self._pop_in_flight(list(self._in_flight), arrived=False))
            return
        # Each marker is followed by the results of its writes. The leader's own writes have no marker.
        at = 0
        while at < len(results):
            marker = results[at].result
            at += 1
            if type(marker) is not ForwardedResults:
                continue
            if marker.session == session.id:
                for write in self._pop_in_flight(range(marker.first, marker.first + marker.count)):
                    write.done((results[at + write.number - marker.first],))
            at += marker.count

    def on_rejected(self, message: ForwardRejected) -> None:
        """Queues the writes for the next session if leadership is moving, and otherwise fails them."""
        session = self._session
        if session is None or session.id != message.session:
            return
        writes = self._pop_in_flight(range(message.first, message.first + message.count))
        if issubclass(_ERRORS.get(message.code, RaftkvError), _LEADERSHIP_MOVES):
            session.closed = True
            self._retry_at = self._clock() + RETRY_S
            self._requeue(writes)
            return
        for write in writes:
            write.done(_error_of(message))

    def skipped_entries(self) -> None:
        """A snapshot has replaced entries that may have held markers."""
        for write in self._pop_in_flight(list(self._in_flight), arrived=False):
            write.done(
                LeaderChanged(
                    "the node caught up through a snapshot while the write was in flight, so it may have "
                    "been applied: retry with the same idempotency key, or read the key"
                )
            )

    def tick(self) -> None:
        """Fails the writes whose deadline has passed, and the unsent ones if no leader is in sight."""
        now = self._clock()
        if now < self._expire_at:
            return
        self._expire_at = now + EXPIRE_S
        while self._queue and not self._core.expects_leader:
            self._queue.popleft().done(self._core.liveness.no_leader_error())
        unsent = [write for write in self._queue if write.deadline <= now]
        if unsent:
            self._queue = deque(write for write in self._queue if write.deadline > now)
        for write in unsent:
            write.done(
                NoLeader("no leader accepted the write in time; nothing was written, try again shortly")
            )
        overdue = [write.number for write in self._in_flight.values() if write.deadline <= now]
        for write in self._pop_in_flight(overdue, arrived=False):
            write.done(
                CommitTimeout(
                    "the write was forwarded to the leader, but was not committed in time. It may still "
                    "be: retry with the same idempotency key, or read the key"
                )
            )

    def _pop_in_flight(self, numbers: Iterable[int], *, arrived: bool = True) -> list[_Write]:
        """Removes and returns those of the writes that are still in flight.

        If the timed write is among them, its time adjusts the window. A rejected write has `arrived` too: it
        needed no sync, but it has crossed the link, and the link is what the window protects.
        """
        pop = self._in_flight.pop
        writes = [write for number in numbers if (write := pop(number, None)) is not None]
        self._in_flight_bytes -= sum([len(write.command) for write in writes])
        sample = self._sample
        if sample is not None and sample.number not in self._in_flight:
            adjust = self._window.delivered if arrived else self._window.abandoned
            adjust(sample.queue_bytes, self._clock() - sample.sent_at)
            self._sample = None
        return writes

    def _requeue(self, writes: Sequence[_Write]) -> None:
        self._queue = deque(sorted([*writes, *self._queue], key=attrgetter("number")))


def _message(session: _Session, writes: Sequence[_Write], now: float) -> Forward:
    timeout_s = max([write.deadline for write in writes]) - now
    owned = [(write.owner, write.command) for write in writes]
    return Forward(session.term, session.id, writes[0].number, timeout_s, owned)


def _error_of(message: ForwardRejected) -> RaftkvError:
    """Rebuilds the leader's error. It bypasses `__init__`, whose parameters differ between the classes."""
    kind = _ERRORS.get(message.code, CommitTimeout)  # a newer release's error may mean anything
    error = kind.__new__(kind, message.detail)
    vars(error).update(message.fields)
    return error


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

    def __init__(self, peer: str, session: int, send: _Send) -> None:
        self.session = session
        self.next_number = 0  # Writes with a lower number have been seen, and are skipped.
        self.closed_by: RaftkvError | None = None  # Once set, it rejects all later writes.
        self.rejections = 0  # since the session last made the receiver pause
        self._peer = peer
        self._send = send

    def reject(self, first: int, count: int, error: RaftkvError) -> None:
        if isinstance(error, _LEADERSHIP_MOVES):
            self.closed_by = error.bare()  # later writes must not overtake those that will be sent again
        self.rejections += 1
        self._send(
            self._peer, ForwardRejected(self.session, first, count, error.code, str(error), vars(error))
        )


class ForwardReceiver:
    """The leader's side, which passes the forwarded writes to `accept`.

    Invariants:
    - Each write of a session is accepted at most once, however often it is sent.
    - A rejection is final: that write will never be in the log under this session.
    - Once a write is rejected because leadership moves, so are all later ones, which would overtake it.

    After many rejections, it pauses until `resume` is called in the event loop's next round, so that
    heartbeats get out. Reads may overtake the delayed writes, none of which has been acknowledged.
    """

    def __init__(self, core: Core, send: _Send, accept: Callable[[ForwardedWrites], None]) -> None:
        self.is_paused = False
        self.own_delayed = 0  # this node's delayed messages to itself, which its proposals must not overtake
        self.accept = accept
        self._core = core
        self._send = send
        self._sessions: dict[str, _Incoming] = {}  # the latest one of each peer
        # The messages that a pause has delayed, with their senders and deadlines. The followers' windows
        # bound those that are not overdue.
        self._delayed: deque[tuple[str, Forward, float]] = deque()

    def on_forward(self, peer: str, message: Forward) -> None:
        if self.is_paused:
            self.own_delayed += peer == self._core.name
            self._delayed.append((peer, message, self._core.clock() + message.timeout_s))
        else:
            self._take(peer, message)

    def resume(self) -> None:
        """Takes the delayed messages, until the next pause. Their sender has given up on overdue ones."""
        self.is_paused = False
        while self._delayed and not self.is_paused:
            peer, message, deadline = self._delayed.popleft()
            if deadline > self._core.clock():
                self._take(peer, message)
            self.own_delayed -= peer == self._core.name

    def _take(self, peer: str, message: Forward) -> None:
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
        if incoming.rejections >= REJECTIONS_PER_ROUND:
            incoming.rejections = 0
            self.is_paused = True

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
