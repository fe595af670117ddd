"""Reads of a range of the history equal a list of every state, however the changes fall into segments."""

from __future__ import annotations

import random

import pytest

from raftkv.kv.history import history
from raftkv.kv.history.changes import DELETED
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm, Compact, Delete, DeleteRange, Put, RangeTransaction, Step
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.service.reads import past
from tests.support.seeds import sample

KEYS = [b"k%02d" % number for number in range(25)]


def random_step(rng: random.Random) -> Step:
    key, end = rng.choices(KEYS, k=2)
    steps = Put(key, rng.randbytes(2)), Delete(key), DeleteRange(key, end, ALL_KEYS)
    return rng.choices(steps, (10, 2, 1))[0]


def reloaded(machine: Machine) -> Machine:
    image = machine.image()
    return Machine.load(image.state, iter(lambda: image.next_page(7) or None, None))


@pytest.mark.parametrize("seed", range(sample(5)))
async def test_past_ranges_have_the_keys_of_their_time(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "SEGMENT_CHANGES", 8)
    rng, machine = random.Random(seed), Machine()
    machine.apply(1, 0, BeginTerm(150, 1 << 30, 1 << 30, 0))
    states = {machine.revision: {}}
    for index in range(2, 150):
        write = RangeTransaction((), tuple(random_step(rng) for _ in range(rng.randint(1, 6))), ())
        machine.apply(index, 0, write if index % 70 else Compact(machine.revision - 9))
        states[machine.revision] = {key: stored for key in KEYS if (stored := machine.lookup(key))}
        if rng.random() < 0.05:
            machine.swap(reloaded(machine))

        floor = machine.history.floor
        revision, rows = rng.randint(floor, machine.revision), rng.randint(1, 20)
        start, end = rng.choice([b"", rng.choice(KEYS)]), rng.choice([None, rng.choice(KEYS)])
        keys = [key for key in KEYS if start <= key < (end or b"z")]
        expected = [pair for pair in states[revision].items() if pair[0] in keys]
        assert await past.count_at(lambda: machine, revision, start, end) == len(expected)
        table = await past.table_at(lambda: machine, revision, start, end, rows)
        assert list(zip(*table.read(b"", None, ALL_KEYS)[:2], strict=True)) == expected[:rows]

        changes = [each.change for each in await past.latest_changes(machine, start, end, ALL_KEYS, 1 << 30)]
        assert changes == sorted(changes, key=lambda change: -change.revision)
        assert sorted(changes) == [
            (at, key, states[at - 1].get(key), states[at].get(key, DELETED))
            for at in range(floor + 1, machine.revision + 1)
            for key in keys
            if states[at - 1].get(key) != states[at].get(key)
        ]


@pytest.mark.parametrize("seed", range(sample(5)))
def test_the_history_is_the_same_whether_or_not_writes_share_an_entry(seed: int) -> None:
    """Watches read it in this order, so a range delete must follow the earlier writes of its entry."""
    rng = random.Random(seed)
    writes = [RangeTransaction((), (random_step(rng), random_step(rng)), ()) for _ in range(60)]

    def changes(writes_per_entry: int) -> list[tuple[int, bytes]]:
        machine = Machine()
        machine.apply(1, 0, BeginTerm(1_000, 1 << 30, 1 << 30, 0))
        for number, write in enumerate(writes):
            machine.apply(2 + number // writes_per_entry, 0, write)
        segments = machine.history.after(machine.history.floor)
        return [change for each in segments for change in zip(each.revisions, each.keys, strict=True)]

    assert changes(writes_per_entry=10) == changes(writes_per_entry=1) != []


def test_a_loaded_history_holds_each_key_and_record_once() -> None:
    machine = Machine()
    machine.apply(1, 0, BeginTerm(150, 1 << 30, 1 << 30, 0))
    for index in range(2, 22):
        machine.apply(index, 0, Put(b"key", b"value"))
    loaded = reloaded(machine)
    (segment,) = loaded.history.after(1)
    assert len(set(map(id, segment.keys))) == 1
    assert list(map(id, segment.news)) == list(map(id, [*segment.olds[1:], loaded.lookup(b"key")]))
