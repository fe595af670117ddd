"""The one rule that says whether a node is healthy enough to lead, and if not, why. Pure.

Raft replaces a leader that is dead. It keeps one that is alive but useless, for example because its disk is
full, and then one machine's problem stops the whole cluster. So each node judges its own `Condition` with
`assess`. Leadership (`monitor.py`), readiness, the alarms and the status all use the result.

An unhealthy node usually still serves clients, because a follower needs neither its disk nor the backup store
to respond to a write. It is not ready only if clients could not use it. Otherwise a fault that all nodes
share would take all of them out of the load balancer.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal, get_args

import msgspec

from raftkv.backup.status import as_setting
from raftkv.raft.messages import ExhaustedBy

# In order of how much each harms a leader, the worst first.
Reason = Literal[
    "stopping",
    "state_diverged",
    "disk_slow",
    "no_room",
    "certificate_expired",
    "store_unreachable",
    "mirror_unreachable",
    "job_failing",
    "store_mismatch",
]
REASONS: Final = get_args(Reason)

SLOW_SYNCS_S_MAX: Final = 2.0  # A write waits for two syncs, and by default it times out after 5 s.
STORE_SILENCE_S_MAX: Final = 4.0  # One failed probe is tolerated.
STORE_LATE_S: Final = 2.5  # Probes are 2 s apart, so after this silence one has failed or was slow.


class Condition(msgspec.Struct, frozen=True, kw_only=True):
    """What a node observes about itself. The defaults describe a healthy node."""

    stopping: bool = False
    slow_syncs_s: float = 0.0  # the time spent in slow syncs since the disk was last fast
    shortages: Sequence[str] = ()  # why it would reject writes that add data
    # The free space on its disk, if that is below the minimum, even briefly.
    low_headroom_bytes: int | None = None
    # The free disk space that another voter must have for a leadership transfer to help
    # (`raft/disk_space/stages.py`). None unless disk space is this node's only shortage.
    successor_headroom_bytes_min: int | None = None
    headroom_bytes: int | None = None  # the free space on its disk, low or not; None if it is not measured
    space_bytes: int | None = None  # while its journal waits for space, what a snapshot could still use
    expired_api_certificates: Sequence[str] = ()  # the paths of the certificate files
    expired_peer_certificates: Sequence[str] = ()
    store_silent_s: float = 0.0  # since the backup store last responded as it should
    store_error: str = ""
    mirror_silent_s: float = 0.0
    mirror_error: str = ""
    stores: int = 0  # 1 with a backup store, and 2 with a mirror too
    stores_of_others: int = 0  # the highest `stores` that another member reports
    agreed_store: str = ""  # the backup store of most voters, if this node is configured with another
    failing_jobs: Sequence[tuple[str, str]] = ()  # (background job, error)
    divergence: str = ""  # how its state differed from another member's
    is_contradicted: bool = False  # whether a majority has another state (`agreement.py`)
    # The remaining fields don't affect this node's health, and are only passed on to the other members; see
    # `records.MemberRecord`.
    data_bytes_max: int | None = None
    idempotency_bytes_max: int | None = None
    history_bytes_max: int | None = None  # what its memory leaves for the history
    exhausted_by: ExhaustedBy = ""
    not_ready: str = ""
    alarms: tuple[tuple[str, str], ...] = ()  # (name, detail)
    settings: dict[str, str] = {}
    backup_lag_s: float | None = None
    mirror_lag_s: float | None = None
    drilled_at: float | None = None


@dataclass(frozen=True, slots=True)
class Defect:
    """A condition that makes a node unsuitable as the leader."""

    reason: Reason
    """`stopping`, `state_diverged`, `disk_slow`, `no_room`, `certificate_expired`, `store_unreachable`,
    `mirror_unreachable`, `job_failing` or `store_mismatch`."""
    detail: str
    """Human-readable description of the cause."""
    serves: bool = True
    """Whether the node can still serve clients, and therefore remains ready."""


def assess(condition: Condition) -> tuple[Defect, ...]:
    """Returns the node's defects, each reason at most once. A node without any is healthy."""
    return tuple(_defects(condition))


def symptoms(condition: Condition) -> Iterator[Reason]:
    """Yields early warnings: the intermittent defects whose threshold the node has at least half reached."""
    if condition.slow_syncs_s > SLOW_SYNCS_S_MAX / 2:
        yield "disk_slow"
    if condition.store_silent_s > STORE_LATE_S:
        yield "store_unreachable"
    if condition.mirror_silent_s > STORE_LATE_S:
        yield "mirror_unreachable"


def severity(reasons: Collection[str]) -> int:
    """Orders members, the healthiest first. One defect outweighs all milder ones together."""
    if not reasons:
        return 0
    return sum(1 << rank for rank, reason in enumerate(reversed(REASONS)) if reason in reasons)


def _defects(condition: Condition) -> Iterator[Defect]:
    if condition.stopping:
        yield Defect("stopping", "the node is stopping", serves=False)
    if condition.slow_syncs_s > SLOW_SYNCS_S_MAX:
        cause = "slow syncs: stop other writers on its disk, or give it a faster one"
        if condition.low_headroom_bytes is not None:  # Waiting for disk space also counts as a slow sync.
            cause = "space, or for slow syncs: free some space first"
        yield Defect("disk_slow", f"the journal has waited {condition.slow_syncs_s:.0f} s for {cause}")
    if condition.shortages:
        yield Defect("no_room", "; ".join(condition.shortages))
    expired = dict.fromkeys((*condition.expired_api_certificates, *condition.expired_peer_certificates))
    if expired:
        yield Defect(
            "certificate_expired",
            f"{', '.join(expired)} has expired, so new connections fail: replace the file",
            serves=not condition.expired_api_certificates,  # The open connections to members continue.
        )
    yield from _store_defects(condition)
    if condition.failing_jobs:
        failures = "; ".join(f"{job} keeps failing with {error}" for job, error in condition.failing_jobs)
        yield Defect("job_failing", f"{failures}. Fix the cause, or restart the node")
    if condition.divergence:
        yield Defect("state_diverged", condition.divergence, serves=not condition.is_contradicted)


def _store_defects(condition: Condition) -> Iterator[Defect]:
    """Only the leader makes backups and updates the mirror, so it must not be the node with old settings."""
    if condition.store_silent_s > STORE_SILENCE_S_MAX:
        cause = condition.store_error or "it does not respond"
        yield Defect("store_unreachable", f"this node can't use the backup store: {cause}")
    elif condition.stores == 0 and condition.stores_of_others > 0:
        yield Defect("store_unreachable", "other members have a backup store: restart with their --snapshots")
    if condition.mirror_silent_s > STORE_SILENCE_S_MAX:
        cause = condition.mirror_error or "it does not respond"
        yield Defect("mirror_unreachable", f"this node can't use the mirror: {cause}")
    elif 0 < condition.stores < condition.stores_of_others:
        yield Defect("mirror_unreachable", "other members have a mirror: restart with their --mirror")
    if condition.agreed_store:
        yield Defect(
            "store_mismatch",
            "most voters use a different backup store: restart with --snapshots "
            + as_setting(condition.agreed_store),
        )
