"""Builds catalogues for tests."""

from __future__ import annotations

from raftkv.backup.layout.catalogue import Catalogue, Chain
from raftkv.backup.layout.uploads import Upload
from raftkv.storage.snapshot.codec import snapshot_id
from tests.unit.snapshot_samples import CLUSTER

MINUTE_MS = 60_000


def make_snapshot(minute: int, **fields: object) -> Upload:
    """Returns a snapshot at log entry 10 * minute + 1."""
    name = snapshot_id(index=10 * minute + 1, term=1, revision=minute, time_ms=0, cluster=CLUSTER)
    return Upload(
        name=name,
        snapshot=name,
        term=1,
        publisher="n1",
        time_ms=0,
        chunks=1,
        manifest_sha256="",
        log_time_ms=minute * MINUTE_MS,
        state="whole",
        **fields,  # type: ignore[arg-type]
    )


def make_catalogue(*minutes: int, log: tuple[Chain, ...] = (Chain(2),)) -> Catalogue:
    return Catalogue(cluster=CLUSTER, log=log).with_uploads(*map(make_snapshot, minutes))
