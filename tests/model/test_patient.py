"""A log that is derived from responses exposes lost and repeated writes."""

from __future__ import annotations

import pytest

from tests.model.checker import check
from tests.model.history import Violation
from tests.model.patient import derive_log
from tests.model.runs import A, Run
from tests.model.store import Append, Delete, Get, Put, Range


def check_responses(run: Run, *, other_writers: bool = False) -> None:
    derive_log(run.history, start=1, other_writers=other_writers)
    check(run.history)


def test_a_correct_history_passes() -> None:
    run = Run()
    for operation in (Put("a", "1"), Delete(Range.key("b")), Append("a", "2"), Get(A), Delete(A), Get(A)):
        run.call(operation)
    check_responses(run)


@pytest.mark.parametrize("other_writers", [False, True])
def test_a_repeated_write_is_noticed(other_writers: bool) -> None:
    run = Run()
    run.commit(Put("a", "1"))
    run.call(Put("a", "1"))
    run.call(Get(A))
    with pytest.raises(Violation):
        check_responses(run, other_writers=other_writers)


def test_a_lost_write_is_noticed() -> None:
    run = Run()
    run.call(Append("a", "1"))
    run.state = {}
    run.call(Get(A))
    with pytest.raises(Violation):
        check_responses(run)


def test_two_writes_with_one_revision_are_noticed() -> None:
    run = Run()
    run.call(Put("a", "1"))
    run.revision -= 1
    run.call(Put("b", "2"))
    with pytest.raises(Violation):
        check_responses(run)
