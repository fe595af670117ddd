"""What a node knows about itself and its cluster, as frozen values. PURE.

`Leadership` is in the headers of every answer, so the node keeps one and replaces it when something changes.
`NodeStatus` is the whole picture, built on request. All of this is what one node believes at that moment; the
other members may know better.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from raftkv.backup.status import ArchiveStatus, DrillStatus, LogArchiveStatus
from raftkv.raft.quorum import Quorum

Role = Literal["leader", "follower", "candidate", "learner"]


@dataclass(frozen=True, slots=True)
class Leadership:
    """`leader` is a name and `leader_url` its advertised client URL; both None where no leader is known.
    `level` is that of the newest membership in this node's log, committed or not."""

    role: Role
    term: int
    leader: str | None
    leader_url: str | None
    level: int = 1
    placeholders: tuple[tuple[str, str], ...] = ()  # as in that membership


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A member of the cluster as this node sees it; the node itself is one of them.

    `match_index` and `lag` (entries behind the leader's last) are known to a leader only, else None.
    `reachable`: this node is connected to it, and it answers the leader, or this node if nobody leads.
    `last_contact_ms` is the time since the last authenticated message from it; None: none since the start.
    `old_secret`: a connection with it stands under another secret than the newest that this node has.
    `client_url_error`: why this node can't forward requests to it, although it is connected.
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
    """Indexes are inclusive. Bytes are those on disk, of all segments. `disk_free_bytes`: what the node may
    still write in that file system of `disk_bytes`; None where it could not be asked."""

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
    """The newest local snapshot; `id` is None before there is one. `state` says what is under way,
    `failures_in_row` how many attempts to make one have failed since the last that did not."""

    id: str | None
    index: int
    term: int
    bytes: int
    state: Literal["idle", "writing", "sending", "installing"] = "idle"
    store: str = ""
    failures_in_row: int = 0


@dataclass(frozen=True, slots=True)
class Divergence:
    """An alarm: at `index` this node's state had another hash than its leader's. Hashes in hex."""

    index: int
    hash: str
    leaders_hash: str
    leader: str


@dataclass(frozen=True, slots=True)
class AgreementStatus:
    """`hash` is of the state at the applied index, "" where it is not known. The leader's was last compared
    at `checked_index`; a leader, which compares with nobody, says 0."""

    hash: str = ""
    checked_index: int = 0
    checks: int = 0
    mismatches: int = 0
    divergence: Divergence | None = None


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """`ready_reason` is a sentence that says what is missing, "" where `ready`. `quorum` is the same on all
    nodes that follow one leader: it says who answers that leader. `cluster_secrets`: how many this node
    accepts, more than 1 while the secret is being replaced. `disk_key`: the id of the key that encrypts
    everything in the data directory; None: nothing is encrypted."""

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
    cluster_secrets: int = 1
    disk_key: str | None = None
