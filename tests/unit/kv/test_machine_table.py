"""Compares the ordered table with a plain dict, and checks its memory and ordering guarantees."""

from __future__ import annotations

import gc
import random
import sys
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.kv import table as table_module
from raftkv.kv.table import Table, TableView
from tests.support.seeds import sample
from tests.unit.kv.table_sizes import SIZES, SMALL_SIZES

REAL_SIZES = {name: getattr(table_module, name) for name in SIZES}


@pytest.fixture(autouse=True, scope="module")
def small_blocks() -> Iterator[None]:
    """Blocks of 8 keys split and merge within a few steps, by the same rules as blocks of 340."""
    with pytest.MonkeyPatch.context() as patch:
        for name, size in SMALL_SIZES.items():
            patch.setattr(table_module, name, size)
        yield


def pairs(table: Table, start: bytes = b"", end: bytes | None = None) -> dict[bytes, bytes]:
    keys, values, rest = table.read(start, end, 1_000_000)
    assert rest is None
    assert keys == sorted(keys)
    return dict(zip(keys, values, strict=True))


def delete_first(
    table: Table, start: bytes, end: bytes | None, count: int
) -> tuple[list[bytes], list[bytes]]:
    """Returns the deleted keys and values, and checks the bounds of their blocks."""
    rows: list[tuple[bytes, bytes]] = []
    for low, block in table.delete_first(start, end, count):
        assert start <= low <= min(block)
        assert not rows or rows[-1][0] < low
        rows += sorted(block.items())
    return [key for key, _ in rows], [value for _, value in rows]


def is_needlessly_tracked(part: object) -> bool:
    """Python 3.14 tracks every dict, even an empty one."""
    return gc.is_tracked(part) and not (isinstance(part, dict) and gc.is_tracked({}))


def check_structure(table: Table) -> None:
    lows, blocks = table._lows, table._blocks
    assert lows[0] == b""
    assert lows == sorted(set(lows))
    assert len(lows) == len(blocks)
    for low, high, block in zip(lows, [*lows[1:], None], blocks, strict=True):
        assert len(block) <= table_module.BLOCK_KEYS_MAX
        assert block or len(blocks) == 1
        assert all(low <= key and (high is None or key < high) for key in block)
        assert not is_needlessly_tracked(block)
        assert block.size_bytes == sum(len(key) + len(value) for key, value in block.items())
    assert table.count == sum(map(len, blocks))
    assert table.bytes == sum(len(k) + len(v) for block in blocks for k, v in block.items())


Keys = st.binary(min_size=1, max_size=2) | st.integers(0, 60).map(lambda n: b"%03d" % n)
Values = st.binary(min_size=1, max_size=3)
Bounds = st.none() | st.binary(max_size=2)
Steps = st.lists(
    st.tuples(st.just("set"), Keys, Values)
    | st.tuples(st.just("delete"), Keys)
    | st.tuples(st.just("delete range"), Keys, Keys)
    | st.tuples(st.just("delete first"), Keys, Bounds, st.integers(0, 40))
    | st.tuples(st.just("view"), Keys | st.just(b""), Bounds)
    | st.tuples(st.just("read"), st.integers(0, 3), st.integers(1, 9), st.none() | st.integers(0, 20))
    | st.tuples(st.just("close"), st.integers(0, 3)),
    max_size=80,
)


@given(st.lists(st.tuples(Keys, Values), max_size=60), Steps)
def test_table_and_its_views_agree_with_a_dict(
    filled: list[tuple[bytes, bytes]], steps: list[tuple[object, ...]]
) -> None:
    table = Table()
    model: dict[bytes, bytes] = {}
    views: list[tuple[TableView, dict[bytes, bytes]]] = []
    for key, value in filled:
        table.set(key, value)
        model[key] = value
    for step in steps:
        match step:
            case ("set", bytes(key), bytes(value)):
                table.set(key, value)
                model[key] = value
            case ("delete", bytes(key)):
                assert table.delete(key) == model.pop(key, None)
            case ("delete range", bytes(low), bytes(high)):
                for key in pairs(table, low, high):
                    assert table.delete(key) == model.pop(key)
            case ("delete first", bytes(low), high, int(count)):
                assert high is None or isinstance(high, bytes)
                doomed = sorted(k for k in model if k >= low and (high is None or k < high))[:count]
                assert delete_first(table, low, high, count)[0] == doomed
                for key in doomed:
                    del model[key]
            case ("view", bytes(start), end):
                assert end is None or isinstance(end, bytes)
                seen = {k: v for k, v in model.items() if k >= start and (end is None or k < end)}
                views.append((table.view(start, end), seen))
            case ("read", int(which), int(count), bytes_max) if which < len(views):
                assert bytes_max is None or isinstance(bytes_max, int)
                check_next_page(*views[which], count, bytes_max)
            case ("close", int(which)) if which < len(views):
                views.pop(which)[0].close()
        check_structure(table)
        assert all(table.get(key) == model.get(key) for key in {*model, b"absent"})
    assert pairs(table) == model
    for view, remaining in views:
        while remaining:
            check_next_page(view, remaining, 5, None)
        assert view.read(5) == ([], [])
        assert view.kept == 0
    assert not table._views or any(not remaining for _, remaining in views)


@pytest.mark.parametrize("seed", range(sample(20)))
def test_copies_never_see_each_others_changes(seed: int) -> None:
    rng = random.Random(seed)
    tables: list[tuple[Table, dict[bytes, bytes]]] = [(Table(), {})]
    for step in range(600):
        table, model = rng.choice(tables)
        key, end, value = b"%02d" % rng.randrange(80), b"%02d" % rng.randrange(100), b"%d" % step
        within = {k: model[k] for k in sorted(model) if key <= k < end}
        match rng.choices(["set", "delete", "range", "extend", "copy", "drop"], [30, 6, 1, 1, 1, 2])[0]:
            case "set":
                table.set(key, value)
                model[key] = value
            case "delete":
                assert table.delete(key) == model.pop(key, None)
            case "range":
                doomed = list(within)[:15]
                assert delete_first(table, key, end, 15) == (doomed, [model.pop(k) for k in doomed])
            case "extend":
                table.extend([b"9%03d" % step], [value])
                model[b"9%03d" % step] = value
            case "copy":
                tables = [*tables[-2:], (Table(), dict(model))]
                tables[-1][0].copy_from(table)
            case "drop" if len(tables) > 1:
                del tables[rng.randrange(len(tables))]
        assert [pair for block in table.blocks(key, end) for pair in sorted(block.items())] == sorted(
            (k, v) for k, v in model.items() if key <= k < end
        )
        assert pairs(table) == model
    for table, model in tables:
        check_structure(table)
        assert pairs(table) == model


def test_a_write_copies_no_block_once_the_copies_are_gone() -> None:
    table, copy = Table(), Table()
    copy.copy_from(table)
    del copy
    block = table.locate(b"a")
    table.set(b"a", b"1")
    assert table.locate(b"a") is block


def check_next_page(
    view: TableView, remaining: dict[bytes, bytes], count: int, bytes_max: int | None
) -> None:
    """Checks that the view's next page starts the rest of the range, as of the view's creation."""
    keys, values = view.read(count, bytes_max)
    expected = sorted(remaining)[:count]
    if bytes_max is not None:
        size = 0
        for index, key in enumerate(expected):
            size += len(key) + len(remaining[key])
            if size >= bytes_max:
                del expected[index + 1 :]
                break
    assert keys == expected
    assert values == [remaining.pop(key) for key in keys]


@given(st.dictionaries(Keys, Values, max_size=60), Bounds, Bounds, st.integers(1, 10), st.integers(0, 30))
def test_paging_visits_each_pair_once_in_order(
    model: dict[bytes, bytes], start: bytes | None, end: bytes | None, count: int, bytes_max: int
) -> None:
    table = Table()
    for key, value in model.items():
        table.set(key, value)
    expected = sorted(k for k in model if k >= (start or b"") and (end is None or k < end))
    cursor: bytes | None = start or b""
    seen: list[bytes] = []
    for _ in range(len(model) + 2):
        if cursor is None:
            break
        keys, values, cursor = table.read(cursor, end, count, bytes_max)
        assert values == [model[key] for key in keys]
        assert len(keys) <= count
        seen += keys
    assert cursor is None
    assert seen == expected
    assert table.count_within(start or b"", end) == len(expected)


@given(st.dictionaries(Keys, Values, max_size=60), st.integers(1, 20), st.lists(Keys, max_size=30))
def test_extend_is_equivalent_to_set(model: dict[bytes, bytes], part: int, more: list[bytes]) -> None:
    table = Table()
    keys = sorted(model)
    for begin in range(0, len(keys), part):
        batch = keys[begin : begin + part]
        table.extend(batch, [model[key] for key in batch])
        check_structure(table)
    for key in more:
        table.set(key, b"new")
        check_structure(table)
    assert pairs(table) == {**model, **dict.fromkeys(more, b"new")}


@pytest.mark.parametrize(
    ("keys", "values"),
    [([b"c"], [b"1"]), ([b"b"], [b"1"]), ([b"d", b"d"], [b"1", b"1"]), ([b"e", b"d"], [b"1", b"1"])],
)
def test_extend_rejects_unsorted_keys(keys: list[bytes], values: list[bytes]) -> None:
    table = Table()
    table.extend([b"a", b"c"], [b"1", b"1"])
    with pytest.raises(ValueError, match="order"):
        table.extend(keys, values)


@pytest.mark.parametrize(("keys", "values"), [([b"d"], [b""]), ([b"d", b"e"], [b"1"])])
def test_extend_rejects_empty_values(keys: list[bytes], values: list[bytes]) -> None:
    with pytest.raises(ValueError, match="empty or missing"):
        Table().extend(keys, values)


def test_counting_a_range_makes_no_per_block_calls() -> None:
    """A transaction counts up to 128 ranges, and blocks every node while it does."""
    table = Table()
    table.extend([b"%05d" % n for n in range(6_000)], [b"x"] * 6_000)
    calls: list[str] = []
    sys.setprofile(lambda frame, event, _: calls.append(event))
    try:
        count = table.count_within(b"00001", b"05999")
    finally:
        sys.setprofile(None)
    assert count == 5_998
    assert len(calls) < 100 < len(table._blocks)


def test_first_is_the_oldest_of_ascending_keys() -> None:
    table = Table()
    added = removed = 0
    for step in range(300):
        for _ in range(step % 7):
            table.set(added.to_bytes(8), b"x")
            added += 1
        for _ in range(step % 5):
            if removed < added:
                first = table.first_if_added_in_order()
                assert first == (removed.to_bytes(8), b"x")
                table.delete(first[0])
                removed += 1
    assert removed > 100
    while removed < added:
        assert table.first_if_added_in_order() == (removed.to_bytes(8), b"x")
        table.delete(removed.to_bytes(8))
        removed += 1
    assert table.first_if_added_in_order() is None


def test_many_keys_create_few_gc_tracked_objects() -> None:
    with pytest.MonkeyPatch.context() as patch:
        for name, size in REAL_SIZES.items():
            patch.setattr(table_module, name, size)
        rng = random.Random(1)
        table = Table()
        keys = [rng.randbytes(8) for _ in range(50_000)]
        for key in keys:
            table.set(key, key)
        check_structure(table)
        assert len(table._blocks) < 50_000 / 170
        rng.shuffle(keys)
        for key in keys[:45_000]:
            table.delete(key)
        check_structure(table)
        assert len(table._blocks) < 5_000 / 170 * 3  # Deletions merge blocks.
        assert pairs(table) == {key: key for key in keys[45_000:]}
        assert [
            referent
            for referent in gc.get_referents(table._blocks, table._lows)
            if is_needlessly_tracked(referent)
        ] == []


def test_a_view_retains_only_unread_records() -> None:
    table = Table()
    for n in range(100):
        table.set(b"%02d" % n, b"old")
    view = table.view(b"20", b"80")
    for n in range(100):
        table.set(b"%02d" % n, b"new")
    assert view.kept == 60
    view.read(30)
    assert view.kept <= 30 + table_module.BLOCK_KEYS_MAX
    table.delete(b"30")
    assert view.kept <= 30 + table_module.BLOCK_KEYS_MAX
    view.close()
    view.close()
    assert view.kept == 0
    assert view.read(5) == ([], [])
    table.set(b"50", b"newer")
    assert view.kept == 0


def test_page_cost_is_bounded_after_all_keys_are_deleted_under_a_view() -> None:
    table = Table()
    for n in range(2_000):
        table.set(b"%04d" % n, b"old")
    view = table.view()
    assert len(delete_first(table, b"", None, 5_000)[0]) == 2_000
    for n in range(2_000):
        block_slice = view._first_old_slice(b"%04d" % n, None)
        assert len(block_slice.block) <= 2 * table_module.BLOCK_KEYS_MAX
        assert block_slice.end is None or block_slice.end > b"%04d" % n
    assert len(view.read(10)[0]) == 10
    assert len(view.read(5_000)[0]) == 1_990


def test_clear_leaves_an_empty_table() -> None:
    table = Table()
    for n in range(50):
        table.set(b"%d" % n, b"x")
    table.clear()
    check_structure(table)
    assert (table.count, table.bytes, pairs(table)) == (0, 0, {})


@given(st.lists(st.binary(min_size=1, max_size=2), min_size=1), st.binary(max_size=2), st.integers(1, 9))
def test_range_sizes_and_bounds_agree_with_a_scan(keys: list[bytes], start: bytes, count: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftkv.kv.table.BLOCK_KEYS_MAX", 4)
        patch.setattr("raftkv.kv.table._BLOCK_KEYS_HALF", 2)
        table = Table()
        for key in keys:
            table.set(key, b"value")
        table.delete(keys[-1] if len(set(keys)) > 1 else b"")
    kept = table.read(b"", None, table.count)[0]
    for end in (None, *(key + b"\0" for key in kept), *kept[1:]):
        actual = table.read(start, end, table.count)[0]
        assert table.bytes_within(start, end, 1 << 30) == sum(map(len, actual)) + 5 * len(actual)
        assert table.read(start, table.bound_after(start, end, count), count)[0] == actual[:count]
