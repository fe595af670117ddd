"""What follows a group commit."""

import random
from itertools import count
from unittest.mock import Mock

from raftkv.journal.wal import Wal
from raftkv.raft.durability_gate import DurabilityGate
from raftkv.raft.journal_syncs import JournalSyncs
from tests.sim.disk import MemoryDisk


def test_a_sync_reports_its_duration_and_size() -> None:
    wal, reports = Wal.open(MemoryDisk(random.Random(1)), 4096, clock=count(step=2).__next__), []
    ports = Mock(run=lambda worker, job, done: done(job()))
    syncs = JournalSyncs(
        wal,
        ports,
        node="n1",
        clock=float,
        gate=DurabilityGate(wal, ports.send),
        on_durable=lambda: None,
        measure=lambda seconds, size: reports.append((seconds, size // 100)),
        handle=lambda act: act(),
        fail=ports.fatal,
    )
    wal.add(b"x" * 1000, 1, 1)
    syncs.start()
    assert reports == [(2, 10)]
