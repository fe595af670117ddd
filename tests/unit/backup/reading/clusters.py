"""Adds the backups of another cluster to a store."""

from __future__ import annotations

from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.model import Membership, Predecessor
from raftkv.storage.snapshot.store import write_snapshot
from tests.unit.backup_samples import TERM, TIME_MS, Source


def add_cluster(source: Source, cluster: str, index: int, *predecessors: str) -> None:
    """Stores one snapshot of another cluster, taken `index` seconds after `TIME_MS`."""
    membership = Membership(
        cluster, (), (), predecessors=tuple(Predecessor(each, False) for each in predecessors)
    )
    source.local._clock = lambda: TIME_MS / 1000 + index
    manifest = write_snapshot(source.local, source.machine(index), TERM, membership)
    PublishedSnapshots(source.store, cluster).copy(source.local, manifest.id)
