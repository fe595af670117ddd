"""The scrub, the mirror of the values, and what verifies and reads the copies of an object."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import StoreUnavailable, ValueLost
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.objects import StoredObject
from raftkv.model import Reference
from raftkv.replicas import scrub
from raftkv.replicas.scrub import Scrub
from raftkv.values.copying import Digests, copy_values, lost_keys, read_pieces, verify_values
from raftkv.values.objects import PART_BYTES, Copies, Objects
from tests.sim.bucket import MemoryBucket
from tests.unit.snapshot_samples import CLUSTER

NOW_MS, WEEK_MS = 1_700_000_000_000, 7 * 86_400_000


def objects_with(sizes: dict[int, int]) -> Objects:
    objects = Objects(MemoryBucket(), CLUSTER)
    for number, size in sizes.items():
        objects.write(number, random.Random(number).randbytes(size))
    return objects


def run_round(checker: Scrub, sizes: dict[int, int], now_ms: int, interval_ms: int) -> scrub.Round:
    """Plans a round and carries it out, by the objects' own checksums alone."""
    return checker.carry_out(checker.plan(sizes, now_ms, interval_ms), {})


def damage(objects: Objects, number: int, part: int = 0) -> None:
    name = objects.part_name(number, part)
    data = bytearray(objects.bucket.read(name))
    data[20] ^= 1
    objects.bucket.write([(name, bytes(data))])


def test_the_scrub_reads_each_object_once_per_interval_and_evenly_across_leaders() -> None:
    sizes = dict.fromkeys(range(1, 701), 100)
    store = objects_with(sizes)
    assert run_round(Scrub(store, None), sizes, NOW_MS, WEEK_MS).bytes == 70_000, (
        "everything is due in a new store"
    )
    days = [
        run_round(Scrub(store, None), sizes, NOW_MS + day * WEEK_MS // 7, WEEK_MS).bytes
        for day in range(1, 8)
    ]
    assert sum(days) == 70_000
    assert max(days) < 11_000


def test_a_long_scrub_continues_where_its_last_round_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "ROUND_BYTES_MAX", 400)
    sizes = dict.fromkeys(range(1, 11), 100)
    store = objects_with(sizes)
    rounds = [run_round(Scrub(store, None), sizes, NOW_MS, WEEK_MS) for _ in range(3)]
    assert [(report.bytes, report.has_more) for report in rounds] == [(400, True), (400, True), (200, False)]


def test_damage_stays_known_until_the_object_is_repaired_or_unused() -> None:
    sizes = {1: 100, 2: 100, 3: 100}
    store = objects_with(sizes)
    damage(store, 1)
    store.remove(2, 100)
    assert sorted(run_round(Scrub(store, None), sizes, NOW_MS, WEEK_MS).damaged) == [1, 2]
    later = run_round(Scrub(store, None), {1: 100, 3: 100}, NOW_MS + 1, WEEK_MS)
    assert later.damaged == (1,)
    assert store.part_name(1, 0) in later.lost[1]
    repaired = run_round(Scrub(store, objects_with(sizes)), sizes, NOW_MS + 2, WEEK_MS)
    assert (repaired.repaired, repaired.damaged) == ([1], ())


def test_a_reported_object_is_repaired_part_by_part_in_both_stores() -> None:
    sizes = {1: PART_BYTES + 100}
    store, mirror = objects_with(sizes), objects_with(sizes)
    damage(store, 1, part=0)
    damage(mirror, 1, part=1)
    assert run_round(Scrub(store, mirror), sizes, NOW_MS, 0).bytes == 0
    assert Scrub(store, None).report([1])
    assert run_round(Scrub(store, mirror), sizes, NOW_MS, 0).repaired == [1]
    for replica in (store, mirror):
        assert replica.read(1, 0, sizes[1]) == random.Random(1).randbytes(sizes[1])


def test_an_idle_scrub_writes_nothing() -> None:
    sizes = {1: 100}
    store = objects_with(sizes)
    run_round(Scrub(store, None), sizes, NOW_MS, WEEK_MS)
    before = store.bucket.load(f"{CLUSTER}.scrub")

    for seconds in range(5, 600, 5):
        run_round(Scrub(store, None), sizes, NOW_MS + seconds * 1000, WEEK_MS)

    assert store.bucket.load(f"{CLUSTER}.scrub") == before


class BadSectors(MemoryBucket):
    """The objects in `unreadable` fail with `reason` until they are written again."""

    def __init__(self, reason: str = "io") -> None:
        super().__init__()
        self.reason = reason
        self.unreadable: set[str] = set()
        self.objects["store"] = b"{}"

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        if name in self.unreadable:
            raise StoreUnavailable("Input/output error", reason=self.reason)
        return super().read(name, offset, size)

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        for name, data in objects:
            self.unreadable.discard(name)
            super().write([(name, data)])


def with_bad_sector(sizes: dict[int, int], number: int, reason: str = "io") -> Objects:
    store = Objects(bucket := BadSectors(reason), CLUSTER)
    bucket.objects |= objects_with(sizes).bucket.objects
    bucket.unreadable.add(store.part_name(number, 0))
    return store


@pytest.mark.parametrize("reason", ["io", "refused", "other_key", "newer_format"])
def test_an_unreadable_part_is_repaired_and_blocks_no_other(reason: str) -> None:
    sizes = {1: 100, 2: 100}
    store, empty = with_bad_sector(sizes, 1, reason), objects_with({})

    alone = run_round(Scrub(store, empty), sizes, NOW_MS, WEEK_MS)
    mirrored = run_round(Scrub(store, objects_with(sizes)), sizes, NOW_MS, WEEK_MS)

    assert list(empty.list_parts()) == [2]
    assert (alone.bytes, alone.damaged, "Input/output error" in alone.lost[1]) == (100, (1,), True)
    assert (mirrored.repaired, store.read(1, 0, 100)) == ([1], random.Random(1).randbytes(100))


def test_a_timeout_or_a_store_that_is_gone_is_not_blamed_on_the_object() -> None:
    with pytest.raises(StoreUnavailable):
        with_bad_sector({1: 100}, 1, "timed_out").read(1, 0, 100)
    gone = with_bad_sector({1: 100}, 1)
    gone.bucket.remove(["store"])
    with pytest.raises(StoreUnavailable):
        gone.read(1, 0, 100)


def test_a_read_falls_back_to_another_copy_and_reports_the_damage() -> None:
    store, mirror, reported = objects_with({1: 100, 2: 100}), objects_with({1: 100}), []
    damage(store, 1)
    damage(store, 2)
    copies = Copies(store.bucket, CLUSTER, lambda: [mirror.bucket], reported.append)

    assert copies.read(1, 0, 100) == random.Random(1).randbytes(100)
    with pytest.raises(ValueLost, match="wrong checksum"):
        copies.read(2, 0, 100)
    assert [error.number for error in reported] == [1, 2]


def machine_with(value: bytes) -> tuple[Machine, Reference]:
    """Returns a state whose key `k` refers to object 1."""
    machine, reference = Machine(), Reference(1, 0, len(value), hashlib.sha256(value).digest(), large=True)
    head = record.pack(2, 2, 1, "text/plain", b"", 0)
    machine.items.set(b"k", record.with_reference(head, reference))
    machine.objects.set(StoredObject(1, "live", len(value), len(value), large=True))
    return machine, reference


def test_another_keys_bytes_with_valid_checksums_are_never_taken_for_the_value() -> None:
    size = PART_BYTES + 100
    machine, reference = machine_with(bytes(size))
    store = objects_with({1: size})

    lost = verify_values(machine, store)

    assert "SHA-256" in lost[1]
    assert list(lost_keys(machine, store, lost)) == [b"k"]
    assert copy_values(machine, store, objects_with({}), lambda *_: None).keys() == {1}
    pieces = read_pieces(store, reference)
    next(pieces)
    with pytest.raises(ValueLost):
        next(pieces)


@pytest.mark.parametrize("wrong", [("store",), ("mirror",), ("store", "mirror")])
def test_the_scrub_trusts_the_copy_that_matches_the_keys_digest(wrong: tuple[str, ...]) -> None:
    size = PART_BYTES + 100
    machine, _ = machine_with(random.Random(1).randbytes(size))
    copies = {"store": objects_with({1: size}), "mirror": objects_with({1: size})}
    for name in wrong:
        copies[name].write_part(1, 1, bytes(100))
    checker = Scrub(copies["store"], copies["mirror"])

    done = checker.carry_out(checker.plan({1: size}, NOW_MS, WEEK_MS), {1: [machine.lookup(b"k")]})

    assert (done.repaired, done.damaged) == (([], (1,)) if len(wrong) == 2 else ([1], ()))
    assert [bool(verify_values(machine, each)) for each in copies.values()] == [len(wrong) == 2] * 2


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 9)), min_size=1), st.integers(1, 12), st.data())
def test_digests_find_a_changed_byte_exactly_if_a_value_has_it(spans, piece_bytes, data) -> None:
    content, records, used = bytearray(), [], set()
    for gap, length in spans:
        content += bytes(gap)
        value = random.Random(len(content)).randbytes(length)
        reference = Reference(1, len(content), length, hashlib.sha256(value).digest())
        records.append(record.with_reference(record.pack(2, 2, 1, "text/plain", b"", 0), reference))
        used.update(range(len(content), len(content) + length))
        content += value
    changed = data.draw(st.integers(0, len(content) - 1))
    content[changed] ^= 1

    digests = Digests(reversed(records))
    for at in range(0, len(content), piece_bytes):
        digests.update(bytes(content[at : at + piece_bytes]))

    assert digests.match == (changed not in used)
