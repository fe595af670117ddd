"""Both sides of the exact limits that random commands rarely land on, and snapshots with invalid rows."""

from __future__ import annotations

from itertools import accumulate, product

import pytest

from raftkv.errors import BadRequest
from raftkv.kv import operations as op
from raftkv.kv import record
from raftkv.kv.history import history
from raftkv.kv.history.bounds import Window
from raftkv.kv.image import Page, Section
from raftkv.kv.machine import Machine
from raftkv.kv.objects import StoredObject
from raftkv.kv.operations import leases
from raftkv.kv.operations.operation import ALL_KEYS, Sizes
from raftkv.kv.quotas import PrefixQuota
from raftkv.kv.usage import Breakdown, Usage, leased_in
from tests.unit.kv.logs import shrink_steps
from tests.unit.kv.stored_log import Log

CHANGE_BYTES = 1 + record.HEAD_BYTES + history.OVERHEAD_BYTES
PLENTY = 1 << 30


@pytest.fixture
def log(monkeypatch) -> Log:
    shrink_steps(monkeypatch)
    return Log()


@pytest.mark.parametrize(
    ("window", "counts"),
    [
        (Window(64, PLENTY, PLENTY), [64, 63, 64, 63, 64, 63]),
        (Window(PLENTY, 64 * CHANGE_BYTES, PLENTY), [64, 63, 64, 63, 64, 63]),
        (Window(PLENTY, PLENTY, 64), [64, 65, 64, 65, 64, 65]),
        (Window(64, 64 * CHANGE_BYTES, 63), [64, 63, 64, 63, 64, 63]),
    ],
)
def test_a_window_drops_a_64th_more_than_it_must_only_once_it_is_exceeded(
    log: Log, window: Window, counts: list[int]
) -> None:
    log(op.BeginTerm(*window, 0))
    kept = []
    for log.now_ms in range(69):
        log(op.Put(bytes([log.now_ms]), b""))
        kept.append(log.machine.history.count)
    assert kept == [*range(1, 64), *counts]


def test_a_client_that_compacts_is_outrun_only_beyond_its_revision_and_for_15_minutes(log: Log) -> None:
    log(op.BeginTerm(1, PLENTY, PLENTY, 0))
    kept, timeout_ms = log.machine.history, 15 * 60_000
    for revision, is_whole in ((2, True), (1, False), (0, False)):
        assert log(op.Compact(revision)).failed == (revision != 1)
        assert (kept.is_whole, kept.outran_compaction(0)) == (is_whole, False)
    for key in (b"a", b"b"):
        log(op.Put(key, b""))
    assert (
        kept.compacted_to,
        kept.outran_compaction(timeout_ms - 1),
        kept.outran_compaction(timeout_ms),
    ) == (1, True, False)


def test_a_restore_rolls_back_only_the_revisions_in_between_and_restarts_leases(log: Log) -> None:
    log(op.GrantLease(100, 7))
    for log.now_ms, command, end_ms in (
        (1, op.Adopt("old", 5), 100),
        (2, op.Adopt("new", 5), 102),
        (3, op.Adopt("new", 9), 102),
        (4, op.BeginTerm(9, 9, 9, 0), 102),
    ):
        log(command)
        assert log.machine.lease_end_ms(log.machine.leases.get(7)) == end_ms
    assert list(filter(log.machine.history.has, (0, 1, 2, 4_999, 5_000))) == [1, 5_000]


@pytest.mark.parametrize("keys", [[b"a"], [b"a", b"b"]])
def test_a_transaction_may_empty_a_value_fill_a_quota_and_keep_its_size_above_it(
    log: Log, keys: list[bytes]
) -> None:
    for limit, size, used in ((3, 2, 3), (3, 3, 3), (0, 2, 3), (0, 0, 1)):
        log(op.SetPrefixQuota(b"a", PrefixQuota(limit, 1)))
        result = log(op.Transaction((), (op.Get(b"a"), *(op.Put(key, bytes(size)) for key in keys)), ()))
        assert (result.failed, log.machine.quotas.accounts[b"a"].used) == (size == 3, Usage(1, used))


def test_every_kind_of_read_ends_with_the_item_that_reaches_its_size(log: Log) -> None:
    keys, items = [b"%d" % number for number in range(7)], log.machine.items
    log.cold(*keys)
    size = 1 + record.HEAD_BYTES + log.machine.get(b"0").size
    for count, extra, descending in product(range(1, 7), (0, 1), (False, True)):
        expected = sorted(keys, reverse=descending)[: count + extra]
        read = items.read_backward if descending else items.read
        assert read(b"", None, 9, count * size + extra)[0] == expected
        for keys_only, each in ((False, size), (True, 1)):
            query = op.GetRange(b"", None, 9, count * each + extra, "key", descending, keys_only)
            assert query.apply(log.machine, 0).items.keys == expected
    for total in list(accumulate(map(len, items.blocks(b"", None))))[:-1]:
        assert items.bytes_within(b"", None, total - 1, keys_only=True) == total
        assert items.bytes_within(b"", None, total, keys_only=True) > total


def test_only_a_delete_of_a_whole_range_makes_room_for_later_steps(log: Log) -> None:
    for key in (b"a1", b"a2", b"b"):
        log(op.Put(key, b"123"))
    for limit, previous, growth in ((ALL_KEYS, False, -5), (ALL_KEYS, True, 0), (9, False, 0)):
        steps = op.DeleteRange(b"a", b"b", limit, previous), op.Put(b"a1", b"456")
        assert op.Transaction((), steps, steps).growth(Sizes(log.machine)) == growth


def test_a_generated_lease_skips_an_id_that_a_client_has_chosen(log: Log) -> None:
    taken = log.machine.copy().leases.generate_id(log.machine.applied_index + 2)
    log(op.GrantLease(1, taken))
    assert log(op.GrantLease(2)).lease == taken + 1


@pytest.mark.parametrize(
    "write", [op.ExpiringAppend(b"k", b"1", 9, ttl_ms=1), op.ExpiringIncrement(b"k", 1, ttl_ms=1)]
)
def test_at_the_limit_of_leases_a_counter_can_change_but_not_begin(log: Log, write, monkeypatch) -> None:
    monkeypatch.setattr(leases, "LEASES_MAX", 0)
    assert (log(write), log.machine.keys) == (leases.LeaseRefused("too_many"), 0)
    log(op.Put(b"k", b"1"))
    assert not log(write).failed


@pytest.mark.parametrize("kind", [op.Put, op.Touch])
def test_a_key_cannot_get_both_a_ttl_and_a_lease(kind) -> None:
    with pytest.raises(BadRequest):
        kind.of(b"k", None, {"value": b"", "content_type": "", "prev": False, "ttl": 1, "lease": 1}, None)


def test_an_object_is_garbage_from_the_time_and_the_index_of_its_retirement(log: Log) -> None:
    objects = log.machine.objects
    retired = StoredObject(objects.reserve(1, 0), "retired", 1, retired_index=5, time_ms=9)
    assert [retired.is_garbage(*at) for at in ((9, 5), (8, 5), (9, 4))] == [True, False, False]
    objects.set(retired)
    assert not objects.has_forgotten(1)
    objects.forget(retired)
    assert list(filter(objects.has_forgotten, range(3))) == [1]


def test_usage_finds_a_folder_and_a_lease_in_the_middle_of_a_block(log: Log) -> None:
    for write in (op.Put(b"a/1", b""), op.LeasedPut(b"a/2/x", b"", ttl_ms=1), op.Put(b"a/3", b"")):
        log(write)
    (block,), breakdown = log.machine.items.blocks(b"", None), Breakdown(b"", depth=2, limit=9, by="keys")
    breakdown.add(block)
    assert breakdown.finish() == [(b"a/", Usage(3, 11)), (b"a/2/", Usage(1, 5))]
    assert list(leased_in(block)) == [b"a/2/x"]


@pytest.mark.parametrize(
    ("section", "keys"),
    [
        (Section.HISTORY_BOUNDS, [b"floor"]),
        (Section.HISTORY_BOUNDS, [b"clock", b"floor", b"window"]),
        (Section.HISTORY, [b"k"]),
        (Section.CLIENTS, [b"k"]),
        (Section.OUTCOMES, [b"k"]),
        (Section.LONG_LIVED_OUTCOMES, [b"\0k"]),
        (Section.LONG_LIVED_DEADLINES, [b"k"]),
        (Section.OBJECTS, [b"mode"]),
        (Section.QUOTAS, [b"pa"]),
        (Section.QUOTAS, [b"ta"]),
    ],
)
def test_a_snapshot_with_an_invalid_row_is_rejected(section: Section, keys: list[bytes]) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        Machine.load(Machine().state(), [Page(section, keys, [b"?"] * len(keys))])


@pytest.mark.parametrize("keys_only", [False, True])
def test_a_range_that_is_read_lazily_keeps_its_options(keys_only: bool, monkeypatch) -> None:
    shrink_steps(monkeypatch)
    machine = Machine()
    for number in range(9):
        machine.apply(1, 0, op.Put(b"%d" % number, b"v"))
    got = op.GetRange(b"1", b"8", 5, PLENTY, keys_only=keys_only).apply(machine, 0)
    assert isinstance(got.items.keys, record.LazyColumn)
    assert (list(got.items.keys), got.count) == ([b"1", b"2", b"3", b"4", b"5"], 7)
    assert {item.value for item in got.items[1:]} == {b"" if keys_only else b"v"}
