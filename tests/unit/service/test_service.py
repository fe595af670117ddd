"""The service without HTTP: admission, in-flight idempotency keys, freshness, ranges and
cursors."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any, Literal
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.access.secret import COST
from raftkv.config.limits import Limits
from raftkv.errors import (
    CommitTimeout,
    Draining,
    InFlight,
    NoLeader,
    NotLeader,
    NotReady,
    Overloaded,
    QuotaExceeded,
    TooStale,
)
from raftkv.kv.command import meaning
from raftkv.kv.operations import (
    Append,
    Command,
    Compare,
    Condition,
    CreateToken,
    Delete,
    DeletePrefix,
    Get,
    Increment,
    Put,
    Transaction,
)
from raftkv.kv.operations.put import Written
from raftkv.kv.tokens import Grant, Token
from raftkv.model import Applied, IdempotencyMismatch, Item
from raftkv.service.capacity import Capacity
from raftkv.service.kv_service import KVService
from raftkv.service.reads.barrier import Freshness
from raftkv.service.writes.dispatch import ENTRY_BYTES_MAX
from raftkv.service.writes.idempotency import keyed
from raftkv.system.clock import deadline_in
from tests.unit.holders import BUSY
from tests.unit.service.services import PUT, make_service


async def start_write(service: KVService, command: Command, size: int = 0) -> asyncio.Task[Applied]:
    before = service.writes.in_flight
    task = asyncio.create_task(service.write(command, deadline=deadline_in(5), size_bytes=size))
    while service.writes.in_flight == before and not task.done():  # noqa: ASYNC110  # until it has begun
        await asyncio.sleep(0)
    return task


async def test_writes_from_one_caller_are_proposed_in_order() -> None:
    consensus, service = make_service()
    commands = [Put(b"a", b"%d" % number) for number in range(50)]
    async with asyncio.TaskGroup() as group:
        for command in commands:
            group.create_task(service.write(command, deadline=deadline_in(5)))
    assert consensus.proposed == commands


async def test_in_flight_bytes_are_bounded() -> None:
    consensus, service = make_service(write_bytes_in_flight_max=100)
    consensus.hold()
    first = await start_write(service, PUT, 90)
    with pytest.raises(Overloaded, match="--write-bytes-in-flight-max"):
        await service.write(PUT, deadline=deadline_in(5), size_bytes=20)
    consensus.release()
    await first
    assert service.writes.bytes_in_flight == 0
    await service.write(PUT, deadline=deadline_in(5), size_bytes=500)  # A lone write may exceed the limit.


async def test_an_idempotency_key_has_at_most_one_write_in_flight() -> None:
    consensus, service = make_service()
    consensus.hold()
    command = keyed(PUT, b"k")
    first = await start_write(service, command)
    with pytest.raises(InFlight):
        await service.write(command, deadline=deadline_in(5))
    other = await service.write(keyed(Put(b"a", b"2"), b"k"), deadline=deadline_in(5))
    assert isinstance(other.result, IdempotencyMismatch)
    consensus.release()
    assert (await first).replayed is False
    assert (await service.write(command, deadline=deadline_in(5))).replayed is True
    assert consensus.proposed == [command]


FULL: dict[str, dict[str, Any]] = {
    "outcomes": {"idempotency_bytes_max": 1},
    "records of outcomes": {"idempotency_records_max": 0},
    "writes": {"writes_in_flight_max": 1},
    "bytes": {"write_bytes_in_flight_max": 1},
    "the quota": {"capacity": Capacity(quota_bytes=1)},
    "nothing, but the node is shutting down": {},
}


@pytest.mark.parametrize("full", FULL)
async def test_a_known_idempotency_key_is_replayed_despite_any_limit(full: str) -> None:
    """Otherwise the retry would be rejected as not applied until the key expired, and then applied twice."""
    consensus, service = make_service(**FULL[full])
    commands: list[Command] = [
        keyed(Put(b"a", b"1"), b"plain"),
        keyed(Increment(b"n", 1), b"client/1"),
        keyed(Transaction((), (Append(b"t", b"+", 9),), ()), b"client/2"),
    ]
    first = [consensus.machine.apply(n, 0, command) for n, command in enumerate(commands, 1)]
    consensus.hold()
    waiting = await start_write(service, PUT, 1)
    if not FULL[full]:
        service.drain()
    for command, applied in zip(commands, first, strict=True):
        replayed = await service.write(command, deadline=deadline_in(5), size_bytes=9)
        assert (replayed.result, replayed.replayed) == (applied.result, True)
        assert write_all(service, [command, PUT]) == (1, [(replayed,)])  # The rest is submitted separately.
    other = await service.write(keyed(PUT, b"client/2"), deadline=deadline_in(5), size_bytes=9)
    assert other.result == IdempotencyMismatch()
    with pytest.raises((Overloaded, QuotaExceeded, Draining)) as refused:
        await service.write(keyed(Put(b"new", b"1"), b"client/3"), deadline=deadline_in(5), size_bytes=9)
    assert refused.value.outcome == "not_applied"
    assert consensus.proposed == [PUT]
    consensus.release()
    await waiting


async def test_a_rejection_does_not_claim_not_applied_while_an_earlier_attempt_may_commit() -> None:
    consensus, service = make_service(writes_in_flight_max=1)
    command = keyed(PUT, b"k")
    consensus.hold()
    with pytest.raises(CommitTimeout):
        await service.write(command, deadline=deadline_in(0))
    waiting = await start_write(service, PUT)
    with pytest.raises(InFlight, match=r"may still be committed.*--writes-in-flight-max 1"):
        await service.write(command, deadline=deadline_in(5))
    with pytest.raises(InFlight):
        write_all(service, [command, PUT])
    with pytest.raises(Overloaded):
        await service.write(keyed(PUT, b"other"), deadline=deadline_in(5))
    consensus.release()
    await waiting  # The earlier entries are now applied too.
    consensus.hold()
    waiting = await start_write(service, PUT)
    with pytest.raises(Overloaded):
        await service.write(command, deadline=deadline_in(5))
    consensus.release()
    await waiting


async def test_a_new_leader_does_not_claim_not_applied_while_inherited_entries_may_commit() -> None:
    consensus, service = make_service(idempotency_records_max=-1)
    consensus.inherited_index = 2
    with pytest.raises(InFlight):
        await service.write(keyed(PUT, b"k"), deadline=deadline_in(5))
    consensus.machine.apply(2, 0, PUT)
    with pytest.raises(Overloaded):
        await service.write(keyed(PUT, b"k"), deadline=deadline_in(5))


@pytest.mark.parametrize(
    ("inherited", "read_error", "expected"),
    [
        (PUT, None, Overloaded),
        (keyed(PUT, b"other"), None, Overloaded),
        (keyed(PUT, b"k"), None, InFlight),
        (PUT, TimeoutError(), InFlight),
        (PUT, Overloaded("too many reads"), InFlight),
    ],
    ids=["no key", "another key", "the same key", "no majority", "no barrier"],
)
async def test_a_new_leader_rejects_a_keyed_write_once_it_has_applied_the_inherited_entries(
    inherited: Command, read_error: Exception | None, expected: type[Exception]
) -> None:
    consensus, service = make_service(idempotency_records_max=-1)
    consensus.inherited_index, consensus.read_error = 2, read_error
    write = asyncio.create_task(service.write(keyed(PUT, b"k"), deadline=deadline_in(5)))
    await asyncio.sleep(0)
    consensus.machine.apply(2, 0, inherited)
    with pytest.raises(expected):
        await write
    assert (consensus.proposed, service.writes.in_flight) == ([], 0)


async def test_a_rejection_by_consensus_does_not_claim_not_applied_for_an_earlier_attempt() -> None:
    consensus, service = make_service()
    command = keyed(PUT, b"k")
    consensus.hold()
    with pytest.raises(CommitTimeout):
        await service.write(command, deadline=deadline_in(0))
    consensus.release()
    for error, expected in (
        (Overloaded("withdrawn"), InFlight),
        (NotLeader("x", leader="n2", leader_url="u"), NotLeader),
    ):
        consensus.commit_error = error
        with pytest.raises(expected):
            await service.write(command, deadline=deadline_in(5))


@pytest.mark.parametrize("error", [CommitTimeout("x"), NotReady("x"), ZeroDivisionError()])
async def test_an_idempotency_key_is_released_however_its_write_ends(error: Exception) -> None:
    consensus, service = make_service()
    consensus.propose_error = error
    for _ in range(2):
        with pytest.raises(type(error)):
            await service.write(keyed(PUT, b"k"), deadline=deadline_in(5))
    assert service.writes.in_flight == 0


async def test_a_cancelled_write_keeps_its_slot_until_it_completes() -> None:
    """The write may still commit, so its key is not released."""
    consensus, service = make_service()
    consensus.hold()
    task = await start_write(service, keyed(PUT, b"k"), 10)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert (service.writes.in_flight, service.writes.bytes_in_flight) == (1, 10)
    with pytest.raises(InFlight):
        await service.write(keyed(PUT, b"k"), deadline=deadline_in(5))
    consensus.release()
    await service.write(PUT, deadline=deadline_in(5))
    assert (service.writes.in_flight, service.writes.bytes_in_flight) == (0, 0)
    assert (await service.write(keyed(PUT, b"k"), deadline=deadline_in(5))).replayed


def write_all(service: KVService, commands: Sequence[Command]) -> tuple[int, list[object]]:
    """Returns the number of accepted writes, and a list that receives their outcomes."""
    outcomes: list[object] = []
    size = sum(len(command.value) for command in commands if isinstance(command, Put))
    return service.writes.write_soon(
        commands, outcomes.append, deadline=deadline_in(5), size_bytes=size
    ), outcomes


async def wait_for_outcomes(outcomes: list[object]) -> None:
    async with asyncio.timeout(20):
        while not outcomes:  # noqa: ASYNC110  # it comes by callback
            await asyncio.sleep(0)


async def test_a_batch_is_admitted_and_released_together() -> None:
    consensus, service = make_service()
    commands = [keyed(Put(b"a", b"%d" % number), b"k%d" % number) for number in range(3)] + [PUT]
    consensus.hold()
    accepted, outcomes = write_all(service, commands)
    assert (accepted, service.writes.in_flight, service.writes.bytes_in_flight) == (4, 4, 4)
    with pytest.raises(InFlight):
        await service.write(commands[1], deadline=deadline_in(5))
    consensus.release()
    await wait_for_outcomes(outcomes)
    assert outcomes == [[Applied(2, Written(2 + n, created=n == 0)) for n in range(4)]]
    assert consensus.proposed == commands
    assert (service.writes.in_flight, service.writes.bytes_in_flight) == (0, 0)
    assert (await service.write(commands[1], deadline=deadline_in(5))).replayed is True


async def test_a_batch_is_admitted_up_to_the_available_capacity() -> None:
    consensus, service = make_service(writes_in_flight_max=3)
    consensus.hold()
    accepted, outcomes = write_all(service, [PUT] * 5)
    assert accepted == 3
    with pytest.raises(Overloaded, match="--writes-in-flight-max"):
        write_all(service, [PUT] * 2)
    consensus.release()
    await wait_for_outcomes(outcomes)
    assert service.writes.in_flight == 0


async def test_a_large_batch_is_split_into_several_entries() -> None:
    """A thousand clients may write in one iteration of a follower's loop.

    One entry with all their writes would not fit in a peer message.
    """
    consensus, service = make_service()
    consensus.hold()
    small, large = Put(b"a", bytes(300 << 10)), Put(b"a", bytes(ENTRY_BYTES_MAX))
    assert write_all(service, [small] * 1000)[0] == 3
    assert service.writes.bytes_in_flight == 3 * small.size_bytes
    assert write_all(service, [large] * 2)[0] == 1
    assert write_all(service, [PUT, large])[0] == 1
    consensus.release()


async def test_an_in_flight_key_blocks_the_rest_of_a_batch() -> None:
    consensus, service = make_service()
    consensus.hold()
    first, second = keyed(PUT, b"k"), keyed(PUT, b"l")
    assert write_all(service, [first, second, first, PUT])[0] == 2
    with pytest.raises(InFlight):
        write_all(service, [first, PUT])
    assert service.writes.in_flight == 2
    before, third = service.writes.bytes_in_flight, keyed(PUT, b"m")
    assert write_all(service, [third, first, Put(b"a", bytes(ENTRY_BYTES_MAX))])[0] == 1
    assert service.writes.bytes_in_flight == before + third.size_bytes, (
        "later writes count only once they are submitted"
    )
    consensus.release()


@pytest.mark.parametrize("error", [CommitTimeout("x"), NotReady("x"), ZeroDivisionError()])
async def test_a_rejected_batch_leaks_nothing(error: Exception) -> None:
    consensus, service = make_service()
    consensus.propose_error = error
    for _ in range(2):
        with pytest.raises(type(error)):
            write_all(service, [keyed(PUT, b"k"), PUT])
    assert (service.writes.in_flight, service.writes.bytes_in_flight) == (0, 0)


async def test_only_the_leader_accepts_writes() -> None:
    consensus, service = make_service()
    consensus.follow("n2", "http://n2")
    with pytest.raises(NotLeader) as caught:
        await service.write(PUT, deadline=deadline_in(5))
    assert caught.value.leader_url == "http://n2"
    for leader, url in ((None, None), ("n2", None), ("n1", "http://n1")):
        consensus.follow(leader, url)
        with pytest.raises(NoLeader):
            await service.write(PUT, deadline=deadline_in(5))


async def test_a_draining_leader_rejects_writes_and_serves_reads() -> None:
    consensus, service = make_service()
    service.drain()
    assert consensus.drained
    with pytest.raises(Draining):
        await service.write(PUT, deadline=deadline_in(5))
    await service.read_barrier(Freshness(), deadline=deadline_in(5))
    with pytest.raises(Draining):
        await service.check_ready(deadline=deadline_in(5))


async def test_a_node_that_requires_a_token_is_ready_once_one_exists() -> None:
    _, service = make_service(requires_token=True)
    with pytest.raises(NotReady, match=r"no token yet.*--bootstrap-token-file"):
        await service.check_ready(deadline=deadline_in(5))
    token = Token("ab", "bootstrap", (Grant("admin", b""),), b"salt", b"hash", COST, 0)
    await service.write(CreateToken(token, only_first=True), deadline=deadline_in(5))
    await service.check_ready(deadline=deadline_in(5))


async def test_reads_respect_their_freshness_requirements() -> None:
    consensus, service = make_service(reads_in_flight_max=1)
    await service.read_barrier(Freshness("stale"), deadline=deadline_in(5), owner="a")
    consensus.staleness = 100
    await service.read_barrier(Freshness("stale", None, 100), deadline=deadline_in(5), owner="a")
    with pytest.raises(TooStale):
        await service.read_barrier(Freshness("stale", None, 99), deadline=deadline_in(5), owner="a")
    waiting = asyncio.create_task(
        service.read_barrier(Freshness("stale", 2), deadline=deadline_in(5), owner="a")
    )
    while not service.reads.in_flight:  # noqa: ASYNC110  # until it has begun
        await asyncio.sleep(0)
    with pytest.raises(Overloaded, match="--reads-in-flight-max"):
        await service.read_barrier(Freshness(), deadline=deadline_in(5), owner="a")
    await service.write(PUT, deadline=deadline_in(5), owner="a")
    await waiting
    assert service.reads.in_flight == 0


def test_the_fingerprint_depends_only_on_request_semantics() -> None:
    def fingerprint(command: Put | Append | Delete, extra: bytes = b"") -> bytes:
        idempotency = keyed(command, b"k", extra).idempotency
        assert idempotency is not None
        assert len(idempotency.fingerprint) == 16
        return idempotency.fingerprint

    different = [
        fingerprint(Put(b"a", b"1")),
        fingerprint(Put(b"a", b"2")),
        fingerprint(Put(b"b", b"1")),
        fingerprint(Put(b"a", b"1", "x/y")),
        fingerprint(Put(b"a", b"1", condition=Condition(5))),
        fingerprint(Put(b"a", b"1", condition=Condition(None, True))),
        fingerprint(Put(b"a", b"1", return_previous=True)),
        fingerprint(Put(b"a", b"1"), b"(5, 6)"),
        fingerprint(Append(b"a", b"1", 100)),
        fingerprint(Delete(b"a")),
    ]
    assert len(set(different)) == len(different)


def test_the_fingerprint_is_independent_of_node_settings() -> None:
    """Otherwise a retry on a node with different settings would count as a different request."""

    def fingerprints_with(value_bytes_max: int) -> list[bytes]:
        append = Append(b"a", b"1", value_bytes_max)
        commands: list[Command] = [
            append,
            Transaction((), (Put(b"b", b""), append), ()),
            Transaction((), (), (append, append)),
        ]
        return [meaning(command) for command in commands]

    assert fingerprints_with(100) == fingerprints_with(200)
    assert len(set(fingerprints_with(100))) == 3


def test_fingerprints_match_the_previous_release() -> None:
    """Otherwise a retry during a rolling upgrade would count as a different request."""
    append = Append(b"a", b"1", Limits().value_bytes_max)
    compare = (Compare(b"a", "version", "<", 3),)
    commands: list[Command] = [
        append,
        DeletePrefix(b"a", Limits().delete_keys_max),
        Transaction(compare, (append, Get(b"a"), Put(b"b", b"")), (Delete(b"q", None, True), append)),
    ]
    idempotency = [keyed(command, b"k", b"(5, 6)").idempotency for command in commands]
    assert [entry.fingerprint.hex() for entry in idempotency if entry is not None] == [
        "8129aba15a636cf9e8f5c583c580f25b",
        "ec92dafbac27dd46a34ee49db4159f92",
        "02e4eb72e3e5c1e0e6286314d694f352",
    ]


async def test_an_export_is_closed_on_context_exit() -> None:
    _consensus, service = make_service(exports_max=1)
    await service.write(PUT, deadline=deadline_in(5))
    with service.exports.image(b"", "", BUSY) as image:
        with pytest.raises(Overloaded), service.exports.image(b"", "", BUSY):
            pass
        result = (await service.write(Put(b"a", b"2"), deadline=deadline_in(5))).result
        assert isinstance(result, Written)
        items: list[Item] = list(image.next_page().items())
        assert [item.value for item in items] == [b"1"]
    with service.exports.image(b"", "", BUSY):
        pass


@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
async def test_a_node_without_a_cluster_serves_no_reads(
    consistency: Literal["linearizable", "stale"],
) -> None:
    """Its state is empty only because it has no data yet, so a 404 could be wrong."""
    consensus, service = make_service()
    consensus.formed = False
    with pytest.raises(NotReady, match="not formed"):
        await service.read_barrier(Freshness(consistency), deadline=deadline_in(1))


@pytest.mark.parametrize("dry_run", [False, True])
async def test_a_membership_changes_only_after_a_new_leaders_barrier_and_never_in_a_dry_run(
    dry_run: bool,
) -> None:
    consensus, service = make_service()
    consensus.plan_membership, consensus.change_membership = Mock(return_value="plan"), AsyncMock()
    consensus.read_error, consensus.inherited_index = NotReady("later"), service.machine.applied_index + 1
    with pytest.raises(NotReady):
        await service.change_membership(Mock(), dry_run=dry_run, deadline=deadline_in(60))
    service.machine.advance(consensus.inherited_index)
    assert await service.change_membership(Mock(), dry_run=dry_run, deadline=deadline_in(60)) == "plan"
    assert consensus.change_membership.called is not dry_run


@pytest.mark.parametrize(
    ("to", "among", "is_done"),
    [
        (None, (), True),
        ("n2", (), True),
        (None, ("n3", "n2"), True),
        ("n3", (), False),
        (None, ("n3",), False),
    ],
)
async def test_a_transfer_continues_at_a_winner_that_was_not_wanted(to, among, is_done: bool) -> None:
    consensus, service = make_service()
    consensus.transfer_leadership = AsyncMock(side_effect=lambda *_: consensus.follow("n2", "url"))
    with nullcontext() if is_done else pytest.raises(NotLeader):
        assert (await service.transfer_leadership(to, among)).leader == "n2"
    consensus.transfer_leadership.assert_called_once_with(to, among)
