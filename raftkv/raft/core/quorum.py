"""Majority arithmetic (Raft §5.3 and §5.4). Pure functions."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass


def majority(voters: int) -> int:
    """Returns the size of a majority: 1 of 1, 2 of 2 or 3, 3 of 4 or 5."""
    return voters // 2 + 1


def is_majority(names: Iterable[str], voters: frozenset[str]) -> bool:
    """Returns whether `names` include a majority of `voters`."""
    return len(voters.intersection(names)) >= majority(len(voters))


def quorum_index(matches: Collection[int]) -> int:
    """Returns the highest value that a majority has reached, given one per voter. 0 without voters."""
    if not matches:
        return 0
    return sorted(matches, reverse=True)[majority(len(matches)) - 1]


@dataclass(frozen=True, slots=True)
class Quorum:
    """The members, and how many of them may fail."""

    voters: tuple[str, ...]
    """The names of the voters."""
    learners: tuple[str, ...]
    """The names of the learners."""
    quorum: int
    """How many voters must respond."""
    reachable: int
    """How many voters do respond."""
    tolerance: int
    """How many more voters may fail. Below 0 the quorum is lost."""


def quorum_of(voters: Sequence[str], learners: Sequence[str], reachable: Collection[str]) -> Quorum:
    """`reachable` names the members that respond, including this one."""
    responding = sum(name in reachable for name in voters)
    needed = majority(len(voters))
    return Quorum(tuple(voters), tuple(learners), needed, responding, responding - needed)


def missing_quorum(voters: Collection[str], silent_s: Mapping[str, float]) -> str:
    """Describes the loss of quorum in one line, or returns "" if a majority of the voters responds.

    `silent_s` maps each member that does not respond to the duration of its silence in seconds.
    """
    silent = sorted(name for name in voters if name in silent_s)
    needed = majority(len(voters))
    if len(voters) - len(silent) >= needed:
        return ""
    shortest_s = min(silent_s[name] for name in silent)
    return f"NO QUORUM: {', '.join(silent)} silent for {shortest_s:.0f} s; {needed} of {len(voters)} needed"
