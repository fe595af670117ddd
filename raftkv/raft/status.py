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
    ScrubStatus,
)
from raftkv.raft.core.quorum import Quorum
from raftkv.raft.health.fitness import Defect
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
    placeholders: tuple[tuple[str, str], ...] = ()  # as in the newest membership that it knows
    promoting: tuple[str, ...] = ()  # as in the membership in its log
    cluster: str = ""  # its id, which a node knows before it has applied any entry
    predecessors: tuple[str, ...] = ()  # the ids of the clusters that it was recovered or restored from


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A member of the cluster, as this node sees it. The node itself is one of them."""

    name: str
    """The member's name."""
    peer: str
    """Its address for other members."""
    client_url: str
    """Its URL for clients."""
    role: Role
    """Its role."""
    match_index: int | None
    """The last index on its disk. Only the leader knows this."""
    lag: int | None
    """The number of entries that it lacks. Only the leader knows this."""
    reachable: bool
    """It is connected to this node, and responds to the leader or, without one, to this node."""
    last_contact_ms: int | None
    """The time since its last message, or None if there was none since startup."""
    old_secret: bool = False
    """A connection to it does not use the newest secret."""
    client_url_error: str = ""
    """Why its client URL does not lead to it. Each node checks its own every 15 s, and reports only that."""
    unfit: tuple[str, ...] = ()
    """The reasons why it should not lead, as it reports them. Empty if it is fit or silent."""
    round_trip_ms: float | None = None
    """The shortest of the latest round trips to it, or None if this node has no connection to it."""
    promoting: bool = False
    """It is a learner that becomes a voter once it has caught up."""


@dataclass(frozen=True, slots=True)
class JournalStatus:
    """The log on this node's disk."""

    first_index: int
    """The first entry in the journal. Older ones are in the snapshot."""
    last_index: int
    """The last entry in the journal."""
    last_term: int
    """The term of the last entry."""
    durable_index: int
    """The last entry that is synced."""
    bytes: int
    """The size of all segments, which falls after each snapshot."""
    segments: int
    """The number of segment files."""
    sync_ms_last: float | None = None
    """The duration of the last fdatasync."""
    disk_free_bytes: int | None = None
    """The free space of its file system, or None if unknown."""
    disk_bytes: int | None = None
    """The size of its file system, or None if unknown."""


@dataclass(frozen=True, slots=True)
class SnapshotStatus:
    """The newest local snapshot."""

    id: str | None
    """Its ID, or None before the first snapshot."""
    index: int
    """The last log entry that it covers."""
    term: int
    """The term of that entry."""
    bytes: int
    """Its size."""
    state: Literal["idle", "writing", "sending", "installing"] = "idle"
    """`idle`, `writing`, or `installing` from the leader. `sending` is reserved, and never reported."""
    store: str = ""
    """Its directory."""
    failures_in_row: int = 0
    """Failed attempts since the last success."""


@dataclass(frozen=True, slots=True)
class Divergence:
    """A difference between this node's state hash and its leader's."""

    index: int
    """The log index at which they differed."""
    hash: str
    """This node's hash, in hex."""
    leaders_hash: str
    """The leader's hash, in hex."""
    leader: str
    """The leader's name."""


@dataclass(frozen=True, slots=True)
class AgreementStatus:
    """The comparison of this node's data with the leader's."""

    hash: str = ""
    """The state hash at the applied index, or empty if unknown. Nodes at the same index have the same one."""
    checked_index: int = 0
    """The index of the last comparison. It is 0 on the leader."""
    checks: int = 0
    """The number of comparisons."""
    mismatches: int = 0
    """The number of comparisons that failed."""
    divergence: Divergence | None = None
    """Only the first one is kept. None without any."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status of one node."""

    name: str
    """The node's name."""
    cluster_id: str
    """The cluster's ID, or empty until the cluster has formed."""
    role: Role
    """`leader`, `follower`, `candidate` or `learner`."""
    term: int
    """The Raft term. If it keeps rising, look for slow disks, long pauses or short election timeouts."""
    leader: str | None
    """The leader's name, or None if unknown."""
    leader_url: str | None
    """The leader's client URL, or None if unknown."""
    commit_index: int
    """The last entry known to be committed."""
    applied_index: int
    """The last entry applied to this node's data."""
    journal: JournalStatus
    snapshot: SnapshotStatus
    peers: tuple[PeerStatus, ...]
    """There is one entry per member."""
    quorum: Quorum
    """It describes who responds to the leader, so it is the same on all of its followers."""
    ready: bool
    """The node can serve linearizable reads."""
    ready_reason: str
    """Why the node is not ready, or empty."""
    started: bool = True
    """The node has been ready once."""
    draining: bool = False
    """The node is stopping."""
    protocol_level: int = 0
    """The cluster's protocol level, or 0 until it has formed."""
    unfit: tuple[Defect, ...] = ()
    """Why the node should not lead. Empty if it is fit."""
    agreement: AgreementStatus = AgreementStatus()
    archive: ArchiveStatus | None = None
    """None without `--snapshots`."""
    log_archive: LogArchiveStatus | None = None
    """None without `--snapshots`, or with `--archive-interval 0`."""
    drill: DrillStatus | None = None
    """None without `--drill-interval`."""
    scrub: ScrubStatus | None = None
    mirror: MirrorStatus | None = None
    """None if no member has `--mirror`."""
    store_move: MoveStatus | None = None
    """None unless the cluster is moving to another store, or this node names another one."""
    cluster_secrets: int = 1
    """The number of accepted secrets, which exceeds 1 during a rotation."""
    disk_key: str | None = None
    """The ID of the key that encrypts the data directory, or None without encryption."""
    members: tuple[MemberRecord, ...] = ()
    """There is one entry per member. Absent before 0.5.0."""
    predecessors: tuple[str, ...] = ()
    """The IDs of the clusters that this one was recovered or restored from, the latest first."""
    running_predecessor: str = ""
    """A member of one of those that has just dialed this node, or empty."""


@dataclass(frozen=True, slots=True)
class Room:
    """What is left on a node's disk after its next snapshot. `inodes` is None if there is no limit."""

    bytes: int
    inodes: int | None = None
