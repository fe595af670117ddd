"""The rules by which writes are admitted, each in a case where no other rule gives the right result."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv.errors import (
    CommitTimeout,
    Draining,
    InFlight,
    LeaderChanged,
    NoLeader,
    Overloaded,
    Unauthenticated,
)
from raftkv.kv.operations import Increment, Put, RenewLeases
from raftkv.kv.operations.values import SetValueMode
from raftkv.raft.requests.forwarding import ForwardedWrites
from raftkv.service.kv_service import KVService
from raftkv.service.writes.dispatch import NODE_OWNER, ForwardedIntake
from raftkv.service.writes.idempotency import keyed, keys_of
from raftkv.service.writes.offloaded import Throttle
from raftkv.system.clock import deadline_in
from tests.support.waiting import until
from tests.unit.service.services import PUT, make_service


def forward(service: KVService, owner: str = "", authorize: Any = None) -> list[Exception]:
    """Delivers a follower's write to the leader. Returns a list that gets its rejection."""
    rejections: list[Exception] = []
    batch = ForwardedWrites(
        [PUT], [1], owner, 60.0, 1, 0, lambda first, count, error: rejections.append(error)
    )
    ForwardedIntake(service.consensus, service.writes, lambda: authorize).accept(batch)
    return rejections


async def test_two_tokens_may_use_the_same_idempotency_key() -> None:
    _, service = make_service()
    for owner in ("alice", "bob", "bob"):
        await service.write(keyed(Increment(b"n", 1), b"key", owner=owner), deadline=deadline_in(60))
    assert service.machine.get(b"n").value == b"2"


async def test_a_key_in_doubt_does_not_make_the_outcome_of_its_neighbours_unknown() -> None:
    consensus, service = make_service()
    repeated, outcomes = keyed(PUT, b"key"), {}
    consensus.abandoned = 1
    service.writes.keys.note_unknown_outcome(keys_of([repeated]))
    consensus.commit_error = NoLeader("the batch never reached the log")
    service.writes.write_all(
        [PUT, repeated],
        lambda start, _, outcome: outcomes.update({start: outcome}),
        deadline=deadline_in(60),
        size_bytes=2,
    )
    await until(lambda: not service.writes.in_flight)
    assert isinstance(outcomes[0], NoLeader)


@pytest.mark.parametrize("error", [NoLeader(""), Draining("")], ids=["no leader", "draining"])
async def test_a_new_leader_does_not_delay_a_rejection_after_which_a_follower_resends(
    error: Exception,
) -> None:
    consensus, service = make_service()
    consensus.inherited_index, consensus.propose_error = 9, error
    with pytest.raises(InFlight):
        service.writes.write_soon([keyed(PUT, b"key")], lambda _: None, deadline=deadline_in(60))


@pytest.mark.parametrize("forwards", [False, True], ids=["leader", "follower"])
async def test_an_overloaded_node_still_renews_leases(forwards: bool) -> None:
    consensus, service = make_service(writes_in_flight_max=1)
    consensus.forwards_writes = forwards
    consensus.propose_soon = consensus.forward_soon = lambda *_, **__: None  # Nothing ever commits.
    rejections: list[Any] = []
    for command in (PUT, PUT, RenewLeases((1,))):
        service.writes.write_own(command, rejections.append)
    assert (list(map(type, rejections)), service.writes.in_flight) == ([Overloaded], 2)


@pytest.mark.parametrize(
    ("kind", "is_rejected"), [(CommitTimeout, False), (LeaderChanged, False), (NoLeader, True)]
)
async def test_a_forwarded_write_that_may_be_in_the_log_is_not_rejected(
    kind: type, is_rejected: bool
) -> None:
    consensus, service = make_service()
    consensus.commit_error = kind("")
    rejections = forward(service)
    await until(lambda: not service.writes.in_flight)
    assert bool(rejections) == is_rejected


async def test_only_a_followers_own_writes_need_no_token() -> None:
    def deny(owner: str, command: object) -> None:
        raise Unauthenticated("no such token", presented=True)

    _, service = make_service()
    assert forward(service, "", deny)
    assert not forward(service, NODE_OWNER, deny)
    await until(lambda: service.machine.get(PUT.key) is not None)


async def test_backpressure_never_holds_a_response_until_its_deadline() -> None:
    _, service = make_service()
    for command in (SetValueMode("on"), Put(b"a", bytes(100))):
        await service.write(command, deadline=deadline_in(60))
    events: list[Any] = []
    Throttle(lambda: service.machine, stall_bytes=1).hold(events.append, deadline_in(0.01), "response")
    assert not events
    asyncio.get_running_loop().call_later(0.01, events.append, "deadline")  # Timers fire in their order.
    await until(lambda: len(events) == 2)
    assert events == ["response", "deadline"]


async def test_every_group_of_a_batch_counts_toward_the_responses_in_flight() -> None:
    """Two responses fit into a group, and five in flight. The plain put needs no such room."""
    consensus, service = make_service(response_bytes_max=25_000, write_bytes_in_flight_max=55_000)
    await service.write(Put(b"a", bytes(10_000)), deadline=deadline_in(60))
    consensus.propose_soon = lambda *_, **__: None  # Nothing ever commits.
    swap, rejections = Put(b"a", b"", return_previous=True), {}
    service.writes.write_all(
        [*[swap] * 8, PUT, swap],
        lambda start, _, error: rejections.update({start: type(error)}),
        deadline=deadline_in(60),
        size_bytes=100,
    )
    assert service.admission.response_bytes_in_flight <= 55_000
    assert rejections == dict.fromkeys((5, 6, 7, 9), Overloaded)


@pytest.mark.parametrize("obstacle", ["overload", "draining", "no leader", "large responses"])
async def test_a_batch_takes_linear_work_whatever_splits_it(
    obstacle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    consensus, service = make_service(
        writes_in_flight_max=1 if obstacle == "overload" else 1000, response_bytes_max=15_000
    )
    await service.write(Put(b"a", bytes(10_000)), deadline=deadline_in(60))
    service.writes.draining = obstacle == "draining"
    consensus.propose_soon = Mock(side_effect=NoLeader("") if obstacle == "no leader" else None)
    lookups, rejected = Mock(wraps=service.machine.outcome), Mock()
    monkeypatch.setattr(type(service.machine), "outcome", lookups)
    swaps = [keyed(Put(b"a", b"", return_previous=True), b"%d" % number) for number in range(100)]
    service.writes.write_all(swaps, rejected, deadline=deadline_in(60), size_bytes=100)
    assert rejected.call_count + service.writes.in_flight == len(swaps)
    assert len(swaps) <= lookups.call_count < 5 * len(swaps)


async def test_the_commands_after_a_replayed_one_are_still_proposed_in_groups() -> None:
    consensus, service = make_service()
    repeated = keyed(PUT, b"key")
    await service.write(repeated, deadline=deadline_in(60))
    consensus.propose_soon = Mock()
    service.writes.write_all([repeated, *[PUT] * 250], Mock(), deadline=deadline_in(60), size_bytes=251)
    assert service.writes.in_flight == 250
    assert consensus.propose_soon.call_count < 10
