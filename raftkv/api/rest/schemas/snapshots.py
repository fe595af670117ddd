"""The responses about snapshots. The command line describes those in a backup store in the same way."""

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from msgspec import Meta

from raftkv.api.rest.schemas.fields import (
    AtRevision,
    ClusterId,
    Count,
    Time,
    doc,
    example,
)
from raftkv.backup.layout.damage import NO_END
from raftkv.backup.reading.moments import RestorePoint, text_of
from raftkv.backup.reading.timeline import Timeline
from raftkv.storage.snapshot.codec import Manifest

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
    damage: NotRequired[Annotated[str, doc("Reason that the snapshot cannot be read.")]]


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


class BackupMoment(TypedDict):
    """The state after the log entry `index`. What is unknown is null."""

    index: Annotated[Count, example(637)]
    revision: Annotated[int | None, example(57)]
    time: Annotated[str | None, example("2026-11-23T17:58:22.430Z")]


BackupSpan = TypedDict("BackupSpan", {"from": BackupMoment, "to": BackupMoment})
LostEntries = TypedDict(
    "LostEntries",
    {"from": Count, "to": Annotated[int | None, doc("Null if all later entries are affected.", None)]},
)


class Backups(TypedDict):
    """What a store has of one cluster."""

    cluster: ClusterId
    restorable: Annotated[
        list[BackupSpan], doc("Restorable ranges, oldest first. Consecutive ranges are separated by a gap.")
    ]
    restorable_until: Annotated[
        Time | None,
        doc("Latest restorable time. In an idle cluster, this is later than the end of the last range."),
    ]
    snapshots: Count
    snapshot_bytes: Count
    bytes_of: Annotated[
        dict[str, int], doc("Bytes added to the backup store by each snapshot, by snapshot ID.", {})
    ]
    log_bytes: Annotated[Count, doc("The size of the log before compression.")]
    damaged: Annotated[
        dict[str, str], doc("Reason that each damaged snapshot cannot be restored, by snapshot ID.", {})
    ]
    lost_entries: Annotated[list[LostEntries], doc("The parts of the log that are missing.", [])]
    lost_values: Annotated[
        list[LostEntries], doc("Log entries whose restore points depend on a lost value.", [])
    ]
    lost_end: Annotated[bool, doc("Whether the newest part of the log is missing.", False)]
    pinned: Annotated[dict[str, str], doc("Reason for each pin, by snapshot ID.", {})]


class BackupList(TypedDict):
    backups: list[Backups]


class Operation(TypedDict):
    """Work that continues after its request, such as taking a snapshot."""

    id: Annotated[str, example("snapshot-1")]
    kind: Annotated[str, doc("`snapshot`, `local-snapshot` or `verify-SNAPSHOT_ID`.", "snapshot")]
    state: Annotated[Literal["running", "done", "failed"], example("running")]
    progress: Annotated[float, Meta(ge=0, le=1), example(0.0)]
    result: Annotated[Any, doc("Null until the operation completes.", None)]
    detail: Annotated[str, doc("Error message, if the operation failed.", "")]
    code: NotRequired[
        Annotated[
            str,
            doc(
                "Error code, if the operation failed. After `store_fenced`, `not_ready` or `draining`, "
                "request the snapshot again."
            ),
        ]
    ]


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


def describe_backups(timeline: Timeline) -> Backups:
    """Blocks, because it reads the headers of the newest archived log ranges."""
    catalogue, snapshots = timeline.catalogue, timeline.catalogue.snapshots
    until_ms = timeline.last_time_ms if timeline.offered else 0
    return {
        "cluster": timeline.cluster,
        "restorable": [
            {"from": _restore_point(span.begin), "to": _restore_point(span.end)} for span in timeline.offered
        ],
        "restorable_until": text_of(until_ms) if until_ms else None,
        "snapshots": len(snapshots),
        "snapshot_bytes": sum(each.sent_bytes for each in snapshots),
        "bytes_of": {each.snapshot: each.sent_bytes for each in snapshots},
        "log_bytes": sum(block.raw_bytes for block in timeline.all_blocks),
        "damaged": {each.snapshot: problem for each in snapshots if (problem := catalogue.problem_of(each))},
        "lost_entries": [{"from": first, "to": last} for first, last in catalogue.lost],
        "lost_values": [
            {"from": first, "to": None if last == NO_END else last}
            for first, last in catalogue.with_lost_values
        ],
        "lost_end": timeline.end_is_unknown and catalogue.written_by_format > 1 and timeline.last_index > 0,
        "pinned": {each.snapshot: each.pinned for each in snapshots if each.pinned},
    }


def _restore_point(point: RestorePoint) -> BackupMoment:
    time = text_of(point.time_ms) if point.time_ms else None
    return {"index": point.index, "revision": point.revision or None, "time": time}
