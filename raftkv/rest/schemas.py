"""The types of the JSON response bodies. Handlers build them, and `openapi.py` derives its schemas from them.

A type's name and docstring appear in the OpenAPI document. The example of a body is assembled from the
examples of its fields. An optional field appears in it only if it has one.
"""

# No `from __future__ import annotations`: TypedDict would not see NotRequired.
from typing import Annotated, Any, Literal, NotRequired, TypedDict

from msgspec import Meta

from raftkv.api.telemetry.alarms import Alarm
from raftkv.backup.moments import text_of
from raftkv.raft.quorum import Quorum
from raftkv.raft.status import PeerStatus
from raftkv.snapshot.codec import Manifest
from raftkv.system.build import Build
from raftkv.values.status import ValuesStatus


def doc(description: str, *examples: object) -> Meta:
    return Meta(description=description, examples=list(examples) or None)


def example(value: object) -> Meta:
    return Meta(examples=[value])


ACKNOWLEDGED_MEANS = "fsynced on a majority of the members, the leader among them"

Count = Annotated[int, Meta(ge=0)]
Revision = Annotated[Count, example(57)]
Time = Annotated[str, Meta(extra_json_schema={"format": "date-time"}), example("2026-11-23T17:58:22.430Z")]
Base64 = Annotated[str, Meta(extra_json_schema={"contentEncoding": "base64"})]
Cursor = Annotated[str | None, doc("Requests the next page. It is null on the last page.", None)]
LeaseId = Annotated[str, example("6d2f10000")]
TokenId = Annotated[str, example("5f0d4c7a91b2e836")]
SnapshotId = Annotated[str, example("0000000000000637-00000001-r57-20261123T175822.430Z-2f5d1edc")]
ClusterId = Annotated[str, example("2f5d1edc0f5be9a6f8b7b0ce59a1dc6e")]
TtlMs = Annotated[Count, doc("How long the lease lasts without a keepalive.", 30_000)]
Resource = Literal["quota", "disk", "memory"]


class _AtRevision(TypedDict):
    revision: Revision


class _KeyValue(TypedDict, total=False):
    key: Annotated[str, doc("The key, if it is UTF-8.", "hello")]
    key_base64: Annotated[Base64, doc("The key, if it is not UTF-8.")]
    value: Annotated[str, doc("The value, if it is UTF-8.", "world")]
    base64: Annotated[Base64, doc("The value, if it is not UTF-8.")]
    size: Annotated[Count, doc("The length of a large value, which is not included.")]
    sha256: Annotated[str, doc("The digest of a large value, in hexadecimal.")]
    lease: Annotated[str, doc("The lease that the key is attached to, if any.")]
    expires_in_ms: Annotated[Count, doc("The lease's remaining time, if this node knows it.")]


class Item(_KeyValue):
    content_type: Annotated[str, example("text/plain")]
    create_revision: Revision
    mod_revision: Revision
    version: Count


class _Replaced(_AtRevision):
    prev: NotRequired[Annotated[Item | None, doc("With ?prev=true. It is null if the key did not exist.")]]


class Written(_Replaced):
    size: NotRequired[Annotated[Count, doc("The length of a large value, in bytes.")]]
    sha256: NotRequired[Annotated[str, doc("The digest of a large value, in hexadecimal.")]]


class Deleted(_Replaced):
    deleted: Count


class RangeDeleted(_AtRevision):
    deleted: Count
    more: Annotated[bool, doc("Whether keys remain, because the limit was reached.")]


class KeyPage(_AtRevision):
    items: list[Item]
    next_cursor: Cursor
    prefixes: NotRequired[Annotated[list[str], doc("The common prefixes, with ?delimiter=.")]]
    prefixes_base64: NotRequired[Annotated[list[Base64], doc("The common prefixes that are not UTF-8.")]]


class TransactionResult(_AtRevision):
    succeeded: Annotated[bool, doc("Whether all comparisons were true.", True)]
    responses: Annotated[
        list[dict[str, Any] | None],
        doc(
            "The response to each operation, in order. It is null for a get of a missing key.",
            [{"revision": 57}, {"revision": 57, "deleted": 1}],
        ),
    ]


class PastChange(_AtRevision, _KeyValue):
    """A put has the fields of an item, and a delete has a cause."""

    time: Time
    type: Annotated[Literal["put", "delete"], example("put")]
    cause: NotRequired[Literal["deleted", "expired"]]
    content_type: NotRequired[Annotated[str, example("text/plain")]]
    create_revision: NotRequired[Revision]
    mod_revision: NotRequired[Revision]
    version: NotRequired[Annotated[Count, example(1)]]
    previous: NotRequired[
        Annotated[Item | None, doc("With ?previous=true. It is null if the key did not exist.")]
    ]


class Compacted(TypedDict):
    oldest_revision: Annotated[Count, example(40)]


class History(_AtRevision, Compacted):
    changes: list[PastChange]


class LeaseRenewed(TypedDict):
    ttl_ms: TtlMs


class LeaseGranted(TypedDict):
    id: LeaseId
    ttl_ms: TtlMs


class Lease(LeaseGranted):
    expires_in_ms: Annotated[Count, doc("The remaining time.", 21_400)]
    keys_total: Annotated[Count, doc("The number of attached keys.")]


class LeaseWithKeys(Lease):
    keys: Annotated[list[str], example(["jobs/6d2f10000"])]
    keys_base64: NotRequired[Annotated[list[Base64], doc("The keys that are not UTF-8.")]]


class LeasePage(TypedDict):
    leases: list[Lease]
    next_cursor: Cursor


class LeaseRevoked(_AtRevision):
    deleted: Annotated[Count, doc("The number of keys that were attached.")]


class LockAcquired(TypedDict):
    token: Annotated[Count, doc("The fencing token.", 57)]
    lease: LeaseId
    ttl_ms: TtlMs


class Claim(TypedDict):
    token: Revision | None
    value: Annotated[str | None, example("worker-7")]
    lease: LeaseId | None


class Lock(Claim):
    """The holder's claim, with null fields if the lock is free, and the claims that wait for it."""

    waiting: Annotated[list[Claim], example([])]


class LockReleased(_AtRevision):
    released: Annotated[bool, example(True)]


class Grant(TypedDict):
    """read, write and admin apply to a prefix. Through etcd's API, they can apply to a key or a range."""

    role: Annotated[str, doc("read, write, admin, operator, or a custom role.", "write")]
    prefix: NotRequired[Annotated[str, example("builds/")]]
    key: NotRequired[str]
    start: NotRequired[str]
    end: NotRequired[Annotated[str, doc("The first key after the range, if it is bounded.")]]
    prefix_base64: NotRequired[Base64]
    key_base64: NotRequired[Base64]
    start_base64: NotRequired[Base64]
    end_base64: NotRequired[Base64]


class Identity(TypedDict):
    issuer: str
    subject: str


class User(TypedDict):
    roles: list[str]


class Token(TypedDict):
    id: TokenId
    name: Annotated[str, example("ci")]
    grants: list[Grant]
    rate: Annotated[Count, doc("Maximum operations per second on each node. 0 means unlimited.", 100)]
    created: Annotated[Time, example("2026-11-23T17:58:22Z")]
    created_by: Annotated[str | None, doc("The id of the token that created it.", "9b1f0c2a77e4d653")]
    expires: Annotated[Time | None, example(None)]
    expired: bool
    identity: Annotated[Identity | None, doc("The OIDC identity of a token that has no secret.", None)]
    user: NotRequired[Annotated[User, doc("Only for a user of etcd's API.")]]


class TokenCreated(Token, _AtRevision):
    token: NotRequired[
        Annotated[
            str, doc("No other response contains it.", "rkv_5f0d4c7a91b2e836_" + "0123456789abcdef" * 4)
        ]
    ]


class TokenList(_AtRevision):
    tokens: list[Token]


class TokenRevoked(_AtRevision):
    revoked: TokenId


class Role(TypedDict):
    name: Annotated[str, example("builder")]
    grants: list[Grant]


class RoleSet(Role, _AtRevision):
    pass


class RoleList(_AtRevision):
    roles: list[Role]


class RoleDeleted(_AtRevision):
    deleted: Annotated[str, example("builder")]


class Snapshot(_AtRevision):
    id: SnapshotId
    index: Annotated[Count, example(637)]
    term: Count
    time: Time
    bytes: Annotated[Count, doc("The stored size.", 13_710)]
    keys: Annotated[Count, example(50)]
    sha256: Annotated[str, example("34604461c843fdcb753f8c65cfc5e2d71d2005bd95dd3a914c2ae4e6127a5782")]
    state_hash: Annotated[str, example("f869b5f214d53aee65dede48bbfb90de")]
    damage: NotRequired[Annotated[str, doc("Why it cannot be read.")]]


class SnapshotDetails(Snapshot):
    cluster: ClusterId
    members: Annotated[list[str], example(["n1", "n2", "n3"])]
    data_bytes: Annotated[Count, example(50_163)]
    raw_bytes: Annotated[Count, example(53_902)]
    idempotency_records: Count
    chunks: Count


def describe_snapshot(manifest: Manifest, damage: str = "") -> Snapshot:
    body = Snapshot(
        id=manifest.id,
        index=manifest.index,
        term=manifest.term,
        revision=manifest.revision,
        time=text_of(manifest.time_ms),
        bytes=manifest.bytes,
        keys=manifest.keys,
        sha256=manifest.sha256,
        state_hash=manifest.state_hash,
    )
    if damage:
        body["damage"] = damage
    return body


def inspect_snapshot(manifest: Manifest) -> SnapshotDetails:
    return {
        **describe_snapshot(manifest),
        "cluster": manifest.cluster,
        "members": [member.name for member in manifest.membership.members],
        "data_bytes": manifest.data_bytes,
        "raw_bytes": manifest.raw_bytes,
        "idempotency_records": manifest.idempotency_records,
        "chunks": len(manifest.chunks),
    }


class SnapshotList(TypedDict):
    snapshots: list[Snapshot]


class SnapshotDeleted(TypedDict):
    deleted: SnapshotId


class Operation(TypedDict):
    id: Annotated[str, example("snapshot-1")]
    kind: Annotated[str, example("snapshot")]
    state: Annotated[Literal["running", "done", "failed"], example("running")]
    progress: Annotated[float, Meta(ge=0, le=1), example(0.0)]
    result: Annotated[Any, doc("It is null until the operation is done.", None)]
    detail: Annotated[str, doc("Why it failed.", "")]


class Check(TypedDict):
    name: str
    ok: bool
    detail: str


class Health(TypedDict):
    status: Literal["ok"]
    checks: NotRequired[Annotated[list[Check], doc("With ?verbose=true.")]]


class Room(TypedDict):
    """The resources that writes need."""

    refusing: Annotated[list[Resource], doc("The exhausted resources that block writes that add data.", [])]
    quota_bytes: Annotated[Count, doc("The maximum of `bytes`. 0 means no quota.", 0)]
    disk_free_bytes: Annotated[Count | None, doc("The free disk space.", 60 << 30)]
    disk_free_bytes_min: Annotated[Count, doc("The disk space that must stay free.", 64 << 20)]
    memory_available_bytes: Annotated[Count | None, doc("The available memory.", 8 << 30)]
    memory_available_bytes_min: Annotated[Count, doc("The memory that must stay available.", 64 << 20)]
    memory_resident_bytes: Annotated[Count | None, doc("The node's resident memory.", 150 << 20)]


class Certificate(TypedDict):
    use: Annotated[str, doc("What the certificate is used for.")]
    names: Annotated[list[str], doc("The names in it.")]
    not_after: Annotated[str, doc("When it expires.")]
    seconds_left: Annotated[int, doc("The time until it expires.")]


class Security(TypedDict):
    """TLS and authentication."""

    tls: Annotated[bool, doc("Whether the API port uses TLS.")]
    peer_tls: Annotated[bool, doc("Whether the Raft port uses TLS.")]
    auth: Annotated[str, doc("Whether clients need tokens.", "off")]
    certificates: Annotated[list[Certificate], doc("The certificates in use.", [])]
    reload_problems: Annotated[list[str], doc("Why changed certificate or secret files were not loaded.", [])]


class ServiceStatus(TypedDict):
    """The part of `/v1/status` that is not about Raft."""

    revision: Annotated[Count, doc("The latest applied revision.", 57)]
    time: Annotated[
        float, doc("This node's clock, in Unix seconds. No guarantee depends on it.", 1763920702.4)
    ]
    alarms: Annotated[list[Alarm], doc("There is one entry per raised alarm.", [])]
    room: Room
    security: Security
    keys: Annotated[Count, doc("The number of keys.", 50)]
    bytes: Annotated[Count, doc("The size of the data in memory.", 50_163)]
    values: Annotated[ValuesStatus | None, doc("Null unless the cluster has kept values in the store.", None)]
    version: Annotated[str, doc("The release.", "1.2.3")]
    build: Annotated[Build, doc("Whether the hot path is compiled. Absent before 0.3.0.", "compiled")]
    workers: Annotated[Count, doc("Deprecated, and always 0: a node is one process.", 0)]
    acknowledged_means: Annotated[str, doc("What a successful write guarantees.", ACKNOWLEDGED_MEANS)]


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
    cluster_id: ClusterId
    quorum: Annotated[Count, example(2)]
    voters: Annotated[Count, example(3)]
    reachable: Annotated[Count, example(3)]
    failures_tolerated: Annotated[Count, doc("How many more voters can fail without losing the quorum.")]
    members: list[PeerStatus]


class MembershipChange(TypedDict):
    dry_run: bool
    before: Quorum
    after: Quorum
