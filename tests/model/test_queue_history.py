"""The oracle allows a finished job to run again only for the reasons that the manual gives."""

from __future__ import annotations

import pytest

from tests.model.history import Violation
from tests.model.queue_history import Event, check_finished

NO_RESTORE = (0.0, 0.0)


def history(ending: str, *faults: Event) -> list[Event]:
    """Worker a finishes the job at 101, and worker b starts it again at 120."""
    steps = [(100, "started"), (101, "completing"), *([(110, ending)] if ending else [])]
    return [
        *(Event(at, "a", kind, "job", 5) for at, kind in steps),
        Event(120, "b", "started", "job", 9),
        *faults,
    ]


@pytest.mark.parametrize(
    ("events", "rolled_back", "reason"),
    [
        (history("", Event(102, "a", "killed", "-")), NO_RESTORE, "killed"),
        (history("lost", Event(100.5, "a", "paused", "-")), NO_RESTORE, "paused"),
        (history("stopped"), NO_RESTORE, "stopped"),
        (history("completed"), (105, 115), "restored"),
    ],
)
def test_a_documented_repeat_is_counted(events, rolled_back, reason: str) -> None:
    assert check_finished(events, [], rolled_back) == {f"repeated because {reason}": 1}


@pytest.mark.parametrize(
    ("events", "rolled_back"),
    [
        (history("unconfirmed"), NO_RESTORE),
        (history("lost", Event(100.5, "b", "paused", "-")), NO_RESTORE),
        (history("lost", Event(50, "a", "paused", "-"), Event(111, "a", "paused", "-")), NO_RESTORE),
        (history("lost", Event(111, "a", "killed", "-")), NO_RESTORE),
        (history("", Event(121, "a", "killed", "-")), NO_RESTORE),
        (history("completed", Event(102, "a", "paused", "-")), NO_RESTORE),
        (history("completed"), (111, 115)),
        (history("lost"), (90, 99)),
    ],
)
def test_any_other_repeat_is_a_violation(events, rolled_back) -> None:
    with pytest.raises(Violation):
        check_finished(events, [], rolled_back)


def test_a_finished_job_must_not_become_a_dead_letter_either() -> None:
    events = history("lost")[:-1]
    assert not check_finished(events, [], NO_RESTORE)
    with pytest.raises(Violation):
        check_finished(events, ["job"], NO_RESTORE)
