"""What an operation declares before it is applied: its permissions, its cost, its leases and its size.

Admission and the engine trust these, and a wrong one changes no result, so the tests of results miss it.
"""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftkv.kv import record, work
from raftkv.kv.history.history import SEGMENT_CHANGES, SEGMENTS_FREED_AT_ONCE
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Append,
    BeginTerm,
    Compact,
    Compare,
    Condition,
    Delete,
    DeletePrefix,
    DeleteRange,
    ExpiringAppend,
    ExpiringIncrement,
    Get,
    GetRange,
    Increment,
    Put,
    RangeCompare,
    RangeTransaction,
    Touch,
    Transaction,
    transaction,
)
from raftkv.kv.operations.fenced import Fenced
from raftkv.kv.operations.leases import EndLease, GrantLease, RenewLeases
from raftkv.kv.operations.locks import AbandonLock
from raftkv.kv.operations.operation import ALL_KEYS, PendingWrites, Sizes
from raftkv.kv.operations.parameter import INTEGER_MAX, Parameter
from raftkv.kv.operations.put import LeasedPut
from raftkv.kv.operations.transaction import TooMuchToRead
from raftkv.kv.operations.values import PutReference, RecallValues, TrimHistory, WithValues
from raftkv.model import Reference
from tests.unit.kv.permission_checks import Checks
from tests.unit.kv.stored_log import VALUE, Log

LEASE = 7
ITEM_BYTES = record.HEAD_BYTES + 10  # of each record in `log`
LARGE = Reference(1, 0, 1 << 30, bytes(32))


@pytest.fixture
def log() -> Log:
    """Has the keys a0 to a4, and b0 and b1 on a lease."""
    log = Log(changes=10 * SEGMENT_CHANGES)
    log(GrantLease(1000, LEASE))
    for number in range(5):
        log(Put(b"a%d" % number, bytes(10)))
    for number in range(2):
        log(LeasedPut(b"b%d" % number, bytes(10), lease=LEASE))
    return log


def ranges(*steps, compared=(b"b", b"c"), failure=()) -> RangeTransaction:
    return RangeTransaction((), steps, failure, ranges=(RangeCompare(*compared, "version", ">", 0),))


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (Put(b"k", b"", return_previous=True), [("key", "write", b"k"), ("key", "read", b"k")]),
        (GetRange(b"a", b"b", 1, 1), [("between", "read", b"a", b"b")]),
        (DeleteRange(b"a", b"b", 1), [("between", "write", b"a", b"b")]),
        (
            DeleteRange(b"a", b"b", 1, True),
            [("between", "write", b"a", b"b"), ("between", "read", b"a", b"b")],
        ),
        (ranges(Get(b"k")), [("key", "read", b"k"), ("between", "read", b"b", b"c")]),
        (Fenced(b"own/", 1, Get(b"k")), [("key", "read", b"k")]),
        (Fenced(b"other/", 1, Get(b"k")), [("range", "read", b"other/"), ("key", "read", b"k")]),
        (WithValues(Get(b"k"), ()), [("key", "read", b"k")]),
        (RenewLeases((LEASE,)), [("writes",)]),
        (TrimHistory(1), [("cluster",)]),
    ],
)
def test_an_operation_asks_for_exactly_the_permissions_that_it_needs(command, expected) -> None:
    checks = Checks()
    command.permit(checks)

    assert checks == expected


@pytest.mark.parametrize(
    ("command", "visited", "searched"),
    [
        (Put(b"a0", b""), 0, 0),
        (GetRange(b"a1", b"b", 3, 1), 3, 0),
        (GetRange(b"a1", b"b", 9, 1), 4, 0),
        (GetRange(b"a1", b"b", -1, 1), 0, 0),
        (GetRange(b"a1", b"b", 1, 1, descending=True), 4, 4),
        (DeleteRange(b"a1", b"b", 3), 3, 3),
        (DeleteRange(b"a1", b"b", ALL_KEYS), 4, 4),
        (DeleteRange(b"a1", b"b", 0), 0, 0),
        (DeletePrefix(b"a", 3), 3, 0),
        (DeletePrefix(b"a", 9), 5, 0),
        (DeletePrefix(b"a", 0), 0, 0),
        (EndLease(LEASE), 2, 0),
        (EndLease(LEASE + 1), 0, 0),
        (AbandonLock(b"b0", LEASE, b"", revokes=True), 2, 0),
        (AbandonLock(b"b0", LEASE, b"", revokes=False), 0, 0),
        (Fenced(b"a", 1, EndLease(LEASE)), 2, 0),
        (WithValues(EndLease(LEASE), ()), 2, 0),
        (Transaction((), (), ()), 0, 0),
        (ranges(*[DeleteRange(b"a", b"b", 3)] * 2, failure=(DeleteRange(b"a", b"b", 4),)), 1 + 6, 2 + 6),
        (ranges(failure=(DeleteRange(b"a", b"b", 4),) * 2, compared=(b"a1", b"a4")), 1 + 8, 3 + 8),
    ],
)
def test_the_cost_of_an_operation_is_the_keys_that_it_visits(log: Log, command, visited, searched) -> None:
    assert (command.range_keys(log.machine), command.scanned_keys(log.machine)) == (visited, searched)


def test_a_range_counts_exactly_the_earlier_writes_within_it() -> None:
    rng, incoming = random.Random(1), PendingWrites(Log().machine)
    for _ in range(300):
        start, end, *keys = (b"%d" % rng.randrange(200) for _ in range(rng.randint(2, 5)))
        for key in keys:
            incoming.note(key, rng.randrange(100))
        expected = sum(size for key, size in incoming.items() if start <= key < end)
        assert incoming.range_bytes(start, end, 1, None) == expected
    assert incoming.range_bytes(b"", None, 1, None) == sum(incoming.values())


@pytest.mark.parametrize("kind", [Compact, TrimHistory])
def test_a_compaction_visits_no_keys_and_its_changes_are_freed_in_steps(kind) -> None:
    changes = (SEGMENTS_FREED_AT_ONCE + 2) * SEGMENT_CHANGES
    log = Log(changes=2 * changes)
    log(Transaction((), tuple(Put(b"%d" % number, b"") for number in range(changes)), ()))
    command = kind(log.machine.revision)
    assert command.range_keys(log.machine) == 0

    log(command)
    history = log.machine.history
    assert (history.count, history.bytes_kept, len(history._dropped)) == (0, 0, 2)
    history.free_some()
    assert not history._dropped


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (Put(b"a0", b""), 0),
        (GrantLease(1000), 0),
        (Get(b"a0"), ITEM_BYTES),
        (Get(b"missing"), 0),
        (Delete(b"a0", return_previous=True), ITEM_BYTES),
        (GetRange(b"a1", b"b", 3, 1 << 20), 3 * (2 + ITEM_BYTES)),
        (GetRange(b"a1", b"b", 3, 1), 2 + ITEM_BYTES),
        (GetRange(b"a1", b"b", 3, 1, keys_only=True), 3 * 2),
        (GetRange(b"a1", b"b", 1, 1 << 20, descending=True), 4 * (2 + ITEM_BYTES)),
        (GetRange(b"a1", b"b", 0, 1 << 20), 0),
        (DeleteRange(b"a1", b"b", 3), 0),
        (DeleteRange(b"a1", b"b", 3, return_previous=True), 3 * (2 + ITEM_BYTES)),
        (DeleteRange(b"a1", b"b", ALL_KEYS, return_previous=True), 4 * (2 + ITEM_BYTES)),
        (Transaction((), (Get(b"a0"),), (Get(b"a0"), Get(b"a1"))), 2 * ITEM_BYTES),
        (Transaction((), (Put(b"c", b"123"), Put(b"c", b"45"), Get(b"c")), ()), 4 + 3),
        (Transaction((), (Put(b"c", b"123"), Put(b"d", b"45"), GetRange(b"c", b"d", 9, 9)), ()), 4),
        (Fenced(b"b", 1, Get(b"a0")), ITEM_BYTES),
        (WithValues(Get(b"a0"), ()), ITEM_BYTES),
    ],
)
def test_the_size_of_a_response_is_known_before_it_is_built(log: Log, command, expected: int) -> None:
    assert command.response_bytes(PendingWrites(log.machine)) == expected


@pytest.mark.parametrize("keys_only", [False, True])
def test_a_response_counts_cold_values_however_many_keys_it_has(
    log: Log, monkeypatch, keys_only: bool
) -> None:
    log.cold(b"c0", b"c1")
    read = Transaction((), (Put(b"c2", b"new"), GetRange(b"c", b"d", 9, 1 << 20, keys_only=keys_only)), ())
    few = read.response_bytes(PendingWrites(log.machine))
    monkeypatch.setattr("raftkv.kv.operations.operation.RANGE_KEYS_MAX", 1)

    assert read.response_bytes(PendingWrites(log.machine)) == few
    assert few == 4 if keys_only else 2 * len(VALUE) < few < 3 * len(VALUE)


def test_a_transaction_that_returns_too_much_is_refused_and_rolled_back(log: Log, monkeypatch) -> None:
    nested = Transaction((), (GetRange(b"a", b"b", 9, 1 << 20),), ())
    command = Transaction((), (nested, DeleteRange(b"b", None, 9, return_previous=True), Get(b"a0")), ())

    monkeypatch.setattr(transaction, "RESPONSE_BYTES_MAX", 69)
    assert (log(command), log.machine.keys) == (TooMuchToRead("bytes", 69), 7)
    monkeypatch.setattr(transaction, "RESPONSE_BYTES_MAX", 70)
    assert (log(command).succeeded, log.machine.keys) == (True, 5)


@pytest.mark.parametrize(
    ("command", "growth", "size_bytes", "leases"),
    [
        (Touch(b"a0", LEASE), 0, 0, [LEASE]),
        (Touch(b"a0", ttl_ms=1), 0, 0, []),
        (LeasedPut(b"a0", bytes(15), lease=LEASE), 5, 17, [LEASE]),
        (GrantLease(1000), 1, 0, []),
        (RenewLeases((LEASE, 8)), 0, 0, [LEASE, 8]),
        (RecallValues(((b"a0", 1, b"123"), (b"b", 1, b"4"))), 7, 7, []),
        (Fenced(b"b", 1, LeasedPut(b"c", b"123", lease=LEASE)), 4, 4, [LEASE]),
        (WithValues(LeasedPut(b"c", b"123", lease=LEASE), ((b"digest", b"12"),)), 4, 6, [LEASE]),
        (
            PutReference(b"c", LARGE, lease=LEASE),
            1 + record.REFERENCE_BYTES,
            1 + record.REFERENCE_BYTES,
            [LEASE],
        ),
        (PutReference(b"c", LARGE, "a/b"), 4 + record.REFERENCE_BYTES, 1 + record.REFERENCE_BYTES, []),
    ],
)
def test_a_write_declares_its_growth_its_size_and_its_leases(
    log: Log, command, growth, size_bytes, leases
) -> None:
    assert command.growth(Sizes(log.machine)) == growth
    assert (command.size_bytes, list(command.leases())) == (size_bytes, leases)


def test_a_command_needs_the_cold_values_that_it_uses_and_was_not_given(log: Log) -> None:
    log.cold(b"c")
    needed = [log.machine.get(b"c").reference]
    append = Append(b"c", b"!", 1 << 20)

    assert Fenced(b"b", 1, append).needs(log.machine) == WithValues(append, ()).needs(log.machine) == needed
    assert WithValues(append, ((needed[0].digest, VALUE),)).needs(log.machine) == []
    for operator, expected in (("<", needed), (">", needed), ("==", [])):
        assert Transaction((Compare(b"c", "value", operator, b""),), (), ()).needs(log.machine) == expected


SETTINGS = SimpleNamespace(value_bytes_max=100, list_bytes_max=200)
EXISTS = Condition(exists=True)
PUT = {"value": b"v", "content_type": "a/b", "prev": True, "ttl": 0, "lease": 0}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (PUT, Put(b"k", b"v", "a/b", EXISTS, True)),
        (PUT | {"ttl": 5}, LeasedPut(b"k", b"v", "a/b", EXISTS, True, ttl_ms=5)),
        (PUT | {"lease": LEASE}, LeasedPut(b"k", b"v", "a/b", EXISTS, True, lease=LEASE)),
        ({"ttl": 0, "lease": 0, "no_ttl": True}, Touch(b"k", 0, 0, EXISTS)),
        ({"ttl": 5, "lease": 0, "no_ttl": False}, Touch(b"k", 0, 5, EXISTS)),
        ({"ttl": 0, "lease": LEASE, "no_ttl": False}, Touch(b"k", LEASE, 0, EXISTS)),
        ({"prev": True}, Delete(b"k", EXISTS, True)),
        (PUT, Append(b"k", b"v", 100, "a/b", EXISTS)),
        (PUT | {"ttl": 5}, ExpiringAppend(b"k", b"v", 100, "a/b", EXISTS, ttl_ms=5)),
        ({"by": 3, "ttl": 0}, Increment(b"k", 3, condition=EXISTS)),
        ({"by": 3, "ttl": 5}, ExpiringIncrement(b"k", 3, condition=EXISTS, ttl_ms=5)),
    ],
)
def test_a_request_loses_none_of_its_options(given: dict, expected) -> None:
    assert type(expected).of(b"k", EXISTS, given, SETTINGS) == expected


def test_a_large_put_loses_none_of_its_options() -> None:
    put = LeasedPut(b"k", b"", "a/b", EXISTS, True, lease=LEASE, ttl_ms=5)

    assert PutReference.of_put(put, LARGE) == PutReference(
        b"k", replace(LARGE, large=True), "a/b", EXISTS, True, lease=LEASE, ttl_ms=5
    )


def test_a_retry_is_the_same_request_on_a_node_with_other_limits() -> None:
    def request(limit: int) -> Fenced:
        steps = (GetRange(b"a", None, limit, limit), DeleteRange(b"a", None, limit), Append(b"a", b"", limit))
        return Fenced(b"lock/", 1, Transaction((), steps, steps))

    # Stored fingerprints depend on these values.
    steps = (GetRange(b"a", None, 0, 0), DeleteRange(b"a", None, 0), Append(b"a", b"", 1 << 20))
    assert request(5).as_requested() == Fenced(b"lock/", 1, Transaction((), steps, steps))
    assert PutReference(b"k", LARGE).as_requested() == PutReference(b"k", replace(LARGE, object=0))


@pytest.mark.parametrize(
    ("kind", "options", "missing"),
    [
        ("boolean", {}, False),
        ("text", {}, None),
        ("choice", {"default": "key"}, "key"),
        ("integer", {}, 0),
        ("integer", {"default": "5"}, 5),
        ("integer", {"unbounded": True}, INTEGER_MAX),
    ],
)
def test_an_omitted_parameter_has_the_default_of_its_kind(kind: str, options: dict, missing: object) -> None:
    assert Parameter("name", kind, "", **options).missing == missing


ALL_ZERO, NONE_ZERO = (RangeCompare(b"a", b"b", "value", operator, bytes(10)) for operator in ("==", "!="))
READ_ALL, DELETE_ALL = GetRange(b"a", b"b", ALL_KEYS, 1 << 20), DeleteRange(b"a", b"b", ALL_KEYS)
GUARDED_READS = RangeTransaction((), (READ_ALL,) * 3, (), ranges=(ALL_ZERO,))


@pytest.mark.parametrize(
    ("command", "visited"),
    [
        (GUARDED_READS, 20),
        (replace(GUARDED_READS, compare=(Compare(b"x", "exists", "==", True),)), 0),
        (replace(GUARDED_READS, ranges=(ALL_ZERO, ALL_ZERO, NONE_ZERO, ALL_ZERO)), 15),
        (replace(GUARDED_READS, ranges=(NONE_ZERO,), failure=(GUARDED_READS,)), 25),
        (Transaction((), (DELETE_ALL,) * 9, ()), 5),
        (Transaction((), (READ_ALL, DELETE_ALL, GUARDED_READS), ()), 15),
        (replace(GUARDED_READS, ranges=(ALL_ZERO,) * 99), 35),
        (Transaction((), (READ_ALL,) * 99, ()), 35),
    ],
)
def test_only_work_that_would_be_done_counts_towards_the_limit(
    log: Log, command: Transaction, visited: int
) -> None:
    assert work.visited_keys(command, log.machine.copy(), limit=30) == visited
    assert log.machine.keys == 7


@pytest.mark.parametrize("keys_max", [10_000, 3])
@pytest.mark.parametrize(
    ("options", "selected"),
    [
        ({"limit": 1, "descending": True}, [9]),
        ({"limit": 2, "order": "mod_revision"}, [0, 1]),
        ({"limit": ALL_KEYS, "mod_revisions": (6, 0)}, [4, 5, 6, 7, 8, 9]),
        ({"limit": 0, "descending": True}, []),
        ({"limit": 1}, [0]),
    ],
)
def test_a_response_counts_only_the_selected_items(
    monkeypatch: pytest.MonkeyPatch, keys_max: int, options: dict, selected: list[int]
) -> None:
    """Each follows a read of the whole range, after which a transaction's keys may be too many to count."""
    for module in ("get", "operation"):
        monkeypatch.setattr(f"raftkv.kv.operations.{module}.RANGE_KEYS_MAX", keys_max)
    machine = Machine()
    machine.apply(1, 0, BeginTerm(1_000, 1 << 20, 10**9, 0))
    for number in range(10):
        machine.apply(2 + number, 0, Put(b"%d" % number, bytes(10_000 - number)))
    incoming = PendingWrites(machine)
    GetRange(b"", None, ALL_KEYS, ALL_KEYS).response_bytes(incoming)
    size_bytes = GetRange(b"", None, bytes_max=ALL_KEYS, **options).response_bytes(incoming)
    assert size_bytes == sum(1 + len(machine.lookup(b"%d" % number)) for number in selected)
