"""Runs single passes on the stores of `backup_samples.py`, for a cluster that has no values."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace

from raftkv.backup.comparison import Comparison
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.repair.jobs import Job
from raftkv.backup.repair.replica import Pass, PassOutcome, Replica
from raftkv.kv.machine import Machine
from raftkv.levels import LEVEL_MIN
from raftkv.model import Membership
from tests.unit.leader import run_now
from tests.unit.snapshot_samples import CLUSTER


def replica_of(store: BackupStore) -> Replica:
    member = SimpleNamespace(
        machine=Machine(),
        committed_membership=lambda: Membership(CLUSTER, (), (), level=LEVEL_MIN),
        leading_term=lambda: 1,
        first_index=lambda: 0,
    )
    job = Job("test", run_now, member)
    job.begin(1)
    return Replica(store, CLUSTER, member, job)


def copy_backups(replica: Replica, compared: Comparison) -> PassOutcome:
    return asyncio.run(replica.run(Pass(compared=compared, backup_sources=lambda: [compared.origin.store])))


def repair_backups(replica: Replica, sources: Sequence[BackupStore]) -> PassOutcome:
    return asyncio.run(replica.run(Pass(is_primary=True, backup_sources=lambda: sources)))
