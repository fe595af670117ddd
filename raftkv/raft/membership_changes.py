"""The leader's side of membership changes: one at a time, each as a log entry (thesis §4).

A change may begin only when the previous one is committed, and only after the leader has committed an entry
of its own term (the 2015 correction to thesis §4.1). This module also starts the automatic changes, such as
binding and promoting a learner. `membership.py` computes the result of each change.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

from raftkv.errors import ChangeInFlight, NoLeader, NotCaughtUp, RaftkvError
from raftkv.model import Membership, StoreList
from raftkv.raft.core import Core
from raftkv.raft.departures import Departures
from raftkv.raft.membership import (
    Change,
    Promote,
    Raise,
    Redirect,
    Remember,
    changed,
    check_quorum,
    encode_membership,
)
from raftkv.raft.proposals import Done, Proposals

log = logging.getLogger("raftkv.raft")

# A member that lacks no more committed entries than this has caught up, however long that took.
CAUGHT_UP_ENTRIES = 100


def keeps_up(core: Core, peer: str) -> bool:
    """Returns whether the peer responds, and lags no more than distance and a slow disk explain."""
    return (
        peer in core.replication.reachable and core.replication.progress[peer].lag_s <= core.timing.lag_s_max
    )


def is_caught_up(core: Core, peer: str) -> bool:
    """Returns whether the peer could vote or lead without delaying commits."""
    return core.commit_index - core.match_index.get(peer, 0) <= CAUGHT_UP_ENTRIES or keeps_up(core, peer)


class MembershipChanges:
    """Checks and proposes changes. `check_leads` raises an error if this node does not accept writes."""

    def __init__(
        self,
        core: Core,
        proposals: Proposals,
        check_leads: Callable[[], None],
        awaiting_move: Callable[[], set[str]],
    ) -> None:
        self.departures = Departures(core, core.clock)
        self._awaiting_move = awaiting_move  # members that may be lost until they restart
        self._core = core
        self._proposals = proposals
        self._check_leads = check_leads

    def plan(self, change: Change) -> Membership:
        """Returns the membership after `change`, without proposing it. Raises the same errors as `begin`,
        except that it accepts the leader's own removal."""
        self._check_leads()
        core = self._core
        if self._must_wait():
            raise ChangeInFlight(
                "the last change of membership is not committed yet; one at a time, so try again shortly"
            )
        after = changed(core.membership, change, term=core.term, index=core.last_index + 1)
        self._check_quorum(change, after)
        if isinstance(change, Promote):
            self._check_caught_up(change.name)
        return after

    def begin(self, change: Change, done: Done, timeout_s: float = math.inf) -> Membership:
        """Appends the change, which takes effect at once. `done` is called as in `Engine.propose`.

        A leader does not remove itself; it must hand over first.

        Raises NotLeader, NoLeader, Draining, ChangeInFlight, QuorumAtRisk, NotCaughtUp, NoSuchMember,
        MemberExists or BadRequest, in which case nothing has changed.
        """
        after = self.plan(change)
        name = self._core.name
        if name not in after.voters:
            raise NoLeader(
                f"{name} is the leader, and transfers leadership before it is removed; try again at once"
            )
        self.departures.before_change(after)
        self._proposals.append_alone(encode_membership(after), done, timeout_s)
        log.info("membership_proposed node=%s change=%s index=%d", name, change, after.index)
        return after

    def _must_wait(self) -> bool:
        """Whether the leader's no-op or the previous change is still pending; see the module docstring."""
        core = self._core
        return not core.leading or core.members.index > core.commit_index

    def _check_quorum(self, change: Change, after: Membership) -> None:
        core = self._core
        # A new leader takes every member for responsive at first, even one that it has no connection to.
        reachable = core.replication.reachable & {core.name, *core.connected}
        if isinstance(change, Redirect):
            # A redirected member is lost until it restarts. A sole voter needs no connection to itself.
            cut_off = change.name if len(after.voters) > 1 else None
            check_quorum(core.membership, after, reachable - self._awaiting_move(), cut_off)
        else:
            check_quorum(core.membership, after, reachable)

    def _check_caught_up(self, name: str) -> None:
        core = self._core
        match_index = core.match_index[name]
        responds = name in core.replication.reachable
        if not responds or not is_caught_up(core, name):
            raise NotCaughtUp(
                f"{name} has the log up to {match_index} of {core.commit_index}"
                f"{'' if responds else ' and does not respond'}: as a voter it would delay "
                "commits. Try again when it has caught up, or add it with auto_promote"
            )

    def begin_due(
        self, change_due: Callable[[str], Change | None], level: int, store: StoreList | None
    ) -> bool:
        """Begins the first automatic change that is due, and returns whether there was one.

        In order: raise the protocol to the `level` that all members support; record the backup `store`; bind
        a learner's disk or update a member's addresses, as `change_due` reports; promote a learner that has
        caught up.
        """
        core = self._core
        if self._must_wait():
            return False
        membership = core.membership
        if level > membership.level and self._try(Raise(level)):
            return True
        if store is not None and store != membership.stores and self._try(Remember(store)):
            return True
        for name in membership.names:
            change: Change | None = change_due(name)
            if change is None and name in membership.promoting and keeps_up(core, name):
                change = Promote(name)
            if change is not None and self._try(change):
                return True
        return False

    def _try(self, change: Change) -> bool:
        """Returns False if the change is not possible now. It was not requested, so no error is reported."""
        try:
            self.begin(change, lambda _: None)
        except RaftkvError as error:
            log.debug("membership_deferred node=%s change=%s reason=%s", self._core.name, change, error)
            return False
        return True
