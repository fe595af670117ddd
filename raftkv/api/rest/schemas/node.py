"""The responses about a node and its cluster."""

from typing import Annotated, Literal, NotRequired, TypedDict

from raftkv.api.rest.schemas.fields import ClusterId, Count, doc, example
from raftkv.backup.tiered.status import ValuesStatus
from raftkv.raft.core.quorum import Quorum
from raftkv.raft.health.grouping import ProblemGroup
from raftkv.raft.health.records import Alarm
from raftkv.raft.health.verdict import ClusterHealth
from raftkv.raft.status import PeerStatus
from raftkv.system.build import Build

ACKNOWLEDGED_MEANS = "fsynced on a majority of the members, the leader among them"
Resource = Literal["quota", "disk", "memory"]


class Check(TypedDict):
    name: str
    ok: bool
    detail: str


class LogEnd(TypedDict):
    """Last entry in the node's log, which may not be committed."""

    term: Annotated[Count, doc("Term of the entry.", 3)]
    index: Annotated[Count, doc("Index of the entry.", 1042)]


class Health(TypedDict):
    status: Literal["ok"]
    checks: NotRequired[Annotated[list[Check], doc("Present if ?verbose=true.")]]
    log_end: NotRequired[Annotated[LogEnd, doc("Present in /livez if ?verbose=true.")]]


class Room(TypedDict):
    """Quota, disk space and memory available for writes."""

    refusing: Annotated[
        list[Resource], doc("Exhausted resources. Writes that add data are rejected if any are listed.", [])
    ]
    quota_bytes: Annotated[Count, doc("Limit on `bytes`, or 0 if there is no quota.", 0)]
    disk_free_bytes: Annotated[Count | None, doc("Free disk space.", 60 << 30)]
    disk_free_bytes_min: Annotated[Count, doc("Minimum free disk space required.", 64 << 20)]
    memory_available_bytes: Annotated[Count | None, doc("Available memory.", 8 << 30)]
    memory_available_bytes_min: Annotated[Count, doc("Minimum available memory required.", 64 << 20)]
    memory_resident_bytes: Annotated[Count | None, doc("Resident memory of the node.", 150 << 20)]


class Certificate(TypedDict):
    use: Annotated[str, doc("Purpose of the certificate.")]
    names: Annotated[list[str], doc("Names for which the certificate was issued.")]
    not_after: Annotated[str, doc("Expiration time of the certificate.")]
    seconds_left: Annotated[int, doc("Time until the certificate expires.")]


class Security(TypedDict):
    """Status of TLS and authentication."""

    tls: Annotated[bool, doc("Whether the API port uses TLS.")]
    peer_tls: Annotated[bool, doc("Whether the Raft port uses TLS.")]
    auth: Annotated[str, doc("Whether clients must authenticate with a token.", "off")]
    certificates: Annotated[list[Certificate], doc("Certificates in use.", [])]
    reload_problems: Annotated[list[str], doc("Errors from reloading certificate or secret files.", [])]


class ServiceStatus(TypedDict):
    """The part of `/v1/status` that is not about Raft."""

    revision: Annotated[Count, doc("Latest applied revision.", 57)]
    time: Annotated[
        float, doc("Current Unix time on this node. No guarantee depends on this clock.", 1763920702.4)
    ]
    alarms: Annotated[list[Alarm], doc("The list contains one entry per active alarm.", [])]
    health: ClusterHealth
    problem_groups: Annotated[
        list[ProblemGroup], doc("The list covers the problems reported in `health`.", [])
    ]
    cluster_name: Annotated[str | None, doc("Value of `--cluster-name` on this node.", "production")]
    room: Room
    security: Security
    keys: Annotated[Count, doc("Number of keys.", 50)]
    bytes: Annotated[Count, doc("Size of the data in memory.", 50_163)]
    values: Annotated[ValuesStatus | None, doc("Null if tiered storage has never been used.", None)]
    version: Annotated[str, doc("Version of raftkv.", "1.2.3")]
    build: Annotated[Build, doc("Whether the node runs the compiled or the interpreted build.", "compiled")]
    acknowledged_means: Annotated[
        str, doc("Durability guarantee for acknowledged writes.", ACKNOWLEDGED_MEANS)
    ]


class Limit(TypedDict):
    name: Annotated[str, example("key_bytes_max")]
    value: Annotated[int, example(4096)]
    default: Annotated[int, example(4096)]
    unit: Annotated[str, example("bytes")]
    flag: Annotated[str, example("--key-bytes-max")]
    help: Annotated[str, example("Maximum size of a key.")]


class LimitList(TypedDict):
    limits: list[Limit]


class Values(TypedDict):
    """While the mode is draining, values move back into memory, and `store_bytes` falls to 0. Large values
    can't move back, and must be deleted."""

    mode: Literal["on", "draining", "off"]
    memory_bytes: int
    store_bytes: int
    garbage_bytes: int
    large_values: int


class Leadership(TypedDict):
    leader: Annotated[str | None, example("n1")]
    term: Annotated[Count, example(3)]


class Cluster(Leadership):
    """The members as one node sees them. `quorum` and `voters` are counts."""

    cluster_id: ClusterId
    quorum: Annotated[Count, example(2)]
    voters: Annotated[Count, example(3)]
    reachable: Annotated[Count, example(3)]
    failures_tolerated: Annotated[Count, doc("How many more voters can fail without losing the quorum.")]
    members: list[PeerStatus]


class MembershipChange(TypedDict):
    """The voters before and after a change. With `dry_run`, the change was not made."""

    dry_run: bool
    before: Quorum
    after: Quorum
    auto_restore: Annotated[
        bool, doc("Whether the leader has `--auto-restore`, which needs a current `--member` list.", False)
    ]
