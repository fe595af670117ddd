"""Notices that a member runs at other addresses than the membership records. No I/O.

Each process *announces* the addresses that it was started with, in its handshakes. They can differ from the
recorded ones for two reasons:

- The member was restarted elsewhere. The leader should then record its new addresses.
- An operator has *redirected* it: has recorded the address at which it will run next. The leader must not
  undo that.

To tell the two apart, a member is *settled* once its running process has matched a committed membership. Any
later difference is the operator's doing, so a settled member is not moved until it restarts.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftkv.model import Member, Membership
from raftkv.peers.admission import Hello
from raftkv.raft.membership import Move


class Moves:
    """Remembers which members are settled, and finds the changes that record a move.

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
        return Move(actual, self._making_way(actual, membership))

    def awaited(self, membership: Membership) -> set[str]:
        """Returns the members that still run at the address from which they were redirected."""
        names = set()
        for name in self._settled:
            recorded, actual = membership.member(name), self._announced(name)
            if recorded is not None and actual is not None and actual.peer != recorded.peer:
                names.add(name)
        return names

    def _making_way(self, moved: Member, membership: Membership) -> tuple[Member, ...]:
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
        """Returns the addresses with which the member last called, or this node's own."""
        if self._own is not None and name == self._own.name:
            return self._own
        caller = self._inbound.get(name)
        return None if caller is None else caller.me

    def _confirmed(self, name: str, membership: Membership) -> Member | None:
        """Like `_announced`, but a peer must have the member's disk, and must also respond with the same
        addresses when it is dialed. So a process that has only called, such as a clone, moves nobody."""
        if self._own is not None and name == self._own.name:
            return self._own
        caller, dialed = self._inbound.get(name), self._outbound.get(name)
        if caller is None or dialed is None or caller.instance != membership.instance(name):
            return None
        return caller.me if caller.me == dialed.me else None
