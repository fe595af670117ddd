"""Which keys are claims on a lock, and in what order, before and after level 14."""

from itertools import product
from random import Random
from unittest.mock import Mock

import pytest

from raftkv.errors import BadRequest
from raftkv.kv import claims, record
from raftkv.kv import operations as op
from raftkv.kv.machine import Machine
from raftkv.levels import WITH_CURRENT_RULES, WITH_OWN_CLAIMS, WITH_SPARED_CLAIMS
from raftkv.service import lock_queue
from tests.support.seeds import seeds
from tests.unit.kv.logs import shrink_steps
from tests.unit.snapshot_samples import reloaded

LOCKS = (b"a/", b"a/1/", b"a/b/", b"a/\0/", b"a/\0\0/", b"a\0/", b"b/")
NEGATIVE = (1 << 64) - 5  # etcd's clients write this ID as -5.
SUFFIXES = {b"1": 1, b"2": 2, b"a": 10, b"-5": NEGATIVE, b"01": None, b"A": None, b"marker": None}
LEASES = (1, 2, 10, NEGATIVE)


def run(machine, *commands):
    for command in commands:
        result = machine.apply(machine.applied_index + 1, 0, command).result
    return result


def begin(level):
    return op.BeginTerm(100, 1 << 20, 1 << 30, 0, cluster_level=level)


def started(level):
    machine = Machine()
    run(machine, begin(level), *(op.GrantLease(60_000, lease) for lease in LEASES))
    return machine


def any_step(rng):
    lock, suffix = rng.choice(LOCKS), rng.choice(list(SUFFIXES))
    key = lock + suffix
    claim = op.LeasedPut(key, b"", lease=SUFFIXES[suffix] or 1)
    others = op.Put(key, b""), op.LeasedPut(key, b"", lease=2), op.LeasedPut(key, b"", ttl_ms=1_000)
    return rng.choice((claim, claim, claim, op.Delete(key), op.DeleteRange(key, lock + b"b", 3), *others))


def any_commands(rng):
    step, lease = any_step(rng), rng.choice(LEASES)
    recreated = (op.Delete(step.key), step) if isinstance(step, op.LeasedPut) else (step,)
    rejected = op.LeasedPut(b"k", b"", lease=99)
    return rng.choices(
        (
            [step],
            [op.Transaction((), (*recreated, any_step(rng)), ())],
            [op.Transaction((), (step, rejected), ())],
            [op.EndLease(lease), op.GrantLease(60_000, lease)],
        ),
        (10, 5, 1, 1),
    )[0]


def expected_queue(machine, lock):
    leased = [item for item in machine.scan(b"", None, 100) if item.lease and item.key.startswith(lock)]
    if machine.level >= WITH_OWN_CLAIMS:
        leased = [item for item in leased if SUFFIXES.get(item.key.removeprefix(lock)) == item.lease]
    return sorted((item.create_revision, item.key) for item in leased)


@pytest.mark.parametrize("seed", seeds(10))
def test_each_queue_equals_a_scan_across_the_upgrade_and_restarts(seed, monkeypatch):
    shrink_steps(monkeypatch)
    rng, machine = Random(seed), started(WITH_CURRENT_RULES)
    for number in range(150):
        run(machine, *([begin(WITH_OWN_CLAIMS)] if number == 50 else any_commands(rng)))
        if number % 40 == 39:
            machine = reloaded(machine).copy()
        for lock in LOCKS:
            queue, expected = machine.lock_queue(lock), expected_queue(machine, lock)
            assert (queue.first(100), len(queue)) == (expected, len(expected))
            assert machine.fencing_token(lock) == (expected[0][0] if expected else 0)
            for token, _ in expected:
                assert queue.ahead_of(token) == [None, *(key for at, key in expected if at < token)][-1]
            counted = [
                key
                for key in (lock + suffix for suffix in SUFFIXES)
                if lock_queue.counts_as_claim(machine, lock, key, machine.lookup(key))
            ]
            assert set(counted) == {key for _, key in expected if key.removeprefix(lock) in SUFFIXES}
    assert machine.level == WITH_OWN_CLAIMS


@pytest.mark.interpreted
@pytest.mark.parametrize(("level", "others"), [(WITH_CURRENT_RULES, 0), (WITH_OWN_CLAIMS, 500)])
def test_finding_a_holder_reads_neither_the_waiters_nor_other_keys(level, others, monkeypatch):
    machine = started(level)
    for lease in range(16, 516):
        run(machine, op.RepeatableClaim(b"a/%x" % lease, b"", lease=lease, ttl_ms=1_000))
    for number in range(others):
        run(machine, op.LeasedPut(b"a/order-%d" % number, b"", lease=1))
    monkeypatch.setattr(record, "lease", read := Mock(wraps=record.lease))
    assert machine.fencing_token(b"a/") == machine.get(b"a/10").create_revision
    assert read.call_count <= 1


@pytest.mark.interpreted
@pytest.mark.parametrize(("level", "keys"), list(product((WITH_CURRENT_RULES, WITH_OWN_CLAIMS), (3, 4))))
def test_only_the_old_rule_limits_the_keys_under_a_name(level, keys, monkeypatch):
    for module in (claims, lock_queue):
        monkeypatch.setattr(module, "SCANNED_KEYS_MAX", 3)
    machine = started(level)
    token = run(machine, op.LeasedPut(b"a/1", b"", lease=1)).revision
    run(machine, *(op.Put(b"a/order-%d" % number, b"") for number in range(1, keys)))
    if level < WITH_OWN_CLAIMS and keys > 3:
        assert machine.fencing_token(b"a/") == 0
        with pytest.raises(BadRequest, match="upgrade all members"):
            lock_queue.queue_of(machine, b"a/")
    else:
        assert machine.fencing_token(b"a/") == lock_queue.claim(machine, b"a/").create_revision == token


@pytest.mark.parametrize("seed", seeds(40))
def test_a_fenced_deletion_spares_only_the_claims_of_its_lock(seed, monkeypatch) -> None:
    shrink_steps(monkeypatch)
    rng = Random(seed)
    level = rng.choice((WITH_SPARED_CLAIMS - 1, WITH_SPARED_CLAIMS, WITH_SPARED_CLAIMS))
    machine, twin = started(level), started(level)
    for _ in range(30):
        steps = [any_step(rng) for _ in range(8)]
        run(machine, *steps)
        run(twin, *steps)
        lock = rng.choice(LOCKS)
        for token, claim in machine.lock_queue(lock).first(1):
            start, end = rng.choice(((b"", None), (lock, lock + b"\xff"), (claim, None), (b"a/", claim)))
            queue = machine.lock_queue(lock).first(100) if level >= WITH_SPARED_CLAIMS else []
            spared = {key for _, key in queue}
            keys = [key for key in machine.items.read(start, end, 1000).keys if key not in spared]
            deletion = op.DeleteRange(start, end, limit := rng.choice((1, 2, 5, 1000)))
            command = rng.choice((deletion, op.Transaction((), (deletion,), ())))
            run(machine, op.Fenced(lock, token, command))
            run(twin, op.Transaction((), tuple(map(op.Delete, keys[:limit])), ()))
            assert contents(machine) == contents(twin)
    assert contents(reloaded(machine)) == contents(twin)


def contents(machine):
    queues = [machine.lock_queue(lock).first(100) for lock in LOCKS]
    segments = machine.history.after(max(machine.history.floor, machine.revision - 3))
    changes = [row for each in segments for row in zip(each.revisions, each.keys, each.olds, strict=True)]
    return machine.items.read(b"", None, 1000)[:2], list(machine.leases), queues, changes
