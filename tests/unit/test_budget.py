"""Who gives way once a budget is full."""

from __future__ import annotations

from dataclasses import dataclass

from hypothesis import given
from hypothesis import strategies as st

from raftkv.budget import LOOKS_MAX, Budget, Part


@dataclass(eq=False)
class Holding:
    is_idle: bool = False
    gives_way: bool = True
    ended: bool = False

    def evict(self) -> bool:
        self.ended = self.gives_way
        return self.gives_way


BUSY = Holding(gives_way=False)


def taken(budget: Budget, caller: str, *holders: Holding) -> list[Part]:
    parts = [budget.take(caller, holder) for holder in holders]
    assert None not in parts
    return [part for part in parts if part is not None]


def test_one_caller_may_have_everything_that_nobody_else_needs() -> None:
    budget = Budget(3)
    first, *_ = taken(budget, "a", *(Holding() for _ in range(3)))
    assert budget.take("a", Holding()) is None
    first.release()
    first.release()
    assert budget.taken == 2
    assert budget.take("a", Holding()) is not None


def test_who_has_most_gives_way_and_idle_parts_go_first() -> None:
    budget = Budget(4)
    busy, idle, oldest = Holding(), Holding(is_idle=True), Holding()
    taken(budget, "a", oldest, busy, idle)
    other = Holding(is_idle=True)
    taken(budget, "b", other)
    taken(budget, "c", Holding())
    assert (idle.ended, oldest.ended, busy.ended, other.ended) == (True, False, False, False)
    taken(budget, "d", Holding())
    assert (oldest.ended, busy.ended, other.ended) == (True, False, False)
    assert budget.take("d", Holding()) is None, "all others have as little"
    assert budget.take("e", Holding()) is None or other.ended


def test_it_is_filled_by_who_has_most_of_it() -> None:
    budget = Budget(8)
    taken(budget, "a", *(Holding() for _ in range(6)))
    assert not budget.is_filled_by("a"), "a quarter is free"
    taken(budget, "b", Holding())
    assert budget.is_filled_by("a")
    assert not budget.is_filled_by("b")


def test_a_callers_own_idle_parts_make_room_for_its_next() -> None:
    budget = Budget(2)
    idle = Holding(is_idle=True)
    taken(budget, "a", Holding(), idle, Holding())
    assert idle.ended


def test_what_can_not_end_stays_and_too_much_ends_nothing() -> None:
    budget = Budget(10)
    fixed, other = Holding(gives_way=False), Holding(is_idle=True)
    assert budget.take("a", fixed, 8) is not None
    assert budget.take("b", Holding(), 3) is None
    assert budget.take("b", other, 2) is not None
    assert budget.take("c", Holding(), 11) is None
    assert not other.ended


def test_an_idle_part_is_found_behind_many_busy_ones() -> None:
    budget = Budget(LOOKS_MAX + 1)
    idle = Holding(is_idle=True)
    taken(budget, "a", *(Holding() for _ in range(LOOKS_MAX)), idle)
    assert budget.take("a", Holding()) is None
    assert budget.take("a", Holding()) is not None
    assert idle.ended


def test_a_part_grows_and_moves_with_all_that_it_holds() -> None:
    budget = Budget(10)
    part = budget.take("address", Holding(), 4)
    assert part is not None
    part.move("token")
    assert (budget.held_by("address"), budget.held_by("token"), budget.taken) == (0, 4, 4)
    assert part.resize(10)
    assert not part.resize(11)
    assert part.resize(1)
    assert budget.taken == 1


Steps = st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 6), st.booleans(), st.booleans()))


@given(Steps)
def test_the_sum_is_right_and_never_above_the_limit(steps: list[tuple[str, int, bool, bool]]) -> None:
    budget, parts = Budget(10), list[Part]()
    for caller, size, is_idle, ends in steps:
        part = budget.take(caller, Holding(is_idle), size)
        parts += [part] if part is not None else []
        if ends and parts:
            parts.pop(0).release()
        assert budget.taken == sum(each.size for each in parts) <= budget.most
        for each in "abc":
            assert budget.held_by(each) == sum(part.size for part in parts if part.caller == each)
