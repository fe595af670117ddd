"""Which of the healthy voters should lead, and when a leader transfers leadership to it. Pure.

A voter's `Rank` is its `--leader-priority` and, among equals, whether it is near a majority. A voter that
outranks the leader is *preferred*. The rank changes no vote. It orders the campaigns after a failure
(`core/election.py`) and the successors in a transfer, so the lowest rank still leads if nobody else can.

A stable leader matters more than a well placed one. So the leader steps down only for a voter that has been
able to lead for `STEADY_S` without a break, and it waits twice as long for each recent attempt. That covers a
preferred voter that fails to take over, and one that fails whenever it leads.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from raftkv.model import LEADER_PRIORITY
from raftkv.raft.core.quorum import majority
from raftkv.raft.health.records import MemberRecord, are_linked

STEADY_S: Final = 60.0
STEADY_S_MAX: Final = 960.0
ATTEMPT_MEMORY_S: Final = 3600.0
# How long a leader that an operator chose is kept despite a lower priority. That is long enough to restart a
# machine, and limited in case the operator forgets to move leadership back.
CHOSEN_S: Final = 600.0

# A member is *distant* if its round trip to a majority exceeds another voter's by this factor plus this
# margin. Differences between the zones of one region, and jitter, must stay below that.
DISTANT_FACTOR: Final = 2
DISTANT_MARGIN_MS: Final = 20.0


class Rank(NamedTuple):
    """The higher, the better."""

    priority: int
    is_near: bool


def rank_of(record: MemberRecord) -> Rank:
    priority = LEADER_PRIORITY if record.leader_priority is None else record.leader_priority
    return Rank(priority, not record.is_distant)


class Distance:
    """The round trip in which a member reaches a majority, which each of its commits would take."""

    def __init__(self) -> None:
        self.majority_ms: float | None = None  # None until it has measured enough of the voters
        # Round trips are remembered after a peer disconnects. Otherwise, when a leader fails, a voter next to
        # it would need a remote peer for its majority, and would look distant.
        self._round_trips_ms: dict[str, float] = {}
        self._counted_ms: dict[str, float] = {}  # the same, without the increases while this member leads

    def measure(self, round_trips_ms: Mapping[str, float], others: Collection[str], *, leads: bool) -> None:
        """`others` are the other voters. On a leader, the figure for each never rises: its load delays its
        pings, and would do the same to any successor."""
        known = {**self._round_trips_ms, **round_trips_ms}
        self._round_trips_ms = {name: known[name] for name in others if name in known}
        self._counted_ms = {
            name: min(ms, self._counted_ms.get(name, ms)) if leads else ms
            for name, ms in self._round_trips_ms.items()
        }
        nearest, needed = sorted((0.0, *self._counted_ms.values())), majority(len(others) + 1)
        self.majority_ms = nearest[needed - 1] if others and len(nearest) >= needed else None

    def exceeds(self, others_ms: Iterable[float | None]) -> bool:
        """Whether this member is clearly farther from a majority than one of the others."""
        own_ms = self.majority_ms or 0.0
        return any(ms is not None and own_ms > DISTANT_FACTOR * ms + DISTANT_MARGIN_MS for ms in others_ms)


def could_serve_all(candidate: MemberRecord, records: Sequence[MemberRecord]) -> bool:
    """Whether all who follow the leader could follow `candidate`. A majority would elect it, but the clients
    of the other members would lose their service."""
    is_able = candidate.is_voter and candidate.is_dependable and not candidate.not_ready
    return is_able and all(
        each.has_reported and are_linked(candidate, each) for each in records if each.responds
    )


class PreferredVoters:
    """A leader's record of the voters that outrank it. Past transfer attempts are remembered across terms."""

    def __init__(self) -> None:
        self._steady_since: dict[str, float] = {}
        self._attempts: list[tuple[str, float]] = []  # to whom it has tried to hand over, and when

    def observe(self, able: Iterable[str], now: float) -> None:
        """`able` are those that could take over now. For any other voter, the waiting period restarts."""
        self._steady_since = {name: self._steady_since.get(name, now) for name in able}

    def reconnected(self, name: str) -> None:
        """A connection can break and return between two observations."""
        self._steady_since.pop(name, None)

    def due(self, now: float) -> list[str]:
        return [name for name, since in self._steady_since.items() if now - since >= self._wait_s(name, now)]

    def attempted(self, name: str, now: float) -> None:
        self._attempts = [*self._recent_attempts(now), (name, now)]
        self._steady_since.clear()

    def _wait_s(self, name: str, now: float) -> float:
        attempts = sum(each == name for each, _ in self._recent_attempts(now))
        return min(STEADY_S * (1 << attempts), STEADY_S_MAX)

    def _recent_attempts(self, now: float) -> list[tuple[str, float]]:
        return [(name, at) for name, at in self._attempts if now - at < ATTEMPT_MEMORY_S]


def displaces(rank: Rank, leader: Rank, chosen_s_ago: float | None) -> bool:
    """Whether a voter should take over from the leader, which an operator may have chosen. Only a higher
    priority overrides that choice, because priorities are also set by the operator. `chosen_s_ago` is the
    time since that manual transfer, or None.
    """
    if chosen_s_ago is None:
        return rank > leader
    return rank.priority > leader.priority and chosen_s_ago >= CHOSEN_S - STEADY_S
