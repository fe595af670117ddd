"""What a node reports about its backup. PURE."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class LogArchiveStatus:
    """The state of the log archive, which is the leader's work. The store has the log up to `index`. `lag_s`:
    the loss of all disks would cost this many seconds. `gaps`: how often entries were compacted before the
    store had them. `open_gap`: no newer snapshot is in the store yet."""

    state: Literal["standby", "current", "lagging", "failing"]
    index: int
    lag_entries: int
    lag_s: float
    ranges: int = 0
    bytes: int = 0
    gaps: int = 0
    open_gap: bool = False
    failures: int = 0
    failures_in_row: int = 0
    error: str = ""


@dataclass(frozen=True, slots=True)
class ArchiveStatus:
    """The state of publishing snapshots, which is the leader's work; the others are `standby`. `error`: why
    the last attempt failed, or "". `restorable_since`: every moment since this Unix time can be restored."""

    store: str
    state: Literal["standby", "idle", "publishing", "failing"]
    id: str | None
    index: int
    age_s: float | None
    restorable_since: float | None
    uploads: int
    bytes: int
    seconds_last: float | None
    failures: int
    failures_in_row: int
    error: str


@dataclass(frozen=True, slots=True)
class DrillStatus:
    """The restores for practice that this node did. `succeeded_at`: when the last good one ended, as Unix
    time; 0: none since the start. `error`: why the last one failed, or ""."""

    interval_s: float
    succeeded_at: float = 0.0
    seconds_last: float | None = None
    successes: int = 0
    failures: int = 0
    error: str = ""


@dataclass(frozen=True, slots=True)
class ScrubStatus:
    """The scrub of the values in the store, which the leader runs. `bytes` and `repaired` count since this
    node started. `lost` objects are damaged beyond repair, and `damage` describes one of them. `error` says
    why the scrub can't run, or is ""."""

    bytes: int
    repaired: int
    lost: int
    damage: str
    error: str


@dataclass(frozen=True, slots=True)
class MirrorStatus:
    """The mirror has what the store had `lag_s` ago. That is None on a follower, and until the leader's first
    round has ended. `error` says why the last round failed, or is ""."""

    store: str
    lag_s: float | None
    error: str
