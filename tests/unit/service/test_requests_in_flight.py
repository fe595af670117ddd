"""Requests keep their owner and their number on every path, and give back exactly what they took."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import pytest

from raftkv.errors import (
    Forbidden,
    InFlight,
    InternalErrorOnWrite,
    MemoryLow,
    NoLeader,
    NotReady,
    Overloaded,
    QuotaExceeded,
    TooStale,
)
from raftkv.kv.idempotency import KEEP_MS, digest_of, terms_of
from raftkv.kv.operations import Fenced, Forwarded, MakeHistoryLast, Put, RangeTransaction, Transaction
from raftkv.kv.operations.values import WithValues
from raftkv.raft.requests.forwarding import ForwardedWrites
from raftkv.service.reads.barrier import LINEARIZABLE, Freshness
from raftkv.service.reads.watch_start import WatchStart
from raftkv.service.writes import long_lived
from raftkv.service.writes.dispatch import NODE_OWNER, ForwardedIntake
from raftkv.service.writes.idempotency import SHARE_STEP_MS, RecentUsage, keyed
from raftkv.service.writes.long_lived import OUTCOME_BYTES, STEP_BYTES
from raftkv.system.clock import deadline_in
from tests.unit.service.bench import forwarding, in_virtual_time, settle, write
from tests.unit.service.services import PUT, make_service

SWAP = Put(b"k", bytes(72), return_previous=True)  # Its record has 100 bytes.


def deliver(service, commands, authorize=None) -> list[tuple[int, int, type]]:
    """Passes a follower's writes, numbered from 10, to the leader. The result gets the rejections."""
    rejections = []
    batch = ForwardedWrites(
        commands,
        [1] * len(commands),
        "team",
        5,
        7,
        10,
        lambda first, count, error: rejections.append((first, count, type(error))),
    )
    ForwardedIntake(service.consensus, service.writes, lambda: authorize).accept(batch)
    return rejections


@pytest.mark.parametrize(
    ("limits", "command", "size_bytes", "admitted"),
    [
        ({"writes_in_flight_max": 8}, PUT, 0, [8, 4, 0]),
        ({"write_bytes_in_flight_max": 800}, PUT, 100, [8, 1, 0]),
        ({"write_bytes_in_flight_max": 800}, SWAP, 0, [8, 1, 0]),
    ],
)
@in_virtual_time
async def test_writes_fill_each_limit_exactly_and_leave_a_share_for_another_token(
    limits, command, size_bytes, admitted
) -> None:
    consensus, service = make_service(**limits)
    await write(service, SWAP)
    for owners in (("a", "b", ""), ("c", "a", "")):
        for owner, count in zip(owners, admitted, strict=True):
            consensus.proposed.clear()
            with suppress(Overloaded):
                for _ in range(20):
                    service.writes.write_soon(
                        [command], lambda _: None, deadline=deadline_in(5), size_bytes=size_bytes, owner=owner
                    )
            assert len(consensus.proposed) == count
        await settle()


@pytest.mark.parametrize(
    ("failure", "reported"), [(NoLeader(""), NoLeader), (KeyError(), InternalErrorOnWrite)]
)
@pytest.mark.parametrize("forward", [False, True])
def test_a_write_that_consensus_does_not_take_holds_nothing(forward: bool, failure, reported: type) -> None:
    (consensus, service), done = make_service(), Mock()
    consensus.propose_error = failure
    if forward:
        forwarding(service).side_effect = failure
    commands = [keyed(PUT, b"k", ttl_ms=KEEP_MS)] * 2
    service.writes.write_all(commands, done, deadline=deadline_in(5), size_bytes=4, forward=forward)
    assert [(*call.args[:2], type(call.args[2])) for call in done.mock_calls] == [
        (0, 1, reported),
        (1, 1, reported),
    ]
    assert (
        service.writes.in_flight,
        service.writes.bytes_in_flight,
        service.writes.keys.long_lived.reserved,
    ) == (0, 0, {})


@in_virtual_time
async def test_forwarded_writes_keep_their_numbers_around_refusals_and_replays() -> None:
    consensus, service = make_service(writes_in_flight_max=4)
    known = keyed(PUT, b"known")
    await write(service, known)
    authorize = Mock(side_effect=[None, Forbidden(""), *[None] * 5])
    assert deliver(service, [PUT, SWAP, PUT, PUT, known, PUT, PUT], authorize) == [
        (11, 1, Forbidden),
        (16, 1, Overloaded),
    ]
    assert consensus.proposed[1:] == [
        *(Forwarded(7, 10, 1), PUT),
        *(Forwarded(7, 12, 2), PUT, PUT),
        *(Forwarded(7, 14, 1), known),
        *(Forwarded(7, 15, 1), PUT),
    ]
    await settle()


@pytest.mark.parametrize("is_deposed", [False, True])
@in_virtual_time
async def test_a_followers_second_attempt_waits_for_the_first_within_one_term(is_deposed: bool) -> None:
    consensus, service = make_service()
    first = keyed(PUT, b"once")
    second = WithValues(first, (), first.idempotency)
    rejections = deliver(service, [first, first, second])
    if is_deposed:
        forwarding(service)
    await settle()
    assert rejections == [(11, 1, InFlight)]
    assert consensus.proposed[2:] == ([] if is_deposed else [Forwarded(7, 12, 1), second])


@in_virtual_time
async def test_a_watch_begins_before_the_next_write_of_its_client() -> None:
    consensus, service = make_service()
    machine, arrived_at, on_leader = service.machine, service.machine.revision, WatchStart(service)
    consensus.inherited_index = machine.applied_index + 1
    on_new_leader = WatchStart(service)
    await write(service, PUT)
    assert (on_leader.position(b"", None), on_new_leader.position(b"", None)) == (arrived_at, arrived_at + 1)
    forwarding(service).side_effect = lambda command, done, **_: done(
        [machine.apply(machine.applied_index + 1, 0, command)]
    )
    assert on_leader.position(b"", None) == machine.revision
    on_follower = WatchStart(service)
    written = [await write(service, PUT, owner=owner, forward=True) for owner in (NODE_OWNER, "", "")]
    assert on_follower.position(b"", None) == written[0].revision


@pytest.mark.parametrize(
    ("freshness", "owners", "refused"),
    [
        (LINEARIZABLE, ["a", "a", "a", "b", "b", ""], [2, 4, 5]),
        (Freshness("stale", min_revision=99), ["a", "a", "a", "b", "b", ""], [2, 4, 5]),
        (Freshness("stale", min_revision=99), ["", "", "", "a", "a", "a"], [5]),
    ],
)
@in_virtual_time
async def test_waiting_reads_share_their_limit_and_free_it_however_they_end(
    freshness, owners, refused
) -> None:
    consensus, service = make_service(reads_in_flight_max=2)
    for _ in range(2):
        consensus.read_error = NoLeader("")
        with pytest.raises(NoLeader):
            await service.read_barrier(LINEARIZABLE, deadline=deadline_in(1), owner="b")
        consensus.read_error = TimeoutError()
        reads = [service.read_barrier(freshness, deadline=deadline_in(1), owner=owner) for owner in owners]
        errors = await asyncio.gather(*reads, return_exceptions=True)
        assert list(map(type, errors)) == [
            Overloaded if at in refused else NotReady for at in range(len(owners))
        ]


@pytest.mark.parametrize("limit_ms", [0, 5])
async def test_data_may_be_exactly_as_stale_as_a_read_allows(limit_ms: int) -> None:
    consensus, service = make_service()
    freshness, consensus.staleness = Freshness("stale", service.machine.revision, limit_ms), float(limit_ms)
    await service.read_barrier(freshness, deadline=deadline_in(60))
    consensus.staleness += 0.5
    with pytest.raises(TooStale):
        await service.read_barrier(freshness, deadline=deadline_in(60))


@pytest.mark.parametrize(
    ("key", "ttl_ms", "is_fenced"),
    [
        (b"k", 0, True),
        (b"k", 9, True),
        (b"c/1", 9, True),
        (b"0123456789abcdef/1", 0, False),
        (b"order/1", 0, True),
    ],
)
def test_the_terms_of_a_key_reach_the_log_but_not_its_digest(
    key: bytes, ttl_ms: int, is_fenced: bool
) -> None:
    fingerprint = keyed(PUT, key, ttl_ms=ttl_ms, acknowledged=1, is_fenced=True).idempotency.fingerprint
    assert (terms_of(fingerprint).ttl_ms, terms_of(fingerprint).is_fenced) == (ttl_ms, is_fenced)
    assert digest_of(fingerprint) == keyed(SWAP, key, requested=PUT).idempotency.fingerprint
    assert digest_of(fingerprint) != keyed(PUT, key, b"extra").idempotency.fingerprint


@pytest.mark.parametrize(
    ("owner", "spare", "fitting", "error"),
    [("", None, 8, QuotaExceeded), ("a", None, 4, QuotaExceeded), ("a", 4, 2, MemoryLow)],
)
def test_long_lived_keys_in_flight_take_room_until_they_end(
    owner: str, spare, fitting: int, error: type
) -> None:
    command, size = Fenced(b"l/", 1, Transaction((), (PUT,), (PUT,))), OUTCOME_BYTES + 2 * STEP_BYTES
    _, service = make_service(idempotency_bytes_max=8 * size)
    keys, commands = service.writes.keys, [keyed(command, b"%d" % n, ttl_ms=KEEP_MS) for n in range(9)]
    assert long_lived.outcome_bytes(command, service.machine) == size
    keys.long_lived.read_memory(spare and spare * size)
    for _ in range(2):
        assert keys.reserve_long_lived([PUT, *commands], owner) == 1 + fitting
        with pytest.raises(error):
            keys.reserve_long_lived(commands[-1:], owner)
        keys.long_lived.release([each.idempotency for each in commands])


@in_virtual_time
async def test_all_long_lived_keys_that_are_due_expire_in_steps_even_after_a_failure(monkeypatch) -> None:
    monkeypatch.setattr(long_lived, "EXPIRED_AT_ONCE", 2)
    consensus, service = make_service()
    for number in range(6):
        await write(service, keyed(PUT, b"%d" % number, ttl_ms=KEEP_MS + (number == 0)))
    consensus.log_time_ms, consensus.commit_error = KEEP_MS, NoLeader("")
    for remaining in (6, 1):
        service.outcome_expiry.check(KEEP_MS)
        service.outcome_expiry.check(KEEP_MS)
        await settle()
        assert service.machine.idempotency.long_lived.outcomes.count == remaining


def test_a_charge_for_deletes_ends_after_its_outcome() -> None:
    now_ms = Mock()
    shares = RecentUsage(now_ms)
    for now_ms.return_value in (0, SHARE_STEP_MS - 1, SHARE_STEP_MS):
        shares.note("a", 1)
    for later_ms, charged in ((SHARE_STEP_MS - 1, 3), (SHARE_STEP_MS, 1), (2 * SHARE_STEP_MS, 0)):
        now_ms.return_value = KEEP_MS + later_ms
        assert (shares.of("a"), shares.of("b")) == (charged, 0)


@in_virtual_time
async def test_a_lasting_history_is_requested_until_it_is_granted() -> None:
    consensus, service = make_service()
    consensus.commit_error = NoLeader("")
    for lasts in (False, True, True):
        service.extend_history_retention()
        service.extend_history_retention()
        await settle()
        assert service.machine.history.lasts == lasts
    assert consensus.proposed == [MakeHistoryLast()] * 2


@in_virtual_time
async def test_the_estimated_log_time_runs_on_from_the_latest_entry() -> None:
    consensus, service = make_service()
    for consensus.log_time_ms in (500, 700):
        await write(service, PUT)
        assert service.estimate_log_time_ms() == consensus.log_time_ms
        await asyncio.sleep(2)
        assert service.estimate_log_time_ms() == consensus.log_time_ms + 2_000


@in_virtual_time
async def test_a_batch_ends_before_the_first_outcome_without_room() -> None:
    _, service = make_service(idempotency_bytes_max=2 * 3 * (OUTCOME_BYTES + 100))
    await write(service, SWAP)
    commands = [PUT, *(keyed(SWAP, b"%d" % number, owner="a") for number in range(5))]
    assert service.writes.write_soon(commands, lambda _: None, deadline=deadline_in(5), owner="a") == 4
    assert service.admission.response_bytes_in_flight == 300
    await settle()


@pytest.mark.parametrize(("bytes_max", "together"), [(200, 2), (199, 1), (99, 1)])
@in_virtual_time
async def test_a_transaction_of_etcd_with_a_large_response_goes_alone(bytes_max: int, together: int) -> None:
    _, service = make_service(response_bytes_max=bytes_max)
    await write(service, SWAP)
    commands = [RangeTransaction((), (SWAP,), ())] * 3
    assert service.writes.write_soon(commands, lambda _: None, deadline=deadline_in(5)) == together
    assert service.admission.response_bytes_in_flight == 100 * together
    await settle()


def test_a_key_stays_in_doubt_until_its_own_index_is_applied() -> None:
    consensus, service = make_service()
    keys, attempts = service.writes.keys, [[keyed(PUT, b"%d" % number).idempotency] for number in range(3)]
    consensus.abandoned = 2
    for attempt in attempts:
        service.machine.advance(service.machine.applied_index + 1)
        keys.note_unknown_outcome(attempt)
    assert [type(keys.error_to_report(Overloaded(""), each)) for each in attempts] == [
        Overloaded,
        InFlight,
        InFlight,
    ]
