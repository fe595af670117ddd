"""A member puts off its next tick, but never beyond a timer, and not while its work needs ticks."""

from __future__ import annotations

from unittest import mock

import pytest

from raftkv.kv.command import encode
from raftkv.kv.history import history
from raftkv.kv.history.bounds import Window
from raftkv.kv.operations import Compact, GrantLease, Put
from raftkv.raft.core.election_timer import Timing
from raftkv.raft.engine import TICK_DELAY_S_MAX
from raftkv.raft.requests.lease_deadlines import STEP_S_MAX
from raftkv.raft.requests.proposals import EXPIRE_S
from tests.support.hooks import set_hooks
from tests.unit.raft.bench import Node, Trio
from tests.unit.raft.snapshots.solo import Solo

PUT = encode(Put(b"a", b"1"))


def idle(timing: Timing | None = None) -> tuple[Trio, Node, Node]:
    trio = Trio(timing=timing)
    leader = trio.elect()
    trio.wait(0.3)
    return trio, leader, trio.follower_of(leader)


def tick_after_a_heartbeat(trio: Trio) -> None:
    trio.clock.now += trio.timing.heartbeat_s + 1e-6
    for node in trio.nodes.values():
        node.engine.tick()
    trio.settle()


def test_a_leader_rests_until_its_next_heartbeat() -> None:
    trio, leader, _ = idle()
    for _ in range(2):
        rest_s = leader.engine.postpone_tick()
        trio.clock.now += rest_s + 1e-6
        leader.engine.tick()
        assert leader.outbox
        trio.settle()
    assert rest_s == pytest.approx(trio.timing.heartbeat_s)


def test_a_follower_rests_until_its_election_at_the_latest() -> None:
    trio, _, follower = idle()
    assert follower.engine.postpone_tick() == TICK_DELAY_S_MAX < STEP_S_MAX
    deadline = follower.engine.core.timer.deadline
    while rest_s := follower.engine.postpone_tick():
        trio.clock.now += rest_s + 1e-6
        follower.engine.tick()
    assert follower.engine.core.role == "candidate"
    assert trio.clock.now == pytest.approx(deadline, abs=1e-5)


def test_a_rest_is_no_longer_than_the_shortest_election_timeout() -> None:
    _, _, follower = idle(Timing(election_timeout_s_min=0.1, election_timeout_s_max=1.0, heartbeat_s=0.02))
    assert 0 < follower.engine.postpone_tick() <= 0.1


@pytest.mark.parametrize(
    ("work", "within_s"),
    [("write", EXPIRE_S), ("forward", EXPIRE_S), ("read", EXPIRE_S), ("transfer", 0), ("leader_gone", 0)],
)
def test_work_shortens_a_rest_to_what_it_needs(work: str, within_s: float) -> None:
    trio, leader, follower = idle()
    tick_after_a_heartbeat(trio)
    engine = (leader if work in ("write", "transfer") else follower).engine
    set_hooks(engine, on_wake=(wake := mock.Mock()))
    assert engine.postpone_tick() > 0
    {
        "write": lambda: engine.propose([PUT], lambda _: None),
        "forward": lambda: engine.forward(PUT, "", lambda _: None, 0.1),
        "read": lambda: engine.read_index(lambda _: None),
        "transfer": engine.transfer_leadership,
        "leader_gone": lambda: engine.peer_gone(leader.name),
    }[work]()
    wake.assert_called_once_with(within_s)
    assert engine.postpone_tick() == pytest.approx(within_s)
    trio.wait(0.3)
    assert engine.postpone_tick() > 0


def test_only_an_entry_that_outlasts_a_rest_gets_every_tick() -> None:
    trio, leader, follower = idle()
    follower.held_lanes = {"journal"}
    leader.engine.propose([PUT], lambda _: None)
    trio.settle()
    tick_after_a_heartbeat(trio)
    assert leader.engine.postpone_tick() == pytest.approx(EXPIRE_S)
    tick_after_a_heartbeat(trio)
    assert leader.engine.postpone_tick() == 0
    follower.held_lanes = set()
    trio.settle()
    tick_after_a_heartbeat(trio)
    assert leader.engine.postpone_tick() == pytest.approx(trio.timing.heartbeat_s)


@pytest.mark.parametrize("timeout_s", [0.001, 0.06, 0.11, 0.27])
def test_rests_do_not_delay_a_timeout(timeout_s: float) -> None:
    trio, leader, _ = idle()
    deadline = trio.clock.now + timeout_s
    leader.engine.read_index(done := mock.Mock(), timeout_s)
    while not done.called:
        trio.clock.now += leader.engine.postpone_tick() + 1e-6
        leader.engine.tick()
    assert deadline <= trio.clock.now <= deadline + EXPIRE_S + 1e-5


def test_heartbeats_do_not_end_a_rest() -> None:
    trio, leader, follower = idle()
    set_hooks(follower.engine, on_wake=(wake := mock.Mock()))
    assert follower.engine.postpone_tick() > 0
    trio.clock.now += trio.timing.heartbeat_s + 1e-6
    leader.engine.tick()
    trio.settle()
    wake.assert_not_called()


def test_a_rest_ends_with_the_next_lease() -> None:
    solo = Solo()
    solo.tick()
    solo.run(GrantLease(50, 7))
    assert solo.engine.postpone_tick() == pytest.approx(0.05)


def test_no_rest_while_a_snapshot_is_written() -> None:
    solo = Solo()
    solo.write()
    solo.tick()
    solo.snapshots.request(lambda _: None)
    assert solo.engine.postpone_tick() == 0
    solo.settle()
    assert solo.engine.postpone_tick() > 0


def test_no_rest_until_the_dropped_history_is_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "SEGMENT_CHANGES", 1)
    solo = Solo()
    solo.engine.machine.keep_history(Window(changes=100, bytes=1 << 20, age_ms=10**9), time_ms=1)
    solo.write(history.SEGMENTS_FREED_AT_ONCE + 2)
    solo.run(Compact(solo.engine.machine.revision))
    assert solo.engine.machine.history.count == 0
    assert solo.engine.postpone_tick() == 0
    solo.tick()
    assert solo.engine.postpone_tick() > 0
