"""A single engine that takes snapshots."""

from __future__ import annotations

import errno

from raftkv.kv.command import encode
from raftkv.kv.operations import Put
from raftkv.raft.snapshots.retention import (
    CompactionLimits,
)
from tests.unit.raft.bench import Trio


class Solo(Trio):
    """A cluster of one, whose log begins with its membership, a no-op and two first commands."""

    names = ("n1",)

    def __init__(self, **limits: int) -> None:
        super().__init__(CompactionLimits(**limits))
        self.node = self.elect()
        self.engine = self.node.engine
        self.snapshots, self.core, self.wal = self.engine.compaction, self.engine.core, self.engine.wal
        self.clock.now = 2000.0

    def run(self, *commands) -> None:
        for command in commands:
            self.engine.propose([encode(command)], lambda _: None)
            self.settle()

    def write(self, count: int = 1, size: int = 1) -> None:
        self.run(*[Put(b"a", bytes(size))] * count)

    def tick(self, after_s: float = 0) -> None:
        self.clock.now += after_s
        self.engine.tick()
        self.settle()
        assert not self.node.fatals

    def request(self) -> list:
        outcome = []
        self.snapshots.request(outcome.append)
        self.settle()
        return outcome

    def report_room(self, headroom_bytes: int | None, gain_bytes_min: int = 0) -> None:
        if headroom_bytes is None:
            self.snapshots.stop_saving_space()
        else:
            self.snapshots.save_space(headroom_bytes, gain_bytes_min=gain_bytes_min)

    def break_next_snapshot(self) -> None:
        self.node.disk.fail_at = {self.node.disk.operations + 1: errno.ENOSPC}
