"""The election timer's table of states, and the promise that a read lease rests on."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.raft.core.election_timer import BACKOFF_MAX, ElectionTimer, Timing


def timer_at(now: float, *, draw=max, read_lease: bool = False) -> ElectionTimer:
    """Timeouts are from 20 to 50, a heartbeat takes 5, and a turn 1."""
    return ElectionTimer(Timing(20, 50, 5, read_lease), SimpleNamespace(uniform=draw), now)


def due_at(timer: ElectionTimer) -> int:
    return next(now for now in range(1000) if timer.is_due(now))


def supports_until(timer: ElectionTimer) -> int:
    return next(now for now in range(100, 1000) if not timer.supports_someone(now))


@pytest.mark.parametrize(("draw", "due"), [(min, 120), (max, 150)])
@pytest.mark.parametrize(("event", "until"), [("leader_heard", 120), ("voted", 120), ("restart", 100)])
def test_a_member_gives_whomever_it_supports_time_to_respond(event: str, until: int, draw, due: int) -> None:
    timer = timer_at(0, draw=draw)
    getattr(timer, event)(100)
    timer.pre_vote_granted(110)
    assert (supports_until(timer), due_at(timer), timer.is_promised(100)) == (until, due, False)


@pytest.mark.parametrize("end", ["leader_heard", "restart"])
def test_failed_elections_back_off_until_there_is_a_leader(end: str) -> None:
    timer = timer_at(0)
    for _ in range(2):
        for votes in range(1, BACKOFF_MAX + 2):
            timer.voted(100)
            assert due_at(timer) == 100 + 50 * min(votes, BACKOFF_MAX)
        getattr(timer, end)(100)


@pytest.mark.parametrize(("event", "stopped"), [("voted", 8), ("leader_heard", 0)])
def test_a_sync_stops_the_timer_of_a_voter_but_not_of_a_follower(event: str, stopped: int) -> None:
    timer = timer_at(90)
    getattr(timer, event)(100)
    for now, is_syncing in ((105, True), (110, False), (113, True)):
        timer.tick(now, is_syncing=is_syncing)
    assert (supports_until(timer), due_at(timer)) == (120 + stopped, 150 + stopped)


def test_after_the_leaders_end_voters_take_turns_for_one_timeout_or_until_they_give_way() -> None:
    timer = timer_at(0)
    timer.leader_heard(100)
    timer.leader_gone(100, position=2)
    assert (supports_until(timer), due_at(timer)) == (100, 102)
    for now, due in ((149, 152), (150, 200), (151, 201)):
        timer.ran_out(now, voters=3)
        assert due_at(timer) == due
    timer.leader_gone(200, position=2)
    assert due_at(timer) == 201
    timer.pre_vote_granted(200)
    assert due_at(timer) == 250


def test_an_unfit_member_waits_for_the_slowest_of_the_others() -> None:
    timer = timer_at(0, draw=min)
    timer.others_are_healthier = True
    timer.leader_heard(100)
    assert due_at(timer) == 155
    timer.leader_gone(100, position=0)
    assert due_at(timer) == 110


@pytest.mark.parametrize(
    ("ticked_at", "until"), [(50, 110), (49, 120), (100, 120)], ids=["runs", "paused", "new"]
)
def test_a_promise_outlasts_the_leader_a_pause_and_a_restart(ticked_at: int, until: int) -> None:
    timer = timer_at(ticked_at, read_lease=True)
    timer.leader_heard(90)
    timer.tick(100, is_syncing=False)
    timer.leader_gone(100, position=0)
    assert supports_until(timer) == due_at(timer) == until
