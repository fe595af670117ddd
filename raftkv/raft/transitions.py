"""Logs each change of a member's role, quorum and membership once, and counts its campaigns."""

from __future__ import annotations

import logging

from raftkv.raft.core import Core

log = logging.getLogger("raftkv.raft")


class Transitions:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._quorum_lost = False  # Its loss was logged, and no leader has been known since.
        self._membership_logged = (0, False)  # The index, and whether it was committed.
        self._term = 0  # The term when the core last reported its role.
        self.campaigns = 0  # The elections that this node has started since startup.

    def count_campaign(self) -> None:
        """Call it whenever the core reports its role. A pre-vote keeps the term, so it does not count."""
        if self._core.role != "follower" and self._core.term != self._term:
            self.campaigns += 1
        self._term = self._core.term

    def log_role(self) -> None:
        core = self._core
        log.info(
            "role_changed node=%s term=%d role=%s leader=%s", core.name, core.term, core.role, core.leader
        )

    def log_quorum(self) -> None:
        """Logs once when the quorum is lost, and once when there is a leader again."""
        core = self._core
        if self._quorum_lost and core.leader is not None:
            self._quorum_lost = False
            log.info("quorum_regained node=%s leader=%s", core.name, core.leader)
        elif not self._quorum_lost and core.liveness.missing_quorum():
            self._quorum_lost = True
            log.error("quorum_lost node=%s silent=%s", core.name, ",".join(sorted(core.liveness.silent_s())))

    def log_membership(self) -> None:
        core = self._core
        membership = core.membership
        index = core.members.index
        committed = index <= core.commit_index
        if (index, committed) == self._membership_logged:  # an older membership was just applied
            return
        self._membership_logged = (index, committed)
        log.info(
            "membership_changed node=%s index=%d committed=%s voters=%s learners=%s",
            core.name,
            index,
            committed,
            ",".join(membership.voters),
            ",".join(membership.learners) or "none",
        )
