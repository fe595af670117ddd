"""What a node reports about its backup. The fields' docstrings are published as the reference."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class LogArchiveStatus:
    """The log in the backup store, which the leader sends."""

    state: Literal["standby", "current", "lagging", "failing"]
    """`standby` on followers; `current`, `lagging` or `failing` on the leader."""
    index: int
    """The store has the committed log up to this entry."""
    lag_entries: int
    """The entries that the store lacks."""
    lag_s: float
    """The seconds of writes that the loss of all disks would lose."""
    ranges: int = 0
    """The ranges that this node has sent since it started."""
    bytes: int = 0
    """The size of those ranges."""
    gaps: int = 0
    """Store outages that left revisions unrestorable."""
    open_gap: bool = False
    """No snapshot follows the last gap yet, so a restore would end before it."""
    failures: int = 0
    """Failed attempts."""
    failures_in_row: int = 0
    """Failed attempts since the last success."""
    error: str = ""
    """Why the last attempt failed, or empty."""


@dataclass(frozen=True, slots=True)
class ArchiveStatus:
    """The snapshots in the backup store, which the leader publishes."""

    store: str
    """The store's URL without its options."""
    state: Literal["standby", "idle", "publishing", "failing"]
    """`standby` on followers; `idle`, `publishing` or `failing` on the leader."""
    id: str | None
    """The ID of the newest published snapshot."""
    index: int
    """The last log entry that it covers."""
    age_s: float | None
    """Its age."""
    restorable_since: float | None
    """On the leader, the Unix time since which every moment is restorable. `raftkv backup status` also shows
    earlier ones."""
    uploads: int
    """The snapshots that this node has published since it started."""
    bytes: int
    """The size of those snapshots."""
    seconds_last: float | None
    """The duration of the last upload."""
    failures: int
    """Failed attempts."""
    failures_in_row: int
    """Failed attempts since the last success."""
    error: str
    """Why the last attempt failed, or empty."""
    lost: tuple[str, ...] = ()
    """On the leader, the snapshots, log entries and values that are known to be lost in the store."""
    damage: str = ""
    """Set while such a loss affects the newest backup or a pinned snapshot."""
    retention_mismatch: str = ""
    """On the leader, how the members' `--backup-window` differ, or empty."""


@dataclass(frozen=True, slots=True)
class DrillStatus:
    """This node's restore drills. The first follower by name runs them."""

    interval_s: float
    """The time between drills."""
    succeeded_at: float = 0.0
    """The Unix time of the last success since the node started, or 0."""
    seconds_last: float | None = None
    """The duration of the last drill."""
    successes: int = 0
    """Successful drills."""
    failures: int = 0
    """Failed drills."""
    error: str = ""
    """Why the last drill failed, or empty."""


@dataclass(frozen=True, slots=True)
class ScrubStatus:
    """The leader's checks of the store. A cluster without values in the store has this only while they
    fail."""

    bytes: int
    """The bytes verified since this node started."""
    repaired: int
    """The objects repaired since this node started."""
    lost: int
    """The number of objects that keys refer to, and that are damaged beyond repair."""
    damage: str
    """What is wrong with one of them."""
    error: str
    """Why the scrub can't run, or which object gets no response. Otherwise empty."""


@dataclass(frozen=True, slots=True)
class MirrorStatus:
    """The second store, which the leader keeps as a copy of the first."""

    store: str
    """The mirror's URL."""
    lag_s: float | None
    """How far it is behind. None on followers, and until the leader's first round has ended."""
    error: str
    """Why the last round failed, or that this node lacks the other members' `--mirror`. Otherwise empty."""
    unmirrored_bytes: int = 0
    """The values that had to leave memory while the mirror was down, and that it still lacks."""
    lost: tuple[str, ...] = ()
    """On the leader, the snapshots, log entries and values that are known to be lost in the mirror."""


@dataclass(frozen=True, slots=True)
class MoveStatus:
    """A move to another store, or a node whose `--snapshots` is not the cluster's store."""

    store: str
    """The cluster's store, which this node uses."""
    wanted: str
    """This node's `--snapshots`."""
    needed: tuple[str, ...]
    """On the leader, the stores that the cluster has left, and that it still copies values from."""
    error: str
    """On the leader, why the move can't go on, or empty."""
