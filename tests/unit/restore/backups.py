"""A backup, and the members of a cluster to restore it to."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import Recovered, Target
from raftkv.backup.tiered.objects import Objects
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.operations import BeginTerm, Command, Put
from raftkv.kv.operations.values import PutReference, ReserveObject, SetValueMode
from raftkv.model import Member, Reference
from raftkv.restore.restore import NewCluster, restore_from
from raftkv.restore.values import Destination
from tests.unit.backup_samples import CLUSTER, TERM, Source, log_time_ms

NEW = "ab" * 16
MEMBERS = [Member(f"n{n}", f"127.0.0.1:{n}001", f"http://127.0.0.1:{n}000") for n in (1, 2)]


class Backup:
    """The store of a cluster whose log the test writes, and an empty one for the restored cluster."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.source = Source(directory, count=0, bucket=DirectoryBucket(directory / "store"))
        self.source.log.clear()
        self.objects = Objects(self.source.bucket, CLUSTER)
        self.new_store = BackupStore(DirectoryBucket(directory / "new"))
        self.lines: list[str] = []
        self.last = 1
        self.append(BeginTerm(1000, 1 << 20, 1 << 40, 0))

    def append(self, command: Command):
        """Returns the command's result."""
        result = (
            self.source.machine(self.last).apply(self.last + 1, log_time_ms(self.last + 1), command).result
        )
        self.last += 1
        self.source.log[self.last] = (TERM, b"\0" + encode_entry(log_time_ms(self.last), [encode(command)]))
        return result

    def upload(self, key: bytes, value: bytes = b"value") -> Reference:
        self.append(SetValueMode("on"))
        number = self.append(ReserveObject(len(value), 60_000)).object
        self.objects.write(number, value)
        reference = Reference(number, 0, len(value), hashlib.sha256(value).digest(), large=True)
        self.append(PutReference.of_put(Put(key, b""), reference))
        return reference

    def publish(self) -> None:
        self.source.publish(self.last)

    def restore(self, name: str = "n1", *, skip_lost: bool = False, **options) -> tuple[Recovered, str]:
        """Returns what was read, and the new cluster's id."""
        store = Destination(self.new_store.url, skip_lost)
        new = NewCluster(members=MEMBERS, directories={name: self.directory / name}, store=store)
        recovered, restored = restore_from(
            self.source.store.url, Target(), replace(new, **options), self.lines.append
        )
        return recovered, restored.membership.cluster

    def copies(self, cluster: str) -> Objects:
        return Objects(self.new_store.bucket, cluster)

    def has_said(self, text: str) -> bool:
        return any(text in line for line in self.lines)
