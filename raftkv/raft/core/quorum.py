"""Who the voters are (thesis §4.1), and what a majority of them is (Raft §5.3 and §5.4). Pure.

A membership takes effect as soon as its entry is appended, whether committed or not, and loses effect if the
entry is truncated. PySyncObj's own membership changes are not used; it is only told who the members are.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from raftkv.model import Membership


class Configuration(NamedTuple):
    log_index: int
    membership: Membership


class MembershipTracker:
    """`configurations` holds (index, membership) for the memberships in the log, oldest first.

    The first one stands for all that precede it. `instance` identifies this member's disk. `on_change` is
    called whenever the peers or the voters may have changed.
    """

    def __init__(
        self,
        name: str,
        instance: str,
        configurations: Sequence[tuple[int, Membership]],
        on_change: Callable[[], None],
    ) -> None:
        self.instance = instance
        self.configurations = [Configuration(*each) for each in configurations]  # never empty
        self.peers: tuple[str, ...] = ()  # the other voters and learners, and those in `departing`
        self.voters: frozenset[str] = frozenset()
        # The instance of each member and peer, or "" until the leader has recorded it.
        self.disks: dict[str, str] = {}
        self.departing: dict[str, str] = {}  # the same for removed members that are still peers
        self._name = name
        self._on_change = on_change
        self._read_membership()

    @property
    def latest(self) -> Membership:
        """The membership in effect."""
        return self.configurations[-1].membership

    @property
    def index(self) -> int:
        """The index of the entry with the membership in effect."""
        return self.configurations[-1].log_index

    def at(self, index: int) -> Membership:
        """Returns the membership that was in effect at `index`, which must not precede `last_applied`."""
        return next(membership for at, membership in reversed(self.configurations) if at <= index)

    def committed(self, commit_index: int) -> Membership:
        """Returns the latest membership that is committed. The oldest one that is kept always is."""
        newest_at, newest = self.configurations[-1]
        if newest_at <= commit_index:  # the common case, once per broadcast and forwarded write
            return newest
        return self.at(max(commit_index, self.configurations[0].log_index))

    @property
    def is_voter(self) -> bool:
        """The disk must match too: a lagging log may still name an earlier disk of ours as a voter."""
        return self._name in self.voters and self.disks[self._name] == self.instance

    def retain(self, name: str) -> None:
        """Keeps the member that the next membership removes as a peer, so that it can finish its requests."""
        self.departing[name] = self.disks[name]

    def release(self, name: str) -> None:
        """Stops replicating to a former member that was retained."""
        del self.departing[name]
        self._set_configurations(self.configurations)

    def append(self, index: int, membership: Membership) -> None:
        self._set_configurations([*self.configurations, Configuration(index, membership)])

    def truncate(self, index: int) -> None:
        """Forgets the memberships from `index` on, whose entries were removed."""
        if self.index >= index:
            self._set_configurations([each for each in self.configurations if each.log_index < index])

    def restore(self, index: int, membership: Membership, last_index: int) -> None:
        """Starts over from a snapshot's membership, keeping the later ones that are still in the log."""
        later = [each for each in self.configurations if index < each.log_index <= last_index]
        self._set_configurations([Configuration(index, membership), *later])

    def forget_before(self, index: int) -> None:
        """Drops the memberships that were superseded by `index`, which is applied and never truncated."""
        covered = [each for each in self.configurations if each.log_index <= index]
        self.configurations = covered[-1:] + self.configurations[len(covered) :]

    def _set_configurations(self, configurations: list[Configuration]) -> None:
        self.configurations = configurations
        self._read_membership()
        self._on_change()

    def _read_membership(self) -> None:
        membership = self.latest
        self.departing = {name: disk for name, disk in self.departing.items() if name not in membership.names}
        self.peers = tuple(name for name in (*membership.names, *self.departing) if name != self._name)
        self.voters = frozenset(membership.voters)
        self.disks = dict(membership.instances) | self.departing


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
    """Cluster membership and fault tolerance."""

    voters: tuple[str, ...]
    """Names of the voters."""
    learners: tuple[str, ...]
    """Names of the learners."""
    quorum: int
    """Number of voters required for a quorum."""
    reachable: int
    """Number of voters that are responding."""
    tolerance: int
    """Number of additional voter failures that can be tolerated. A voter counts as failed if it is not
    persisting entries, is lagging or is out of disk space. Negative if quorum is lost."""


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
