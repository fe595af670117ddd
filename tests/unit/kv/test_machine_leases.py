"""Tests for leases, locks and range transactions in the state machine."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import product
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.kv.history.history import EXPIRED
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Append,
    Command,
    Compare,
    Condition,
    Delete,
    DeletePrefix,
    DeleteRange,
    EndLease,
    Fenced,
    Get,
    GetRange,
    GrantLease,
    Increment,
    KeepHistory,
    LeasedPut,
    Put,
    RangeCompare,
    RangeTransaction,
    Step,
    Touch,
    Transaction,
    delete,
    operation,
    transaction,
)
from raftkv.kv.operations.delete import RangeDeleted
from raftkv.kv.operations.fenced import LockLost
from raftkv.kv.operations.get import Got, GotRange
from raftkv.kv.operations.increment import NotANumber
from raftkv.kv.operations.leases import LeaseEnded, LeaseGranted, LeaseRefused
from raftkv.kv.operations.operation import PendingWrites, PreconditionFailed
from raftkv.kv.operations.put import Written
from raftkv.kv.operations.transaction import TooMuchToRead, TransactionDone
from raftkv.kv.record import lease
from raftkv.kv.table import Table
from raftkv.model import Result
from tests.support.seeds import sample
from tests.unit.snapshot_samples import reloaded

MIB = 1 << 20


class Log:
    def __init__(self) -> None:
        self.machine = Machine()
        self(KeepHistory(1_000, MIB, 10**9, 0))

    def __call__(self, command: Command) -> Result:
        return self.machine.apply(self.machine.applied_index + 1, 0, command).result

    def keys(self) -> list[bytes]:
        return [item.key for item in self.machine.scan(b"", None, 100)]


@pytest.fixture
def log() -> Log:
    return Log()


def granted(result: Result) -> int:
    assert isinstance(result, LeaseGranted)
    return result.lease


def test_ending_a_lease_deletes_its_keys_in_one_revision(log: Log) -> None:
    lease_id = granted(log(GrantLease(5_000)))
    for key in (b"a", b"b", b"c"):
        assert isinstance(log(LeasedPut(key, b"", lease=lease_id)), Written)
    log(Put(b"c", b"stays"))
    log(Append(b"b", b"+", MIB))
    assert log.machine.get(b"b").lease == lease_id  # type: ignore[union-attr]
    before = log.machine.revision
    assert log(EndLease(lease_id, expired=True)) == LeaseEnded(before + 1, 2)
    assert log.keys() == [b"c"]
    (changes,) = log.machine.history.after(before)
    assert (list(changes.revisions), changes.keys, changes.news) == (
        [before + 1] * 2,
        [b"a", b"b"],
        [EXPIRED] * 2,
    )
    assert log(EndLease(lease_id)) == LeaseRefused("missing")
    assert log(LeasedPut(b"d", b"", lease=lease_id)) == LeaseRefused("missing")


def test_touching_a_key_keeps_it_alive_with_its_value(log: Log) -> None:
    assert log(Touch(b"a", ttl_ms=1_000)) == PreconditionFailed(0)
    assert log.machine.revision == 1
    log(LeasedPut(b"a", b"1", "text/plain", ttl_ms=1_000))
    (before,) = log.machine.leases
    assert log(Touch(b"a", ttl_ms=9_000)) == Written(3, False)
    (after,) = log.machine.leases
    assert (before.id != after.id, after.ttl_ms, after.own) == (True, 9_000, True)
    shared = granted(log(GrantLease(5_000)))
    log(Touch(b"a", lease=shared))
    assert [lease.id for lease in log.machine.leases] == [shared]
    log(Touch(b"a"))
    log(EndLease(shared))
    (kept,) = log.machine.scan(b"", None, 9)
    assert (kept.value, kept.content_type, kept.create_revision, kept.version) == (b"1", "text/plain", 2, 4)


@pytest.mark.parametrize("number", [-1, 1 << 64])
def test_an_out_of_range_lease_id_is_rejected_without_crashing(log: Log, number: int) -> None:
    for command in (
        EndLease(number),
        GrantLease(5_000, number),
        LeasedPut(b"a", b"", lease=number),
        Transaction((), (LeasedPut(b"a", b"", lease=number),), ()),
    ):
        assert log(command) == LeaseRefused("missing")


def test_leases_without_keys_end_without_a_revision(log: Log) -> None:
    assert log(GrantLease(5_000, lease=7)) == LeaseGranted(7, 5_000)
    assert log(GrantLease(5_000, lease=7)) == LeaseRefused("exists")
    assert log(EndLease(7)) == LeaseEnded(1, 0)


def test_a_key_with_a_ttl_has_a_private_lease_that_ends_with_it(log: Log) -> None:
    for removal in (Delete(b"a"), Put(b"a", b""), DeletePrefix(b"a", 5), DeleteRange(b"a", b"b", 5)):
        log(LeasedPut(b"a", b"", ttl_ms=1_000))
        (own,) = log.machine.leases
        assert (own.ttl_ms, own.keys, own.own) == (1_000, 1, True)
        log(LeasedPut(b"a", b"", ttl_ms=2_000))
        (another,) = log.machine.leases
        assert another.id != own.id
        log(removal)
        assert not log.machine.leases.count
        assert not log.machine.leases.keys.count
    news = log.machine.leases.timer_updates
    assert {lease_id for lease_id, ttl in news if ttl} == {lease_id for lease_id, ttl in news if not ttl}


def test_a_failed_transaction_leaves_leases_unchanged(log: Log) -> None:
    lease_id = granted(log(GrantLease(5_000)))
    log(LeasedPut(b"a", b"", lease=lease_id))
    log(LeasedPut(b"own", b"", ttl_ms=1_000))
    before = list(log.machine.leases), log.machine.leases.keys_of(lease_id)
    writes: tuple[Step, ...] = (
        Put(b"a", b"x"),
        Put(b"own", b""),
        LeasedPut(b"new", b"", ttl_ms=1),
        DeleteRange(b"", None, 9),
    )
    log(Put(b"n", b"no number"))
    assert isinstance(log(Transaction((), (*writes, Put(b"n", b"x"), Increment(b"n", 1)), ())), NotANumber)
    assert (list(log.machine.leases), log.machine.leases.keys_of(lease_id)) == before
    result = log(
        Transaction((), (LeasedPut(b"t", b"", ttl_ms=1), Put(b"t", b""), LeasedPut(b"t", b"", ttl_ms=2)), ())
    )
    assert isinstance(result, TransactionDone)
    assert [lease.ttl_ms for lease in log.machine.leases if lease.own] == [1_000, 2]


@pytest.mark.parametrize("others", [0, 1])
def test_a_transaction_can_transfer_a_private_lease_to_another_key(log: Log, others: int) -> None:
    """The lease's key is deleted before the other key is attached."""
    for number in range(others):
        log(GrantLease(5_000, number + 1))
    log(LeasedPut(b"a", b"", ttl_ms=1_000))
    own = lease(log.machine.lookup(b"a") or b"")
    result = log(Transaction((), (Delete(b"a"), LeasedPut(b"b", b"", lease=own)), ()))
    assert isinstance(result, TransactionDone)
    assert log.machine.leases.keys_of(own) == [b"b"]
    log(Delete(b"b"))
    assert log.machine.leases.get(own) is None
    assert log.machine.leases.count == others


# --- locks -----------------------------------------------------------------------------------------------


def test_the_first_waiter_holds_the_lock_and_fencing_tokens_are_never_reused(log: Log) -> None:
    log(Put(b"jobs/data", b"no claim"))
    first_lease, second_lease = (granted(log(GrantLease(5_000))) for _ in range(2))
    tokens = []
    for lease_id in (second_lease, first_lease):
        written = log(
            LeasedPut(b"jobs/%x" % lease_id, b"", condition=Condition(exists=False), lease=lease_id)
        )  # type: ignore[arg-type]
        assert isinstance(written, Written)
        tokens.append(written.revision)
    first, second = tokens
    assert log.machine.fencing_token(b"jobs/") == first
    assert log(Fenced(b"jobs/", second, Put(b"x", b"2"))) == LockLost(first)
    assert isinstance(log(Fenced(b"jobs/", first, Put(b"x", b"1"))), Written)
    log(EndLease(second_lease, expired=True))
    assert log(Fenced(b"jobs/", first, Put(b"x", b"late"))) == LockLost(second)
    assert isinstance(log(Fenced(b"jobs/", second, Transaction((), (Put(b"x", b"2"),), ()))), TransactionDone)
    log(EndLease(first_lease))
    assert log(Fenced(b"jobs/", second, Put(b"x", b"late"))) == LockLost(0)
    assert log(Fenced(b"jobs/", 0, Put(b"x", b"late"))) == LockLost(0)
    assert log.machine.get(b"x").value == b"2"  # type: ignore[union-attr]


# --- ranges and nesting ----------------------------------------------------------------------------------


def test_ranges_are_compared_key_by_key(log: Log) -> None:
    for key, value in ((b"p/1", b"x"), (b"p/2", b"x"), (b"q", b"y")):
        log(Put(key, value))

    def succeeds(*compare: RangeCompare) -> bool:
        result = log(RangeTransaction((), (), (), ranges=compare))
        assert isinstance(result, TransactionDone)
        return result.succeeded

    assert succeeds(RangeCompare(b"p/", b"p0", "value", "==", b"x"))
    assert not succeeds(RangeCompare(b"p/", None, "value", "==", b"x"))
    assert succeeds(RangeCompare(b"p/", b"p0", "mod_revision", "<", 4))
    assert not succeeds(RangeCompare(b"p/", b"p0", "mod_revision", "<", 3))
    assert succeeds(RangeCompare(b"none/", b"none0", "exists", "==", False))
    assert succeeds(RangeCompare(b"none/", b"none0", "version", "==", 0))
    assert succeeds(RangeCompare(b"q", b"q\0", "lease", "==", 0))


@pytest.mark.parametrize("target", ["version", "create_revision", "mod_revision"])
def test_a_range_comparison_holds_only_if_it_holds_for_each_key(log: Log, target) -> None:
    for key in b"a b c b c c".split():
        log(Put(key, b""))
    for operator, number in product(("==", "!=", "<", ">"), range(9)):
        each = tuple(Compare(key, target, operator, number) for key in (b"a", b"b", b"c"))
        whole = RangeTransaction((), (), (), ranges=(RangeCompare(b"a", b"d", target, operator, number),))
        assert log(whole).succeeded == log(RangeTransaction(each, (), ())).succeeded, (operator, number)


def test_nested_transactions_choose_their_branches_before_any_operation_runs(log: Log) -> None:
    inner = RangeTransaction(
        (Compare(b"a", "exists", "==", True),), (Put(b"was there", b""),), (Put(b"was not", b""), Get(b"a"))
    )
    result = log(RangeTransaction((), (Put(b"a", b"1"), inner), ()))
    assert isinstance(result, TransactionDone)
    _, nested = result.responses
    assert isinstance(nested, TransactionDone)
    assert not nested.succeeded
    assert isinstance(nested.responses[1], Got)
    assert nested.responses[1].item is not None
    assert log.keys() == [b"a", b"was not"]
    assert log.machine.revision == 2


def test_a_range_in_a_transaction_is_returned_in_the_requested_order(log: Log) -> None:
    for key in (b"p/b", b"p/c", b"p/a"):
        log(Put(key, key))
    log(Put(b"p/c", b"again"))

    def get_range(**arguments: object) -> tuple[list[bytes], int]:
        wanted = GetRange(b"p/", b"p0", arguments.pop("limit", 9), MIB, **arguments)  # type: ignore[arg-type]
        result = log(Transaction((), (wanted,), ()))
        assert isinstance(result, TransactionDone)
        (response,) = result.responses
        assert isinstance(response, GotRange)
        return [lease_id.key[-1:] for lease_id in response.items], response.count

    assert get_range() == ([b"a", b"b", b"c"], 3)
    assert get_range(order="create_revision", limit=1) == ([b"b"], 3)
    assert get_range(order="mod_revision", descending=True) == ([b"c", b"a", b"b"], 3)
    assert get_range(create_revisions=(0, 3)) == ([b"b", b"c"], 2)
    assert get_range(mod_revisions=(4, 4)) == ([b"a"], 1)


def test_keys_beyond_the_range_limit_are_counted_but_not_read(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The read blocks the apply loop on every node, however many keys there are."""
    for n in range(2_000):
        log(Put(b"p/%04d" % n, b""))
    seen: list[int] = []
    read = Table.read

    def spy(self: Table, *arguments: Any, **options: Any) -> tuple[list[bytes], list[bytes], bytes | None]:
        rows = read(self, *arguments, **options)
        seen.append(len(rows[0]))
        return rows

    monkeypatch.setattr(Table, "read", spy)
    for start, end, count in ((b"p/", b"p0", 2_000), (b"p/0007", b"p/1500", 1_493), (b"p/1", None, 1_000)):
        result = log(Transaction((), (GetRange(start, end, 2, MIB),), ()))
        assert isinstance(result, TransactionDone)
        (rows,) = result.responses
        assert isinstance(rows, GotRange)
        assert (len(rows.items), rows.count) == (2, count)
    assert sum(seen) == 6


def test_a_transaction_scans_a_bounded_number_of_keys(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    """The scan blocks the apply loop on every node."""
    monkeypatch.setattr(transaction, "RANGE_KEYS_MAX", 3)
    for n in range(5):
        log(Put(b"p/%d" % n, b""))

    def compares(end: bytes) -> RangeTransaction:
        return RangeTransaction((), (), (), ranges=(RangeCompare(b"p/", end, "version", "==", 1),))

    sorted_range = GetRange(b"p/", b"p0", 1, MIB, order="value")
    for allowed in (compares(b"p/3"), Transaction((), (GetRange(b"p/", b"p0", 9, MIB),), ())):
        assert isinstance(log(allowed), TransactionDone)
    for refused in (
        compares(b"p0"),
        Transaction((), (Put(b"x", b""), sorted_range), ()),
        RangeTransaction((), (compares(b"p/2"), compares(b"p/2")), ()),
    ):
        assert log(refused) == TooMuchToRead("keys", 3)
    assert log.machine.get(b"x") is None


def test_an_oversized_response_is_measured_without_reading_every_range(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request of a few hundred bytes can name the same million keys a hundred times."""
    monkeypatch.setattr(operation, "RANGE_KEYS_MAX", 7)
    for n in range(5):
        log(Put(b"p/%d" % n, b"v"))
    first, whole_range = GetRange(b"p/", b"p0", 1, MIB), GetRange(b"p/", b"p0", 1 << 62, MIB, keys_only=True)
    deletes = DeleteRange(b"p/", b"p0", 9, return_previous=True)

    def size_of(*steps: Step) -> int:
        return Transaction((), steps, ()).response_bytes(PendingWrites(log.machine))

    assert size_of(whole_range, first, first) < size_of(first, deletes) < MIB
    monkeypatch.setattr(Table, "read", None)  # It must not be called.
    monkeypatch.setattr(operation, "RANGE_KEYS_MAX", 4)
    assert size_of(*(whole_range,) * 99) == 99 * size_of(whole_range) > 0


def test_a_transaction_deletes_a_bounded_number_of_keys(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit covers all ranges together, and only one branch counts."""
    monkeypatch.setattr(transaction, "RANGE_KEYS_MAX", 3)
    for n in range(5):
        log(Put(b"p/%d" % n, b""))
    first_two, rest = DeleteRange(b"p/", b"p0", 2), DeleteRange(b"p/2", b"p0", 9)
    assert log(Transaction((), (first_two, rest), ())) == TooMuchToRead("keys", 3)
    assert len(log.keys()) == 5
    assert isinstance(log(Transaction((), (first_two,), (rest,))), TransactionDone)
    assert len(log.keys()) == 3


def test_transaction_response_size_is_bounded(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction, "RESPONSE_BYTES_MAX", 25)
    log(Put(b"a", b"v" * 10))
    read = GetRange(b"a", b"b", 9, MIB)
    assert isinstance(log(Transaction((), (read, read), ())), TransactionDone)
    assert log(Transaction((), (Put(b"x", b""), read, read, read), ())) == TooMuchToRead("bytes", 25)
    assert log.machine.get(b"x") is None


def test_a_delete_that_returns_previous_items_stops_after_one_page(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delete, "PREVIOUS_BYTES_MAX", 50)
    for n in range(5):
        log(Put(b"p/%d" % n, b"v" * 20))
    result = log(DeleteRange(b"p/", b"p0", 9, return_previous=True))
    assert isinstance(result, RangeDeleted)
    assert (result.deleted, result.more, len(result.previous)) == (1, True, 1)
    assert log(DeleteRange(b"p/", b"p0", 9)) == RangeDeleted(result.revision + 1, 4, False)


def test_any_range_can_be_deleted_with_return_previous(log: Log) -> None:
    for key in (b"a", b"b", b"c", b"d"):
        log(Put(key, key))
    result = log(DeleteRange(b"b", b"d", 1, return_previous=True))
    assert isinstance(result, RangeDeleted)
    assert (result.revision, result.deleted, result.more, result.previous[0].value) == (6, 1, True, b"b")
    in_transaction = log(Transaction((), (DeleteRange(b"c", None, 9), Get(b"c")), ()))
    assert isinstance(in_transaction, TransactionDone)
    assert in_transaction.responses == (RangeDeleted(7, 2, False), Got(None))
    assert log.keys() == [b"a"]


# --- Against a model of each key's lease ------------------------------------------------------------------

Keys = st.integers(0, 5).map(lambda n: b"k%d" % n)
Writes = st.one_of(
    st.builds(Put, Keys, st.just(b"1")),
    st.builds(Delete, Keys),
    st.builds(Increment, Keys, st.just(1)),
    st.builds(
        LeasedPut, Keys, st.sampled_from([b"", b"1"]), lease=st.sampled_from([0, 1, 2]), ttl_ms=st.just(9)
    ),
    st.builds(DeleteRange, Keys, Keys, st.integers(0, 3)),
)
Commands: st.SearchStrategy[Command] = st.one_of(
    Writes,
    st.builds(GrantLease, st.just(1_000), st.sampled_from([1, 2])),
    st.builds(EndLease, st.sampled_from([1, 2])),
    st.builds(DeletePrefix, st.just(b"k"), st.integers(0, 3)),
    st.builds(Transaction, st.just(()), st.lists(Writes, max_size=5).map(tuple), st.just(())),
)


@dataclass
class ExpectedLeases:
    """The expected contents of the lease tables, rebuilt from the items."""

    machine: Machine
    keys_by_lease: dict[int, list[bytes]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for item in self.machine.scan(b"", None, 100):
            if item.lease:
                self.keys_by_lease.setdefault(item.lease, []).append(item.key)


@settings(max_examples=sample(100), deadline=None)
@given(st.lists(Commands, max_size=40), st.integers(0, 40))
def test_leases_and_keys_stay_consistent_under_arbitrary_writes(
    commands: list[Command], reload_at: int
) -> None:
    log = Log()
    for number, command in enumerate(commands):
        if number == reload_at:
            log.machine = reloaded(log.machine)
        log(command)
        expected = ExpectedLeases(log.machine).keys_by_lease
        leases = {lease.id: lease for lease in log.machine.leases}
        assert {lease_id: leases[lease_id].keys for lease_id in expected} == {
            lease_id: len(keys) for lease_id, keys in expected.items()
        }
        assert all(log.machine.leases.keys_of(lease_id) == keys for lease_id, keys in expected.items())
        assert sum(lease.keys for lease in leases.values()) == log.machine.leases.keys.count
        assert all(lease.keys == 1 for lease in leases.values() if lease.own)


def test_a_record_stores_both_lease_and_content_type(log: Log) -> None:
    log(GrantLease(1, 9))
    log(LeasedPut(b"a", b"v", "text/plain", lease=9))
    log(LeasedPut(b"b", b"v", lease=9))
    for key, kind in ((b"a", "text/plain"), (b"b", "application/octet-stream")):
        item = log.machine.get(key)
        assert item is not None
        assert (item.value, item.content_type, item.lease) == (b"v", kind, 9)
        assert lease(log.machine.lookup(key) or b"") == 9
