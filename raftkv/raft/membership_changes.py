"""How a leader changes the membership: one change at a time, each an entry of the log (thesis §4).

`membership.py` says what a change makes of a membership. This file says when a change may begin. It also
makes the changes that nobody has to ask for: a learner gets its disk and its vote, a member its new
addresses.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

from raftkv.errors import ChangeInFlight, NoLeader, NotCaughtUp, RaftkvError
from raftkv.model import Membership, StoreIdentity
from raftkv.raft.core import Core
from raftkv.raft.membership import (
    Bind,
    Change,
    Move,
    Promote,
    Raise,
    Remember,
    changed,
    check_quorum,
    encode_membership,
)
from raftkv.raft.proposals import Done, Proposals

log = logging.getLogger("raftkv.raft")

# A learner may lack this many committed entries and be promoted all the same: a few batches, which are on
# their way to it at any moment under load.
CAUGHT_UP_ENTRIES = 100


class MembershipChanges:
    """`check_leads` raises why this node takes no writes."""

    def __init__(
        self, core: Core, proposals: Proposals, check_leads: Callable[[], None], clock: Callable[[], float]
    ) -> None:
        self._core = core
        self._proposals = proposals
        self._check_leads = check_leads
        self._clock = clock
        self._catch_up_to: dict[str, tuple[int, float]] = {}  # learner -> (index, since when it is aimed at)

    def plan(self, change: Change) -> Membership:
        """What the change would make of the membership. Raises as `begin` does."""
        self._check_leads()
        core = self._core
        if not core.leading or core.membership_index > core.commit_index:
            raise ChangeInFlight(
                "the last change of membership is not committed yet; one at a time, so try again shortly"
            )
        after = changed(core.membership, change, term=core.term, index=core.last_index + 1)
        check_quorum(core.membership, after, core.reachable)
        if isinstance(change, Promote):
            self._check_caught_up(change.name)
        return after

    def begin(self, change: Change, done: Done, timeout_s: float = math.inf) -> Membership:
        """Appends the change, which is in effect from then on; `done` learns once it is committed, or why
        not, as in `Engine.propose`. A leader does not remove itself: it hands over first.

        Raises NotLeader, NoLeader, Draining, ChangeInFlight, QuorumAtRisk, NotCaughtUp, NoSuchMember,
        MemberExists, BadRequest: then nothing was changed.
        """
        after = self.plan(change)
        name = self._core.name
        if name not in after.voters:
            raise NoLeader(f"{name} leads, and hands over before it is removed; try again at once")
        self._proposals.append_alone(encode_membership(after), done, timeout_s)
        log.info("membership_proposed node=%s change=%s index=%d", name, change, after.index)
        self._core.broadcast_due = True
        return after

    def _check_caught_up(self, name: str) -> None:
        core = self._core
        match_index = core.match_index[name]
        answers = name in core.reachable
        if not answers or core.commit_index - match_index > CAUGHT_UP_ENTRIES:
            raise NotCaughtUp(
                f"{name} has the log up to {match_index} of {core.commit_index}"
                f"{'' if answers else ', and does not answer'}: as a voter it would hold "
                "commits back. Try again when it has caught up, or add it with auto_promote"
            )

    # --- what nobody asks for -----------------------------------------------------------------------------

    def begin_due(
        self, change_due: Callable[[str], Bind | Move | None], level: int, store: StoreIdentity | None
    ) -> bool:
        """Begins one change that is due, if any: the cluster's protocol rises to the `level` that all members
        speak; it remembers the `store` that its backup goes to; a learner gets the disk that it showed, and a
        member its new addresses (both are `change_due`); a learner that is to be a voter is promoted once it
        has caught up."""
        core = self._core
        if not core.leading or core.membership_index > core.commit_index:
            return False
        membership = core.membership
        if level > membership.level and self._try(Raise(level)):
            return True
        if store not in (None, membership.store) and self._try(Remember(store)):
            return True
        for name in membership.names:
            change: Change | None = change_due(name)
            if change is None and name in membership.promoting and self._has_kept_up(name):
                change = Promote(name)
            if change is not None and self._try(change):
                return True
        return False

    def _try(self, change: Change) -> bool:
        """False if the change is impossible now. Nobody asked for it, so nobody gets an error."""
        try:
            self.begin(change, lambda _: None)
        except RaftkvError as error:
            log.debug("membership_deferred node=%s change=%s reason=%s", self._core.name, change, error)
            return False
        return True

    def _has_kept_up(self, name: str) -> bool:
        """It reached what was committed when it was last looked at, within an election timeout: so it would
        hold no commit back for longer than that (thesis §4.2.1)."""
        core = self._core
        now = self._clock()
        index, since = self._catch_up_to.get(name, (core.commit_index, now))
        if core.match_index[name] < index:
            self._catch_up_to[name] = (index, since)
            return False
        self._catch_up_to[name] = (core.commit_index, now)
        return index > 1 and now - since <= core.timing.election_timeout_s_min and name in core.reachable

    def forget_former_learners(self) -> None:
        learners = self._core.membership.learners
        self._catch_up_to = {name: aim for name, aim in self._catch_up_to.items() if name in learners}
