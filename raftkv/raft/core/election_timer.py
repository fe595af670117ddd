"""When a member campaigns, and when it helps another one to (Raft §5.2, thesis §9.6). Pure.

The rule: **a member gives whomever it supports time to respond.** It supports the leader that it hears, or
else the candidate that it has voted for, which may be itself. For the shortest election timeout it then
rejects pre-votes, and after a random one it starts its own.

Unless the member follows a leader, its timer is paused while it syncs its own disk. So a voter with a slow
disk keeps rejecting pre-votes until its vote has left, and no new election can overtake one that only waits
for disks.

    event                            next state     the timer runs out
    the leader is heard              FOLLOWING      after a random timeout
    the member votes                 VOTED          likewise, but later with each election that fails
    the leader's process has ended   LEADER_GONE    after a short delay that is staggered by rank
    the timer runs out               SEARCHING      after a random timeout

Only `is_promised` matters for safety, and only with read leases, where the leader serves reads without a
round trip because its followers have promised not to vote for a while. It always uses the configured timeout.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from enum import Enum, auto

# Once the leader's process is gone, the voters start their pre-votes this share of a heartbeat apart.
STAGGER_HEARTBEATS = 0.2
# Each failed election adds another longest timeout to the range of the next, up to this many in all.
BACKOFF_MAX = 3

# The part of the timeout range, as fractions, from which a follower picks its timeout. The voter that is
# preferred as the next leader uses EARLY, and the voters that it outranks use LATE. Both lie within the
# normal range, so a preference never makes a failover exceed the longest timeout. EARLY skips the start of
# the range, when other voters would still reject a pre-vote. Later attempts use the whole range, in case the
# preferred voter can't win.
ANY_TIME, EARLY, LATE = (0.0, 1.0), (0.1, 0.3), (0.6, 1.0)


@dataclass(frozen=True, slots=True)
class Timing:
    """A member that hears from no leader starts an election after a random time between the two timeouts."""

    election_timeout_s_min: float = 0.5
    election_timeout_s_max: float = 1.0
    heartbeat_s: float = 0.1
    read_lease: bool = False  # see `ReadLease` in `requests/read_index.py`

    @property
    def promise_ms(self) -> int:
        """How long after a leader's message a member votes for nobody else. 0 without read leases."""
        return int(self.election_timeout_s_min * 1000) if self.read_lease else 0

    @property
    def lag_s_max(self) -> float:
        """How long a slow but healthy member may take to acknowledge an entry. That needs a round trip, the
        sync in progress and the entry's own, and each of the three may last an election timeout."""
        return 3 * self.election_timeout_s_max


class TimerState(Enum):
    """The event that last set the timer; see the module's table."""

    FOLLOWING = auto()
    VOTED = auto()
    LEADER_GONE = auto()
    SEARCHING = auto()


# Each message of a leader needs these, and Python 3.11 looks up an enum's members slowly.
FOLLOWING, VOTED, LEADER_GONE, SEARCHING = TimerState


class ElectionTimer:
    """The timer of one member. Times are seconds on the engine's clock, and `rng` picks the timeouts."""

    def __init__(self, timing: Timing, rng: random.Random, now: float) -> None:
        self.state = SEARCHING
        # Whether another voter would be a healthier leader. The health monitor overwrites this regularly, so
        # don't set it to delay a campaign for another reason: add a condition to `is_due` instead.
        self.others_are_healthier = False
        self.window = ANY_TIME  # `Election.set_ranks` chooses it.
        self.awake_since = now  # The process has run without a pause since then.
        self._timing = timing
        self._rng = rng
        self._since = now  # When the state was last entered, plus the time spent in syncs since.
        self.deadline = now  # When the timer runs out, unless others are healthier.
        self._ticked_at = now
        self._leader_heard_at = -math.inf
        self._votes = 0  # How often the member has voted since there last was a leader.

    def restart(self, now: float) -> None:
        """The member has started, or has stopped leading."""
        self._votes = 0
        self._enter(SEARCHING, now)

    def leader_heard(self, now: float) -> None:
        self._leader_heard_at, self._votes = now, 0
        self._enter(FOLLOWING, now)

    def voted(self, now: float) -> None:
        self._votes += 1
        self._enter(VOTED, now, backoff=min(self._votes, BACKOFF_MAX))

    def leader_gone(self, now: float, position: int) -> None:
        """All voters see the leader's process exit at the same time, so they stagger their attempts instead
        of waiting for a random time. `position` is the number of voters that go before this one.
        """
        self.state, self._since = LEADER_GONE, now
        self.deadline = min(self.deadline, max(now, self._promised_until) + self._stagger_s(position))

    def pre_vote_granted(self, now: float) -> None:
        """The member has granted a pre-vote, so it ends its staggered attempts."""
        if self.state is LEADER_GONE:
            self._enter(SEARCHING, now)

    def ran_out(self, now: float, voters: int) -> None:
        """Sets the timer for the next attempt. Staggering ends after one election timeout."""
        if self.state is LEADER_GONE and now < self._since + self._timing.election_timeout_s_max:
            self.deadline = now + self._stagger_s(voters)  # The others may not have noticed yet.
        else:
            self._enter(SEARCHING, now)

    def tick(self, now: float, *, is_syncing: bool) -> None:
        """A follower's timer runs even during a sync, because heartbeats don't wait for its disk."""
        elapsed_s, self._ticked_at = now - self._ticked_at, now
        if elapsed_s > self._timing.election_timeout_s_max:
            self.awake_since = now
        if is_syncing and self.state is not FOLLOWING:
            stopped_s = min(elapsed_s, now - self._since)
            self._since += stopped_s
            self.deadline += stopped_s

    def is_due(self, now: float) -> bool:
        """While other voters are healthier to lead, this timer runs out after theirs."""
        return now >= self.deadline + (self._head_start_s if self.others_are_healthier else 0.0)

    def supports_someone(self, now: float) -> bool:
        """Returns whether the member must reject a pre-vote."""
        is_recent = now < self._since + self._timing.election_timeout_s_min
        return (is_recent and self.state in (FOLLOWING, VOTED)) or self.is_promised(now)

    def had_leader_lately(self, now: float) -> bool:
        """Returns whether the first pre-vote of another voter may still be on its way."""
        timing = self._timing
        return now < self._leader_heard_at + timing.election_timeout_s_max + timing.election_timeout_s_min

    def is_promised(self, now: float) -> bool:
        """Returns whether a leader's read lease may rest on this member's not voting (thesis §6.4.1)."""
        return now < self._promised_until

    @property
    def _promised_until(self) -> float:
        """A promise from before this process started or was paused may still hold."""
        if not self._timing.read_lease:
            return -math.inf
        return max(self._leader_heard_at, self.awake_since) + self._timing.election_timeout_s_min

    @property
    def _head_start_s(self) -> float:
        """Long enough for the timers of all other voters to run out, and for their pre-votes to arrive."""
        timing = self._timing
        if self.state is LEADER_GONE:
            return 2 * timing.heartbeat_s
        return timing.election_timeout_s_max - timing.election_timeout_s_min + timing.heartbeat_s

    def _stagger_s(self, positions: int) -> float:
        return positions * STAGGER_HEARTBEATS * self._timing.heartbeat_s

    def _enter(self, state: TimerState, now: float, backoff: int = 1) -> None:
        """The timeout is random, so that two members seldom campaign at the same time."""
        timing = self._timing
        start, end = self.window if state is FOLLOWING else ANY_TIME
        shortest_s = timing.election_timeout_s_min
        range_s = backoff * timing.election_timeout_s_max - shortest_s
        timeout_s = self._rng.uniform(shortest_s + start * range_s, shortest_s + end * range_s)
        self.state, self._since, self.deadline = state, now, now + timeout_s
