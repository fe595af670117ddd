"""One record for each member: what it can do for the cluster now. Pure.

That a member responds says little. Its heartbeats continue while its disk hangs, while it lacks minutes of
the log, and while its memory runs out. So whatever depends on another member reads its record:

    question                                  answered by
    How many more voters may fail?            `quorum_of`
    May any one zone fail?                    `critical_zones`
    Is this change of membership safe?        `check_quorum` in `raft/membership.py`
    Who may take over, or become a voter?     `MemberRecord.is_dependable`
    May the data grow?                        `voter_with_least_memory`, and `disk_space/peer_headroom.py`
    Is the cluster healthy?                   `verdict.py`

`monitor.py` keeps the records, from the leader's measurements and each member's own reports. No rule
of Raft reads them, so a wrong record can't lose a write.

A member is *dependable* if it persists entries, has caught up, and is neither stopping nor contradicted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import combinations

from raftkv.raft.core.quorum import Quorum, majority


@dataclass(frozen=True, slots=True)
class Alarm:
    """A problem that requires operator attention."""

    name: str
    """Name of the alarm."""
    detail: str
    """Human-readable description of the cause."""


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """Health and capacity of a member. For an unresponsive member, only the last known placement is
    reported."""

    name: str
    """Name of the member."""
    is_voter: bool = True
    """Whether the member is a voter rather than a learner."""
    responds: bool = True
    """Whether the member is responding to the leader, or to this node if there is no leader."""
    stalled: str = ""
    """Reason that the member is not persisting log entries, or empty."""
    behind_s: float | None = None
    """How long the member has been missing committed entries, or None if it is up to date."""
    lacks_disk: bool = False
    """Whether the member has insufficient disk space for writes that add data."""
    data_bytes_max: int | None = None
    """Amount of data that fits in the member's memory. 0 if memory is low, and None if unknown."""
    idempotency_bytes_max: int | None = None
    """Memory limit for outcomes stored under idempotency keys, or None if `--memory-bytes-max` is not set."""
    unfit: tuple[str, ...] = ()
    """Conditions that make the member unsuitable as the leader. Empty if it is healthy."""
    not_ready: str = ""
    """Reason that the member cannot serve linearizable reads, or empty."""
    unreached: tuple[str, ...] | None = None
    """Peers that the member cannot reach, or None if unknown."""
    alarms: tuple[Alarm, ...] = ()
    """The list contains the active alarms of the member."""
    settings: dict[str, str] = field(default_factory=dict)
    """Values of the flags that must match on all members. An empty value means that the flag is not set."""
    zone: str = ""
    """Value of `--zone`, or empty if unset or unknown."""
    leader_priority: int | None = None
    """Value of `--leader-priority`, or None if unknown."""
    is_distant: bool = False
    """Whether the member has significantly higher latency to a quorum than another voter. Among otherwise
    equal voters, it is the last choice for leader."""
    round_trips_ms: dict[str, float] = field(default_factory=dict)
    """Round-trip time from the member to each connected peer."""
    lag: int | None = None
    """Replication lag in log entries, as last reported by the leader, or None if unknown."""
    backup_lag_s: float | None = None
    """Value of `log_archive.lag_s`, if the member is archiving the log."""
    mirror_lag_s: float | None = None
    """Value of `mirror.lag_s`, if the member is updating the mirror."""
    drilled_at: float | None = None
    """Unix time of the member's last successful restore drill, or None if there has been none since
    startup."""
    awaits_report: bool = False
    """Whether the member is connected but has not reported its health since this node started."""

    @property
    def has_reported(self) -> bool:
        """Whether its readiness, links and alarms are known."""
        return self.unreached is not None

    @property
    def is_storing(self) -> bool:
        """Whether it acknowledges entries, however late."""
        return self.responds and not self.stalled

    @property
    def is_dependable(self) -> bool:
        """Whether writes would continue without delay if each of them needed this member."""
        is_leaving = "stopping" in self.unfit or self.is_contradicted
        return self.is_storing and self.behind_s is None and not is_leaving

    @property
    def is_contradicted(self) -> bool:
        """Whether it is out of service for its state hash. It can't lead then, and may hold up an election,
        because it denies its vote to a shorter log."""
        return "state_diverged" in self.unfit and bool(self.not_ready)

    @property
    def limits_memory(self) -> bool:
        """Whether writes must fit into its memory; see `voter_with_least_memory`."""
        return self.is_voter and self.is_storing

    def is_full(self, data_bytes: int) -> bool:
        """Whether its memory is known to hold no more data than this."""
        return self.data_bytes_max is not None and data_bytes >= self.data_bytes_max

    @property
    def why_undependable(self) -> str:
        """A sentence that begins with the member's name, or "" if it is dependable."""
        if not self.responds:
            return f"{self.name} does not respond"
        if self.stalled:
            return f"{self.name} stores no entries: {self.stalled}"
        if self.behind_s is not None:
            return f"{self.name} has been behind its leader for {self.behind_s:.0f} s"
        if self.is_contradicted:
            return f"{self.name} has other data than the majority"
        return "" if self.is_dependable else f"{self.name} is stopping"


def shared_settings(*, store: str, requires_token: bool, has_client_ca: bool) -> dict[str, str]:
    """Returns a member's `settings`. `store` is the URL of its backup store, or empty."""
    return {
        "--snapshots": store,
        "--auth": "on" if requires_token else "",
        "--tls-client-ca": "on" if has_client_ca else "",
    }


def quorum_of(records: Sequence[MemberRecord]) -> Quorum:
    """Counts the voters. The tolerance is a promise: writes continue, whichever that many of them fail."""
    voters = [record for record in records if record.is_voter]
    needed = majority(len(voters))
    tolerance = sum(voter.is_storing for voter in voters) - needed
    if tolerance > 0:
        proven = [voter for voter in voters if accepts_data(voter) and not voter.awaits_report]
        tolerance = _failures_survived(proven, needed)
    return Quorum(
        voters=tuple(voter.name for voter in voters),
        learners=tuple(record.name for record in records if not record.is_voter),
        quorum=needed,
        reachable=sum(voter.responds for voter in voters),
        tolerance=tolerance,
    )


def critical_zones(records: Sequence[MemberRecord]) -> list[str]:
    """Returns the zones without which the other voters are no majority, even if all of them work."""
    zones = [record.zone for record in records if record.is_voter]
    return sorted({zone for zone in zones if zone and len(zones) - zones.count(zone) < majority(len(zones))})


def are_linked(one: MemberRecord, other: MemberRecord) -> bool:
    """Whether neither reports that it can't reach the other."""
    return other.name not in (one.unreached or ()) and one.name not in (other.unreached or ())


def accepts_data(record: MemberRecord) -> bool:
    """Whether the member can be one of the majority that commits a write that adds data."""
    return record.is_dependable and not record.lacks_disk


def _failures_survived(voters: Sequence[MemberRecord], needed: int) -> int:
    """Returns how many of these voters may fail, so that `needed` of the rest still reach each other.

    The leader may be among those that fail, and an election needs the links between the followers. With at
    most nine members, trying every combination is cheap.
    """
    names = [voter.name for voter in voters]
    spare = max(0, len(names) - needed)
    cut = {(voter.name, other) for voter in voters for other in voter.unreached or () if other in names}
    if not cut:
        return spare
    linked = [group for group in map(set, combinations(names, needed)) if not any(map(group.issuperset, cut))]
    for failures in range(spare, 0, -1):
        if all(any(group.isdisjoint(failed) for group in linked) for failed in combinations(names, failures)):
            return failures
    return 0


def voter_with_least_memory(records: Iterable[MemberRecord]) -> MemberRecord | None:
    """Returns the voter whose memory holds the least data, or None if none has said how much it holds.

    A full disk only makes a member wait, so a majority with free space is enough. But every member applies
    every write, and one that runs out of memory is killed and can't start again. So each voter counts, unless
    it stores nothing anyway. Learners don't, because the cluster loses no vote with them.
    """
    limited = (each for each in records if each.limits_memory and each.data_bytes_max is not None)
    return min(limited, key=lambda record: record.data_bytes_max or 0, default=None)
