"""Writes backups, damages them, and runs the jobs that repair them."""

from __future__ import annotations

from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import BackupHistory
from raftkv.kv.operations import Put
from tests.unit.backup_samples import CLUSTER
from tests.unit.leader import Leader


def spoil(objects: dict[str, bytes], name: str, how: str) -> None:
    data = objects.pop(name)
    if how == "altered":
        objects[name] = data[:-1] + bytes([data[-1] ^ 1])


def offered(store: BackupStore) -> set[int]:
    history = BackupHistory(store, CLUSTER)
    spans = history.offered
    return {index for span in spans for index in range(span.begin.index, span.end.index + 1)}


async def write_history(leader: Leader) -> dict[int, bytes]:
    """Returns the hash of each state. The journal keeps none of them, so it can't repair anything."""
    states = {}
    for number in range(11):
        leader.apply(Put(b"%d" % number, bytes(150)))
        states[leader.machine.applied_index] = leader.machine.state_hash
        leader.take_snapshot() if number in (2, 5) else leader.back_up()
        if number % 4 == 2:
            await run_jobs(leader)
    leader.compact()
    return states


async def run_jobs(leader: Leader) -> None:
    for job in reversed(leader.jobs):
        await leader.run(job)
