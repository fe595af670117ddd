"""The memberships in a member's log, and the one that is in effect (thesis §4.1). No I/O.

A membership takes effect as soon as its entry is appended, whether committed or not, and loses effect if the
entry is truncated. PySyncObj's own membership changes are not used; it is only told who the members are.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

from raftkv.model import Membership
from raftkv.raft.entries import MEMBERSHIP
from raftkv.raft.membership import decode_membership
from raftkv.raft.pysyncobj_adapter import Log, PySyncObjAdapter


class Configuration(NamedTuple):
    log_index: int
    membership: Membership


class MembershipTracker(PySyncObjAdapter):
    """`configurations` holds (index, membership) for the memberships in the log, oldest first.

    The first one stands for all that precede it. `instance` identifies this member's disk.
    """

    __slots__ = ("configurations", "departing", "disks", "instance", "peers", "voters")

    def __init__(
        self, name: str, instance: str, log: Log, configurations: Sequence[tuple[int, Membership]]
    ) -> None:
        self.instance = instance
        self.configurations = [Configuration(*each) for each in configurations]  # never empty
        self.peers: tuple[str, ...] = ()  # all other members, voters and learners
        self.voters: frozenset[str] = frozenset()
        self.disks: dict[str, str] = {}  # the instance of each member
        self.departing: dict[str, str] = {}  # the same for former members that are still peers
        super().__init__(name, log)
        self._read_membership()

    @property
    def membership(self) -> Membership:
        """The membership in effect."""
        return self.configurations[-1].membership

    @property
    def membership_index(self) -> int:
        return self.configurations[-1].log_index

    def membership_at(self, index: int) -> Membership:
        """Returns the membership that was in effect at `index`, which must not precede `last_applied`."""
        newest_at, newest = self.configurations[-1]
        if newest_at <= index:  # the common case, once per forwarded write
            return newest
        return next(membership for at, membership in reversed(self.configurations) if at <= index)

    @property
    def committed_membership(self) -> Membership:
        return self.membership_at(max(self.commit_index, self.configurations[0].log_index))

    @property
    def is_voter(self) -> bool:
        """The disk must match too: a lagging log may still name an earlier disk of ours as a voter."""
        return self.name in self.voters and self.disks[self.name] == self.instance

    def release(self, name: str) -> None:
        """Stops replicating to a former member; see `departures.py`."""
        del self.departing[name]
        self._set_configurations(self.configurations)

    @abstractmethod
    def _membership_changed(self) -> None: ...

    def _append_entry(self, payload: bytes, index: int, term: int) -> None:
        self.log.add(payload, index, term)
        if payload[:1] == MEMBERSHIP:
            self._set_configurations([*self.configurations, Configuration(index, decode_membership(payload))])

    def _truncate_log(self, index: int) -> None:
        assert index > self.commit_index, f"entry {index} is committed and conflicts"
        self.log.deleteEntriesFrom(index - self.first_index)
        if self.membership_index >= index:
            self._set_configurations([each for each in self.configurations if each.log_index < index])

    def _restore_membership(self, index: int, membership: Membership) -> None:
        """Starts over from a snapshot's membership, keeping the later ones that are still in the log."""
        later = [each for each in self.configurations if index < each.log_index <= self.last_index]
        self._set_configurations([Configuration(index, membership), *later])

    def _forget_memberships_before(self, index: int) -> None:
        covered = [each for each in self.configurations if each.log_index <= index]
        self.configurations = covered[-1:] + self.configurations[len(covered) :]

    def _set_configurations(self, configurations: list[Configuration]) -> None:
        self.configurations = configurations
        self._read_membership()
        self._membership_changed()

    def _read_membership(self) -> None:
        membership = self.membership
        self.departing = {name: disk for name, disk in self.departing.items() if name not in membership.names}
        self.peers = tuple(name for name in (*membership.names, *self.departing) if name != self.name)
        self.voters = frozenset(membership.voters)
        self.disks = dict(membership.instances) | self.departing
        self.set_members(
            voters=(peer for peer in self.peers if peer in self.voters),
            learners=(peer for peer in self.peers if peer not in self.voters),
        )
