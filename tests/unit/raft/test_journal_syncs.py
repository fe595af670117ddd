"""What follows a group commit."""

import random
from itertools import count
from unittest.mock import Mock

from raftkv.raft.journal_syncs import DurabilityGate, JournalSyncs
from raftkv.raft.ports import Hooks
from raftkv.storage.journal.wal import Wal
from tests.sim.disk import MemoryDisk
from tests.unit.core_bench import Bench


def test_a_sync_reports_its_duration_and_size() -> None:
    wal, reports = Wal.open(MemoryDisk(random.Random(1)), 4096, clock=count(step=2).__next__), []
    ports = Mock(run=lambda worker, job, done: done(job()))
    syncs = JournalSyncs(
        Bench().core,
        wal,
        gate=DurabilityGate(wal, ports.send),
        ports=ports,
        hooks=Hooks(on_sync=lambda seconds, size: reports.append((seconds, size // 100))),
        handle=lambda act: act(),
        fail=ports.fatal,
    )
    wal.add(b"x" * 1000, 1, 1)
    syncs.start()
    assert reports == [(2, 10)]
