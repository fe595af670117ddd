"""Members tell each other how fit they are, and leadership goes to the fitter one. No I/O.

One member is *fitter* than another if its defects are less severe (`fitness.severity`). A leader hands over
to a voter that has been fitter for `HANDOVER_DELAY_S`. So a fault that all share causes no election, and a
series of handovers ends, because each one makes the leader fitter.

A fault that comes and goes, such as a flaky store, strikes the members at different moments. So a member also
reports its recent *symptoms*, the early signs of a defect. If the leader has that defect, a member with the
symptom counts as having it too.

Fitness never affects safety: it only chooses the successor in a transfer, and delays a campaign.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from raftkv.levels import WITH_FITNESS
from raftkv.raft.core.core import Core
from raftkv.raft.core.quorum import is_majority
from raftkv.raft.health.fitness import Condition, Defect, assess, severity, symptoms
from raftkv.raft.journal_syncs import SyncTimer
from raftkv.raft.messages import AT_ONCE, FitnessReport
from raftkv.raft.ports import Hooks

log = logging.getLogger("raftkv.raft")

ASSESS_S: Final = 0.2
# Members notice a shared fault at different times, because they poll their disks and the store.
HANDOVER_DELAY_S: Final = 3.0
# A report is repeated once per election timeout, but at most once per assessment. It expires after this many.
REPORT_INTERVALS: Final = 3
# Some jobs run only on the leader, and seem to recover on a follower. If such a job fails everywhere,
# leadership would circle forever, unless the failure is held against a member for a while.
JOB_MEMORY_S: Final = 600.0
SYMPTOM_MEMORY_S: Final = 30.0  # This spans 15 probes, and a flaky store is unlikely to pass them all.
ROOM_CHANGE_DIVISOR: Final = 8  # A member reports at once when its room has changed by this share.
_OVERDUE: Final = -math.inf  # as the time of the next assessment or report


@dataclass(frozen=True, slots=True)
class _Report:
    reasons: frozenset[str]
    received_at: float
    message: FitnessReport


class FitnessMonitor:
    """Assesses this member, exchanges reports with the others, and compares them.

    The node reports its condition through `hooks`, and the monitor adds how slow the journal's syncs are.
    """

    def __init__(self, core: Core, syncs: SyncTimer, hooks: Hooks) -> None:
        self.defects: tuple[Defect, ...] = ()  # of this node, as last assessed
        self._core = core
        self._syncs = syncs
        self._hooks = hooks
        self._clock = core.clock
        self._reasons: frozenset[str] = frozenset()  # those of `defects`
        self._condition = Condition()  # from which `defects` were assessed
        self._reported_room_bytes = 0  # in this node's latest report
        self._reports: dict[str, _Report] = {}  # the latest of each peer, even if it has expired
        self._symptom_at: dict[str, float] = {}  # when this node last had each, within SYMPTOM_MEMORY_S
        self._job_failed_at: dict[str, float] = {}  # when each peer last reported a failing job
        self._fitter_since: dict[str, float] = {}  # on a leader, the voters that are fitter than it
        self._assess_at = self._report_at = _OVERDUE

    def tick(self) -> None:
        """Assesses this node, reports the result if that is due, and compares it with the other voters."""
        now = self._clock()
        if now < self._assess_at:
            return
        self._assess_at = now + ASSESS_S
        self._assess()
        if now >= self._report_at:
            self._report()
        self._compare_with_voters(now)

    def _compare_with_voters(self, now: float) -> None:
        """A follower lets fitter voters campaign first. A leader notes since when each has been fitter."""
        core = self._core
        fitter = [peer for peer in core.members.peers if peer != core.leader and self._is_fitter(peer)]
        core.timer.others_are_fitter = bool(fitter)
        self._fitter_since = {peer: self._fitter_since.get(peer, now) for peer in fitter if core.is_leader}

    def _assess(self) -> None:
        """Updates this node's defects. Any news makes a report due."""
        condition = self._hooks.condition()
        if self._room_has_changed(condition):
            self._report_at = _OVERDUE
        stores = max((report.stores for report in self.current_reports().values()), default=0)
        self._condition = replace(condition, slow_syncs_s=self._syncs.slow_s, stores_of_others=stores)
        self._note_symptoms()
        self.defects = assess(self._condition)
        before, self._reasons = self._reasons, frozenset(defect.reason for defect in self.defects)
        if self._reasons != before:
            self._report_at = _OVERDUE
            self._log_defects(before)

    def _room_has_changed(self, condition: Condition) -> bool:
        """Whether the others should learn the room at once. Any change counts while it is low."""
        if condition.low_room_bytes != self._condition.low_room_bytes:
            return True
        change_bytes = abs((condition.room_bytes or 0) - self._reported_room_bytes)
        return change_bytes > abs(self._reported_room_bytes) // ROOM_CHANGE_DIVISOR

    def _log_defects(self, before: frozenset[str]) -> None:
        for defect in self.defects:
            if defect.reason not in (*before, "stopping"):
                event = 'node_unfit node=%s reason=%s detail="%s"'
                log.warning(event, self._core.name, defect.reason, defect.detail)
        if not self._reasons:
            log.info("node_fit node=%s", self._core.name)

    def _note_symptoms(self) -> None:
        now = self._clock()
        recent = {reason: at for reason, at in self._symptom_at.items() if now - at < SYMPTOM_MEMORY_S}
        recent.update(dict.fromkeys(symptoms(self._condition), now))
        if recent.keys() != self._symptom_at.keys():
            self._report_at = _OVERDUE
        self._symptom_at = recent

    @property
    def is_shared(self) -> bool:
        """Whether the members report their fitness, which older releases do not."""
        return self._core.committed_membership.level >= WITH_FITNESS

    def report_soon(self) -> None:
        """Call it for each new connection. A leader must know the room of its followers before it writes."""
        self._assess_at = self._report_at = _OVERDUE

    def _report(self) -> None:
        core, condition = self._core, self._condition
        if self.is_shared:
            self._report_at = self._clock() + core.timing.election_timeout_s_max
            self._reported_room_bytes = condition.room_bytes or 0
            report = FitnessReport(
                reasons=tuple(sorted(self._reasons)),
                low_room_bytes=condition.low_room_bytes,
                room_bytes=condition.room_bytes,
                applied_index=core.last_applied,
                stores=condition.stores,
                space_bytes=condition.space_bytes,
                symptoms=tuple(sorted(self._symptom_at)),
            )
            for peer in core.members.peers:
                core.send(peer, report, AT_ONCE)

    def on_report(self, peer: str, message: FitnessReport) -> None:
        now = self._clock()
        self._reports[peer] = _Report(frozenset(message.reasons), now, message)
        if "job_failing" in message.reasons:
            self._job_failed_at[peer] = now
        self._hooks.on_room()

    def reasons_of(self, name: str) -> frozenset[str] | None:
        """Returns why a member is unfit, or None if it has not reported recently."""
        if name == self._core.name:
            return self._reasons
        report = self._reports.get(name)
        valid_s = REPORT_INTERVALS * max(self._core.timing.election_timeout_s_max, ASSESS_S)
        return None if report is None or self._clock() - report.received_at > valid_s else report.reasons

    def current_reports(self) -> dict[str, FitnessReport]:
        """Returns the latest report of each peer, unless that has expired."""
        return {
            peer: report.message
            for peer, report in self._reports.items()
            if self.reasons_of(peer) is not None
        }

    def _is_fitter(self, peer: str) -> bool:
        """Whether `peer` is a voter with less severe defects than this node.

        A peer is also suspected of the defects that it might get as the leader. Those count against it
        only if this node has them too, because a handover would then cure nothing.
        """
        if not self._reasons:
            return False  # Nobody is fitter than a node without defects.
        reasons = self.reasons_of(peer)
        if reasons is None or peer not in self._core.members.voters:
            return False
        suspected = set(self._reports[peer].message.symptoms)
        if self._clock() - self._job_failed_at.get(peer, -math.inf) < JOB_MEMORY_S:
            suspected.add("job_failing")
        room, needed = self._reports[peer].message.room_bytes, self._condition.successor_room_bytes_min
        if room is not None and needed is not None and room < needed:
            suspected.add("no_room")
        return severity(reasons | (suspected & self._reasons)) < severity(self._reasons)

    def successors(self) -> list[str]:
        """Returns the voters that this leader should hand over to."""
        if not self._fitter_since:
            return []
        since = self._clock() - HANDOVER_DELAY_S
        fitter = [peer for peer, fitter_since in self._fitter_since.items() if fitter_since <= since]
        return fitter if fitter and self._has_prompt_majority() else []

    def _has_prompt_majority(self) -> bool:
        """Whether a majority has fast disks. Otherwise commits would be as slow under any leader. And if
        those disks hang, so would the election, whereas this leader still serves reads."""
        core = self._core
        prompt = (
            name for name in core.replication.reachable if "disk_slow" not in (self.reasons_of(name) or ())
        )
        return is_majority(prompt, core.members.voters)

    def postpone_handover(self) -> None:
        """Names no successor until one has been fitter for another `HANDOVER_DELAY_S`."""
        self._fitter_since.clear()
