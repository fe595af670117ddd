"""Snapshots and garbage collection do a bounded amount of work per step, so they don't block the loop.

`scripts/bench.py --jobs` measures how long clients wait, on an idle machine.
"""

from __future__ import annotations

import contextlib
import gc
import random
import threading
import tracemalloc
from queue import SimpleQueue
from types import SimpleNamespace
from typing import cast

import pytest

from raftkv.api.pipeline.request import Request
from raftkv.api.rest.keyspace.ranges import export_lines
from raftkv.kv import collector, sorting
from raftkv.kv.block_slices import BlockSlice
from raftkv.kv.image import PAGE_RECORDS
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm, GetRange, Put
from raftkv.kv.table import BLOCK_KEYS_MAX, Table
from tests.unit.kv.images import kept_by
from tests.unit.snapshot_samples import reloaded

KEYS = 30_000
VALUE_BYTES = 128
MEMORY_FACTOR_MAX = 2.5  # as docs/deploy/sizing.md plans


def filled(keys: int = KEYS) -> Machine:
    machine, rng = Machine(), random.Random(1)
    numbers = list(range(keys))
    rng.shuffle(numbers)  # This is the worst case: sorted keys fill whole blocks.
    for index, number in enumerate(numbers, 1):
        machine.apply(index, 0, Put(b"key/%012d" % number, rng.randbytes(VALUE_BYTES)))
    machine.state_hash  # noqa: B018  # the changes of the last entry are let go of
    return machine


def test_each_snapshot_step_reads_at_most_one_page(monkeypatch: pytest.MonkeyPatch) -> None:
    machine, rng = filled(), random.Random(2)
    records_read: list[int] = []
    sorted_keys = BlockSlice.sorted_keys

    def counted(block_slice: BlockSlice) -> list[bytes]:
        records_read.append(len(block_slice.block))
        return sorted_keys(block_slice)

    monkeypatch.setattr(BlockSlice, "sorted_keys", counted)
    image = machine.image()
    assert records_read == []
    written = read = 0
    while page := image.next_page(PAGE_RECORDS):
        assert len(page) <= PAGE_RECORDS
        # The bound covers the page, the rest of its first and last blocks, and as many retained records.
        assert sum(records_read) <= 2 * (PAGE_RECORDS + 2 * BLOCK_KEYS_MAX)
        read += len(page)
        records_read.clear()
        for _ in range(50):
            written += 1
            machine.apply(KEYS + written, 0, Put(b"key/%012d" % rng.randrange(KEYS), b"new"))
        assert kept_by(image) <= written
        assert records_read == []
    assert read == KEYS


async def test_an_export_renders_lines_in_small_batches() -> None:
    """A thousand lines blocked the loop for 2.7 ms, and a write waits for several iterations."""
    machine = filled(1_000)
    keys = SimpleNamespace(export=lambda: contextlib.closing(machine.image()))

    async def records(page, *_, **__):
        return page

    request = SimpleNamespace(
        service=SimpleNamespace(resolver=SimpleNamespace(records=records)),
        recheck_rights=lambda: None,
    )
    lines = [part.count(b"\n") async for part in export_lines(cast(Request, request), keys)]
    assert (max(lines), sum(lines)) == (250, 1_001)


def test_a_collection_has_no_keys_to_walk_through_even_if_they_are_new() -> None:
    machine = Machine()
    machine.apply(1, 0, BeginTerm(10_000, 1 << 30, 1 << 30, 0))
    for n in range(3_000):
        machine.apply(2, 0, Put(b"%d" % n, b""))
    copy = machine.copy()
    copy.apply(3, 0, Put(b"5", b"in a block of its own"))
    for each in machine, copy, reloaded(machine):
        _, *blocks = each.items.blocks(b"", None)  # A table's first block is not worth the call.
        segment = next(each.history.after(1))
        assert len(blocks) > 5
        assert not any(map(gc.is_tracked, [*blocks, segment.keys, segment.olds, segment.news]))


def test_the_keys_of_a_deleted_range_are_hidden_from_the_collector_at_once() -> None:
    runs = filled(2_000).remove_range(b"", None, 2_000, 2_001)
    assert {gc.is_tracked(part) for run in runs for part in (run.keys, run.olds, *run.blocks)} == {False}


def test_a_view_copies_no_block_for_a_change_in_another() -> None:
    items = filled(1_000).items
    view = items.view()
    items.delete(items.key_at(items.count - 1))
    block_slice = view._first_old_slice(b"", None)
    assert block_slice.block is items.locate(b"")
    assert block_slice.is_whole


@pytest.mark.parametrize("keys", [10, 11])
def test_only_a_large_table_is_freed_by_another_thread(keys: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collector, "KEYS_FREED_AT_ONCE", 10)
    freed_by: SimpleQueue[int] = SimpleQueue()

    class Value(bytes):
        def __del__(self) -> None:
            freed_by.put(threading.get_ident())

    table = Table()
    for number in range(keys):
        table.set(b"%d" % number, Value(b"v"))
    del table
    assert {freed_by.get(timeout=60) != threading.get_ident() for _ in range(keys)} == {keys > 10}


@pytest.mark.parametrize("limit", [0, 30, 1 << 63])
@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("order", ["value", "version", "mod_revision"])
def test_sorting_in_runs_equals_one_stable_sort(
    order: sorting.Order, descending: bool, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sorting, "SORTED_AT_ONCE", 7)
    machine, rng = Machine(), random.Random(3)
    for index in range(1, 900):
        machine.apply(index, 0, Put(b"%d" % rng.randrange(600), b"%d" % rng.randrange(5)))
    expected = sorted(machine.scan(b"", None, 600), key=lambda item: getattr(item, order), reverse=descending)
    result = GetRange(b"", None, limit, 1 << 30, order, descending).apply(machine, 0)
    assert list(result.items) == expected[:limit]


@pytest.mark.slow
def test_keys_use_little_memory_and_add_no_gc_work() -> None:
    gc.collect()
    objects = len(gc.get_objects())
    tracemalloc.start()
    try:
        machine = filled()
        gc.collect()
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used < MEMORY_FACTOR_MAX * machine.bytes
    assert len(gc.get_objects()) - objects < KEYS / 100


def test_settling_hides_existing_objects_from_the_gc() -> None:
    before, frozen = gc.get_threshold(), gc.get_freeze_count()
    try:
        collector.freeze_startup_objects()
        assert gc.get_freeze_count() > max(frozen, 10_000)
        assert gc.get_threshold()[0] == collector.YOUNG_OBJECTS
        assert gc.isenabled()
    finally:
        gc.unfreeze()
        gc.set_threshold(*before)
