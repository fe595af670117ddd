"""A node's log shipper, driven by hand."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftkv.backup.buckets.bucket import Register
from raftkv.backup.layout.ranges import Entry
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import StoredLog
from raftkv.backup.shipping.log_shipper import LogShipper
from raftkv.backup.shipping.position import Position
from raftkv.errors import StoreUnavailable
from raftkv.kv.command import encode_entry
from tests.sim.bucket import MemoryBucket
from tests.unit.snapshot_samples import CLUSTER

WALL_S = 1_700_000_000.0  # The correct wall time when the test clock is at 0.
LEASE_S = 1.0


class FlakyBucket(MemoryBucket):
    """A store that can be unavailable. With `lost_responses`, a write succeeds but its response is lost."""

    unavailable = False
    full = False
    lost_responses = 0

    def load(self, name: str) -> Register | None:
        self._fail_if_unavailable()
        return super().load(name)

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        self._fail_if_unavailable()
        if self.full:
            raise StoreUnavailable("the store is full", reason="full")
        new = super().swap(name, data, version)
        if self.lost_responses:
            self.lost_responses -= 1
            raise StoreUnavailable("no response", reason="timed_out")
        return new

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        self._fail_if_unavailable()
        super().write(objects)

    def _fail_if_unavailable(self) -> None:
        if self.unavailable:
            raise StoreUnavailable("the store is away", reason="timed_out")


class Node:
    """A growing log and its archive, on a manual clock. Jobs run on submission unless they are `held`."""

    def __init__(self, name: str = "n1", bucket: FlakyBucket | None = None) -> None:
        self.bucket = bucket or FlakyBucket()
        self.store = BackupStore(self.bucket)
        self.store.identify(CLUSTER, None)
        self.archived = StoredLog(self.store, CLUSTER)
        self.now = 100.0
        self.wall_ahead_s = 0.0
        self.log_time_base_ms = 0
        self.journal: list[tuple[bytes, int, int]] = [(b"\2", 1, 0)]
        self.applied = 1
        self.term: int | None = 1
        self.held: list[tuple[Callable[[], Any], Callable[[Any], None]]] | None = None
        self.archive = LogShipper(
            self.archived,
            node=name,
            interval_s=1.0,
            lease_s=LEASE_S,
            run=self.run,
            clock=lambda: self.now,
            wall_clock=lambda: WALL_S + self.now + self.wall_ahead_s,
        )

    @property
    def log_time_ms(self) -> int:
        return self.log_time_base_ms + int(self.now * 1000)

    @property
    def wall_ms(self) -> int:
        return int((WALL_S + self.now + self.wall_ahead_s) * 1000)

    def run(self, job: Callable[[], Any], callback: Callable[[Any], None]) -> None:
        if self.held is not None:
            self.held.append((job, callback))
            return
        try:
            result = job()
        except Exception as error:  # noqa: BLE001 as the real door hands it over
            result = error
        callback(result)

    def write(self, count: int, size: int = 10) -> None:
        for _ in range(count):
            index = self.journal[-1][1] + 1
            payload = b"\0" + encode_entry(self.log_time_ms, [b"%d" % index + bytes(size)])
            self.journal.append((payload, index, self.term or 1))
        self.applied = self.journal[-1][1]

    def compact(self, index: int) -> None:
        del self.journal[: index - self.journal[0][1]]

    def pass_time(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.advance()
            self.now += 0.02
        self.advance()

    def advance(self, urgent_index: int = 0) -> None:
        self.archive.advance(
            Position(self.term, self.journal, self.applied, self.applied * 2, self.log_time_ms, urgent_index)
        )

    def ranges(self, index: int = 1) -> Iterable[Any]:
        chain = self.store.catalogue(CLUSTER).log[-1]
        return self.archived.walk(chain, index, self.archived.newest())

    def sent(self, index: int = 1) -> list[Entry]:
        return [
            entry
            for log_range in self.ranges(index)
            for entry_index, entry in enumerate(log_range.entries, log_range.head.first)
            if entry_index > index
        ]

    def times_ms(self) -> dict[int, tuple[int, int]]:
        return {
            index: times
            for log_range in self.ranges()
            for index, times in enumerate(log_range.times(), log_range.head.first)
        }

    def journal_entries(self, index: int = 1) -> list[Entry]:
        return [(term, payload) for payload, entry_index, term in self.journal if entry_index > index]
