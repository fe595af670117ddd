"""Tests for the hash that replicas compare: equal histories hash equally, and any difference is detected."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Append,
    Command,
    Condition,
    Delete,
    DeletePrefix,
    Idempotency,
    Increment,
    Put,
    Transaction,
)
from raftkv.kv.state_hash import GENESIS, HASH_BYTES
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import load_machine
from tests.support.seeds import sample
from tests.unit.snapshot_samples import publish

Entry = tuple[int, int, list[Command]]


def random_entries(seed: int, count: int = 300) -> list[Entry]:
    rng = random.Random(seed)
    log_time_ms = 0
    entries: list[Entry] = []
    for index in range(2, count + 2):
        log_time_ms += rng.choice((0, 1, 20_000))  # Large steps make outcomes expire.
        entries.append((index, log_time_ms, [random_command(rng) for _ in range(rng.randrange(4))]))
    return entries


def random_command(rng: random.Random) -> Command:
    key = b"k%d" % rng.randrange(1_000)
    name = rng.choice((None, b"client/%d" % rng.randrange(1, 50), rng.randbytes(4)))
    keyed = None if name is None else Idempotency(name, b"f" * 16)
    match rng.randrange(7):
        case 0 | 1:
            return Put(key, rng.randbytes(20), idempotency=keyed)
        case 2:
            return Delete(key, idempotency=keyed)
        case 3:
            return Append(key, b"+", 1 << 20, idempotency=keyed)
        case 4:
            return Increment(key, 1, idempotency=keyed)
        case 5:
            return DeletePrefix(b"k%d" % rng.randrange(100), 5, idempotency=keyed)
        case _:
            put = Put(key, b"t", condition=Condition(exists=rng.random() < 0.5))
            return Transaction((), (put, Increment(b"n", 1), Increment(key, 1)), (), keyed)


def run(machine: Machine, entries: list[Entry]) -> Machine:
    for index, log_time_ms, commands in entries:
        if not commands:
            machine.advance(index)
        for command in commands:
            machine.apply(index, log_time_ms, command)
    return machine


def test_a_new_machine_has_the_empty_hash() -> None:
    assert Machine().state_hash == GENESIS
    assert len(GENESIS) == HASH_BYTES


@pytest.mark.parametrize("seed", range(sample(5)))
def test_equal_histories_have_equal_hashes_however_often_the_hash_is_read(seed: int) -> None:
    entries = random_entries(seed)
    polled, unpolled = Machine(), Machine()
    for entry in entries:
        run(polled, [entry])
        assert len(polled.state_hash) == HASH_BYTES
    assert polled.state_hash == run(unpolled, entries).state_hash != GENESIS


@pytest.mark.parametrize("position", [1, 40, 150, 299])
def test_loading_a_snapshot_preserves_the_hash(tmp_path: Path, position: int) -> None:
    """This holds even if loading puts the keys into different blocks."""
    entries = random_entries(9)
    original = run(Machine(), entries[:position])
    store = DirectoryStore.open(tmp_path / "snapshots")
    manifest = publish(store, original)
    loaded = load_machine(store, manifest.id)
    assert manifest.state_hash == original.state_hash.hex()
    assert loaded.state() == original.state()
    assert run(loaded, entries[position:]).state_hash == run(original, entries[position:]).state_hash


@pytest.mark.parametrize("seed", range(sample(20)))
def test_one_different_byte_in_one_command_changes_every_later_hash(seed: int) -> None:
    entries = random_entries(3)
    rng = random.Random(seed)
    position = rng.randrange(len(entries))
    index, log_time_ms, commands = entries[position]
    changed: list[Entry] = [*entries[:position], (index, log_time_ms, [*commands, Put(b"k1", b"x")])]
    changed += entries[position + 1 :]
    assert run(Machine(), changed).state_hash != run(Machine(), entries).state_hash


def test_a_record_lost_by_one_replica_is_detected_on_its_next_write() -> None:
    first, second = Machine(), Machine()
    for machine in (first, second):
        machine.apply(2, 0, Put(b"a", b"1"))
    assert first.state_hash == second.state_hash
    del second.items.locate(b"a")[b"a"]
    for machine in (first, second):
        machine.apply(3, 0, Put(b"a", b"2"))
    assert first.state_hash != second.state_hash


def test_no_op_commands_do_not_change_the_hash() -> None:
    machine = Machine()
    machine.apply(2, 0, Put(b"a", b"1"))
    before = machine.state_hash
    machine.apply(3, 5, Delete(b"nothing"))
    machine.apply(4, 5, Put(b"a", b"2", condition=Condition(exists=False)))
    machine.advance(5)
    assert machine.state_hash == before


def test_an_unknown_hash_stays_unknown(tmp_path: Path) -> None:
    machine = Machine(b"")
    machine.apply(2, 0, Put(b"a", b"1"))
    store = DirectoryStore.open(tmp_path / "snapshots")
    manifest = publish(store, machine)
    assert manifest.state_hash == ""
    assert load_machine(store, manifest.id).state_hash == b""
