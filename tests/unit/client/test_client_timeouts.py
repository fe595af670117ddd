"""How a request's time is divided among its attempts."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
from yarl import URL

from raftkv.client import Client
from raftkv.client.connections import NoResponse
from raftkv.client.race import Race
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


class SilentNode:
    """Stands in for a client's connections. An attempt gets no response, and perhaps no connection."""

    def __init__(self, *, accepts: bool, has_room: bool) -> None:
        self._accepts, self._has_room = accepts, has_room
        self.attempt: asyncio.Task | None = None
        self.overdue = 0

    async def request(self, *_: object, link, **__: object) -> None:
        self.attempt, link.established = asyncio.current_task(), self._accepts
        await asyncio.Event().wait()

    def reserve_overdue(self) -> bool:
        self.overdue += self._has_room
        return self._has_room

    def release_overdue(self, count: int) -> None:
        self.overdue -= count


@pytest.mark.parametrize("accepts", [False, True])
@pytest.mark.parametrize("has_room", [False, True])
async def test_an_overdue_attempt_stays_open_only_if_it_counts_as_sent(accepts: bool, has_room: bool) -> None:
    """Otherwise a write that has failed as not applied could still happen."""
    node = SilentNode(accepts=accepts, has_room=has_room)
    with closing(Race(node, deadline=0)) as race:
        with pytest.raises(NoResponse) as failure:
            await race.request("PUT", URL("http://127.0.0.1/"), b"", {}, timeout_s=0)
        assert failure.value.connected == accepts
        assert (not node.attempt.cancelling()) == (node.overdue == 1) == (accepts and has_room)

    await asyncio.wait([node.attempt])
    assert (node.attempt.cancelled(), node.overdue) == (True, 0)
