"""Value references in the state machine: results do not depend on a value's location, and objects are
tracked.
"""

import random
import struct
from collections import Counter

import msgspec
import pytest

from raftkv.kv import record
from raftkv.kv.image import Section
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Append,
    Compare,
    Condition,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Idempotency,
    Increment,
    Put,
    RangeCompare,
    RangeTransaction,
    Touch,
)
from raftkv.kv.operations.append import Appended, ResultTooLarge
from raftkv.kv.operations.operation import PreconditionFailed
from raftkv.kv.operations.put import Written
from raftkv.kv.operations.values import (
    AbandonObject,
    CondemnObjects,
    ExtendReservation,
    ForgetObjects,
    HoldObjects,
    ObjectsChanged,
    RecallValues,
    ReservationLost,
    ReserveObject,
    RetireObjects,
    SetValueMode,
    TrimHistory,
    ValuesNotInStore,
)
from raftkv.model import Applied, Cold
from tests.support.seeds import seeds
from tests.unit.kv.stored_log import VALUE, Log
from tests.unit.snapshot_samples import dump

KEYS = [b"k%d" % number for number in range(6)]
IDEMPOTENCY = Idempotency(b"once", bytes(16))


@pytest.fixture
def log():
    return Log()


def random_command(rng):
    key, previous = rng.choice(KEYS), rng.random() < 0.5
    value = rng.choice((b"", b"7", b"a" * 100, b"b" * 100, rng.randbytes(300)))
    operator = rng.choice(("==", "!=", "<", ">"))
    read = GetRange(b"", None, 9, rng.choice((150, 500)), rng.choice(("key", "value")), keys_only=previous)
    steps = [
        *[Put(key, value, rng.choice(("application/octet-stream", "a/b")), return_previous=previous)] * 4,
        Append(key, value, 700),
        Increment(key, 1),
        Touch(key, ttl_ms=rng.choice((0, 5000))),
        Delete(key, return_previous=previous),
        DeleteRange(key, None, 2, previous),
    ]
    if rng.random() < 0.6:
        return rng.choice(steps)
    compares = (Compare(rng.choice(KEYS), "value", operator, value),)[: rng.randint(0, 1)]
    ranges = (RangeCompare(key, b"k4", "value", operator, value),)[: rng.randint(0, 1)]
    branches = (tuple(rng.choices([*steps, read, read, Get(key)], k=3)) for _ in range(2))
    return RangeTransaction(compares, *branches, ranges=ranges)


@pytest.mark.parametrize("seed", seeds(5))
def test_results_do_not_depend_on_where_values_are(seed):
    rng, plain, moving, reloading = random.Random(seed), Log(4), Log(4), Log(4)
    for _ in range(400):
        command, keys = random_command(rng), rng.sample(KEYS, 2)
        for member in (moving, reloading):
            member(member.moves(*keys))
            result = member.resolved(member.with_values(command))
        plain.machine.advance(moving.machine.applied_index - 1)  # The ids of leases derive from the index.
        assert result == plain(command)
        if rng.random() < 0.1:
            reloading.reload()
        assert reloading.machine.state_hash == moving.machine.state_hash
        assert reloading.machine.history.bytes_kept == moving.machine.history.bytes_kept

    live = Counter()
    for item in moving.machine.scan(b"", None, 99):
        if item.reference is not None:
            live[item.reference.object] += item.size
    assert len(moving.values) > 10
    assert {record.number: record.live for record in moving.machine.objects.scan() if record.live} == live
    assert moving.machine.objects.live_bytes == reloading.machine.objects.live_bytes == live.total()


def test_a_move_frees_memory_and_does_not_advance_the_revision(log):
    log.cold(b"a")

    assert (log.machine.revision, log.machine.history.count) == (2, 0)
    assert log.machine.bytes == 1 + record.REFERENCE_BYTES
    assert log.machine.objects.live_bytes == len(VALUE)


def test_a_move_skips_values_that_have_changed_or_are_in_the_history(log):
    log(Put(b"changed", VALUE))
    log(TrimHistory(log.machine.revision))
    log(Put(b"new", VALUE))
    command = log.moves(b"changed", b"new")
    log(Put(b"changed", b"w" * len(VALUE)))

    assert log(command) == ObjectsChanged(0)
    assert log.machine.objects.garbage_bytes == 2 * len(VALUE)


def test_a_cold_result_has_no_effect_and_is_not_stored(log):
    log.cold(b"a")
    append = Append(b"a", b"!", 1 << 20, idempotency=IDEMPOTENCY)

    assert log(append) == Cold()
    assert log.machine.outcome(IDEMPOTENCY) is None
    assert log.with_values(append) == log(append) == Appended(3, len(VALUE) + 1)


def test_a_stored_outcome_keeps_its_reference(log):
    log.cold(b"a")
    result = log(Put(b"a", b"", return_previous=True, idempotency=IDEMPOTENCY))

    assert result.previous.reference.length == len(VALUE)
    assert log.machine.outcome(IDEMPOTENCY).result == result


def test_a_large_value_counts_against_neither_memory_nor_pages(log):
    log(log.upload(b"a"))
    log(Put(b"b", b""))

    assert log.machine.bytes == 2 + record.REFERENCE_BYTES
    assert len(log.machine.scan_page(b"", None, 10, bytes_max=1000)) == 2
    assert log(Append(b"a", b"!", 1 << 20)) == ResultTooLarge((1 << 30) + 1, 1 << 20)


def test_an_expired_reservation_is_rejected_and_the_retry_is_not(log):
    late = log.upload(b"a", idempotency=IDEMPOTENCY)
    log.now_ms += 1000

    assert log(late) == log(ExtendReservation(late.reference.object, 1, 1000)) == ReservationLost()
    assert log(log.upload(b"a", idempotency=IDEMPOTENCY)).created


def test_a_reserved_object_can_be_used_only_once(log):
    put = log.upload(b"a")
    log(put)

    assert log(put) == ReservationLost()
    assert log(AbandonObject(put.reference.object, 0)) == ObjectsChanged(0)


def test_the_object_of_a_failed_put_becomes_garbage(log):
    put = log.upload(b"a", condition=Condition(exists=True))
    number = put.reference.object

    assert log(put) == PreconditionFailed(0)
    assert log(RetireObjects((number,))) == ObjectsChanged(0)
    log.now_ms += 1000
    assert log(RetireObjects((number,))) == ObjectsChanged(1)


def test_an_object_outlives_its_keys_the_history_the_grace_period_and_readers(log):
    number = log.cold(b"a", b"b")
    retire, condemn = RetireObjects((number,)), CondemnObjects((number,), 500)
    reader_index = log.machine.applied_index

    log(Delete(b"a"))
    log(TrimHistory(log.machine.revision))
    assert log(retire) == ObjectsChanged(0)
    log(Delete(b"b"))
    assert log(retire) == ObjectsChanged(0)
    log(TrimHistory(log.machine.revision))
    assert log(retire) == ObjectsChanged(1)
    assert log(condemn) == log(ForgetObjects(((number, 0),))) == ObjectsChanged(0)
    log(HoldObjects("n2", reader_index, 1000))
    log(HoldObjects("n3", log.machine.applied_index, 9000))
    log.now_ms = 999
    assert log(condemn) == ObjectsChanged(0)
    log.now_ms = 1000
    assert log(condemn) == log(ForgetObjects(((number, 0),))) == ObjectsChanged(1)
    assert (log.state(number), log.machine.objects.stored_bytes) == (None, 0)


def test_an_object_that_was_written_after_its_deletion_is_deleted_again(log):
    number = log(ReserveObject(10, 0)).object
    log(RetireObjects((number,)))
    log(CondemnObjects((number,), 0))
    log.now_ms = 5
    log(AbandonObject(number, 10))
    log(CondemnObjects((number,), 0))

    assert log(ForgetObjects(((number, 0),))) == ObjectsChanged(0)
    assert log(ForgetObjects(((number, 5),))) == ObjectsChanged(1)
    assert log(AbandonObject(number, 10)) == ObjectsChanged(1)
    assert log(ReserveObject(10, 0)).object > number


def test_the_mode_turns_off_only_after_all_values_return_and_a_flag_does_not_undo_that(log):
    log.cold(b"a")
    upload = log.upload(b"b")
    log(SetValueMode("draining"))

    assert (log(ReserveObject(1, 1000)), log(upload)) == (ValuesNotInStore(), ReservationLost())
    assert log(SetValueMode("off")) == ObjectsChanged(0)
    assert log(RecallValues(((b"a", 2, VALUE),))) == log(SetValueMode("off")) == ObjectsChanged(1)
    assert log.machine.get(b"a").value == VALUE
    log.reload()
    assert log(SetValueMode("on", initial=True)) == ObjectsChanged(0)


@pytest.mark.parametrize("leaves_by", ["repack", "recall"])
def test_an_emptied_pack_is_kept_while_the_history_refers_to_it(log, leaves_by):
    number = log.cold(b"deleted", b"kept")
    revision = log.machine.get(b"kept").mod_revision
    log(Delete(b"deleted"))
    log(log.moves(b"kept") if leaves_by == "repack" else RecallValues(((b"kept", revision, VALUE),)))

    assert log.machine.objects.get(number).live == 0
    assert log(RetireObjects((number,))) == ObjectsChanged(0)
    log(TrimHistory(log.machine.revision))
    assert log(RetireObjects((number,))) == ObjectsChanged(1)


def pages(image, **limits):
    found = list(iter(lambda: image.next_page(**limits) or None, None))
    return {section: [len(page) for page in found if page.section is section] for section in Section}, found


@pytest.mark.parametrize("limits", [{"count": 2}, {"bytes_max": 2 * len(VALUE)}])
def test_the_pages_of_an_image_are_bounded_and_load_to_the_same_state(log, limits):
    for key in KEYS[:5]:
        log(Put(key, VALUE))
    image = log.machine.image()

    sizes, found = pages(image, **limits)

    assert (sizes[Section.ITEMS], sizes[Section.HISTORY]) == ([2, 2, 1], [2, 2, 1])
    assert image.records_total == sum(map(len, found))
    assert dump(Machine.load(image.state, found)) == dump(log.machine)


@pytest.mark.parametrize("made_by", ["the log", "a snapshot", "a copy"])
def test_cold_values_count_towards_a_page_that_is_served_but_not_one_that_is_saved(log, made_by):
    log.cold(*KEYS)
    if made_by == "a snapshot":
        log.reload()
    machine, limit = log.machine.copy() if made_by == "a copy" else log.machine, 2 * len(VALUE)

    assert len(machine.scan_page(b"", None, 99, bytes_max=limit)) == 2
    assert pages(machine.image_of_items(), bytes_max=limit)[0][Section.ITEMS] == [2, 2, 2]
    assert pages(machine.image(), bytes_max=limit)[0][Section.ITEMS] == [6]
    assert machine.objects.live_bytes == len(KEYS) * len(VALUE)


def test_a_reservation_is_extended_but_never_shrunk_or_shortened(log):
    number = log(ReserveObject(10, 1000)).object
    log.now_ms = 500
    for extension, expected in (((5, 100), (10, 1000)), ((20, 1000), (20, 1500))):
        assert log(ExtendReservation(number, *extension)).object == number
        stored = log.machine.objects.get(number)
        assert (stored.size, stored.time_ms) == expected

    assert log(AbandonObject(number + 1, 0)) == log(AbandonObject(0, 0)) == ObjectsChanged(0)
    log(AbandonObject(number, 5))
    assert log.machine.objects.garbage_bytes == 20, "anything up to the reserved size may have been written"


def test_a_large_put_is_a_put_like_any_other(log):
    log(Put(b"a", b"old"))
    put = msgspec.structs.replace(log.upload(b"a", content_type="a/b", return_previous=True), ttl_ms=1000)
    result, item = log(put), log.machine.get(b"a")

    assert (result.revision, result.created, result.previous.value) == (3, False, b"old")
    assert (item.create_revision, item.mod_revision, item.version, item.content_type) == (2, 3, 2, "a/b")
    assert log.machine.leases.get(item.lease).ttl_ms == 1000
    assert log(log.upload(b"b")) == Written(4, True)
    assert (log.machine.get(b"b").version, log.machine.get(b"b").lease) == (1, 0)
    assert log.machine.objects.large_count == 2
    log(Delete(b"a"))
    assert log.machine.objects.large_count == 1


def test_commands_on_many_objects_count_each_one(log):
    numbers = tuple(log(ReserveObject(10, 0)).object for _ in range(3))

    assert log(RetireObjects((*numbers, 99))) == log(CondemnObjects((99, *numbers), 0)) == ObjectsChanged(3)
    assert log(ForgetObjects(tuple((number, 0) for number in (99, *numbers)))) == ObjectsChanged(3)
    assert [log.machine.objects.has_forgotten(number) for number in range(5)] == [False, *[True] * 3, False]


@pytest.mark.parametrize("key", [b"plain", b"client/2"])
def test_the_fingerprint_of_a_stored_outcome_is_found_by_its_key(log, key):
    log(Put(b"a", b"", idempotency=Idempotency(b"client/1", b"1" * 16)))
    assert log.machine.idempotency.fingerprint(key) is None

    log(Put(b"a", b"", idempotency=Idempotency(key, b"2" * 16)))
    assert log.machine.idempotency.fingerprint(key) == b"2" * 16


def test_the_changes_of_a_revision_are_numbered_across_the_pages_of_an_image(log):
    log(RangeTransaction((), tuple(Put(key, b"") for key in KEYS[:3]), ()))
    log(Put(b"a", b""))

    _, found = pages(log.machine.image(), count=2)

    positions = [key for page in found if page.section is Section.HISTORY for key in page.keys]
    assert [struct.unpack(">QI", position) for position in positions] == [(2, 0), (2, 1), (2, 2), (3, 0)]


@pytest.mark.parametrize("idempotency", [None, IDEMPOTENCY])
def test_a_cold_result_has_the_index_of_its_entry(log, idempotency):
    log.cold(b"a")

    assert log.machine.apply(99, 0, Append(b"a", b"!", 1 << 20, idempotency=idempotency)) == Applied(
        99, Cold()
    )
