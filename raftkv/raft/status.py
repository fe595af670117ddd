"""What a node knows about itself and its cluster, as frozen values.

`Leadership` goes into the headers of every response, so the node caches it. `NodeStatus` is the full picture,
built on request. Both are one node's view at one moment; other members may know better.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from raftkv.backup.status import ArchiveStatus, DrillStatus, LogArchiveStatus, MirrorStatus, ScrubStatus
from raftkv.raft.quorum import Quorum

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
    placeholders: tuple[tuple[str, str], ...] = ()  # as in that membership


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A member of the cluster as this node sees it. The node itself is one of them.

    `match_index` and `lag`, the number of entries that the member lacks, are None except on the leader.
    `reachable` means that this node is connected to it and that it responds to the leader or, without one, to
    this node. `last_contact_ms` is None if no message has arrived from it since startup. `old_secret` means
    that a connection with it does not use the newest secret. `client_url_error` says why requests cannot be
    forwarded to it although it is connected.
    """

    name: str
    peer: str
    client_url: str
    role: Role
    match_index: int | None
    lag: int | None
    reachable: bool
    last_contact_ms: int | None
    old_secret: bool = False
    client_url_error: str = ""


@dataclass(frozen=True, slots=True)
class JournalStatus:
    """Indexes are inclusive, and `bytes` is the size of all segments on disk.

    `disk_free_bytes` and `disk_bytes` describe the file system, and are None if it could not be queried.
    """

    first_index: int
    last_index: int
    last_term: int
    durable_index: int
    bytes: int
    segments: int
    sync_ms_last: float | None = None
    disk_free_bytes: int | None = None
    disk_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class SnapshotStatus:
    """The latest local snapshot. `id` is None before the first.

    `state` is the current activity, and `failures_in_row` counts the failed attempts since the last success.
    """

    id: str | None
    index: int
    term: int
    bytes: int
    state: Literal["idle", "writing", "sending", "installing"] = "idle"
    store: str = ""
    failures_in_row: int = 0


@dataclass(frozen=True, slots=True)
class Divergence:
    """An alarm: at `index`, this node's state hash differed from its leader's. Hashes are in hex."""

    index: int
    hash: str
    leaders_hash: str
    leader: str


@dataclass(frozen=True, slots=True)
class AgreementStatus:
    """`hash` is the state hash at the applied index, or "" if it is unknown.

    It was last compared with the leader's at `checked_index`, which is 0 on the leader itself.
    """

    hash: str = ""
    checked_index: int = 0
    checks: int = 0
    mismatches: int = 0
    divergence: Divergence | None = None


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status of one node.

    `ready_reason` says what is missing, and is "" if the node is `ready`. `quorum` describes who responds to
    the leader, so it is the same on all of its followers. `cluster_secrets` counts the accepted secrets, and
    exceeds 1 during a rotation. `disk_key` identifies the key that encrypts the data directory, or is None
    without encryption.
    """

    name: str
    cluster_id: str
    role: Role
    term: int
    leader: str | None
    leader_url: str | None
    commit_index: int
    applied_index: int
    journal: JournalStatus
    snapshot: SnapshotStatus
    peers: tuple[PeerStatus, ...]
    quorum: Quorum
    ready: bool
    ready_reason: str
    started: bool = True  # recovered, formed, and once ready
    draining: bool = False
    protocol_level: int = 0  # of the cluster; 0 before it has formed
    agreement: AgreementStatus = AgreementStatus()
    archive: ArchiveStatus | None = None  # None: no store is configured
    log_archive: LogArchiveStatus | None = None  # None: no store, or an interval of 0
    drill: DrillStatus | None = None  # None: without --drill-interval
    scrub: ScrubStatus | None = None  # None without values in the store
    mirror: MirrorStatus | None = None  # None without --mirror
    cluster_secrets: int = 1
    disk_key: str | None = None
