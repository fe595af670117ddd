"""What the scrub remembers between rounds, and what it does when a store fails."""

from __future__ import annotations

import pytest

from raftkv.errors import StoreUnavailable
from raftkv.replicas import scrub
from raftkv.replicas.scrub import RETRIES_MAX, Scrub
from raftkv.values.objects import PART_BYTES, Objects
from tests.sim.bucket import MemoryBucket
from tests.unit.snapshot_samples import CLUSTER
from tests.unit.values.test_value_copies import NOW_MS, WEEK_MS, damage, objects_with, run_round

MANY = dict.fromkeys(range(1, RETRIES_MAX * 5 // 2), 100)


def test_damage_beyond_one_round_of_retries_stays_known_and_is_retried_in_turn() -> None:
    store = objects_with({})
    assert set(run_round(Scrub(store, None), MANY, NOW_MS, WEEK_MS).damaged) == MANY.keys()

    rounds = [run_round(Scrub(store, None), MANY, NOW_MS, WEEK_MS) for _ in range(3)]

    assert [sorted(each.damaged) for each in rounds] == [list(MANY)] * 3
    assert [(len(each.lost), each.has_more) for each in rounds] == [(RETRIES_MAX, False)] * 3
    assert {number for each in rounds for number in each.lost} == MANY.keys()


def test_rounds_follow_each_other_at_once_until_all_damage_is_repaired() -> None:
    store, mirror = objects_with({}), objects_with(MANY)
    Scrub(store, None).report(MANY)

    rounds = [run_round(Scrub(store, mirror), MANY, NOW_MS, 0) for _ in range(3)]

    assert [each.has_more for each in rounds] == [True, True, False]
    assert [number for each in rounds for number in each.repaired] == list(MANY)
    assert rounds[-1].damaged == ()


def test_a_damaged_object_that_is_also_due_is_read_once() -> None:
    sizes = {1: 100, 2: 10}
    store = objects_with(sizes)
    Scrub(store, None).report([1])

    assert run_round(Scrub(store, None), sizes, NOW_MS, WEEK_MS).bytes == 110


def test_retries_do_not_count_against_the_size_of_a_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "ROUND_BYTES_MAX", 200)
    sizes = {1: 1000, **dict.fromkeys(range(2, 6), 100)}
    store = objects_with(sizes)
    Scrub(store, None).report([1])

    assert run_round(Scrub(store, None), sizes, NOW_MS, WEEK_MS).bytes == 1200


def test_a_report_keeps_the_progress_and_the_known_damage() -> None:
    sizes = dict.fromkeys((1, 2, 3), 100)
    store = objects_with(sizes)
    damage(store, 1)
    run_round(Scrub(store, None), sizes, NOW_MS, WEEK_MS)
    damage(store, 2)

    assert Scrub(store, None).report([2])
    assert Scrub(store, None).report([1, 2])
    later = run_round(Scrub(store, None), sizes, NOW_MS, WEEK_MS)
    assert (later.damaged, later.bytes) == ((2, 1), 0)


def test_a_round_does_not_erase_what_another_node_reports_meanwhile() -> None:
    sizes = {1: 100}
    store = objects_with(sizes)
    run_round(Scrub(store, None, step=lambda: Scrub(store, None).report([2])), sizes, NOW_MS, WEEK_MS)

    assert run_round(Scrub(store, None), {2: 100}, NOW_MS, 0).damaged == (2,)


def test_a_damaged_register_is_replaced_and_makes_everything_due() -> None:
    sizes = {1: 100, 2: 100}
    store = objects_with(sizes)
    store.bucket.swap(f"{CLUSTER}.scrub", b"damaged", None)

    assert [run_round(Scrub(store, None), sizes, NOW_MS, WEEK_MS).bytes for _ in range(2)] == [200, 0]


def test_the_parts_after_a_lost_one_are_still_repaired() -> None:
    sizes = {1: PART_BYTES + 100}
    store, mirror = objects_with(sizes), objects_with(sizes)
    for objects, part in ((store, 0), (mirror, 0), (store, 1)):
        damage(objects, 1, part)

    assert run_round(Scrub(store, mirror), sizes, NOW_MS, WEEK_MS).damaged == (1,)
    assert len(store.read_part(1, 1, sizes[1])) == 100


def test_a_copy_that_the_mirror_lacks_is_added_but_is_no_repair() -> None:
    sizes = {1: 100, 2: 100}
    store, mirror = objects_with(sizes), objects_with({2: 100})
    damage(mirror, 2)

    assert run_round(Scrub(store, mirror), sizes, NOW_MS, WEEK_MS).repaired == [2]
    assert [mirror.read(number, 0, 100) for number in sizes] == [store.read(n, 0, 100) for n in sizes]


class UnreachableBucket(MemoryBucket):
    reads = 0

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        self.reads += 1
        raise StoreUnavailable("the store is down", reason="unreachable")


def test_a_mirror_that_is_down_is_tried_once_and_does_not_stop_the_round() -> None:
    sizes = dict.fromkeys((1, 2, 3), 100)
    mirror = Objects(UnreachableBucket(), CLUSTER)

    done = run_round(Scrub(objects_with(sizes), mirror), sizes, NOW_MS, WEEK_MS)

    assert (done.bytes, done.repaired, mirror.bucket.reads) == (300, [], 1)
    assert run_round(Scrub(objects_with({}), mirror), {1: 100}, NOW_MS, WEEK_MS).damaged == (1,)
