"""The members that this node knows of, from its own log and from its peers. No I/O.

A node that was away for a long time may meet a leader that its own log does not name yet. It must admit that
leader, or it would never catch up. So in the handshake, members exchange the latest membership that their
logs have committed, ordered by (term, index). A newer, uncommitted membership in the node's own log counts
too, because a member that was just added may appear nowhere else.

A peer may be wrong, so what it reports can only admit other peers. This node considers itself removed only if
a majority of the other voters in its own committed membership rejects it, which is as many as a removal
needs.

The node's own log cannot decide this, because the entry that removes it may be followed by one that adds it
again. The node then continues with its disk, like any member that was away. It could not safely discard that
disk, because a member that was removed together with it may still rely on the votes and entries there.

Votes and acknowledgements are always counted by the membership in the log (`raft/core/core.py`).

The handshakes also show each member's name, disk and addresses. Where the membership lacks those, `reconcile`
gives the leader a change to propose.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import UNRECORDED_DISK, AdmissionState, Hello, accepts_disk
from raftkv.node.peers.handshake import Rejected
from raftkv.raft import protocol
from raftkv.raft.core.quorum import majority
from raftkv.raft.membership import Bind, Change, Introduce, Move

# These rejections are permanent: this disk is not the one that the cluster knows under this name.
IDENTITY_REJECTIONS = frozenset({"empty_disk", "other_instance", "other_cluster", "unknown_name"})
UNKNOWN_PROTOCOL = 0  # It is below every level, so it never raises the cluster's.


class Exclusion(NamedTuple):
    """Why a majority rejects this node."""

    code: str  # one of IDENTITY_REJECTIONS
    membership: Membership  # as one of those members knows it


class KnownMembers:
    """The node reports memberships and connections to it, and asks it whom to admit and to dial.

    `initial` holds the configured members, and `name` is this node's. `joined` is the membership that added
    this node, if any. With `joining`, the node waits to be added to a cluster instead of bootstrapping one.
    """

    def __init__(
        self, initial: tuple[Member, ...], joined: Membership | None, *, joining: bool, name: str = ""
    ) -> None:
        self._initial = initial
        self._joining = joining

        # From this node's own log. Each is None until there is such a membership.
        self.committed = joined  # the newest that is known to be committed; its version never falls
        self.effective: Membership | None = None  # the newest, committed or not

        # From handshakes, by the peer's name.
        self._inbound: dict[str, Hello] = {}  # the latest of each peer that dialed us, even if it is gone
        self._outbound: dict[str, Hello] = {}  # One for each connection that is up.
        # Why each dialed peer rejects this node, until it admits it.
        self.rejections: dict[str, Rejected] = {}

        # A removed member is *departing* while it finishes its requests, and stays connected for that.
        self._departing: dict[str, Member] = {}  # by disk
        self._departed_processes: dict[str, str] = {}  # by name, the process that was last told to stop

        own = next((member for member in initial if member.name == name), None)
        self._moves = Moves(own, self._inbound, self._outbound)

    def learn(self, membership: Membership | None) -> None:
        """Records a membership that this node's own log has committed."""
        known = self.committed
        if membership is not None and (known is None or membership.version > known.version):
            self.committed = membership
            if known is not None:
                self._moves.note_commit(known, membership)

    def take_effect(self, membership: Membership, *, departing: Mapping[str, str]) -> None:
        """Records the newest membership in this node's own log. `departing` maps names to disks."""
        # Their addresses are looked up first, because the new membership lacks them.
        known = {member.name: member for member in self.dialed}
        self._departing = {disk: known[name] for name, disk in departing.items() if name in known}
        for name in departing.keys() & self._outbound.keys():
            self._departed_processes[name] = self._outbound[name].process
        self.effective = membership

    def joined(self, membership: Membership | None) -> None:
        """Records the membership by which this node has just become a member."""
        self.rejections.clear()  # they date from before this node was a member
        self.learn(membership)

    def inbound_connected(self, hello: Hello) -> bool:
        """Records an admitted inbound connection, and returns whether `dialed` may have changed.

        A newer membership that names this peer may have been reported earlier, by another peer.
        """
        before = self._inbound.get(hello.name)
        self._inbound[hello.name] = hello
        may_have_restarted = before is None or hello.process != before.process
        if may_have_restarted:
            self._moves.note_restart(hello.name)
        return bool(self._reported)

    def outbound_connected(self, hello: Hello) -> bool:
        """Records an outbound connection, and returns whether the peer knows a newer membership."""
        self._outbound[hello.name] = hello
        self.rejections.pop(hello.name, None)
        return self._is_newer(hello.membership)

    def rejected(self, name: str, rejected: Rejected) -> None:
        """Records that the member which this node dialed as `name` rejects it."""
        self.rejections[name] = rejected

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
        """The members to connect to: those in our own log, those that are departing, and admitted peers that
        a newer membership names.

        Any admitted peer needs responses, because it may be the leader by now.
        """
        members = {member.name: member for member in (*self._departing.values(), *self.members)}
        for name, membership in self._reported.items():
            for other in membership.members:
                if other.name == name:  # A report overrides only the reporter's own address.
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

    def rejected_by_majority(self, identity: Identity) -> Exclusion | None:
        """Returns the reason if a majority of the other voters rejects this node's disk.

        Peers without data do not count, because they know no members. Nor do peers that have yet to learn of
        a membership that added this node again.
        """
        own = identity.name
        others = [] if self.committed is None else [name for name in self.committed.voters if name != own]
        readmissions = [
            each for each in self._reported.values() if accepts_disk(each, own, identity.instance)
        ]
        by_code: dict[str, list[Membership]] = {}  # the memberships of the voters that give each reason
        for rejected in (self.rejections[name] for name in others if name in self.rejections):
            code, theirs = rejected.rejection.code, rejected.peer.membership
            if code not in IDENTITY_REJECTIONS or theirs is None:
                continue
            is_outdated = any(theirs.version <= readmission.version for readmission in readmissions)
            if not is_outdated:
                by_code.setdefault(code, []).append(theirs)
        for code, memberships in by_code.items():
            if len(memberships) >= majority(len(others)):
                return Exclusion(code, memberships[0])
        return None

    def common_protocol(self, own: str) -> int:
        """Returns the highest protocol that all members support. Unless all are connected, it returns
        UNKNOWN_PROTOCOL. `own` is this node's name."""
        membership = self.effective
        if membership is None:
            return UNKNOWN_PROTOCOL
        peers = [name for name in membership.names if name != own]
        if not all(name in self._outbound for name in peers):
            return UNKNOWN_PROTOCOL
        return min((protocol.PROTOCOL, *(self._outbound[name].protocol for name in peers)))

    def awaiting_move(self) -> set[str]:
        """Returns the members for which an operator has recorded a new address, but that still run at the old
        one."""
        membership = self.effective or self.committed
        return set() if membership is None else self._moves.awaited(membership)

    def reconcile(self, name: str) -> Change | None:
        """Compares a member's process with the membership, and returns the change that would record what
        differs. A process that matches is remembered, and is not moved again (see `Moves`)."""
        membership = self.effective or self.committed
        member = membership.member(name) if membership is not None else None
        if membership is None or member is None:
            return None
        if member.is_placeholder:
            return self._introduction_due(member)
        if membership.instance(name) == UNRECORDED_DISK:
            return self._binding_due(name)
        if self.committed is not None:
            self._moves.settle_if_recorded(name, latest=membership, committed=self.committed)
        return self._moves.due(name, membership)

    def _introduction_due(self, placeholder: Member) -> Introduce | None:
        """The node at a placeholder's address rejects a connection meant for the placeholder's name, but its
        rejection carries its real name and client URL."""
        rejected = self.rejections.get(placeholder.name)
        found = rejected.peer.me if rejected is not None and rejected.peer.joining else None
        if found is None:
            return None
        return Introduce(placeholder.name, Member(found.name, placeholder.peer, found.client_url))

    def _binding_due(self, name: str) -> Bind | None:
        """Only a live connection counts, because an earlier Hello may name a disk that is gone."""
        hello = self._outbound.get(name)
        if hello is None or hello.process == self._departed_processes.get(name):
            return None  # Not connected, or still the process that was removed and is about to stop.
        return Bind(name, hello.instance)


class Moves:
    """Notices that a member runs at other addresses than the membership records.

    Each process *announces* the addresses that it was started with, in its handshakes. They can differ from
    the recorded ones for two reasons:

    - The member was restarted elsewhere. The leader should then record its new addresses.
    - An operator has *redirected* it: has recorded the address at which it will run next. The leader must not
      undo that.

    To tell the two apart, a member is *settled* once its running process has matched a committed membership.
    Any later difference is the operator's doing, so a settled member is not moved until it restarts.

    `own` has the addresses that this node was started with, or is None if it is not among the configured
    members. `inbound` and `outbound` are live views of the latest handshake with each peer, in either
    direction.
    """

    def __init__(
        self, own: Member | None, inbound: Mapping[str, Hello], outbound: Mapping[str, Hello]
    ) -> None:
        self._own = own
        self._inbound = inbound
        self._outbound = outbound
        self._settled: set[str] = set()

    def note_restart(self, name: str) -> None:
        self._settled.discard(name)

    def note_commit(self, before: Membership, after: Membership) -> None:
        """Settles the members that were redirected while they ran. Followers do this too, so that no later
        leader undoes the change."""
        for old in before.members:
            new = after.member(old.name)
            is_redirected = new is not None and new.peer != old.peer
            if is_redirected and self._announced(old.name) == old:
                self._settled.add(old.name)

    def settle_if_recorded(self, name: str, *, latest: Membership, committed: Membership) -> None:
        """Settles the member if it runs at its `committed` addresses, on the disk that `latest` names."""
        actual = self._confirmed(name, latest)
        if actual is not None and actual == committed.member(name):
            self._settled.add(name)

    def due(self, name: str, membership: Membership) -> Move | None:
        """Returns the change that records the member's addresses, if it was restarted elsewhere."""
        actual = self._confirmed(name, membership)
        if actual is None or actual == membership.member(name) or name in self._settled:
            return None
        return Move(actual, self._displaced_by(actual, membership))

    def awaited(self, membership: Membership) -> set[str]:
        """Returns the members that still run at the address from which they were redirected."""
        names = set()
        for name in self._settled:
            recorded, actual = membership.member(name), self._announced(name)
            if recorded is not None and actual is not None and actual.peer != recorded.peer:
                names.add(name)
        return names

    def _displaced_by(self, moved: Member, membership: Membership) -> tuple[Member, ...]:
        """Returns the members that must move too, because their addresses are taken, as in an exchange."""
        arrivals = [moved]
        for arrival in arrivals:  # It grows, by each member at most once.
            for other in membership.members:
                is_displaced = other.peer == arrival.peer or other.client_url == arrival.client_url
                if is_displaced and all(other.name != each.name for each in arrivals):
                    actual = self._confirmed(other.name, membership)
                    if actual is not None:
                        arrivals.append(actual)
        return tuple(arrivals[1:])

    def _announced(self, name: str) -> Member | None:
        """Returns the addresses that the member announced when it last dialed this node, or this node's
        own."""
        if self._own is not None and name == self._own.name:
            return self._own
        caller = self._inbound.get(name)
        return None if caller is None else caller.me

    def _confirmed(self, name: str, membership: Membership) -> Member | None:
        """Like `_announced`, but a peer must have the member's disk, and must also respond with the same
        addresses when it is dialed. So a process that has only dialed this node, such as a clone, can't
        change a member's address."""
        if self._own is not None and name == self._own.name:
            return self._own
        caller, dialed = self._inbound.get(name), self._outbound.get(name)
        if caller is None or dialed is None or caller.instance != membership.instance(name):
            return None
        return caller.me if caller.me == dialed.me else None
