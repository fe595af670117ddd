"""The mover, the garbage collector and writes to cold values, on one node with a store in memory.

`tests/sim/program/values.py` covers them in a cluster, and under faults.
"""

import asyncio
import random

import pytest

from raftkv.backup.expiry.restorable import Restorable
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.tiered import garbage, offload
from raftkv.backup.tiered.objects import Objects
from raftkv.backup.tiered.store import ValueStore
from raftkv.errors import BadRequest, Overloaded, QuotaExceeded, RaftkvError, StoreUnavailable
from raftkv.kv import idempotency
from raftkv.kv.operations import Append, Compare, Delete, Get, Idempotency, Put, Transaction
from raftkv.kv.operations.values import PutReference, ReserveObject, SetThresholds, TrimHistory
from raftkv.model import Member, Membership, Reference
from raftkv.raft.protocol import PROTOCOL
from raftkv.service import stored_values
from raftkv.service.capacity import Capacity
from raftkv.service.kv_service import KVService
from raftkv.service.writes import offloaded
from raftkv.system.clock import deadline_in
from raftkv.system.supervisor import Supervisor
from tests.contract.local import LocalConsensus
from tests.sim.program.store import Store
from tests.support.waiting import until

QUOTA = 100_000
VALUES = {b"k%03d" % number: random.Random(number).randbytes(2000) for number in range(200)}


class Node:
    def __init__(self):
        self.store = Store("file:///store")
        self.restorable = Restorable(1 << 60)
        self.consensus = LocalConsensus()
        self.machine = self.consensus.machine
        backups = BackupStore(self.store)
        members = tuple(Member(name, "", "") for name in ("n1", "n2"))
        membership = Membership("c" * 32, members, (), level=PROTOCOL, store=backups.identify("c" * 32, None))
        values = ValueStore(backups, self._run, lambda: membership, enabled=True, cache_bytes_max=0)
        self.service = KVService(
            self.consensus,
            name="n1",
            values=values,
            capacity=Capacity(quota_bytes=QUOTA),
            marks=offload.Marks.of(QUOTA),
        )

    def _run(self, thread, job, callback):
        try:
            result = job()
        except RaftkvError as error:
            result = error
        asyncio.get_running_loop().call_soon(callback, result)

    async def write(self, command):
        return (
            await self.service.write(command, deadline=deadline_in(60), size_bytes=command.size_bytes)
        ).result

    async def fill(self, count=None):
        for key in list(VALUES)[:count]:
            await self.write(Put(key, VALUES[key]))

    async def value(self, key):
        return (await self.service.resolver.items(self.machine.get(key), deadline_in(60))).value

    async def forget_history(self):
        await self.write(TrimHistory(self.machine.revision))

    async def collect_twice(self):
        for _ in range(2):
            number = (await self.write(ReserveObject(0, 0))).object
            await self.collect_until(lambda number=number: self.machine.objects.get(number) is None)

    async def collect_until(self, condition):
        def later():
            self.consensus.log_time_ms += garbage.GRACE_MS // 20
            return condition()

        await until(later)

    @property
    def parts(self):
        return self.store.intact.names("values.")


@pytest.fixture
async def node(monkeypatch):
    for module, name in ((stored_values, "COLLECT_S"), (stored_values, "RETRY_S"), (stored_values, "POLL_S")):
        monkeypatch.setattr(module, name, 0.002)
    monkeypatch.setattr(offload, "REST_S_MIN", 0.002)
    monkeypatch.setattr(offload, "PACK_BYTES", 20_000)
    monkeypatch.setattr(offloaded, "DELAY_S", 30)
    node = Node()
    supervisor = Supervisor()
    node.service.stored_values.start(
        supervisor, restorable=lambda: node.restorable, log_time_ms=lambda: node.consensus.log_time_ms
    )
    await until(lambda: node.machine.objects.mode == "on")
    yield node
    await supervisor.stop()


async def test_four_times_the_quota_can_be_written_without_an_error(node):
    await node.fill()

    assert node.machine.bytes <= QUOTA * 3 // 4
    assert {key: await node.value(key) for key in VALUES} == VALUES


async def test_no_value_moves_below_the_high_watermark(node):
    await node.fill(20)
    await node.forget_history()
    await node.collect_twice()

    assert node.parts == []


async def test_a_full_quota_is_backpressure_while_values_can_move(node):
    outcomes = await asyncio.gather(
        *(node.write(Put(key, value)) for key, value in VALUES.items()), return_exceptions=True
    )

    assert {type(outcome) for outcome in outcomes if isinstance(outcome, Exception)} == {Overloaded}


@pytest.mark.parametrize("cause", ["small values", "the store is down"])
async def test_the_quota_applies_when_nothing_can_move(node, monkeypatch, cause):
    monkeypatch.setattr(offloaded, "DELAY_S", 0)
    node.store.reachable = cause == "small values"
    value, error = bytes(1000 if node.store.reachable else 2000), None
    for number in range(100_000):
        try:
            await node.write(Put(b"%d" % number, value))
        except Overloaded:
            await asyncio.sleep(0.002)
        except QuotaExceeded as found:
            error = found
            break

    assert error is not None
    assert node.machine.objects.count == 0


async def test_appends_and_ordering_fetch_cold_values(node):
    await node.fill()
    first, second, third = (key for key in list(VALUES)[:3] if node.machine.get(key).reference)

    def is_greater(key):
        return (Compare(key, "value", ">", VALUES[key][:-1]),)

    assert (await node.write(Append(first, b"!", 1 << 20))).length == 2001
    assert await node.value(first) == VALUES[first] + b"!"
    assert (await node.write(Transaction(is_greater(second), (Put(b"x", b""),), ()))).succeeded
    assert (await node.write(Transaction(is_greater(third), (Get(b"x"),), ()))).succeeded


async def test_an_append_to_a_cold_value_is_not_applied_while_the_store_is_down(node):
    await node.fill()
    node.store.reachable, revision = False, node.machine.revision

    with pytest.raises(StoreUnavailable):
        await node.write(Append(b"k000", b"!", 1 << 20))
    assert node.machine.revision == revision
    assert (
        await node.write(Transaction((Compare(b"k000", "value", "==", VALUES[b"k000"]),), (), ()))
    ).succeeded


async def test_a_pack_that_fails_verification_is_not_used(node):
    node.store.before_write = node.store.damaged.add
    await node.fill(30)
    await node.forget_history()
    await until(lambda: node.parts)
    await until(lambda: node.machine.objects.retired_index or node.machine.objects.garbage_bytes)

    assert node.machine.objects.live_bytes == 0


async def test_sparse_packs_are_rewritten_and_their_objects_deleted(node):
    await node.fill()
    before, kept = set(node.parts), list(VALUES)[:100:4]
    for key in VALUES.keys() - kept:
        await node.write(Delete(key))
    await node.forget_history()
    objects = node.machine.objects
    await node.collect_until(lambda: 2 * objects.garbage_bytes <= objects.stored_bytes < 60 * 2000)

    assert before - set(node.parts)
    assert len(node.parts) == objects.count
    assert [await node.value(key) for key in kept] == [VALUES[key] for key in kept]


@pytest.mark.parametrize("needed_by", ["history", "backup", "reader"])
async def test_garbage_is_retained_while_it_is_referenced(node, monkeypatch, needed_by):
    await node.fill()
    node.restorable = Restorable(0 if needed_by == "backup" else 1 << 60)
    monkeypatch.setattr(garbage, "RENEWALS", 1 << 30)
    holds = node.service.holds
    renewing = Supervisor()
    renewing.repeat("hold", holds.renew)
    with holds.reading():
        if needed_by != "reader":
            await renewing.stop()
        await node.write(Delete(b"k000"))
        first = node.parts[0]
        await node.write(Transaction((), tuple(map(Delete, VALUES)), ()))
        if needed_by != "history":
            await node.forget_history()
        await node.collect_twice()
        assert first in node.parts
    await renewing.stop()
    node.restorable = Restorable(1 << 60)

    await node.forget_history()
    await node.collect_until(lambda: not node.parts and not node.machine.objects.count)


@pytest.mark.parametrize("key", [b"plain", b"client/1"])
async def test_an_object_is_kept_as_long_as_a_stored_outcome_refers_to_it(node, monkeypatch, key):
    monkeypatch.setattr(idempotency, "KEEP_MS", 1000 * garbage.GRACE_MS)
    await node.fill()
    delete = Delete(b"k000", return_previous=True, idempotency=Idempotency(key, bytes(16)))
    await node.write(delete)
    await node.write(Transaction((), tuple(map(Delete, VALUES)), ()))
    await node.forget_history()
    await node.collect_until(lambda: len(node.parts) <= 1)
    await node.collect_twice()

    assert (await node.write(delete)).previous.value == VALUES[b"k000"]
    node.consensus.log_time_ms += 2 * idempotency.KEEP_MS
    await node.collect_until(lambda: not node.parts)


async def test_only_the_parts_of_forgotten_objects_are_swept(node, monkeypatch):
    monkeypatch.setattr(garbage, "SWEEP_MS", garbage.GRACE_MS)
    await node.fill()
    forgotten = (await node.write(ReserveObject(9, 0))).object
    reserved = (await node.write(ReserveObject(9, 1 << 50))).object
    await node.collect_until(lambda: node.machine.objects.get(forgotten) is None)
    future = node.machine.objects.next_number + (1 << 40)
    own, other = Objects(node.store.intact, "c" * 32), Objects(node.store.intact, "d" * 32)
    kept = {*node.parts, own.part_name(reserved, 0), own.part_name(future, 0), other.part_name(forgotten, 0)}
    for objects, number, part in (
        (own, reserved, 0),
        (own, future, 0),
        (other, forgotten, 0),
        (own, forgotten, 7),
    ):
        objects.write_part(number, part, b"late")

    await node.collect_until(lambda: own.part_name(forgotten, 7) not in node.parts)

    assert kept <= set(node.parts)


async def test_a_scan_of_the_objects_survives_the_replacement_of_the_machine(node, monkeypatch):
    monkeypatch.setattr(garbage, "OBJECTS_AT_ONCE", 1)
    numbers = [(await node.write(ReserveObject(9, 60_000))).object for _ in range(3)]
    machines, scanned = [node.machine.copy() for _ in range(4) if node.machine.state_hash], []
    async for page in garbage.scan_objects(lambda: machines[-1]):
        scanned += [record.number for record in page]
        machines.pop().discard()

    assert scanned == numbers


async def test_values_move_at_the_marks_of_the_member_with_the_least_memory(node):
    await until(lambda: node.machine.objects.marks("n1") == (QUOTA // 2, QUOTA * 3 // 4))
    await node.write(SetThresholds("removed", 0, 0))
    await node.write(SetThresholds("n2", 10_000, 15_000))
    await until(lambda: node.service.writes.throttle.stall_bytes == 15_000)
    await node.fill(20)

    assert node.machine.bytes <= 15_000


async def test_an_idle_cluster_frees_objects_of_expired_history(node):
    await node.fill()
    await node.write(Transaction((), tuple(map(Delete, VALUES)), ()))
    node.consensus.log_time_ms += 2 * node.machine.history.window.age_ms

    await node.collect_until(lambda: not node.parts)


async def test_disabling_needs_capacity_and_loads_all_values_back(node):
    await node.fill()
    stored_values = node.service.stored_values
    with pytest.raises(QuotaExceeded, match="would use"):
        await stored_values.turn_off(60)
    number = (await node.write(ReserveObject(9, 60_000))).object
    await node.write(PutReference.of_put(Put(b"large", b""), Reference(number, 0, 9, bytes(32))))
    with pytest.raises(BadRequest, match="large values"):
        await stored_values.turn_off(60)
    kept = list(VALUES)[:40]
    await node.write(Transaction((), tuple(map(Delete, [b"large", *list(VALUES)[40:]])), ()))

    await stored_values.turn_off(60)
    await until(lambda: node.machine.objects.mode == "off")

    assert [node.machine.get(key).value for key in kept] == [VALUES[key] for key in kept]
    await node.collect_until(lambda: not node.parts)


async def test_objects_are_held_for_the_oldest_reader(node, monkeypatch):
    await node.fill()
    monkeypatch.setattr(garbage, "RENEWALS", 1 << 30)
    holds, objects, first = node.service.holds, node.machine.objects, node.parts[0]
    renewing = Supervisor()
    renewing.repeat("hold", holds.renew)
    with holds.reading():
        with holds.reading():  # A reader that began at the same index ends early.
            pass
        await node.write(Transaction((), tuple(map(Delete, VALUES)), ()))
        await node.forget_history()
        await until(lambda: objects.retired_index)
        with holds.reading():
            await node.collect_twice()
            assert first in node.parts
    with holds.reading():
        await node.collect_until(lambda: first not in node.parts)
    await renewing.stop()
