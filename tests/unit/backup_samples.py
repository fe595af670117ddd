"""Shared fixtures of the backup tests: a cluster's log, the states along it, and a store to archive it in."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from raftkv.backup.buckets.bucket import Bucket
from raftkv.backup.expiry.retention import Newest
from raftkv.backup.layout.ranges import Clock, Entry
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import Addition, StoredLog
from raftkv.backup.layout.uploads import Upload
from raftkv.backup.reading.recovery import Recovered, Target, recover
from raftkv.backup.reading.replay import apply_entry
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command, Increment, Put
from raftkv.model import BOOTSTRAP_INDEX
from raftkv.storage.snapshot.codec import Manifest, snapshot_id
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.sim.bucket import MemoryBucket
from tests.unit.snapshot_samples import CLUSTER, dump, publish

TERM = 3
TIME_MS = 1_700_000_000_000  # log time 0 by the leader's clock


def log_time_ms(index: int) -> int:
    return index * 1000


class Source:
    """Entry n was made n seconds after `TIME_MS`."""

    def __init__(
        self,
        directory: Path,
        count: int = 30,
        seed: int = 1,
        bucket: Bucket | None = None,
        cluster: str = CLUSTER,
    ) -> None:
        self.memory = MemoryBucket()
        self.bucket = bucket or self.memory
        self.store = BackupStore(self.bucket, lambda: TIME_MS / 1000 + count)
        self.store.identify(cluster, None)
        self.archived = StoredLog(self.store, cluster)
        self.snapshots = PublishedSnapshots(self.store, cluster)
        self.local = DirectoryStore.open(directory / "local")
        self.log: dict[int, Entry] = {}
        rng = random.Random(seed)
        for index in range(2, count + 2):
            commands: list[Command] = [
                Put(b"key/%d" % rng.randrange(40), rng.randbytes(9)),
                Increment(b"n", 1),
                Put(b"last", b"%d" % index),
            ]
            self.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), map(encode, commands)))
        self.log[5] = (TERM, b"\x01")

    def machine(self, index: int) -> Machine:
        machine = Machine()
        machine.advance(BOOTSTRAP_INDEX)
        for entry_index in range(2, index + 1):
            apply_entry(machine, entry_index, self.log[entry_index][1])
        return machine

    def publish(self, index: int, store_time_s: float | None = None) -> Manifest:
        created_s = TIME_MS / 1000 + index if store_time_s is None else store_time_s
        self.local._clock = lambda: created_s
        manifest = publish(self.local, self.machine(index), TERM)
        self.snapshots.publish(self.local, manifest.id, term=TERM, publisher="n1")
        return manifest

    def begin(self, index: int, newest: Newest | None = None) -> Newest:
        """Starts a new chain of the log after `index`."""
        return self.archived.begin(newest, index, TERM if index > 1 else 0)

    def add(
        self,
        newest: Newest,
        last: int,
        clock_ms: int = TIME_MS,
        as_of_ms: int | None = None,
        leaders: tuple[tuple[int, int], ...] = (),
    ) -> Newest:
        first = newest.last + 1
        return self.archived.add(
            newest,
            Addition(
                [self.log[index] for index in range(first, last + 1)],
                (Clock(first, clock_ms, clock_ms),),
                leaders or ((TERM, clock_ms),),
                revision=self.machine(last).revision,
                as_of_ms=TIME_MS + log_time_ms(last) if as_of_ms is None else as_of_ms,
            ),
        )

    def archive(self, *lasts: int, newest: Newest | None = None) -> Newest:
        """Archives the log from its start or from `newest`, with one write up to each of `lasts`."""
        newest = newest or self.begin(1)
        for last in lasts:
            newest = self.add(newest, last)
        return newest

    def recover(self, target: Target | None = None, **ends: int) -> Recovered:
        return recover(self.store, target or Target(**ends))  # type: ignore[arg-type]


def open_snapshots(bucket: Bucket, clock: Callable[[], float] = time.time) -> PublishedSnapshots:
    """Opens the backups of `CLUSTER`, initializing the store if necessary."""
    store = BackupStore(bucket, clock)
    store.identify(CLUSTER, None)
    return PublishedSnapshots(store, CLUSTER)


def manifests(snapshots: PublishedSnapshots) -> list[Manifest]:
    listed = snapshots.list()
    assert [listing.damage for listing in listed if listing.damage] == []
    return [listing.manifest for listing in listed]


def same_state(machine: Machine, other: Machine) -> bool:
    return dump(machine) == dump(other) and machine.state() == other.state()


def upload_at(index: int, **fields: object) -> Upload:
    """Returns the catalogue's entry for a complete snapshot of one chunk, unless `fields` say otherwise."""
    time_ms = TIME_MS + log_time_ms(index)
    snapshot = snapshot_id(index=index, term=TERM, revision=index, time_ms=time_ms, cluster=CLUSTER)
    upload = Upload(
        name=f"{CLUSTER}.{snapshot}.00000000",
        snapshot=snapshot,
        term=TERM,
        publisher="n1",
        time_ms=time_ms,
        log_time_ms=log_time_ms(index),
        chunks=1,
        manifest_sha256="",
        state="whole",
    )
    return replace(upload, **fields)
