"""What reads, writes and watches do while values are in the store, and how that is turned on and off."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.backup.tiered.offload import VALUE_BYTES_MIN, Marks
from raftkv.errors import (
    BadRequest,
    InternalError,
    MemoryLow,
    NotReady,
    Overloaded,
    QuotaExceeded,
    StoreUnavailable,
    ValueNotInline,
)
from raftkv.kv import record
from raftkv.kv.operations import Append, Compare, Delete, DeletePrefix, Get, GetRange, Put, Transaction
from raftkv.kv.operations.values import (
    PutReference,
    ReserveObject,
    SetThresholds,
    SetValueMode,
    WithValues,
)
from raftkv.model import Cold, Reference
from raftkv.raft.health.records import MemberRecord
from raftkv.service import stored_values, watch_feeds
from raftkv.service.reads import queries, scans
from raftkv.service.reservations import reserve
from raftkv.service.resources import Reading
from raftkv.service.watchers import TakeResult
from raftkv.service.writes import offloaded
from raftkv.service.writes.idempotency import keyed
from raftkv.system.clock import deadline_in
from tests.unit.client.virtual import now_s
from tests.unit.service.bench import cold_service, forwarding, in_virtual_time, settle, write
from tests.unit.service.services import make_service

SIZE = VALUE_BYTES_MIN
VALUES = {b"a": b"2" * SIZE, b"b": b"3" * SIZE, b"c": b"1" * SIZE}
APPEND = Append(b"a", b"!", 1 << 20)
BY_VALUE = GetRange(b"", None, 2, 1 << 20, "value", descending=True)


@pytest.mark.parametrize("keys_max", [1, 100])
@in_virtual_time
async def test_short_and_long_reads_sort_and_return_cold_values(keys_max: int, monkeypatch) -> None:
    monkeypatch.setattr(queries, "RANGE_KEYS_MAX", keys_max)
    monkeypatch.setattr(scans, "KEYS_PER_STEP", keys_max)
    monkeypatch.setattr(
        asyncio, "to_thread", AsyncMock(side_effect=lambda work, *arguments: work(*arguments))
    )
    service, deadline = await cold_service(VALUES, response_bytes_max=4 * SIZE), deadline_in(60)
    transaction = Transaction((Compare(b"a", "value", ">", b"2"),), (BY_VALUE,), ())
    done = await service.queries.run(transaction, deadline)
    assert [item.value for item in done.responses[0].items] == [VALUES[b"b"], VALUES[b"a"]]
    assert done.revision == service.machine.revision
    assert await service.queries.visited_keys(transaction, 99, deadline) == 3
    with pytest.raises(BadRequest):
        await service.queries.run(Transaction((), (BY_VALUE,) * 3, ()), deadline)
    await write(service, Delete(b"c"))
    for revision in (None, done.revision):
        selection, _ = await scans.select(
            lambda: service.machine,
            BY_VALUE,
            revision,
            settle,
            lambda records: service.resolver.ranks(records, deadline),
        )
        resolved = await selection.resolved(service.resolver, deadline)
        assert tuple(resolved.items(keys_only=False)) == done.responses[0].items
        assert list(selection.sizes()) == list(resolved.sizes())


@pytest.mark.parametrize(
    ("change", "value"),
    [(Delete(b"b"), VALUES[b"a"]), (Put(b"a", b"x"), b"x"), (Delete(b"a"), None)],
    ids=["other", "put", "delete"],
)
@in_virtual_time
async def test_a_lookup_sees_a_write_during_its_fetch(change, value: bytes | None) -> None:
    service = await cold_service(VALUES)
    stored, _ = await asyncio.gather(service.queries.lookup(b"a", deadline_in(5)), write(service, change))
    assert (stored and record.value(stored)) == value


@in_virtual_time
async def test_each_write_of_a_batch_gets_its_own_cold_values_and_runs_once() -> None:
    service, results = await cold_service(VALUES), {}
    commands = [keyed(APPEND, b"once"), Put(b"x", b""), Delete(b"b", return_previous=True), Delete(b"x")]
    done = service.resolving(
        lambda start, _, outcome: results.update(enumerate((each.result for each in outcome), start)),
        deadline_in(5),
    )
    service.writes.write_all(commands, done, deadline=deadline_in(5), size_bytes=0)
    await asyncio.sleep(2)
    assert (results[0].length, results[1].created, results[2].previous.value, results[3].deleted) == (
        SIZE + 1,
        True,
        VALUES[b"b"],
        1,
    )
    assert await write(service, commands[0]) == results[0]


@in_virtual_time
async def test_a_follower_forwards_the_second_attempt_like_the_first() -> None:
    service, command = await cold_service(VALUES), keyed(APPEND, b"once")
    forward = forwarding(service)
    forward.side_effect = lambda command, done, **_: done([service.machine.apply(99, 0, command)])
    assert (await write(service, command, owner="team", forward=True)).length == SIZE + 1
    assert [(call.args[0].idempotency, call.kwargs) for call in forward.mock_calls] == [
        (command.idempotency, {"deadline": 5, "owner": "team"})
    ] * 2


@in_virtual_time
async def test_a_write_is_not_attempted_again_if_it_is_pipelined_or_late() -> None:
    service, done = await cold_service(VALUES), Mock()
    service.writes.write_all([APPEND], done, deadline=deadline_in(5), size_bytes=0, pipelined=True)
    with pytest.raises(NotReady):
        await service.write(APPEND, deadline=deadline_in(0.5))
    assert (done.call_args.args[2][0].result, service.machine.get(b"a").size) == (Cold(), SIZE)


@in_virtual_time
async def test_values_that_are_being_fetched_are_bounded_and_released_after_a_failure(monkeypatch) -> None:
    service = await cold_service(VALUES, write_bytes_in_flight_max=2 * (SIZE + APPEND.size_bytes))
    attach, fetch, deadline = service.writes.offloaded.attach, service.values.cache.fetch, deadline_in(60)
    working, fetch.side_effect = fetch.side_effect, StoreUnavailable("down", reason="no_store")
    with pytest.raises(StoreUnavailable):
        await write(service, APPEND)
    fetch.side_effect = working
    outcomes = await asyncio.gather(*(attach(APPEND, deadline) for _ in range(3)), return_exceptions=True)
    assert list(map(type, outcomes)) == [WithValues, WithValues, Overloaded]
    monkeypatch.setattr(offloaded, "HELD_BYTES_MAX", 3 * SIZE)
    assert len((await attach(Transaction((), (BY_VALUE,), ()), deadline)).values) == 3
    monkeypatch.setattr(offloaded, "HELD_BYTES_MAX", 1)
    assert len((await attach(APPEND, deadline)).values) == 1
    with pytest.raises(BadRequest):
        await attach(Transaction((), (BY_VALUE,), ()), deadline)


@in_virtual_time
async def test_only_a_write_that_may_need_a_cold_value_can_be_overtaken() -> None:
    service = await cold_service(VALUES)
    for key, size in {b"small": SIZE - 1, b"old": SIZE, b"new": SIZE, b"x": 0}.items():
        await write(service, Put(key, bytes(size)))
    for key in (b"a", b"small", b"old", b"new", b"absent"):
        assert offloaded.may_be_overtaken(Append(key, b"", 1), service.machine) == (key in (b"a", b"old"))
    assert offloaded.may_be_overtaken(Transaction((), (Get(b"a"),), ()), service.machine)
    assert not offloaded.may_be_overtaken(Put(b"a", b""), service.machine)


@pytest.mark.parametrize(
    ("size", "meanwhile", "seconds"),
    [
        (SIZE - 1, Delete(b"x"), 0),
        (SIZE, Delete(b"x"), offloaded.DELAY_S),
        (SIZE, DeletePrefix(b"", 9), 0.25),
        (SIZE, SetValueMode("draining"), 0.25),
    ],
)
@in_virtual_time
async def test_a_large_write_is_answered_once_when_the_mover_catches_up(
    size: int, meanwhile, seconds: float
) -> None:
    service, times = await cold_service(VALUES), []
    service.writes.throttle.stall_bytes = 0
    service.writes.write_own(Put(b"k", bytes(size - 1)), lambda _: times.append(now_s()))
    await asyncio.sleep(0.25)
    await write(service, meanwhile)
    await asyncio.sleep(5)
    assert times == [seconds]


class OldValues:
    def records(self, change):
        return (change.old,)

    def encode(self, changes):
        return b"".join(record.value(change.old) for change in changes)

    def changes(self, revisions):
        return b"".join(part for _, parts in revisions for part in parts)


class Watcher:
    def __init__(self, service, form: OldValues) -> None:
        self.position, self.received, self.errors = service.machine.history.floor, b"", []
        self.feed = service.watches.follow(self, ((b"", None),), form)
        self.fail = self.errors.append

    def take(self, *, last: bool) -> TakeResult:
        try:
            self.position, message = self.feed.after(self.position)
        except ValueNotInline as error:
            self.fail(error)
            return TakeResult.NOT_READING
        self.received += message
        return TakeResult.CAUGHT_UP if self.feed.is_caught_up(self.position) else TakeResult.MORE


@pytest.mark.parametrize(("read_ahead", "fetches"), [(0, 3), (2 * SIZE, 1)])
@in_virtual_time
async def test_watchers_share_a_fetch_that_outlasts_the_first_of_them(
    read_ahead: int, fetches: int, monkeypatch
) -> None:
    monkeypatch.setattr(watch_feeds, "BATCH_BYTES", read_ahead)
    monkeypatch.setattr(watch_feeds, "REVISION_BYTES_MAX", 3 * SIZE)
    service, form = await cold_service(VALUES), OldValues()
    for key in VALUES:
        await write(service, Delete(key))
    watchers = [Watcher(service, form) for _ in range(3)]
    await settle()
    service.watches.leave(watchers[0].feed, watchers[0])
    await asyncio.sleep(4)
    assert [each.received for each in watchers] == [b"", *[b"".join(VALUES.values())] * 2]
    assert service.values.cache.fetch.call_count == fetches


@pytest.mark.parametrize(
    ("failure", "reported"),
    [
        (StoreUnavailable("down", reason="no_store"), StoreUnavailable),
        (KeyError(), InternalError),
        (None, ValueNotInline),
    ],
)
@in_virtual_time
async def test_every_watcher_fails_if_its_values_cannot_be_fetched(
    failure, reported: type, monkeypatch
) -> None:
    monkeypatch.setattr(watch_feeds, "REVISION_BYTES_MAX", SIZE if failure else SIZE - 1)
    service, form = await cold_service(VALUES), OldValues()
    service.values.cache.fetch.side_effect = failure
    watchers = [Watcher(service, form) for _ in range(2)]
    await write(service, Delete(b"a"))
    await settle()
    assert [type(error) for each in watchers for error in each.errors] == [reported] * 2


@pytest.mark.parametrize("lacking", [0, 1])
@pytest.mark.parametrize(
    ("limit", "error"), [("quota", QuotaExceeded), ("voter", MemoryLow), ("memory", MemoryLow)]
)
@in_virtual_time
async def test_values_return_to_memory_only_if_they_fit(limit: str, error: type, lacking: int) -> None:
    service = await cold_service(VALUES)
    capacity, used, room = service.capacity, service.machine.bytes, 3 * SIZE - lacking
    if limit == "quota":
        capacity.quota.limit_bytes = used + room
    elif limit == "voter":
        capacity.read_voter(MemberRecord("n2", data_bytes_max=used + room), used)
    else:
        capacity.memory_available_bytes_min = 100
        capacity.read(Reading(memory_available=100 + room))
    with pytest.raises(error) if lacking else nullcontext():
        await service.stored_values.turn_off(deadline_in(5))
    await service.stored_values.turn_on(deadline_in(5), initial=True)
    assert service.machine.objects.mode == ("on" if lacking else "draining")
    await service.stored_values.turn_on(deadline_in(5))
    assert service.machine.objects.mode == "on"


async def start_jobs(service, monkeypatch) -> tuple[dict, Mock]:
    """Returns the background jobs by name, and a stand-in for both the mover and the collector."""
    jobs, worker = (
        {},
        AsyncMock(is_exhausted=False, is_under_pressure=True, adopt_lowest_marks=Mock(), marks=Marks(1, 2)),
    )
    for name in ("Offloader", "Collector"):
        monkeypatch.setattr(stored_values, name, Mock(return_value=worker))
    service.stored_values.start(Mock(repeat=jobs.__setitem__), restorable=None, log_time_ms=None)
    assert await jobs["turn_on_values"]() is None
    return jobs, worker


@pytest.mark.parametrize(
    "resign",
    [forwarding, lambda service: service.drain(), lambda service: service.values.configure_mock(ready=False)],
)
@in_virtual_time
async def test_only_a_leader_with_a_working_store_makes_room(resign, monkeypatch) -> None:
    service = await cold_service({})
    jobs, worker = await start_jobs(service, monkeypatch)
    for failure in (NotReady("later"), None):
        worker.step.side_effect = failure
        await jobs["move_values"]()
        assert service.stored_values.is_offloading() == (failure is None)
    await jobs["collect_garbage"]()
    resign(service)
    await jobs["move_values"]()
    await jobs["collect_garbage"]()
    assert (worker.step.call_count, worker.collect.call_count, service.stored_values.is_offloading()) == (
        2,
        1,
        False,
    )


@in_virtual_time
async def test_a_member_announces_its_own_marks_once_and_obeys_the_lowest(monkeypatch) -> None:
    service = await cold_service({}, marks=Marks(30, 40))
    jobs, _ = await start_jobs(service, monkeypatch)
    service.consensus.proposed.clear()
    for service.consensus.propose_error in (Overloaded("later"), None, None):
        await jobs["share_marks"]()
    assert (service.consensus.proposed, service.writes.throttle.stall_bytes) == (
        [SetThresholds("n1", 30, 40)],
        2,
    )


@in_virtual_time
async def test_a_member_announces_that_it_has_added_or_dropped_a_mirror(monkeypatch) -> None:
    monkeypatch.setattr(
        stored_values, "Votes", Mock(return_value=Mock(is_announced=Mock(return_value=False)))
    )
    service = await cold_service({})
    jobs, _ = await start_jobs(service, monkeypatch)
    store, objects = service.values, service.machine.objects
    store.retention.announcement.return_value = None
    for mirror, store_id in (("file:///mirror", "id"), ("", "")):
        store.stores = Mock(
            own=Mock(url="file:///own"), own_id=store_id, mirror=Mock(url=mirror) if mirror else None
        )
        await jobs["nominate_store"]()
        assert (objects.nominee("n1"), objects.found_store("n1"), objects.mirror("n1")) == (
            "file:///own",
            store_id,
            mirror,
        )


@pytest.mark.parametrize(("store", "error"), [(None, BadRequest), (Mock(ready=False), NotReady)])
async def test_values_stay_in_memory_without_a_usable_store(store, error: type) -> None:
    consensus, service = make_service(values=store)
    with pytest.raises(error):
        await service.stored_values.turn_on(deadline_in(60))
    assert not consensus.proposed


@in_virtual_time
async def test_a_large_value_never_comes_into_memory() -> None:
    service = await cold_service({})
    upload = await write(service, ReserveObject(9, 1_000))
    await write(service, PutReference(b"a", Reference(upload.object, 0, 9, bytes(32), large=True)))
    with pytest.raises(ValueNotInline):
        await write(service, APPEND)
    with pytest.raises(BadRequest):
        await service.stored_values.turn_off(deadline_in(5))
    with pytest.raises(LookupError):
        record.value(await service.queries.lookup(b"a", deadline_in(5)))


@in_virtual_time
async def test_the_received_part_of_an_unused_upload_becomes_garbage() -> None:
    service = await cold_service({})
    async with reserve(service, 100, deadline=deadline_in(5)) as reservation:
        reservation.received = 7
    await settle()
    assert service.machine.objects.garbage_bytes == 7
