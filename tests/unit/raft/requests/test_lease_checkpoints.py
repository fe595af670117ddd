"""A lease's time carries over to the next leader through the log, with a grace that does not add up."""

from __future__ import annotations

from itertools import pairwise

import pytest

from raftkv.kv.command import decode
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm, EndLease, GrantLease, RenewLeases
from raftkv.raft.requests import lease_deadlines
from raftkv.raft.requests.lease_deadlines import CHECKPOINT_S_MAX, CHECKPOINT_S_MIN, GRACE_S, Deadlines

TICK_S = 0.125  # Sums of it are exact.


class Timers:
    """Log time equals the clock, and what is proposed during a tick commits after it."""

    def __init__(self) -> None:
        self.machine, self.now, self.proposed = Machine(), 0.0, []
        self.deadlines = Deadlines(self, self.proposed.append, lambda: self.now)
        self.deadlines.restart(leads=True)
        self.run(BeginTerm(1000, 1 << 20, 10**9, 0))

    def run(self, command) -> None:
        self.machine.apply(self.machine.applied_index + 1, int(self.now * 1000), command)
        self.deadlines.entries_applied()

    def wait(self, seconds: float, kind: type = EndLease, *, commits: bool = True) -> list[float]:
        """Returns when commands of this kind were proposed."""
        times = []
        for _ in range(int(seconds / TICK_S)):
            self.now += TICK_S
            self.deadlines.tick()
            while self.proposed:
                command = decode(self.proposed.pop(0))
                times += [self.now] * isinstance(command, kind)
                if commits:
                    self.run(command)
        return times


@pytest.mark.parametrize(("ttl_s", "used_s", "left_s"), [(10, 1, 10), (10, 7, 3 + GRACE_S), (1, 0.5, 1)])
def test_a_new_leader_adds_one_grace_but_never_exceeds_the_ttl(monkeypatch, ttl_s, used_s, left_s) -> None:
    monkeypatch.setattr(lease_deadlines, "READS_PER_TICK", 2)
    timers = Timers()
    for lease in (1, 2, 3):
        timers.run(GrantLease(ttl_s * 1000, lease))
    timers.wait(used_s)
    timers.run(RenewLeases(()))
    assert timers.deadlines.left_ms(1) == (ttl_s - used_s) * 1000
    for _ in range(2):
        timers.deadlines.restart(leads=True)
        assert timers.deadlines.left_ms(1) == left_s * 1000
    assert timers.wait(left_s + 2, commits=False) == [used_s + left_s] * 3
    assert (timers.deadlines.left_ms(1), timers.deadlines.left_ms(4)) == (0, None)


@pytest.mark.parametrize(("ttl_s", "gap_s"), [(2, CHECKPOINT_S_MIN), (20, 2), (200, CHECKPOINT_S_MAX)])
@pytest.mark.parametrize("commits", [True, False])
def test_checkpoints_are_a_tenth_of_the_next_lease_apart(ttl_s: int, gap_s: float, commits: bool) -> None:
    timers = Timers()
    assert timers.wait(50, RenewLeases) == []
    for command in (GrantLease(1000, 1), GrantLease(ttl_s * 1000, 2), GrantLease(10**6, 3), EndLease(1)):
        timers.run(command)
    times = timers.wait(5 * gap_s, RenewLeases, commits=commits)
    assert {later - earlier for earlier, later in pairwise(times)} == {gap_s + commits * TICK_S}


def test_a_young_leader_logs_a_checkpoint_after_each_quarter_of_its_time_in_office() -> None:
    timers = Timers()
    timers.run(GrantLease(10**6, 1))
    timers.wait(50)
    timers.deadlines.restart(leads=True)
    *_, earlier, later = timers.wait(20, RenewLeases, commits=False)
    assert later - earlier == pytest.approx((later - 50) / 4, abs=TICK_S)


def test_a_lease_ends_on_time_among_many_that_were_revoked_or_renewed() -> None:
    timers = Timers()
    timers.run(GrantLease(2000, 1))
    timers.run(GrantLease(2000, 2))
    for _ in range(1100):
        timers.run(GrantLease(1000, 3))
        timers.run(EndLease(3))
    assert timers.wait(1) == []
    timers.run(RenewLeases((1,)))
    assert [timers.deadlines.left_ms(lease) for lease in (1, 2)] == [2000, 1000]
    assert timers.wait(5) == [2, 3]


def test_an_expiry_that_a_renewal_has_overtaken_is_proposed_again_in_time() -> None:
    timers = Timers()
    timers.run(GrantLease(1000, 7))
    assert timers.wait(1, commits=False) == [1]
    timers.run(RenewLeases((7,)))
    assert timers.wait(2) == [2]


def test_an_expiry_that_was_lost_with_a_term_is_proposed_once_in_the_next() -> None:
    timers = Timers()
    timers.run(GrantLease(1000, 7))
    assert timers.wait(1, commits=False) == [1]
    timers.deadlines.restart(leads=True)
    assert timers.wait(3, commits=False) == [2]


def test_a_lease_that_is_renewed_before_its_timer_is_set_still_ends() -> None:
    timers = Timers()
    timers.run(GrantLease(1000, 7))
    timers.deadlines.restart(leads=True)
    timers.run(RenewLeases((7,)))
    assert timers.wait(2) == [1]
