"""What a node knows about itself and its cluster, as frozen values.

`Leadership` goes into the headers of every response, so the node caches it. `NodeStatus` is the full picture,
built on request. Both are one node's view at one moment; other members may know better.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from raftkv.backup.status import (
    ArchiveStatus,
    DrillStatus,
    LogArchiveStatus,
    MirrorStatus,
    MoveStatus,
    RelatedBackup,
    RestoreSource,
    ScrubStatus,
)
from raftkv.model import AutomaticRestore
from raftkv.raft.core.quorum import Quorum
from raftkv.raft.health.assessment import Defect
from raftkv.raft.health.records import MemberRecord

Role = Literal["leader", "follower", "candidate", "learner"]


@dataclass(frozen=True, slots=True)
class Leadership:
    """`leader` is a name and `leader_url` its advertised client URL, or both are None if no leader is known.

    `level` is that of the latest membership in this node's log, whether committed or not.
    """

    role: Role
    term: int
    leader: str | None
    leader_url: str | None
    level: int = 1
    # Pairs of (name, temporary name) for the members that were added by their address alone.
    placeholders: tuple[tuple[str, str], ...] = ()
    promoting: tuple[str, ...] = ()  # the learners that become voters once they have caught up
    cluster: str = ""  # its id, which a node knows before it has applied any entry
    predecessors: tuple[str, ...] = ()  # the ids of the clusters that it was recovered or restored from


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """Status of a cluster member, as seen from this node."""

    name: str
    """Name of the member."""
    peer: str
    """Address of the member for peer traffic."""
    client_url: str
    """Client URL of the member."""
    role: Role
    """Role of the member."""
    match_index: int | None
    """Index of the last entry persisted by the member (leader only)."""
    lag: int | None
    """Replication lag of the member, in log entries (leader only)."""
    reachable: bool
    """Whether the member is connected to this node and responding to the leader (or to this node, if there is
    no leader)."""
    last_contact_ms: int | None
    """Time since the last message from the member, or None if none has arrived since startup."""
    old_secret: bool = False
    """Whether a connection to the member still uses an old cluster secret."""
    client_url_error: str = ""
    """Reason that the member cannot be reached at its client URL. Each node checks its own URL every 15 s and
    reports only that result."""
    unfit: tuple[str, ...] = ()
    """Conditions that make the member unsuitable as the leader, as reported by the member. Empty if it is
    healthy or unresponsive."""
    round_trip_ms: float | None = None
    """Minimum recent round-trip time to the member, or None if this node is not connected to it."""
    promoting: bool = False
    """Whether the member is a learner that will be promoted automatically when it catches up."""


@dataclass(frozen=True, slots=True)
class JournalStatus:
    """Status of the journal, the write-ahead log on this node's disk."""

    first_index: int
    """Index of the first entry in the journal. Earlier entries are included in the snapshot."""
    last_index: int
    """Index of the last entry in the journal."""
    last_term: int
    """Term of the last entry."""
    durable_index: int
    """Index of the last entry synced to disk."""
    bytes: int
    """Total size of the segment files. Decreases after each snapshot."""
    segments: int
    """Number of segment files."""
    sync_ms_last: float | None = None
    """Duration of the last fdatasync call."""
    disk_free_bytes: int | None = None
    """Free space on the data volume, or None if unknown."""
    disk_bytes: int | None = None
    """Total size of the data volume, or None if unknown."""


@dataclass(frozen=True, slots=True)
class SnapshotStatus:
    """Status of the most recent local snapshot."""

    id: str | None
    """Snapshot ID, or None if no snapshot has been taken."""
    index: int
    """Index of the last log entry included in the snapshot."""
    term: int
    """Term of the last log entry included in the snapshot."""
    bytes: int
    """Size of the snapshot."""
    state: Literal["idle", "writing", "sending", "installing"] = "idle"
    """`idle`, `writing`, or `installing` from the leader. `sending` is reserved, and never reported."""
    store: str = ""
    """Directory that contains the snapshot."""
    failures_in_row: int = 0
    """Number of consecutive failures since the last success."""


@dataclass(frozen=True, slots=True)
class Divergence:
    """A state hash mismatch between this node and the leader, or a majority of the voters."""

    index: int
    """Log index at which the hashes differed."""
    hash: str
    """State hash of this node, in hexadecimal."""
    leaders_hash: str
    """State hash of the leader or the majority, in hexadecimal."""
    leader: str
    """Name of the leader, or of a member of that majority."""


@dataclass(frozen=True, slots=True)
class AgreementStatus:
    """Results of the consistency checks between this node and the leader."""

    hash: str = ""
    """State hash at the applied index, or empty if unknown. Nodes at the same index have the same hash."""
    checked_index: int = 0
    """Log index of the last comparison. Always 0 on the leader."""
    checks: int = 0
    """Number of comparisons."""
    mismatches: int = 0
    """Number of comparisons that found a mismatch."""
    divergence: Divergence | None = None
    """None if there has been no mismatch, or a majority and the leader have since agreed with this node."""


@dataclass(frozen=True, slots=True)
class AutoRestoreStatus:
    """Settings of this node that decide whether it can take part in an automatic restore."""

    enabled: bool = False
    """Whether `--auto-restore` is set."""
    join: bool = False
    """Whether `--join` is set, which prevents an automatic restore."""
    members: tuple[str, ...] = ()
    """The `--member` list, as `NAME=PEER`. An automatic restore needs it to match the membership."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status of one node."""

    name: str
    """Name of the node."""
    cluster_id: str
    """Cluster ID, or empty until the cluster has formed."""
    role: Role
    """`leader`, `follower`, `candidate` or `learner`."""
    term: int
    """Current Raft term. If it keeps increasing, check for slow disks, long pauses or short election
    timeouts."""
    leader: str | None
    """Name of the leader, or None if unknown."""
    leader_url: str | None
    """Client URL of the leader, or None if unknown."""
    commit_index: int
    """Index of the last entry known to be committed."""
    applied_index: int
    """Index of the last entry applied on this node."""
    journal: JournalStatus
    snapshot: SnapshotStatus
    peers: tuple[PeerStatus, ...]
    """The list contains one entry per member, including this node."""
    quorum: Quorum
    """Reachability is determined by the leader, so all of its followers report the same values."""
    ready: bool
    """Whether the node can serve linearizable reads."""
    ready_reason: str
    """Reason that the node is not ready, or empty."""
    started: bool = True
    """Whether the node has been ready at least once since startup."""
    draining: bool = False
    """Whether the node is shutting down."""
    protocol_level: int = 0
    """Protocol level of the cluster, or 0 until the cluster has formed."""
    unfit: tuple[Defect, ...] = ()
    """The list is empty if the node is healthy."""
    agreement: AgreementStatus = AgreementStatus()
    archive: ArchiveStatus | None = None
    """None if `--snapshots` is not set."""
    log_archive: LogArchiveStatus | None = None
    """None if `--snapshots` is not set or `--archive-interval` is 0."""
    drill: DrillStatus | None = None
    """None if `--drill-interval` is not set."""
    scrub: ScrubStatus | None = None
    mirror: MirrorStatus | None = None
    """None if `--mirror` is not set on any member."""
    store_move: MoveStatus | None = None
    """None unless a migration is in progress, or `--snapshots` on this node differs from the backup store
    that the cluster uses."""
    other_clusters: tuple[str, ...] = ()
    """IDs of the clusters in the backup store that this one does not descend from, except for its
    copies."""
    competing_clusters: tuple[RelatedBackup, ...] = ()
    """The list contains the clusters that have diverged from this one through an automatic restore."""
    expired_predecessors: tuple[RelatedBackup, ...] = ()
    """The list contains the replaced clusters whose backups are older than the backup window."""
    restore_sources: tuple[RestoreSource, ...] = ()
    """The list contains the automatic restores that led to this cluster, most recent first."""
    cluster_secrets: int = 1
    """Number of cluster secrets accepted. Greater than 1 during a rotation."""
    disk_key: str | None = None
    """ID of the key that encrypts the data directory, or None if encryption is disabled."""
    encrypted: bool = False
    """Whether the node encrypts its data directory or its backups."""
    members: tuple[MemberRecord, ...] = ()
    """The list contains one entry per member."""
    predecessors: tuple[str, ...] = ()
    """IDs of the clusters from which this cluster was recovered or restored, most recent first."""
    running_predecessor: str = ""
    """Member of a predecessor cluster that recently tried to connect to this node, or empty."""
    restored: AutomaticRestore | None = None
    """None unless `--auto-restore` has created the cluster."""
    auto_restore: AutoRestoreStatus = AutoRestoreStatus()


@dataclass(frozen=True, slots=True)
class DiskHeadroom:
    """What is left on a node's disk after its next snapshot. `inodes` is None if there is no limit."""

    bytes: int
    inodes: int | None = None
