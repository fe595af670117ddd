"""Injects a crash or disk failure at every operation of the snapshot store, and checks what a restart finds.

One workload publishes, receives, deletes and encrypts snapshots. After any interruption, a restart lists each
snapshot whose commit had returned and whose deletion had not begun, and at most the one in progress besides.
Every listed snapshot loads and survives a later power cut, and no other file remains.
"""

from __future__ import annotations

import contextlib
import errno
import random
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from raftkv.kv.machine import Machine
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.snapshot import store as store_module
from raftkv.storage.snapshot.codec import Manifest, manifest_name
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import load_machine
from tests.sim.disk import Crash, MemoryDisk
from tests.support.seeds import sample
from tests.unit.snapshot_samples import dump, publish, random_machine

PLAIN, ENCRYPTED = (DiskKeys((b"k" * 32,), encrypts) for encrypts in (False, True))
MACHINES = {machine.applied_index: machine for machine in (random_machine(1, n) for n in (6, 12, 14, 16))}
A, B, C, D = MACHINES


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "CHUNK_RAW_BYTES", 800)


@pytest.fixture(scope="module")
def sent() -> tuple[Manifest, list[bytes]]:
    """Returns another node's snapshot at index C."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store_module, "CHUNK_RAW_BYTES", 800)
        leader = DirectoryStore(MemoryDisk(random.Random(0)), clock=lambda: 5.0)
        manifest = publish(leader, MACHINES[C])
        return manifest, [leader.read_chunk(manifest.id, n) for n in range(len(manifest.chunks))]


@dataclass
class Run:
    """`committed` holds the indexes of the snapshots that a restart must list, and `maybe` those that it
    may."""

    disk: MemoryDisk
    sent: tuple[Manifest, list[bytes]]
    committed: set[int] = field(default_factory=set)
    maybe: set[int] = field(default_factory=set)

    def workload(self) -> int:
        """Returns how many steps raised OSError. Like a node, it continues with the same store."""
        store = DirectoryStore(self.disk, clock=lambda: 5.0, keys=PLAIN)
        failed = 0
        steps: tuple[Callable[[], None], ...] = (
            lambda: self.publish(store, A),
            lambda: self.publish(store, B),
            lambda: self.receive(store),
            lambda: self.receive(store),
            lambda: self.delete(store, 1),
            lambda: self.publish(store, D),
            lambda: DirectoryStore(self.disk, keys=ENCRYPTED).renew_encryption(),
            lambda: self.delete(store, 0),
        )
        for step in steps:
            try:
                step()
            except OSError:
                failed += 1
        return failed

    def publish(self, store: DirectoryStore, index: int) -> None:
        self.maybe.add(index)
        publish(store, MACHINES[index])
        self.committed.add(index)

    def receive(self, store: DirectoryStore) -> None:
        manifest, chunks = self.sent
        self.committed.discard(C)
        self.maybe.add(C)
        store.receive(manifest).write_chunk(1, chunks[1])
        receiver = store.receive(manifest)
        for number in receiver.missing():
            receiver.write_chunk(number, chunks[number])
        receiver.commit()
        self.committed.add(C)

    def delete(self, store: DirectoryStore, kept: int) -> None:
        listed = store.list()
        going = {manifest.index for manifest in listed[: len(listed) - kept]}
        self.maybe |= going
        self.committed -= going
        store.retain(kept)
        self.maybe -= going

    def check_restart(self) -> set[int]:
        store = DirectoryStore(self.disk, clock=lambda: 6.0, keys=PLAIN)
        store.remove_unfinished()
        listed = store.list()
        indexes = {manifest.index for manifest in listed}
        assert self.committed <= indexes <= self.committed | self.maybe
        for manifest in listed:
            assert dump(load_machine(store, manifest.id)) == dump(MACHINES[manifest.index])
        expected = {manifest_name(m.id) for m in listed} | {c.name for m in listed for c in m.chunks}
        assert set(self.disk.names()) == expected
        return indexes


def operations(sent: tuple[Manifest, list[bytes]]) -> int:
    run = Run(MemoryDisk(random.Random(0)), sent)
    assert run.workload() == 0
    total = run.disk.operations
    assert run.check_restart() == set()
    return total


@pytest.mark.parametrize("power", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_crash_at_any_operation_leaves_only_complete_snapshots(
    sent: tuple[Manifest, list[bytes]], power: bool
) -> None:
    total = operations(sent)
    assert total > 60
    for at in range(1, total + 1):
        for seed in range(sample(4)):
            run = Run(MemoryDisk(random.Random(seed * 1000 + at)), sent)
            run.disk.crash_at = at
            with pytest.raises(Crash):
                run.workload()
            run.disk.power_cut() if power else run.disk.kill()
            indexes = run.check_restart()
            run.disk.power_cut()
            assert run.check_restart() == indexes, f"operation {at}, seed {seed}"


def test_receiving_recovers_from_a_failure_of_any_operation(
    sent: tuple[Manifest, list[bytes]],
) -> None:
    """The snapshot is then durable, whatever the kernel reported for syncs after the failure."""
    at = failed = 0
    while failed == at:
        at += 1
        run = Run(MemoryDisk(random.Random(at)), sent)
        store = DirectoryStore(run.disk, clock=lambda: 5.0, keys=PLAIN)
        run.disk.fail_at[run.disk.operations + at] = errno.EIO
        try:
            run.receive(store)
        except OSError:
            failed += 1
            run.receive(store)
        run.disk.power_cut()
        assert run.check_restart() == {C}, f"operation {at}"
    assert failed > 10


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
@pytest.mark.slow
def test_a_failure_of_any_operation_leaves_only_complete_snapshots(
    sent: tuple[Manifest, list[bytes]], code: int
) -> None:
    failed = 0
    for at in range(2, operations(sent) + 1):
        run = Run(MemoryDisk(random.Random(at)), sent)
        run.disk.fail_at[at] = code
        failed += run.workload()
        run.disk.power_cut()
        indexes = run.check_restart()
        # After a restart, publishing works normally.
        store = DirectoryStore(run.disk, clock=lambda: 7.0, keys=PLAIN)
        later = random_machine(1, 20)
        publish(store, later)
        assert {manifest.index for manifest in store.list()} == {*indexes, later.applied_index}
    assert failed > 40


def test_a_failure_of_any_operation_of_a_publication_leaves_no_file() -> None:
    for at in range(1, 100):
        disk = MemoryDisk(random.Random(at))
        store = DirectoryStore(disk)
        disk.fail_at[disk.operations + at] = errno.EIO
        with contextlib.suppress(OSError):
            publish(store, MACHINES[A])
            break
        assert disk.names() == [], f"operation {at}"
    assert 8 < at < 99


def test_a_snapshot_that_a_restart_has_found_survives_a_power_cut(sent) -> None:
    """The process may have been killed just before the last sync."""
    complete = MemoryDisk(random.Random(0))
    publish(DirectoryStore(complete), MACHINES[A])
    for seed in range(8):
        run = Run(MemoryDisk(random.Random(seed)), sent, maybe={A})
        run.disk.crash_at = complete.operations
        with pytest.raises(Crash):
            publish(DirectoryStore(run.disk), MACHINES[A])
        for stop in (run.disk.kill, run.disk.power_cut):
            stop()
            assert run.check_restart() == {A}


@pytest.mark.parametrize("keys", [PLAIN, ENCRYPTED], ids=["plain", "encrypted"])
def test_a_snapshot_asks_for_room_on_a_full_disk(keys: DiskKeys) -> None:
    disk = MemoryDisk(random.Random(0))
    disk.capacity_bytes = 0

    def make_room(size_bytes: int) -> bool:
        disk.capacity_bytes += 512
        return True

    store = DirectoryStore(disk, keys=keys, free_space=make_room)
    assert dump(load_machine(store, publish(store, MACHINES[A]).id)) == dump(MACHINES[A])
    assert disk.capacity_bytes > 0


def test_a_restart_resumes_an_interrupted_cleanup(sent: tuple[Manifest, list[bytes]]) -> None:
    for at in range(1, 12):
        run = Run(MemoryDisk(random.Random(at)), sent)
        run.disk.crash_at = 30
        with pytest.raises(Crash):
            run.workload()
        run.disk.kill()
        run.disk.crash_at = run.disk.operations + at
        with contextlib.suppress(Crash):
            DirectoryStore(run.disk).remove_unfinished()
        run.disk.power_cut()
        run.check_restart()


def test_machines_differ() -> None:
    assert len({dump(machine) for machine in MACHINES.values()}) == len(MACHINES)
    assert all(isinstance(machine, Machine) for machine in MACHINES.values())
