"""The members that this node knows of, from its own log and from its peers. No I/O.

A node that was away for a long time may meet a leader that its own log does not name yet. It must admit that
leader, or it would never catch up. So in the handshake, members exchange the latest membership that their
logs have committed, ordered by (term, index). A newer, uncommitted membership in the node's own log counts
too, because a member that was just added may appear nowhere else.

A peer may be wrong, so what it reports can only admit other peers. This node considers itself removed only if
a majority of the other voters in its own committed membership rejects it. Removing a member takes just as
many.

The node's own log cannot decide this, because the entry that removes it may be followed by one that adds it
again. It then continues with its disk, like any member that was away. To give up its disk instead, it would
have to be sure that nobody needs it, and two members that were removed together may never be: each still
counts on the other.

Votes and acknowledgements are always counted by the membership in the log (`raft/core.py`).

The handshakes also show where each member runs, and on which disk. If the membership lacks that, `reconcile`
tells the leader to record it. But an address can differ for two reasons: the member was restarted elsewhere,
or an operator has announced its next address, which must not be undone. So a member is **settled** once its
running process has matched the membership, and is not moved again until it restarts.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftkv.model import Identity, Member, Membership
from raftkv.peers.admission import AdmissionState, Hello
from raftkv.peers.handshake import Refused
from raftkv.raft import protocol
from raftkv.raft.membership import Bind, Change, Introduce, Move
from raftkv.raft.quorum import majority

# These refusals are permanent: this disk is not the one that the cluster knows under this name.
IDENTITY_REFUSALS = frozenset({"empty_disk", "other_instance", "other_cluster", "unknown_name"})


class Exclusion(NamedTuple):
    """Why a majority rejects this node."""

    code: str  # one of IDENTITY_REFUSALS
    membership: Membership  # as one of those members knows it


class KnownMembers:
    """`initial` holds the configured members, and `name` is this node's. `joined` is the membership that
    added this node, if any."""

    def __init__(
        self, initial: tuple[Member, ...], joined: Membership | None, *, joining: bool, name: str = ""
    ) -> None:
        self._own = next((member for member in initial if member.name == name), None)
        self.committed = joined  # the newest that is known to be committed; its version never falls
        self.effective: Membership | None = None  # the newest in this node's own log, committed or not
        self._departing: dict[str, Member] = {}  # by disk; see `raft/departures.py`
        self._last_departing: dict[str, str] = {}  # by name, the process that was last told to stop
        self._initial = initial
        self._joining = joining
        self._inbound: dict[str, Hello] = {}  # the latest Hello from each peer that dialed us
        self._outbound: dict[str, Hello] = {}  # the Hello of each peer that we are connected to
        self._settled: set[str] = set()  # see the module docstring
        self.refusals: dict[str, Refused] = {}  # from the members that we dialed

    def learn(self, membership: Membership | None) -> None:
        """Records a membership that this node's own log has committed."""
        known = self.committed
        if membership is not None and (known is None or membership.version > known.version):
            self.committed = membership
            if known is not None:
                self._settle_redirected(known, membership)

    def _settle_redirected(self, before: Membership, after: Membership) -> None:
        """Notes the members whose address was changed while they run, so that no later leader undoes it."""
        running = {name: hello.me for name, hello in self._inbound.items()}
        for old in before.members:
            new = after.member(old.name)
            is_redirected = new is not None and new.peer != old.peer
            runs_at_old_address = old in (self._own, running.get(old.name))
            if is_redirected and runs_at_old_address:
                self._settled.add(old.name)

    def take_effect(self, membership: Membership, *, departing: Mapping[str, str]) -> None:
        """Records the newest membership in this node's own log, and the disks of the `departing` members."""
        self.keep_departing(departing)
        self.effective = membership

    def keep_departing(self, disks: Mapping[str, str]) -> None:
        """Keeps the connections to these former members. Call it before their removal is recorded here."""
        known = {member.name: member for member in self.dialed}
        self._departing = {disk: known[name] for name, disk in disks.items() if name in known}
        self._last_departing |= {name: self._outbound[name].process for name in disks.keys() & self._outbound}

    def joined(self, membership: Membership | None) -> None:
        """Records the membership by which this node has just become a member."""
        self.refusals.clear()  # they date from before this node was a member
        self.learn(membership)

    def inbound_connected(self, hello: Hello) -> bool:
        """Records an admitted inbound connection, and returns whether `dialed` may have changed.

        A newer membership that names this peer may have been reported earlier, by another peer.
        """
        before = self._inbound.get(hello.name)
        self._inbound[hello.name] = hello
        # Older releases name no process, so any new connection of theirs may follow a restart.
        may_have_restarted = before is None or not hello.process or hello.process != before.process
        if may_have_restarted:
            self._settled.discard(hello.name)
        return bool(self._reported)

    def outbound_connected(self, hello: Hello) -> bool:
        """Records an outbound connection, and returns whether the peer knows a newer membership."""
        self._outbound[hello.name] = hello
        self.refusals.pop(hello.name, None)
        return self._is_newer(hello.membership)

    def refused(self, name: str, refused: Refused) -> None:
        """Records that the member which this node dialed as `name` rejects it."""
        self.refusals[name] = refused

    def outbound_disconnected(self, name: str) -> None:
        self._outbound.pop(name, None)

    def _is_newer(self, membership: Membership | None) -> bool:
        committed = self.committed
        if membership is None or committed is None:
            return False
        return membership.cluster == committed.cluster and membership.version > committed.version

    @property
    def _reported(self) -> dict[str, Membership]:
        """The newer memberships that peers have reported, by the peer's name."""
        hellos = (*self._inbound.values(), *self._outbound.values())
        return {
            hello.name: hello.membership
            for hello in hellos
            if hello.membership and self._is_newer(hello.membership)
        }

    def admission_state(self, identity: Identity) -> AdmissionState:
        committed = self.committed if identity.cluster else None
        return AdmissionState(
            identity,
            committed,
            self._initial,
            effective=self.effective,
            joining=self._joining,
            reported=tuple(self._reported.values()),
            departing=frozenset(self._departing),
        )

    @property
    def members(self) -> tuple[Member, ...]:
        """The members in our own log, including those that an uncommitted change adds or removes."""
        if self.committed is None:
            return self._initial
        members = {member.name: member for member in self.committed.members}
        if self.effective is not None and self.effective.version > self.committed.version:
            members |= {member.name: member for member in self.effective.members}
        return tuple(members[name] for name in sorted(members))

    @property
    def dialed(self) -> tuple[Member, ...]:
        """The members to connect to: those in our own log, and admitted peers that a newer membership names.

        Any admitted peer needs responses, because it may be the leader by now.
        """
        members = {member.name: member for member in (*self._departing.values(), *self.members)}
        for name, membership in self._reported.items():
            for other in membership.members:
                if other.name == name:
                    members[name] = other
                elif other.name in self._inbound:
                    members.setdefault(other.name, other)
        return tuple(members[name] for name in sorted(members))

    @property
    def reached(self) -> tuple[str, ...]:
        """The peers with an outbound connection, whether they are members or not."""
        return tuple(sorted(self._outbound))

    def member(self, name: str) -> Member | None:
        """Looks up a member, even one that our own log does not name yet, such as a new leader."""
        return next((member for member in self.dialed if member.name == name), None)

    def refused_by_majority(self, identity: Identity) -> Exclusion | None:
        """Returns the reason if a majority of the other voters rejects this node's disk.

        Peers without data do not count, because they know no members. Nor do peers that have yet to learn of
        a membership that added this node again.
        """
        own = identity.name
        others = [] if self.committed is None else [name for name in self.committed.voters if name != own]
        including_us = [
            membership
            for membership in self._reported.values()
            if membership.instance(own) in ("", identity.instance)
        ]
        refusals = [self.refusals[name] for name in others if name in self.refusals]
        for code in IDENTITY_REFUSALS:
            known = [refused.peer.membership for refused in refusals if refused.refusal.code == code]
            agree = [
                membership
                for membership in known
                if membership is not None
                and all(membership.version > other.version for other in including_us)
            ]
            if len(agree) >= majority(len(others)):
                return Exclusion(code, agree[0])
        return None

    def common_protocol(self, own: str) -> int:
        """Returns the highest protocol that all members support, or 0 unless all are connected."""
        membership = self.effective
        if membership is None:
            return 0
        peers = [name for name in membership.names if name != own]
        if not all(name in self._outbound for name in peers):
            return 0
        return min((protocol.PROTOCOL, *(self._outbound[name].protocol for name in peers)))

    def awaiting_move(self) -> set[str]:
        """Returns the members that still run at the address from which they were redirected."""
        membership = self.effective or self.committed
        running = {name: hello.me for name, hello in self._inbound.items()}
        if self._own is not None:
            running[self._own.name] = self._own
        awaiting = set()
        for name in self._settled:
            recorded = None if membership is None else membership.member(name)
            actual = running.get(name)
            if recorded is not None and actual is not None and actual.peer != recorded.peer:
                awaiting.add(name)
        return awaiting

    def reconcile(self, name: str) -> Change | None:
        """Returns the change that is needed if `name` has a disk or an address that the membership lacks.

        It also marks the member as settled, if that runs where the committed membership says.
        """
        membership = self.effective or self.committed
        member = membership.member(name) if membership is not None else None
        if membership is None or member is None:
            return None
        if member.is_placeholder:
            return self._introduction_due(member)
        instance = membership.instance(name)
        if instance == "":  # It was added, but its disk is not recorded yet.
            return self._binding_due(name)
        announced = self._announced(name, instance)
        if announced is None:
            return None
        if self.committed is not None and self.committed.member(name) == announced:
            self._settled.add(name)
        if announced == member or name in self._settled:
            return None
        return Move(announced, self._making_way(announced, membership))

    def _introduction_due(self, placeholder: Member) -> Introduce | None:
        """The node at a placeholder's address rejects a call for that name, but introduces itself."""
        refused = self.refusals.get(placeholder.name)
        found = refused.peer.me if refused is not None and refused.peer.joining else None
        if found is None:
            return None
        return Introduce(placeholder.name, Member(found.name, placeholder.peer, found.client_url))

    def _binding_due(self, name: str) -> Bind | None:
        """Only a live connection counts, because an earlier Hello may name a disk that is gone."""
        hello = self._outbound.get(name)
        if hello is None or hello.process == self._last_departing.get(name):
            return None  # A member that is replaced while it runs is about to stop.
        return Bind(name, hello.instance)

    def _making_way(self, moved: Member, membership: Membership) -> tuple[Member, ...]:
        """Returns the members that must move too, because their addresses are taken, as in an exchange."""
        arrivals = [moved]
        for arrival in arrivals:  # It grows, by each member at most once.
            for other in membership.members:
                is_displaced = other.peer == arrival.peer or other.client_url == arrival.client_url
                if is_displaced and all(other.name != each.name for each in arrivals):
                    announced = self._announced(other.name, membership.instance(other.name))
                    if announced is not None:
                        arrivals.append(announced)
        return tuple(arrivals[1:])

    def _announced(self, name: str, instance: str | None) -> Member | None:
        """Returns the addresses that a member was started with. A peer must both call and respond with them,
        so that a process which has only called, such as a clone, moves nobody."""
        if self._own is not None and name == self._own.name:
            return self._own
        caller, dialed = self._inbound.get(name), self._outbound.get(name)
        if caller is None or dialed is None or caller.instance != instance or caller.me != dialed.me:
            return None
        return caller.me
