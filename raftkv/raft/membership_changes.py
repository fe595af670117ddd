"""The leader's side of membership changes: one at a time, each as a log entry (thesis §4).

A change may begin only when the previous one is committed, and only after the leader has committed an entry
of its own term (the 2015 correction to thesis §4.1). This module also starts the automatic changes, such as
binding and promoting a learner. `membership.py` computes the result of each change.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final

from raftkv.errors import ChangeInFlight, NoLeader, NotCaughtUp, RaftkvError
from raftkv.levels import WITH_DEPARTURES
from raftkv.model import Membership, StoreList
from raftkv.raft.core.core import Core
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
from raftkv.raft.messages import AT_ONCE, Removed
from raftkv.raft.ports import Hooks
from raftkv.raft.requests.proposals import Done, Proposals

log = logging.getLogger("raftkv.raft")

# A member that lacks no more committed entries than this has caught up, however long that took.
CAUGHT_UP_ENTRIES = 100

DEPARTURE_S_MAX: Final = 70.0  # the longest `--drain-seconds`, and the shutdown after it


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
        self, core: Core, proposals: Proposals, hooks: Hooks, check_leads: Callable[[], None]
    ) -> None:
        self.departures = Departures(core)
        self._core = core
        self._proposals = proposals
        self._hooks = hooks
        self._check_leads = check_leads
        self._logged = (0, False)  # The index of the membership last logged, and whether it was committed.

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
            check_quorum(core.membership, after, reachable - self._hooks.awaiting_move(), cut_off)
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

    def log_membership(self) -> None:
        """On any member, logs a membership when it takes effect, and again when it is committed."""
        core = self._core
        membership = core.membership
        index = core.members.index
        committed = index <= core.commit_index
        if (index, committed) == self._logged:  # an older membership was just applied
            return
        self._logged = (index, committed)
        log.info(
            "membership_changed node=%s index=%d committed=%s voters=%s learners=%s",
            core.name,
            index,
            committed,
            ",".join(membership.voters),
            ",".join(membership.learners) or "none",
        )


class Departures:
    """Lets a removed member finish its clients' requests, until it falls silent or for `DEPARTURE_S_MAX`.

    Its writes and reads need the leader. So the leader goes on replicating to it, as to a learner that no
    membership names, and tells it once its removal is committed. It then stops as it does on SIGTERM.

    Its responses count for nothing, since it is no voter. If leadership changes meanwhile, the new leader
    knows nothing of it, and it stops at once like a member that was down during its removal
    (`peers/known_members.py`).
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._clock = core.clock
        self._deadlines: dict[str, float] = {}

    def before_change(self, after: Membership) -> None:
        """Call it on the leader, right before it appends that membership."""
        core = self._core
        for name in core.members.departing.keys() & set(after.names):  # It may return with another disk.
            core.members.release(name)
        if core.committed_membership.level < WITH_DEPARTURES:
            return
        for name in set(core.membership.names).difference(after.names):
            if self._responds(name):
                core.members.retain(name)
                self._deadlines[name] = self._clock() + DEPARTURE_S_MAX

    def membership_changed(self) -> None:
        core, committed = self._core, self._core.committed_membership
        for name in core.members.departing:
            if core.is_leader and committed.member(name) is None:
                core.send(name, Removed(committed), AT_ONCE)

    def tick(self) -> None:
        for name in list(self._core.members.departing):
            if not self._responds(name) or self._clock() > self._deadlines[name]:
                del self._deadlines[name]
                self._core.members.release(name)

    def _responds(self, name: str) -> bool:
        core = self._core
        return core.is_leader and name in core.connected and name in core.replication.reachable
