"""What a node reports about its backup. The fields' docstrings are published as the reference."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class LogArchiveStatus:
    """Status of log archiving, in which the leader uploads the committed log to the backup store."""

    state: Literal["standby", "current", "lagging", "failing"]
    """`standby` on followers; `current`, `lagging` or `failing` on the leader."""
    index: int
    """Index of the last committed entry in the backup store."""
    lag_entries: int
    """Number of entries not yet archived."""
    lag_s: float
    """Seconds of writes that would be lost if all disks failed now."""
    ranges: int = 0
    """Number of log ranges uploaded by this node since startup."""
    bytes: int = 0
    """Total size of the uploaded log ranges."""
    gaps: int = 0
    """Number of backup store outages that left a gap in the archived log."""
    open_gap: bool = False
    """Whether no snapshot has been uploaded since the last gap. If true, a restore stops before the gap."""
    failures: int = 0
    """Number of failed uploads."""
    failures_in_row: int = 0
    """Number of consecutive failures since the last success."""
    error: str = ""
    """Error from the last upload, or empty if it succeeded."""


@dataclass(frozen=True, slots=True)
class ArchiveStatus:
    """Status of snapshot uploads from the leader to the backup store."""

    store: str
    """URL of the backup store, without options."""
    state: Literal["standby", "idle", "publishing", "failing"]
    """`standby` on followers; `idle`, `publishing` or `failing` on the leader."""
    id: str | None
    """ID of the newest snapshot in the backup store."""
    index: int
    """Index of the last log entry included in the snapshot."""
    age_s: float | None
    """Age of the snapshot."""
    restorable_since: float | None
    """Start of the continuous point-in-time recovery window, in Unix time (leader only). `raftkv backup
    status` also shows earlier restore points."""
    uploads: int
    """Number of snapshots uploaded by this node since startup."""
    bytes: int
    """Total size of the uploaded snapshots."""
    seconds_last: float | None
    """Duration of the last upload."""
    failures: int
    """Number of failed uploads."""
    failures_in_row: int
    """Number of consecutive failures since the last success."""
    error: str
    """Error from the last upload, or empty if it succeeded."""
    lost: tuple[str, ...] = ()
    """Snapshots, log entries and values known to be lost from the backup store (leader only)."""
    damage: str = ""
    """Set if the lost data affects the newest backup or a pinned snapshot."""
    retention_mismatch: str = ""
    """Differences in `--backup-window` between members, or empty if there are none (leader only)."""
    diverged: bool = False
    """Whether backups are suspended because the backup store has log entries that this cluster does not, as
    after a rollback of its disks."""


@dataclass(frozen=True, slots=True)
class DrillStatus:
    """Status of restore drills on this node. Drills run on the follower whose name sorts first."""

    interval_s: float
    """Interval between restore drills."""
    succeeded_at: float = 0.0
    """Unix time of the last successful drill, or 0 if there has been none since startup."""
    seconds_last: float | None = None
    """Duration of the last drill."""
    successes: int = 0
    """Number of successful drills."""
    failures: int = 0
    """Number of failed drills."""
    error: str = ""
    """Error from the last drill, or empty if it succeeded."""


@dataclass(frozen=True, slots=True)
class ScrubStatus:
    """Status of scrubbing, in which the leader verifies the contents of the backup store. Without tiered
    storage, it is reported only while scrubbing is failing."""

    bytes: int
    """Number of bytes verified since startup."""
    repaired: int
    """Number of objects repaired since startup."""
    lost: int
    """Number of damaged objects that are referenced by keys and cannot be repaired."""
    damage: str
    """Description of the damage to one of the lost objects."""
    error: str
    """Error that prevents scrubbing, or the object for which requests receive no response. Otherwise
    empty."""


@dataclass(frozen=True, slots=True)
class MirrorStatus:
    """Status of the mirror, a second backup store that the leader keeps in sync with the primary one."""

    store: str
    """URL of the mirror."""
    lag_s: float | None
    """Replication lag of the mirror. None on followers, and until the leader completes its first sync."""
    error: str
    """Error from the last sync, or a notice that `--mirror` is set on other members but not on this node.
    Otherwise empty."""
    unmirrored_bytes: int = 0
    """Size of the values that were offloaded during a mirror outage and have not been mirrored yet."""
    lost: tuple[str, ...] = ()
    """Snapshots, log entries and values known to be lost from the mirror (leader only)."""


@dataclass(frozen=True, slots=True)
class MoveStatus:
    """Status of a migration to another backup store."""

    store: str
    """Current backup store of the cluster, which this node uses."""
    wanted: str
    """Value of `--snapshots` on this node."""
    needed: tuple[str, ...]
    """Previous backup stores from which values are still being copied (leader only)."""
    error: str
    """Error that is blocking the migration, or empty (leader only)."""


@dataclass(frozen=True, slots=True)
class RelatedBackup:
    """The backups of another cluster, in the backup store or the mirror."""

    cluster: str
    """ID of that cluster."""
    options: str
    """Options with which a `raftkv backup` command opens the store."""


@dataclass(frozen=True, slots=True)
class RestoreSource:
    """A backup that was restored automatically."""

    cluster: str
    """ID of the cluster that the backup belongs to."""
    index: int
    """Index of its last log entry."""
    as_of_ms: int
    """Unix time of its last heartbeat in milliseconds, or 0 without log archiving."""


def as_setting(url: str) -> str:
    """Words a store's URL for advice to restart a node with it. Members exchange URLs without Ceph options,
    whose paths may differ from one machine to the next."""
    return (
        f"{url} (with any conf, keyring and user options that it needs)" if url.startswith("rados:") else url
    )
