"""The in-memory log against a simple model, under any sequence of core, compaction and disk operations."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.storage.journal.batch import Batch
from raftkv.storage.journal.wal import Wal
from tests.fault.journal_workload import open_wal, state_of, write_without_thread
from tests.sim.disk import MemoryDisk, sync_at_once
from tests.support.seeds import sample


@dataclass
class Model:
    """Each entry records the position that staged it. Entries up to a given position are durable."""

    entries: list[tuple[bytes, int, int]] = field(default_factory=list)
    positions: list[int] = field(default_factory=list)
    position: int = 0
    durable: int = 0

    def add(self, entry: tuple[bytes, int, int]) -> None:
        self.position += 1
        self.entries.append(entry)
        self.positions.append(self.position)

    def durable_index(self) -> int:
        if not self.entries:
            return 0
        index = self.entries[0][1] - 1
        for entry, position in zip(self.entries, self.positions, strict=True):
            if position > self.durable:
                break
            index = entry[1]
        return index


steps = st.lists(
    st.tuples(
        st.sampled_from(
            ["add", "add", "add", "truncate", "compact", "reset", "vote", "cut", "write", "reopen"]
        ),
        st.integers(0, 100),
    ),
    max_size=60,
)


@settings(max_examples=sample(200))
@given(steps)
def test_log_matches_the_model(operations: list[tuple[str, int]]) -> None:
    disk = MemoryDisk(random.Random(0))
    disk.sync_later = sync_at_once
    wal = open_wal(disk)
    model = Model()
    in_flight: Batch | None = None
    for operation, number in operations:
        match operation:
            case "add":
                entry = (
                    bytes(number),
                    model.entries[-1][1] + 1 if model.entries else 1 + number,
                    wal.term,
                )
                wal.add(*entry)
                model.add(entry)
            case "truncate" if model.entries:
                position = number % len(model.entries)
                wal.truncate(wal[position][1])
                model.position += 1
                del model.entries[position:], model.positions[position:]
            case "compact" if model.entries:
                position = number % len(model.entries)
                wal.compact(*model.entries[position][1:])
                model.position += position > 0
                del model.entries[:position], model.positions[:position]
            case "reset":
                entry = (b"snapshot", 1 + number, wal.term)
                wal.reset(entry[1], entry[2], entry[0])
                model.entries, model.positions = [], []
                model.add(entry)
            case "vote":
                wal.set_hard_state(wal.term + 1, "n1")
                model.position += 1
            case "cut" if in_flight is None:
                in_flight = wal.cut()
            case "write" if in_flight is not None:
                if number % 2 or not write_without_thread(wal, in_flight):
                    wal.write(in_flight)
                wal.synced(in_flight)
                model.durable = in_flight.position
                in_flight = None
            case "reopen" if in_flight is None and not wal.dirty:
                before = state_of(wal)
                wal.close()
                disk.power_cut()
                wal = open_wal(disk, number)
                assert state_of(wal)[:3] == before[:3]
                model.position = model.durable = 0
                model.positions = [0] * len(model.positions)
        assert_matches(wal, model)


def assert_matches(wal: Wal, model: Model) -> None:
    assert wal[:] == model.entries
    assert len(wal) == len(model.entries)
    assert wal.position == model.position
    assert wal.durable_position == model.durable
    assert wal.durable_index == model.durable_index()
    for number, (_, index, _) in enumerate(model.entries, 1):
        assert wal.bytes_after(index) == sum(len(payload) for payload, _, _ in model.entries[number:])
