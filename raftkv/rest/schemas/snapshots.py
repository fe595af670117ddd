"""The responses about snapshots. The command line describes those in a store in the same way."""

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from msgspec import Meta

from raftkv.backup.restore.moments import text_of
from raftkv.rest.schemas.fields import (
    AtRevision,
    ClusterId,
    Count,
    Time,
    doc,
    example,
)
from raftkv.snapshot.codec import Manifest

SnapshotId = Annotated[str, example("0000000000000637-00000001-r57-20261123T175822.430Z-2f5d1edc")]


class Snapshot(AtRevision):
    """All data as of the log entry `index`."""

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


class SnapshotList(TypedDict):
    snapshots: list[Snapshot]


class SnapshotDeleted(TypedDict):
    deleted: SnapshotId


class Operation(TypedDict):
    """Work that continues after its request, such as taking a snapshot."""

    id: Annotated[str, example("snapshot-1")]
    kind: Annotated[str, example("snapshot")]
    state: Annotated[Literal["running", "done", "failed"], example("running")]
    progress: Annotated[float, Meta(ge=0, le=1), example(0.0)]
    result: Annotated[Any, doc("It is null until the operation is done.", None)]
    detail: Annotated[str, doc("Why it failed.", "")]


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
