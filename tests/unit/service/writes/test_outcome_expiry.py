"""Outcomes that leave no room for keyed writes expire, although those writes are rejected."""

from contextlib import suppress
from dataclasses import replace

import pytest

from raftkv.api.pipeline.telemetry.alarms import _capacity_alarms
from raftkv.errors import Overloaded
from raftkv.kv.idempotency import KEEP_MS
from raftkv.kv.operations import Delete, DeletePrefix, Increment, Put, RevokeToken, Transaction
from raftkv.raft.health.records import MemberRecord
from raftkv.raft.status import DiskHeadroom
from raftkv.service.capacity import Capacity
from raftkv.service.kv_service import KVService
from raftkv.service.resources import Reading
from raftkv.service.writes.idempotency import keyed
from raftkv.system.clock import deadline_in
from tests.contract.local import LocalConsensus
from tests.support.waiting import HANG_S, until


async def service_with_outcomes(count, bytes_max):
    consensus = LocalConsensus()
    service = KVService(consensus, name="n1", idempotency_bytes_max=bytes_max)
    for number in range(count):
        await write(service, b"key-%d" % number)
    return service


async def write(service, key, command=None, owner=""):
    await service.write(
        keyed(command or Put(b"a", b"1"), key, owner=owner), deadline=deadline_in(HANG_S), owner=owner
    )


async def check_after(service, elapsed_ms):
    service.consensus.log_time_ms = elapsed_ms
    service.outcome_expiry.check(elapsed_ms)
    await until(lambda: not service.writes.in_flight)


async def test_outcomes_that_block_keyed_writes_expire_without_other_writes():
    service = await service_with_outcomes(20, 1 << 20)
    service.writes.keys.outcome_bytes_max = service.machine.idempotency.memory_bytes - 1
    revision = service.machine.revision
    await check_after(service, KEEP_MS - 1)
    with pytest.raises(Overloaded):
        await write(service, b"next")
    assert service.writes.keys.is_full
    await check_after(service, 2 * KEEP_MS)
    assert not service.writes.keys.is_full
    assert (service.machine.idempotency.records, service.machine.revision) == (0, revision)
    await write(service, b"next")


async def test_the_outcomes_count_as_full_once_one_token_has_used_its_share():
    service = await service_with_outcomes(20, 1 << 20)
    keys, used_bytes = service.writes.keys, service.machine.idempotency.memory_bytes
    keys.outcome_bytes_max = used_bytes * 3 // 2
    await write(service, b"key", owner="modest")
    assert not keys.is_full
    with suppress(Overloaded):
        for number in range(20):
            await write(service, b"new-%d" % number, owner="greedy")
    await write(service, b"next", owner="modest")
    assert keys.is_full


@pytest.mark.parametrize(
    "harmless",
    [{"responds": False}, {"is_voter": False}, {"idempotency_bytes_max": None}],
    ids=["down", "learner", "no memory limit"],
)
async def test_the_outcomes_fit_into_the_memory_of_every_working_voter(harmless):
    service = await service_with_outcomes(20, 1 << 20)
    small = MemberRecord("n3", idempotency_bytes_max=service.machine.idempotency.memory_bytes - 1)
    large = MemberRecord("n2", idempotency_bytes_max=2 << 20)
    service.writes.keys.read_followers([large, small])
    with pytest.raises(Overloaded, match=f"--idempotency-bytes-max {small.idempotency_bytes_max} on n3"):
        await write(service, b"next")
    service.writes.keys.read_followers([large, replace(small, **harmless)])
    assert service.writes.keys.outcome_bytes_max == 1 << 20
    await write(service, b"next")


async def test_a_few_outcomes_do_not_wake_an_idle_cluster():
    service = await service_with_outcomes(20, 256 << 20)
    index = service.machine.applied_index
    await check_after(service, 2 * KEEP_MS)
    assert service.machine.applied_index == index


@pytest.mark.parametrize(("outcome_mib", "is_named"), [(60, True), (0, False)])
def test_the_alarm_names_outcomes_that_fill_the_disk(outcome_mib, is_named):
    capacity = Capacity(disk_free_bytes_min=64 << 20)
    capacity.read(Reading(headroom=DiskHeadroom(3 << 20)))
    details = {alarm.name: alarm.detail for alarm in _capacity_alarms(capacity, 100, outcome_mib << 20)}
    assert ("restart the clients" in details["no_room"]) == is_named


async def full_service():
    service = await service_with_outcomes(50, 1 << 20)
    service.writes.keys.outcome_bytes_max = service.machine.idempotency.memory_bytes - 1
    return service


@pytest.mark.parametrize(
    "command",
    [Delete(b"a"), DeletePrefix(b"a", 9), Transaction((), (Delete(b"a"),), ()), RevokeToken("0" * 16)],
)
async def test_deletes_work_while_the_outcomes_are_full(command):
    service = await full_service()
    for other in (Put(b"a", b""), Put(b"new", b""), Increment(b"a", 1), Delete(b"a", return_previous=True)):
        with pytest.raises(Overloaded):
            await write(service, b"next", other)
    await write(service, b"next", command)
    assert service.machine.idempotency.records == 51


async def test_the_reserve_for_deletes_is_shared_and_bounded():
    service, deleters = await full_service(), []
    for number in range(200):
        owner = f"team{number // 20}"
        with suppress(Overloaded):
            await write(service, b"d-%d" % number, Delete(b"a"), owner)
            deleters.append(owner)
    assert 0 < deleters.count("team0") == deleters.count("team1") < 20
    assert "team9" not in deleters
