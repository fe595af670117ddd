"""A node's snapshot shipper, driven by hand."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkv.backup.expiry.retention import Window
from raftkv.backup.layout.ranges import Clock
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import Addition, StoredLog
from raftkv.backup.shipping.snapshot_shipper import (
    ArchivePolicy,
    ShipperInput,
    SnapshotShipper,
)
from raftkv.errors import StoreUnavailable
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.sim.bucket import MemoryBucket
from tests.unit.snapshot_samples import CLUSTER, publish, random_machine

POLICY = ArchivePolicy(interval_s=600, spacing_s=60, keep=Window(300))


class Node:
    """An archiver whose jobs run on demand. `advance` simulates a node's tick."""

    def __init__(
        self, path: Path, name: str = "n1", policy: ArchivePolicy = POLICY, bucket: MemoryBucket | None = None
    ) -> None:
        self.now_s = 1_000.0
        self.jobs: list[tuple[Callable[[], Any], Callable[[Any], None]]] = []
        self.local = DirectoryStore.open(path / name)
        self.bucket = bucket or MemoryBucket()
        store = BackupStore(self.bucket, self.wall)
        store.identify(CLUSTER, None)
        self.remote = PublishedSnapshots(store, CLUSTER)
        self.log = StoredLog(store, CLUSTER)
        self.archiver = SnapshotShipper(
            PublishedSnapshots(store, CLUSTER),
            self.log,
            self.local,
            node=name,
            policy=policy,
            run=lambda job, callback: self.jobs.append((job, callback)),
            clock=lambda: self.now_s,
        )
        self.term: int | None = 1
        self.newest: Manifest | None = None
        self.revision = 0
        self.gap = self.retired_index = self.released_index = 0

    def wall(self) -> float:
        return 1_700_000_000 + self.now_s

    @property
    def published(self) -> str:
        return "" if self.archiver.schedule.published is None else self.archiver.schedule.published.snapshot

    @property
    def listed(self) -> list[Manifest]:
        return [listing.manifest for listing in self.remote.list()]

    def snapshot(self, keys: int) -> Manifest:
        """Takes a snapshot at the current time, which is also its log time."""
        machine = random_machine(1, keys)
        machine.log_time_ms = int(self.now_s * 1000)
        self.newest, self.revision = publish(self.local, machine), machine.revision
        return self.newest

    def archive_log(self, payload_bytes: int) -> None:
        """Simulates a log that is archived up to the newest snapshot."""
        assert self.newest is not None
        newest = self.log.newest() or self.log.begin(None, 1, 0)
        entries = [(1, b"\1" * payload_bytes)] * max(self.newest.index - newest.last, 1)
        self.log.add(newest, Addition(entries, (Clock(newest.last + 1, 0, 0),)))

    def advance(self, passed_s: float = 0.0) -> bool:
        self.now_s += passed_s
        indexes = self.gap, self.retired_index, self.released_index
        return self.archiver.advance(
            ShipperInput(self.term, self.newest, self.revision, int(self.now_s * 1000), *indexes)
        )

    def work(self) -> int:
        """Runs the submitted jobs and returns their number."""
        jobs, self.jobs = self.jobs, []
        for job, callback in jobs:
            try:
                result = job()
            except Exception as error:  # noqa: BLE001 as a node's door does
                result = error
            callback(result)
        return len(jobs)

    def step(self, passed_s: float = 0.0) -> int:
        self.advance(passed_s)
        return self.work()


def break_store(node: Node, monkeypatch: pytest.MonkeyPatch, reason: str = "timed_out") -> None:
    def fail(*_: object) -> None:
        raise StoreUnavailable("no response", reason=reason)

    monkeypatch.setattr(node.bucket, "load", fail)
