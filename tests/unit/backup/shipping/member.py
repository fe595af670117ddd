"""A member's backup, driven by hand."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import Target, recover
from raftkv.backup.shipping.backup import Backup
from raftkv.backup.shipping.position import Position
from raftkv.backup.shipping.snapshot_shipper import ArchivePolicy
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.operations import Put
from raftkv.model import StoreIdentity
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.unit.snapshot_samples import CLUSTER

TERM = 1


class Member:
    """The leader of a cluster that commits the store's registration shortly after it is proposed."""

    def __init__(self, mount: Path, local: Path, interval_s: float = 1.0) -> None:
        self.now = 100.0
        self.store = BackupStore(DirectoryBucket(mount / "raftkv"), lambda: self.now)
        self.journal: list[tuple[bytes, int, int]] = [(b"\2", 1, 0), (b"\1", 2, TERM)]
        self.remembered: StoreIdentity | None = None
        self.newest: Manifest | None = None
        self.local = DirectoryStore.open(local)
        self.backup = Backup(
            self.store,
            CLUSTER,
            self.local,
            node="n1",
            policy=ArchivePolicy(),
            interval_s=interval_s,
            lease_s=1.0,
            run=self.run,
            clock=lambda: self.now,
            wall_clock=lambda: self.now,
        )

    def run(self, lane: str, job: Callable[[], Any], callback: Callable[[Any], None]) -> None:
        try:
            result = job()
        except Exception as error:  # noqa: BLE001 as the real door hands it over
            result = error
        callback(result)

    def write(self, *keys: bytes) -> None:
        for key in keys:
            index = self.journal[-1][1] + 1
            entry = encode_entry(int(self.now * 1000), [encode(Put(key, b"v"))])
            self.journal.append((b"\0" + entry, index, TERM))

    def pass_time(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            last = self.journal[-1][1]
            position = Position(TERM, self.journal, last, last - 2, int(self.now * 1000))
            self.backup.advance(position, self.newest, self.remembered)
            self.remembered = self.backup.identity or self.remembered
            self.now += 0.1

    def restored(self) -> list[bytes]:
        return [item.key for item in recover(self.store, Target()).machine.scan(b"", None, 1000)]
