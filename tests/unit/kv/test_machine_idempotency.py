"""Tests for exactly-once writes: which outcomes are stored, for how long, and at what cost."""

from __future__ import annotations

from contextlib import closing
from random import Random

import pytest

from raftkv.kv.idempotency import KEEP_MS, STEPS_PER_COMMAND, WINDOW, acknowledging
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Append,
    Command,
    Condition,
    Delete,
    DeletePrefix,
    Get,
    Idempotency,
    Increment,
    LeasedPut,
    Put,
    Transaction,
)
from raftkv.kv.operations.increment import Incremented, NotANumber
from raftkv.kv.operations.operation import PreconditionFailed
from raftkv.kv.operations.put import Written
from raftkv.model import Applied, IdempotencyExpired, IdempotencyMismatch, Item
from tests.support.seeds import seeds

MIB = 1 << 20
NOTHING = Delete(b"nothing")


def key(text: str, fingerprint: bytes = b"f" * 16) -> Idempotency:
    return Idempotency(text.encode(), fingerprint)


class Log:
    def __init__(self) -> None:
        self.machine = Machine()
        self.at_ms = 0

    def __call__(self, command: Command) -> Applied:
        return self.machine.apply(self.machine.applied_index + 1, self.at_ms, command)

    def increment(self, idempotency_key: str, fingerprint: bytes = b"f" * 16) -> Applied:
        return self(Increment(b"n", 1, idempotency=key(idempotency_key, fingerprint)))

    def other_commands(self, count: int) -> None:
        for _ in range(count):
            self(NOTHING)


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.mark.parametrize("name", ["0b2c", "client/1", "any thing/01", "c/0", "/1", "a/b/1"])
def test_a_repeated_key_replays_the_first_outcome_without_side_effects(log: Log, name: str) -> None:
    first = log.increment(name)
    assert first == Applied(1, Incremented(1, 1), replayed=False)
    log(Put(b"n", b"70"))
    assert log.increment(name) == Applied(3, Incremented(1, 1), replayed=True)
    assert (log.machine.revision, log.machine.get(b"n")) == (
        2,
        Item(b"n", b"70", "application/octet-stream", 1, 2, 2),
    )


@pytest.mark.parametrize("name", ["0b2c", "client/1"])
def test_a_key_belongs_to_its_owner(log: Log, name: str) -> None:
    assert [log.increment(f"{owner}\0{name}", owner.encode() * 4).result for owner in ("aaaa", "bbbb")] == [
        Incremented(1, 1),
        Incremented(2, 2),
    ]
    replayed = log.increment(f"aaaa\0{name}", b"aaaa" * 4)
    assert (replayed.result, replayed.replayed) == (Incremented(1, 1), True)


@pytest.mark.parametrize("name", ["0b2c", "client/1"])
def test_a_write_with_a_legacy_ownerless_key_is_applied_once(log: Log, name: str) -> None:
    """This happens when a write is retried on a leader that has since been upgraded."""
    first = log.increment(name)
    replayed = log.increment(f"aaaa\0{name}")
    assert (replayed.result, replayed.replayed) == (first.result, True)
    assert log.increment(f"aaaa\0{name}", b"another request.").result == Incremented(2, 2)


@pytest.mark.parametrize("name", ["0b2c", "client/1"])
@pytest.mark.parametrize(
    "make",
    [
        lambda i: Put(b"a", b"new", return_previous=True, idempotency=i),
        lambda i: Put(b"a", b"new", condition=Condition(exists=False), idempotency=i),
        lambda i: Delete(b"a", return_previous=True, idempotency=i),
        lambda i: Delete(b"absent", idempotency=i),
        lambda i: DeletePrefix(b"", 1, idempotency=i),
        lambda i: Append(b"a", b"+", MIB, idempotency=i),
        lambda i: Append(b"a", b"+", 1, idempotency=i),
        lambda i: Increment(b"i", 4, idempotency=i),
        lambda i: Increment(b"a", 4, idempotency=i),
        lambda i: Transaction((), (Get(b"a"), Get(b"q"), Put(b"a", b"", return_previous=True)), (), i),
        lambda i: Transaction((), (Append(b"a", b"", MIB), Increment(b"i", 4), Delete(b"b")), (), i),
        lambda i: Transaction((), (Increment(b"a", 4),), (), i),
    ],
)
def test_every_kind_of_outcome_is_replayed_in_full(log: Log, name: str, make: object) -> None:
    assert callable(make)
    log(LeasedPut(b"a", b"old", "text/plain", ttl_ms=1_000))
    log(Put(b"b", b"x"))
    command = make(key(name))
    first = log(command)
    before = log.machine.scan(b"", None, 10), log.machine.revision
    replayed = log(command)
    assert replayed == Applied(4, first.result, replayed=True)
    assert (log.machine.scan(b"", None, 10), log.machine.revision) == before


def test_failed_outcomes_are_replayed(log: Log) -> None:
    log(Put(b"a", b"x"))
    keyed = Increment(b"a", 1, idempotency=key("k"))
    assert isinstance(log(keyed).result, NotANumber)
    guarded = Put(b"a", b"y", condition=Condition(revision=7), idempotency=key("c/1"))
    assert log(guarded).result == PreconditionFailed(1)
    log(Put(b"a", b"1"))
    assert isinstance(log(keyed).result, NotANumber)
    assert log(guarded) == Applied(6, PreconditionFailed(1), replayed=True)


@pytest.mark.parametrize("name", ["0b2c", "client/1"])
def test_a_key_with_another_request_is_a_mismatch(log: Log, name: str) -> None:
    log.increment(name)
    assert log.increment(name, b"other fingerprin") == Applied(2, IdempotencyMismatch())
    assert log.machine.get(b"n").value == b"1"  # type: ignore[union-attr]
    assert log.increment(name).replayed


def test_plain_keys_expire_after_two_minutes_of_log_time(log: Log) -> None:
    log.increment("k")
    log.at_ms = 119_999
    log.other_commands(100)
    assert log.increment("k").replayed
    log.at_ms = 120_000
    log.other_commands(1)
    assert log.machine.idempotency.records == 0
    assert log.increment("k") == Applied(104, Incremented(2, 2))


def test_a_window_holds_the_last_outcomes_of_its_client(log: Log) -> None:
    assert WINDOW == 1_024, "as docs/reference/guarantees.md promises"
    for n in range(1, WINDOW + 1):
        log.increment(f"c/{n}")
    assert log.increment("c/1") == Applied(WINDOW + 1, Incremented(1, 1), replayed=True)
    log.increment(f"c/{WINDOW + 1}")
    assert log.machine.idempotency.records == WINDOW
    assert log.increment("c/1").result == IdempotencyExpired(2)
    assert log.increment("c/2").replayed
    assert log.increment("other/1").result == Incremented(WINDOW + 2, WINDOW + 2)


def test_sequence_numbers_may_arrive_out_of_order_within_the_window(log: Log) -> None:
    assert not log.increment("c/5000").replayed
    lowest = 5000 - WINDOW + 1
    assert not log.increment(f"c/{lowest}").replayed
    assert log.increment(f"c/{lowest}").replayed
    assert log.increment(f"c/{lowest - 1}").result == IdempotencyExpired(lowest)
    assert not log.increment("c/4999").replayed
    assert log.machine.revision == 3
    log.increment("c/9000000000000000000")
    assert log.machine.idempotency.records == 1
    assert isinstance(log.increment("c/5000").result, IdempotencyExpired)


def test_an_idle_client_is_forgotten_and_a_busy_one_is_not(log: Log) -> None:
    log.increment("idle/1")
    log.increment("busy/1")
    for step in range(1, 13):
        log.at_ms = step * KEEP_MS // 4
        assert log.increment("busy/1").replayed  # A client that only retries is not idle.
        log.other_commands(WINDOW // STEPS_PER_COMMAND)
        if log.at_ms < KEEP_MS:
            assert log.machine.idempotency.records == 2
    assert log.machine.idempotency.records == 1
    assert not log.increment("idle/1").replayed


def test_an_expired_client_begins_a_new_session(log: Log) -> None:
    for n in range(1, 501):
        log.increment(f"c/{n}")
    log.at_ms = KEEP_MS
    log.other_commands(1)
    # The old outcomes are still being dropped; none may be replayed in the new session.
    assert log.machine.idempotency.records > 400
    assert log.increment("c/450").result == Incremented(501, 501)
    log.other_commands(500 // STEPS_PER_COMMAND + 1)
    assert log.machine.idempotency.records == 1
    assert log.increment("c/450").replayed


def test_expiry_work_per_command_is_bounded(log: Log) -> None:
    for client in range(3):
        for n in range(1, WINDOW + 1):
            log.increment(f"c{client}/{n}")
    for n in range(3_000):
        log.increment(f"plain {n}")
    log.at_ms = 10 * KEEP_MS
    before = log.machine.idempotency.records
    for _ in range(before // STEPS_PER_COMMAND + 10):
        log.other_commands(1)
        now = log.machine.idempotency.records
        assert before - now <= STEPS_PER_COMMAND
        before = now
    assert before == 0
    assert log.machine.idempotency.queue.count == 0
    assert log.machine.idempotency.clients.count == 0
    assert log.machine.idempotency.memory_bytes == 0


def test_counters_track_stored_outcomes(log: Log) -> None:
    log(Put(b"a", b"x" * 5000))
    assert (log.machine.idempotency.records, log.machine.idempotency.memory_bytes) == (0, 0)
    log(Put(b"a", b"", return_previous=True, idempotency=key("k")))
    assert log.machine.idempotency.records == 1
    assert 5_000 < log.machine.idempotency.memory_bytes < 5_600


def test_arbitrary_fingerprints_and_keys_are_accepted(log: Log) -> None:
    for n, keyed in enumerate(
        (Idempotency(b"x", b""), Idempotency(b"\xff" * 9, b"x"), Idempotency(b"/", b""))
    ):
        command = Put(b"a", b"", idempotency=keyed)
        assert log(command).result == Written(n + 1, n == 0)
        assert log(command).replayed


def test_an_empty_key_is_treated_as_no_key(log: Log) -> None:
    command = Increment(b"n", 1, idempotency=Idempotency(b"", b""))
    assert log(command).result == Incremented(1, 1)
    assert log(command).result == Incremented(2, 2)


@pytest.mark.parametrize("seed", seeds(10))
def test_acknowledged_writes_never_run_again_and_charges_survive_a_snapshot(log: Log, seed: int) -> None:
    random, applied, acknowledged = Random(seed), set[int](), 0
    for step in range(300):
        n = max(1, step // 2 + random.randint(-9, 9)) + (WINDOW - 5) * (step // 200)
        upto = max(0, n - random.randint(1, 20))
        lowest = max(applied, default=0) - WINDOW + 1
        outcome = log(
            Increment(b"n", 1, idempotency=Idempotency(b"team\0c/%d" % n, acknowledging(b"f" * 16, upto)))
        )
        if n in applied:
            assert outcome.replayed or (n <= acknowledged and isinstance(outcome.result, IdempotencyExpired))
        elif n >= lowest:
            applied.add(n)
            acknowledged = max(acknowledged, upto)
        assert int(log.machine.get(b"n").value) == len(applied)
        table = log.machine.idempotency
        assert sum(table.held_bytes.values()) == table.memory_bytes
        if step % 50 == 49:
            log(Delete(b"x", idempotency=key(f"other\0plain-{step}")))
            with closing(log.machine.image()) as image:
                log.machine = Machine.load(
                    image.state, iter(lambda: image.next_page(100) or None, None)
                ).copy()
            assert log.machine.idempotency.held_bytes == table.held_bytes
    log.at_ms = KEEP_MS
    log.other_commands(WINDOW)
    assert (log.machine.idempotency.held_bytes, log.machine.idempotency.memory_bytes) == ({}, 0)


def test_an_acknowledgement_outlasts_turning_tokens_on(log: Log) -> None:
    log.increment("c/1")
    log(Delete(b"x", idempotency=Idempotency(b"c/2", acknowledging(b"f" * 16, 1))))
    assert isinstance(log.increment("team\0c/1").result, IdempotencyExpired)


def test_one_tombstone_replaces_each_run_of_acknowledged_outcomes(log: Log) -> None:
    last = 2 * WINDOW
    for n in (*range(1, last - 9), *range(last - 8, last + 1)):
        log(Delete(b"x", idempotency=Idempotency(b"c/%d" % n, acknowledging(b"f" * 16, n - 1))))
    assert log.machine.idempotency.records == 3
    for n in (WINDOW + 1, last - 10, last - 8, last - 1):
        assert log.increment(f"c/{n}").result.is_acknowledged
    assert log.increment(f"c/{last - 9}").result.value == 1
