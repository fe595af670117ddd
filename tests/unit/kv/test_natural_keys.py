"""Only the names that the client generates begin a sequence of idempotency keys, from level 14 on."""

from random import Random

import pytest

from raftkv.kv.idempotency import KEEP_MS, WINDOW, acknowledging
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm, Idempotency, Increment
from raftkv.levels import WITH_CURRENT_RULES, WITH_NATURAL_KEYS
from raftkv.model import IdempotencyExpired, IdempotencyMismatch
from tests.support.seeds import seeds
from tests.unit.snapshot_samples import reloaded

REQUEST = b"f" * 16


def at_level(level, machine=None):
    machine = machine or Machine()
    machine.apply(machine.applied_index + 1, 0, BeginTerm(100, 1 << 20, 1 << 30, 0, cluster_level=level))
    return machine


def write(machine, key, time_ms=0, fingerprint=REQUEST):
    command = Increment(b"n", 1, idempotency=Idempotency(key, fingerprint))
    return machine.apply(machine.applied_index + 1, time_ms, command)


@pytest.mark.parametrize("owner", [b"", b"t1\0"])
@pytest.mark.parametrize(
    ("name", "is_sequence"),
    [
        *((name, False) for name in (b"order", b"a" * 15, b"a" * 17, b"A" * 16, b"a" * 16 + b"-eu")),
        *((name, True) for name in (b"0123456789abcdef", b"0123456789abcdef-12")),
    ],
)
def test_only_a_sequence_rejects_a_low_number(owner, name, is_sequence):
    machine = at_level(WITH_NATURAL_KEYS)
    write(machine, owner + name + b"/200001")
    assert isinstance(write(machine, owner + name + b"/100018").result, IdempotencyExpired) == is_sequence


@pytest.mark.parametrize("seed", seeds(10))
def test_no_write_is_applied_twice_across_the_upgrade(seed):
    rng, machine, results = Random(seed), at_level(WITH_CURRENT_RULES), {}
    numbers = [rng.randrange(1, 3 * WINDOW) for _ in range(30)]
    for step in range(200):
        if step == 40:
            machine = reloaded(at_level(WITH_NATURAL_KEYS, machine)).copy()
        number = rng.choice(numbers)
        fingerprint = rng.choice((REQUEST, acknowledging(REQUEST, number // 2)))
        applied = write(machine, b"order/%d" % number, step, fingerprint)
        if not isinstance(applied.result, IdempotencyExpired):
            assert applied.replayed == (number in results)
            assert results.setdefault(number, applied.result) == applied.result
    assert machine.get(b"n").value == b"%d" % len(results)


def test_a_sequence_from_before_the_upgrade_ends_although_its_name_is_in_use():
    machine = at_level(WITH_CURRENT_RULES)
    write(machine, b"order/200001")
    at_level(WITH_NATURAL_KEYS, machine)
    assert write(machine, b"order/200001", fingerprint=b"g" * 16).result == IdempotencyMismatch()
    assert isinstance(write(machine, b"order/17", KEEP_MS - 1).result, IdempotencyExpired)
    assert not write(machine, b"order/200002", KEEP_MS - 1).result.failed
    assert not write(machine, b"order/17", KEEP_MS).result.failed
    assert write(machine, b"order/200002", KEEP_MS).replayed
