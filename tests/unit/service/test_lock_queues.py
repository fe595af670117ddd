"""The order of a lock's claims, which a node keeps up to date from the history."""

from __future__ import annotations

import secrets
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import BadRequest
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Command,
    Compact,
    Delete,
    DeletePrefix,
    GrantLease,
    LeasedPut,
    Put,
    RepeatableClaim,
)
from raftkv.service import lock_queue
from raftkv.service.lock_queue import CACHED_QUEUE_KEYS_MIN, LockQueues, claims
from tests.contract.local import LocalConsensus

LOCK = b"jobs/"


class Bench:
    def __init__(self, waiters: int, lock: bytes = LOCK) -> None:
        consensus = LocalConsensus()
        self.machine: Machine = consensus.machine
        self.queues = LockQueues(lambda: self.machine)
        self.run(GrantLease(60_000, 1))
        self.join(waiters, lock)

    def run(self, command: Command) -> None:
        self.machine.apply(self.machine.applied_index + 1, 0, command)

    def join(self, waiters: int, lock: bytes) -> None:
        for number in reversed(range(waiters)):  # so that the order of the keys is not that of the queue
            self.run(LeasedPut(lock + b"%04d" % number, b"", lease=1))
            self.queues.of(lock)


KEYS = st.builds(b"%b%04d".__mod__, st.tuples(st.sampled_from([LOCK, b"jobs0"]), st.integers(0, 14)))
COMMANDS = st.one_of(
    KEYS.map(lambda key: LeasedPut(key, b"v", lease=1)),
    KEYS.map(lambda key: Put(key, b"")),
    KEYS.map(Delete),
    st.just(DeletePrefix(LOCK + b"001", 100)),
    st.integers(1, 30).map(Compact),
)


@given(st.lists(st.lists(COMMANDS, max_size=4), max_size=8))
def test_a_kept_queue_equals_one_that_is_read_afresh(rounds: list[list[Command]]) -> None:
    bench = Bench(12)
    assert bench.machine.fencing_token(LOCK)
    for commands in rounds:
        for command in commands:
            bench.run(command)
        expected, queue = claims(bench.machine, LOCK), bench.queues.of(LOCK)
        keys = [claim.item.key for claim in expected]
        assert [bench.queues.claim(LOCK, claim.token) for claim in expected] == expected
        assert [queue.ahead_of(claim.token) for claim in expected] == [None, *keys][: len(keys)]
        assert (len(queue), bench.queues.claim(LOCK)) == (len(keys), next(iter(expected), None))
        assert bench.queues.claim(LOCK, 0) is None
        assert bench.machine.fencing_token(LOCK) == (expected[0].token if expected else 0)


def test_ten_times_the_waiters_cost_ten_times_as_much(monkeypatch: pytest.MonkeyPatch) -> None:
    """The work is the number of records that are read while all of them join, and pass the lock on."""
    read = Mock(wraps=lock_queue._token_of)
    monkeypatch.setattr(lock_queue, "_token_of", read)

    def work(waiters: int) -> int:
        read.reset_mock()
        bench = Bench(waiters)
        while (holder := bench.queues.claim(LOCK)) is not None:
            bench.run(Delete(holder.item.key))
        return read.call_count

    assert 0 < work(500) <= 12 * work(50)


def test_ten_times_the_waiters_repeat_their_claims_at_ten_times_the_cost(monkeypatch) -> None:
    """Each claims the lock again when it has become the holder, and so does the last one."""
    read = Mock(wraps=record.create_revision)
    monkeypatch.setattr(record, "create_revision", read)

    def work(waiters: int) -> int:
        bench = Bench(waiters)
        queue = [claim.item for claim in claims(bench.machine, LOCK)]
        read.reset_mock()
        for holder in queue:
            for item in (holder, queue[-1]):
                bench.run(RepeatableClaim(item.key, b"", lease=item.lease, waiter=secrets.token_bytes(8)))
            assert bench.machine.fencing_token(LOCK) == holder.create_revision
            bench.run(Delete(holder.key))
        return read.call_count

    assert 0 < work(500) <= 12 * work(50)


def test_a_known_queue_has_no_holder_while_it_is_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.kv.machine.LOCK_KEYS_MAX", 12)
    bench = Bench(12)
    token = bench.machine.fencing_token(LOCK)
    bench.run(Put(LOCK + b"one more", b""))
    assert bench.machine.fencing_token(LOCK) == 0
    bench.run(Delete(LOCK + b"one more"))
    assert bench.machine.fencing_token(LOCK) == token != 0


def test_a_kept_queue_that_grows_too_long_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_queue, "LOCK_KEYS_MAX", CACHED_QUEUE_KEYS_MIN)
    bench = Bench(CACHED_QUEUE_KEYS_MIN)
    bench.run(Put(LOCK + b"one more", b""))
    with pytest.raises(BadRequest, match="use a lock name with fewer keys"):
        bench.queues.of(LOCK)


def test_only_the_latest_queues_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_queue, "CACHED_KEYS_MAX", 2 * CACHED_QUEUE_KEYS_MIN)
    bench = Bench(CACHED_QUEUE_KEYS_MIN, b"a/")
    for lock in (b"b/", b"c/"):
        bench.join(CACHED_QUEUE_KEYS_MIN, lock)
    assert list(bench.queues._queues) == [b"b/", b"c/"]


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_kept_queue_that_cannot_catch_up_is_read_afresh(is_compacted: bool) -> None:
    bench = Bench(CACHED_QUEUE_KEYS_MIN)
    bench.run(Delete(bench.queues.claim(LOCK).item.key))
    for _ in range(CACHED_QUEUE_KEYS_MIN):
        bench.run(Compact(bench.machine.revision) if is_compacted else Put(b"other", b""))
    assert bench.queues.claim(LOCK) == claims(bench.machine, LOCK)[0]
