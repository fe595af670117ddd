"""Majorities, as pure arithmetic. Source: Raft §5.3–5.4, etcd's quorum/majority.go."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass


def majority(voters: int) -> int:
    """How many of `voters` are a majority: 1 of 1, 2 of 2 or 3, 3 of 4 or 5."""
    return voters // 2 + 1


def is_majority(names: Iterable[str], voters: frozenset[str]) -> bool:
    """Returns whether `names` include a majority of `voters`."""
    return len(voters.intersection(names)) >= majority(len(voters))


def quorum_index(matches: Collection[int]) -> int:
    """The highest log index that a majority of `matches` (one a voter) has reached; 0 without voters."""
    if not matches:
        return 0
    return sorted(matches, reverse=True)[majority(len(matches)) - 1]


@dataclass(frozen=True, slots=True)
class Quorum:
    """`quorum` of the `voters` must answer, `reachable` of them do, and `tolerance` of those may fail. A
    negative tolerance: there is no quorum."""

    voters: tuple[str, ...]
    learners: tuple[str, ...]
    quorum: int
    reachable: int
    tolerance: int


def quorum_of(voters: Sequence[str], learners: Sequence[str], reachable: Collection[str]) -> Quorum:
    """`reachable`: the names that answer, this node's own among them."""
    there = sum(name in reachable for name in voters)
    needed = majority(len(voters))
    return Quorum(tuple(voters), tuple(learners), needed, there, there - needed)


def missing_quorum(voters: Collection[str], silent_s: Mapping[str, float]) -> str:
    """The one sentence that says why nothing can be decided; "" where a majority of the voters answers.

    `silent_s`: for each member that does not answer, for how many seconds already.
    """
    silent = sorted(name for name in voters if name in silent_s)
    needed = majority(len(voters))
    if len(voters) - len(silent) >= needed:
        return ""
    shortest_s = min(silent_s[name] for name in silent)
    return f"NO QUORUM: {', '.join(silent)} silent for {shortest_s:.0f} s; {needed} of {len(voters)} needed"
