"""A transaction reads a long range only once its result is used. That must change no result."""

from __future__ import annotations

import random

import pytest

from raftkv.kv import record, table
from raftkv.kv.block_slices import BlockSlice
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Delete, DeleteRange, GetRange, Put, RangeTransaction, Step, get, transaction
from raftkv.kv.operations.operation import ALL_KEYS, PendingWrites
from raftkv.kv.operations.transaction import TooMuchToRead
from raftkv.kv.operations.values import PutReference, ReserveObject, SetValueMode
from raftkv.model import Reference, Result
from tests.support.seeds import sample
from tests.unit.kv.table_sizes import SMALL_SIZES
from tests.unit.kv.totals import apply, check_totals, started

EVERYTHING = GetRange(b"", None, ALL_KEYS, bytes_max=1 << 30)


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, size in SMALL_SIZES.items():
        monkeypatch.setattr(table, name, size)
    monkeypatch.setattr(get, "_READ_AT_ONCE_MAX", 5)


def run(machine: Machine, *steps: Step) -> Result:
    return apply(machine, RangeTransaction((), steps, ()))


@pytest.mark.parametrize(("limit", "is_lazy"), [(5, False), (6, True)])
def test_only_a_long_range_is_left_unsorted(
    limit: int, is_lazy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = started(keys=100)
    sorts, sort = [], BlockSlice.sorted_keys
    monkeypatch.setattr(BlockSlice, "sorted_keys", lambda part: sorts.append(part) or sort(part))
    _, got = run(machine, Put(b"a", b""), GetRange(b"k010", b"k090", limit, bytes_max=1 << 30)).responses
    assert (len(got.items), got.count, not sorts) == (limit, 80, is_lazy)
    assert [item.key for item in got.items] == [b"k%03d" % (10 + at) for at in range(limit)]


@pytest.mark.parametrize("seed", range(sample(6)))
def test_a_result_that_is_used_late_is_the_same(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)

    def key() -> bytes:
        return b"k%03d" % rng.randrange(120)

    def step() -> Step:
        limit, bytes_max = rng.choice((0, 7, 30, ALL_KEYS)), rng.choice((500, 3_000, 1 << 30))
        read = GetRange(key(), rng.choice((key(), None)), limit, bytes_max, keys_only=rng.random() < 0.3)
        put, start = Put(key(), rng.randbytes(rng.randrange(20))), key()
        return rng.choice((read, read, put, put, put, Delete(key()), DeleteRange(start, None, 9)))

    transactions = [[step() for _ in range(rng.randrange(1, 6))] for _ in range(40)]

    def results() -> list[Result]:
        machine, found = started(keys=100), []
        for number, steps in enumerate(transactions):
            found.append(run(machine, *steps))
            if number % 7 == 0:  # as for a long entry
                machine = machine.copy()
        check_totals(machine)
        return found

    lazy = results()
    monkeypatch.setattr(get, "_READ_AT_ONCE_MAX", ALL_KEYS)
    assert lazy == results()


def test_only_the_exact_size_refuses_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bound depends on where blocks end, which differs between nodes."""
    machine, size = started(keys=100), 2 * 100 * len(b"value")
    monkeypatch.setattr(transaction, "RESPONSE_BYTES_MAX", size)
    assert not run(machine, EVERYTHING, RangeTransaction((), (EVERYTHING,), ())).failed
    monkeypatch.setattr(transaction, "RESPONSE_BYTES_MAX", size - 1)
    assert run(machine, EVERYTHING, RangeTransaction((), (EVERYTHING,), ())) == TooMuchToRead(
        "bytes", size - 1
    )


def test_values_in_the_store_count_toward_the_size() -> None:
    machine = started(keys=100)
    in_memory = machine.items.bytes
    assert EVERYTHING.response_bytes(PendingWrites(machine)) == in_memory
    assert machine.items.bytes_within(b"", None, 1 << 30) == in_memory
    apply(machine, SetValueMode("on"))
    number = apply(machine, ReserveObject(100_000, 60_000)).object
    apply(machine, PutReference(b"a", Reference(number, 0, 100_000, bytes(32), large=False)))
    offloaded_bytes = record.offloaded_bytes(machine.lookup(b"a"))
    assert offloaded_bytes > in_memory
    assert machine.items.bytes_within(b"", None, 1 << 30) == machine.items.bytes + offloaded_bytes
    (got,) = run(machine, GetRange(b"", None, ALL_KEYS, bytes_max=offloaded_bytes)).responses
    assert [item.key for item in got.items] == [b"a"]
