"""How a request's time is divided among its attempts."""

from __future__ import annotations

import pytest

from raftkv.client import Client
from raftkv.client.timeouts import Pace, Timeouts


@pytest.mark.parametrize(("before_s", "after_s"), [(2.5, 5), (15, 20), (20, 20), (35, 35)])
def test_silence_doubles_the_timeout_up_to_a_limit_and_never_shortens_it(
    before_s: float, after_s: float
) -> None:
    timeouts = Timeouts(deadline=100, pace=Pace.PROMPT, attempt_s=before_s)
    timeouts.double()
    assert timeouts.next_s(now=0) == after_s


@pytest.mark.parametrize(("now", "timeout_s"), [(0, 2.5), (6, 2), (9, 1)])
def test_an_urgent_request_saves_half_of_its_time_until_the_last_attempt(
    now: float, timeout_s: float
) -> None:
    assert Timeouts(deadline=10, pace=Pace.URGENT, attempt_s=2.5, needed_s=1).next_s(now) == timeout_s


@pytest.mark.parametrize(("timeout_s", "rule"), [(0, "positive"), (-1, "positive"), (101, "at most 100")])
def test_an_invalid_timeout_is_rejected_with_the_rule_that_it_breaks(timeout_s: float, rule: str) -> None:
    with pytest.raises(ValueError, match=f"must be {rule}"):
        Client("http://127.0.0.1:8400", timeout_s=timeout_s)
