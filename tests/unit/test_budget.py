"""Eviction from a full budget."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from raftkv.budget import EVICTION_CANDIDATES_MAX, Allocation, Budget
from tests.unit.holders import FakeHolder


def take_parts(budget: Budget, caller: str, *holders: FakeHolder) -> list[Allocation]:
    parts = [budget.take(caller, holder) for holder in holders]
    assert None not in parts
    return [part for part in parts if part is not None]


def test_one_caller_may_use_all_spare_capacity() -> None:
    budget = Budget(3)
    first, *_ = take_parts(budget, "a", *(FakeHolder() for _ in range(3)))
    assert budget.take("a", FakeHolder()) is None
    first.release()
    first.release()
    assert budget.taken == 2
    assert budget.take("a", FakeHolder()) is not None


def test_largest_holder_is_evicted_idle_parts_first() -> None:
    budget = Budget(4)
    busy, idle, oldest = FakeHolder(), FakeHolder(is_idle=True), FakeHolder()
    take_parts(budget, "a", oldest, busy, idle)
    other = FakeHolder(is_idle=True)
    take_parts(budget, "b", other)
    take_parts(budget, "c", FakeHolder())
    assert (idle.ended, oldest.ended, busy.ended, other.ended) == (True, False, False, False)
    take_parts(budget, "d", FakeHolder())
    assert (oldest.ended, busy.ended, other.ended) == (True, False, False)
    assert budget.take("d", FakeHolder()) is None, "no other caller holds more"
    assert budget.take("e", FakeHolder()) is None or other.ended


def test_full_budget_is_attributed_to_the_largest_holder() -> None:
    budget = Budget(8)
    take_parts(budget, "a", *(FakeHolder() for _ in range(6)))
    assert not budget.is_filled_by("a"), "a quarter is free"
    take_parts(budget, "b", FakeHolder())
    assert budget.is_filled_by("a")
    assert not budget.is_filled_by("b")


def test_callers_idle_parts_are_evicted_for_its_new_ones() -> None:
    budget = Budget(2)
    idle = FakeHolder(is_idle=True)
    take_parts(budget, "a", FakeHolder(), idle, FakeHolder())
    assert idle.ended


def test_unevictable_parts_stay_and_oversized_requests_evict_nothing() -> None:
    budget = Budget(10)
    pinned, other = FakeHolder(evictable=False), FakeHolder(is_idle=True)
    assert budget.take("a", pinned, 8) is not None
    assert budget.take("b", FakeHolder(), 3) is None
    assert budget.take("b", other, 2) is not None
    assert budget.take("c", FakeHolder(), 11) is None
    assert not other.ended


def test_an_idle_part_is_found_behind_many_busy_ones() -> None:
    budget = Budget(EVICTION_CANDIDATES_MAX + 1)
    idle = FakeHolder(is_idle=True)
    take_parts(budget, "a", *(FakeHolder() for _ in range(EVICTION_CANDIDATES_MAX)), idle)
    assert budget.take("a", FakeHolder()) is None
    assert budget.take("a", FakeHolder()) is not None
    assert idle.ended


def test_part_keeps_its_amount_when_it_grows_and_moves() -> None:
    budget = Budget(10)
    part = budget.take("address", FakeHolder(), 4)
    assert part is not None
    part.move("token")
    assert (budget.held_by("address"), budget.held_by("token"), budget.taken) == (0, 4, 4)
    assert part.resize(10)
    assert not part.resize(11)
    assert part.resize(1)
    assert budget.taken == 1


Steps = st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 6), st.booleans(), st.booleans()))


@given(st.lists(st.tuples(st.sampled_from("abcdefghijkl"), st.integers(1, 6), st.booleans()), min_size=20))
def test_only_the_largest_of_any_number_of_callers_gives_way(steps: list[tuple[str, int, bool]]) -> None:
    budget, parts = Budget(20), list[Allocation]()
    for caller, size, is_idle in steps:
        before, had_room = budget.held_by(caller), budget.taken + size <= budget.capacity
        held = {part: budget.held_by(part.caller) for part in parts if part.size}
        part = budget.take(caller, FakeHolder(is_idle), size)
        largest = max((budget.held_by(other.caller) for other in held if other.caller != caller), default=0)
        evicted = [other for other in held if not other.size]
        if had_room:
            assert (part is not None, evicted) == (True, [])
        if part is None:
            assert before + size >= largest
        else:
            parts.append(part)
        assert all(held[other] >= max(largest, before + size) for other in evicted if other.caller != caller)


@given(Steps)
def test_total_is_accurate_and_never_exceeds_the_limit(steps: list[tuple[str, int, bool, bool]]) -> None:
    budget, parts = Budget(10), list[Allocation]()
    for caller, size, is_idle, releases in steps:
        part = budget.take(caller, FakeHolder(is_idle), size)
        parts += [part] if part is not None else []
        if releases and parts:
            parts.pop(0).release()
        assert budget.taken == sum(part.size for part in parts) <= budget.capacity
        for name in "abc":
            assert budget.held_by(name) == sum(part.size for part in parts if part.caller == name)
