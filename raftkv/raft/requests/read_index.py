"""ReadIndex: linearizable reads without a log entry (thesis §6.4). No I/O.

A read waits for a *round*: the leader notes its commit index and sends a message with a new sequence number.
Once a majority has echoed that number in the same term, no other member can have led when the read arrived.
The read then waits until this node has applied the noted index. One round serves every read that arrived
before it started.

Reads that arrive during a round wait for its end, but at most for a heartbeat interval, so over a slow link
several rounds overlap. A round is never given up for being late. Its confirmation also serves all earlier
rounds, since their reads arrived before it started. That makes up for lost messages.

A follower's round is a request for the index to its leader. If the two are a majority, as with three voters,
the leader needs no round of its own, because the request proves that the follower knew no other leader after
its reads arrived. Nor does it need one while it has a lease (`ReadLease`).

Invariants:
- The commit index is read after the last read of the round has arrived, and before any echo of the round.
- A leader starts no round before its term's no-op is applied. Only then does its commit index cover the
  writes that were acknowledged in earlier terms.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from raftkv.errors import NotReady, RaftkvError
from raftkv.raft.core.core import Core
from raftkv.raft.messages import AT_ONCE, NO_READ_INDEX, ReadIndexReply, ReadIndexRequest
from raftkv.raft.requests.proposals import EXPIRE_S

FIRST_REQUEST_ID_BITS = 48  # This leaves ample room to count up within the 63 bits of a message.
BACKOFF_MAX = 2  # A request is tiny, so the pause between its retries grows by at most this factor.

CLOCK_ERROR = 0.1  # the tolerated drift between two members' clocks

ReadDone = Callable[[RaftkvError | None], None]
IndexDone = Callable[[int], None]  # Sends a follower the read index, or `NO_READ_INDEX` as a rejection.


class _Read:
    """A client's read on this node."""

    __slots__ = ("deadline", "done", "timeout_s")

    def __init__(self, deadline: float, timeout_s: float, done: ReadDone) -> None:
        self.deadline = deadline  # on the engine's clock
        self.timeout_s = timeout_s  # for the error message
        self.done = done


@dataclass(slots=True)
class _Round:
    """Reads that share one confirmation. All of them arrived before `started`."""

    # The read index, which must be applied before the reads are served. On a follower it is `NO_READ_INDEX`
    # until the leader's reply confirms the round.
    index: int
    # The number of the message that began the round: a leader's broadcast, or a follower's request. An answer
    # to that message, or to any later one, confirms the round.
    sequence: int
    term: int
    started: float
    reads: list[_Read]
    follower_requests: list[IndexDone]  # They need only the index.

    def is_abandoned(self) -> bool:
        """Whether nobody waits for this round any more."""
        return not self.reads and not self.follower_requests


class ReadIndex:
    """The reads on this node that have not reached their linearization point yet."""

    def __init__(self, core: Core, rng: random.Random) -> None:
        self._core = core
        self._clock = core.clock
        self._lease = ReadLease(core)
        # A read moves from `_new` through `_unconfirmed` to `_confirmed`. A follower's request waits for the
        # next round like a new read, but is done once that round is confirmed.
        self._new: list[_Read] = []
        self._follower_requests: list[IndexDone] = []
        self._unconfirmed: deque[_Round] = deque()  # Oldest first, and of the current role and term.
        self._confirmed: deque[_Round] = deque()  # They wait until their index is applied.
        # IDs start at random, so that a response to a request from before a restart does not match.
        self._request_id = rng.getrandbits(FIRST_REQUEST_ID_BITS)
        self._read_count = 0  # The number of reads in `_new`, `_unconfirmed` and `_confirmed`.
        self.rounds = 0  # confirmation rounds, or requests to the leader, since startup
        self._next_expiry_at = -math.inf  # when `tick` next looks for overdue reads

    def add(self, done: ReadDone, timeout_s: float = math.inf) -> None:
        """Calls `done(None)` once a read of this node's state is linearizable, or `done(error)`.

        The read waits through an election. Raises NoLeader if there has been no leader for longer.
        """
        if not self._core.expects_leader:
            raise self._core.liveness.no_leader_error()
        self._read_count += 1
        self._new.append(_Read(self._clock() + timeout_s, timeout_s, done))

    @property
    def has_reads(self) -> bool:
        return self._read_count > 0

    def confirmed_now(self) -> bool:
        """Returns whether a read of this node's state is linearizable at this moment."""
        return self._lease.holds() and self._core.last_applied >= self._core.commit_index

    def tick(self) -> None:
        """Renews the lease, and fails the reads whose deadline has passed or that have no leader in sight."""
        self._lease.renew()
        now = self._clock()
        if now < self._next_expiry_at:
            return
        self._next_expiry_at = now + EXPIRE_S
        core = self._core
        if not core.expects_leader:
            reads, self._new = self._new, []
            self._finish(reads, core.liveness.no_leader_error())
        rounds = (*self._unconfirmed, *self._confirmed)
        self._expire(self._new, now)
        for each in rounds:
            self._expire(each.reads, now)
        while self._unconfirmed and self._unconfirmed[0].is_abandoned():
            self._unconfirmed.popleft()

    def _expire(self, reads: list[_Read], now: float) -> None:
        """Removes the overdue reads from the list, and fails them."""
        late = [read for read in reads if read.deadline <= now]
        if late:
            reads[:] = [read for read in reads if read.deadline > now]
            self._read_count -= len(late)
            for read in late:
                read.done(self._timed_out(read.timeout_s))

    def _timed_out(self, timeout_s: float) -> RaftkvError:
        if self._core.leader is None:
            return self._core.liveness.no_leader_error()
        return NotReady(
            f"the read could not be confirmed by a majority within {round(timeout_s, 2):g} s; "
            "consistency=stale reads from this node alone"
        )

    def on_request(self, peer: str, instance: str, message: ReadIndexRequest) -> None:
        """Handles a request for the read index from a follower that runs on the disk `instance`."""
        core = self._core

        def respond(index: int) -> None:
            core.send(peer, ReadIndexReply(core.term, message.request, index), AT_ONCE)

        if not core.is_leader or message.term != core.term:
            respond(NO_READ_INDEX)
        elif core.is_majority_with(peer, instance) and core.last_applied >= core.noop_index:
            respond(core.commit_index)  # The request itself confirms this leader.
        else:
            self._follower_requests.append(respond)

    def on_reply(self, peer: str, message: ReadIndexReply) -> None:
        """Handles the leader's response. A request ID is used in one term only."""
        rounds = self._unconfirmed
        if not rounds or peer != self._core.leader or message.request > self._request_id:
            return  # The reply is late, or answers a request from before a restart.
        if message.term != rounds[0].term or message.index == NO_READ_INDEX:
            return  # The peer no longer leads. The reads start over with the next leader.
        while rounds and rounds[0].sequence <= message.request:
            rounds[0].index = message.index
            self._confirm(rounds.popleft())

    def role_changed(self) -> None:
        """Restarts the pending reads, because a round of another role or term proves nothing."""
        while self._unconfirmed:
            current = self._unconfirmed.pop()
            self._new[:0] = current.reads
            self._follower_requests[:0] = current.follower_requests
        if not self._core.is_leader:
            follower_requests, self._follower_requests = self._follower_requests, []
            for respond in follower_requests:
                respond(NO_READ_INDEX)

    def reject_all(self, error: RaftkvError) -> None:
        """Fails every read of this node that is still waiting."""
        for reads in (self._new, *(each.reads for each in (*self._unconfirmed, *self._confirmed))):
            rejected = reads.copy()
            reads.clear()
            self._finish(rejected, error)

    def advance(self) -> None:
        """Moves every read as far as it can go. Call it after each input of the engine."""
        if not (self._new or self._follower_requests or self._unconfirmed or self._confirmed):
            return
        if self._core.is_leader:
            self._confirm_echoed()
            self._start_round()
            if len(self._core.members.voters) == 1:  # Otherwise the new round needs an echo first.
                self._confirm_echoed()
        elif self._core.leader is not None:
            self._request_index(self._core.leader)
        self._complete_applied()

    def _start_round(self) -> None:
        """Starts a leader's round for the new reads and requests. Under a lease, it is confirmed at once."""
        core = self._core
        if not (self._new or self._follower_requests):
            return
        if self._lease.holds():
            self._confirm(self._gather_round(core.commit_index, core.replication.sequence))
            return
        if self._has_started_within(core.timing.heartbeat_s):
            return  # The reads that arrive meanwhile share the next round.
        if core.last_applied < core.noop_index:
            return  # The commit index may still lack writes of earlier terms.
        core.replication.request_echoes()
        self.rounds += 1
        self._unconfirmed.append(self._gather_round(core.commit_index, core.replication.sequence))

    def _confirm_echoed(self) -> None:
        """Confirms a leader's rounds whose sequence number a majority has echoed."""
        rounds = self._unconfirmed
        while rounds and rounds[0].sequence <= self._core.replication.confirmed_sequence():
            self._confirm(rounds.popleft())

    def _request_index(self, leader: str) -> None:
        """Starts a follower's round. Without new reads, the request is repeated in case a message was
        lost."""
        core = self._core
        if self._new:
            pause_s = core.timing.heartbeat_s
        elif self._unconfirmed:  # Each repeat adds a round, and so lengthens the pause.
            pause_s = core.timing.election_timeout_s_min * min(len(self._unconfirmed), BACKOFF_MAX)
        else:
            return
        if not self._has_started_within(pause_s):
            self._request_id += 1
            self.rounds += 1
            self._unconfirmed.append(self._gather_round(index=NO_READ_INDEX, sequence=self._request_id))
            core.send(leader, ReadIndexRequest(core.term, self._request_id), AT_ONCE)

    def _has_started_within(self, seconds: float) -> bool:
        """Whether a round that is still unconfirmed began less than `seconds` ago."""
        return bool(self._unconfirmed) and self._clock() - self._unconfirmed[-1].started < seconds

    def _gather_round(self, index: int, sequence: int) -> _Round:
        """Moves all new reads and requests into a round."""
        started = _Round(index, sequence, self._core.term, self._clock(), self._new, self._follower_requests)
        self._new, self._follower_requests = [], []
        return started

    def _confirm(self, confirmed: _Round) -> None:
        for respond in confirmed.follower_requests:
            respond(confirmed.index)
        self._confirmed.append(confirmed)

    def _complete_applied(self) -> None:
        while self._confirmed and self._confirmed[0].index <= self._core.last_applied:
            self._finish(self._confirmed.popleft().reads, None)

    def _finish(self, reads: list[_Read], error: RaftkvError | None) -> None:
        self._read_count -= len(reads)
        for read in reads:
            read.done(error)


class ReadLease:
    """While a leader's lease holds, nobody else can lead, so reads need no round trip (thesis §6.4.1).

    A member that echoes a heartbeat promises to vote for nobody else for `Timing.promise_ms`. With such
    promises from a majority, the leader has a lease. It measures the lease from before it sent the heartbeat,
    and shortens it by a tenth to allow for clock drift.

    This trusts clocks. Reads can be stale if a member's clock runs a tenth faster than the leader's, or if
    the leader's clock stops, as in a paused virtual machine. So leases are off unless `Timing.read_lease` is
    set.

    The successor in a leadership transfer gets votes at once. So after sending a TimeoutNow, the leader has
    no lease for the rest of its term.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._clock = core.clock
        # The lease is valid only in this term, and until this time on the engine's clock.
        self._term = 0
        self._until = -math.inf
        # Messages with at least this sequence number are sent after this time.
        self._sequence = 0
        self._requested_at = 0.0

    def renew(self) -> None:
        """Extends the lease if a majority has responded. Call it at least once per heartbeat."""
        core = self._core
        if not (core.is_leader and core.timing.read_lease):
            return
        if self._term != core.term:
            self._term, self._until = core.term, -math.inf
        else:
            promised_s = core.replication.promised_ms(self._sequence) / 1000
            if not promised_s:
                return
            self._until = self._requested_at + promised_s * (1 - CLOCK_ERROR)
        self._sequence, self._requested_at = core.replication.sequence + 1, self._clock()

    def holds(self) -> bool:
        core = self._core
        return (
            self._until > self._clock()
            and self._term == core.term
            and core.leading
            and not core.replication.timeout_now_sent
        )
