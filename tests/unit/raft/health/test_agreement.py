"""Running replicas compare their state hashes; a mismatch raises a persistent alarm."""

from __future__ import annotations

import logging
from types import SimpleNamespace

import pytest

from raftkv.kv.operations import Put
from raftkv.raft.health.agreement import HASH_INTERVAL_S, Agreement
from raftkv.raft.messages import Heartbeat, StateHash
from raftkv.raft.status import Divergence
from tests.unit.core_bench import Bench, instance_of
from tests.unit.raft.bench import Node, Trio, leader_with_lagging_follower


def write(trio: Trio, leader: Node, count: int = 3) -> None:
    for number in range(count):
        leader.put(b"key/%d" % number)
        trio.settle()
        trio.wait(HASH_INTERVAL_S)


def test_followers_compare_and_agree() -> None:
    trio = Trio()
    leader = trio.elect()
    write(trio, leader)
    for node in trio.nodes.values():
        agreement = node.engine.agreement
        assert agreement.mismatches == 0
        assert agreement.divergence is None
        if node is not leader:
            assert agreement.checks >= 2
            assert agreement.checked_index == leader.engine.core.last_applied
            assert node.engine.machine.state_hash == leader.engine.machine.state_hash


def test_planted_divergence_is_reported_once_and_persists(caplog: pytest.LogCaptureFixture) -> None:
    trio = Trio()
    leader = trio.elect()
    write(trio, leader)
    diverged = trio.follower_of(leader)
    machine = diverged.engine.machine
    machine.apply(machine.applied_index, machine.log_time_ms, Put(b"planted", b"here alone"))
    with caplog.at_level(logging.ERROR, "raftkv.raft"):
        write(trio, leader)
    divergence = diverged.engine.agreement.divergence
    assert divergence is not None
    assert divergence.leader == leader.name
    assert divergence.hash != divergence.leaders_hash
    assert diverged.engine.agreement.mismatches >= 2
    alarms = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert [record.message.split()[0] for record in alarms] == ["state_diverged"]
    for node in trio.nodes.values():
        if node is not diverged:
            assert node.engine.agreement.divergence is None


def test_at_most_one_comparison_per_second() -> None:
    trio = Trio()
    leader = trio.elect()
    trio.seen.clear()
    for number in range(20):
        leader.put(b"key/%d" % number)
        trio.settle()
    hashes = [message for _, to, message in trio.seen if isinstance(message, StateHash)]
    assert len(hashes) <= 2  # one to each follower


def test_hash_from_a_non_leader_or_old_term_is_ignored() -> None:
    trio = Trio()
    leader = trio.elect()
    write(trio, leader)
    follower = trio.follower_of(leader)
    checks = follower.engine.agreement.checks
    core = follower.engine.core
    other = next(name for name in trio.nodes if name not in (leader.name, follower.name))
    for peer, term in ((other, core.term), (leader.name, core.term - 1)):
        follower.engine.receive(peer, instance_of(peer), StateHash(term, core.last_applied, b"x" * 16))
    assert follower.engine.agreement.checks == checks
    follower.engine.receive(leader.name, leader.instance, StateHash(core.term, core.last_applied, b"x" * 16))
    assert follower.engine.agreement.mismatches == 1


def test_leader_snapshot_clears_the_divergence_alarm() -> None:
    trio, leader, lagging = leader_with_lagging_follower()
    agreement = lagging.engine.agreement
    agreement.divergence = Divergence(2, "00", "11", leader.name)
    trio.cut.clear()
    trio.wait(1.0)
    assert lagging.engine.machine.keys == 40
    assert agreement.divergence is None
    write(trio, leader)
    assert agreement.checks
    assert agreement.mismatches == 0


def test_an_overtaken_hash_does_not_make_a_later_one_compare_early() -> None:
    trio = Trio()
    leader = trio.elect()
    write(trio, leader)
    engine = trio.follower_of(leader).engine
    term, applied, own = engine.core.term, engine.core.last_applied, engine.machine.state_hash
    engine.agreement.on_message(leader.name, StateHash(term, applied + 1, own[::-1]))
    engine.agreement.on_message(leader.name, StateHash(term, applied, own))
    assert engine.agreement.divergence is None


class Checked(Bench):
    """A follower of n2, which has applied `index` and whose state has the hash b"own"."""

    def __init__(self, index: int) -> None:
        super().__init__()
        self.receive("n2", Heartbeat(1, 1))
        self.machine = SimpleNamespace(state_hash=b"own")
        self.agreement = Agreement(self.core, self)
        self.core.last_applied = index

    def hears(self, index: int) -> None:
        self.agreement.on_message("n2", StateHash(1, index, b"own"))

    def applies(self, index: int) -> int:
        """Returns the number of comparisons so far."""
        self.core.last_applied = index
        self.agreement.entry_applied(index)
        return self.agreement.checks


def test_a_hash_is_compared_once_and_only_at_its_index() -> None:
    follower = Checked(5)
    follower.hears(4)
    assert follower.agreement.pending is None
    follower.hears(7)
    assert [follower.applies(index) for index in (6, 7, 7)] == [0, 1, 1]


def test_a_hash_that_was_skipped_or_predates_a_snapshot_makes_way_for_the_next() -> None:
    follower = Checked(5)
    follower.hears(6)
    follower.core.last_applied = 7
    follower.hears(9)
    assert follower.applies(9) == 1

    follower.hears(10)
    follower.agreement.state_replaced()
    assert follower.applies(10) == 1


def test_a_member_that_does_not_know_its_hash_raises_no_alarm() -> None:
    follower = Checked(5)
    follower.machine.state_hash = b""
    follower.hears(5)
    assert (follower.agreement.checks, follower.agreement.divergence) == (0, None)


def test_an_idle_leader_sends_its_hash_once() -> None:
    leader = Checked(5)
    for _ in range(2):
        leader.agreement.send_hash()
        leader.clock.now += HASH_INTERVAL_S
    assert [peer for peer, message, _ in leader.sent if isinstance(message, StateHash)] == ["n2", "n3"]


def test_a_hash_is_compared_in_the_middle_of_a_batch() -> None:
    trio = Trio()
    leader = trio.elect()
    follower, core = trio.follower_of(leader).engine, leader.engine.core
    trio.wait(0.02)
    follower.receive(leader.name, leader.instance, StateHash(core.term, core.last_index + 1, b"other"))
    leader.put(b"a")
    trio.settle()
    assert follower.agreement.divergence.leaders_hash == b"other".hex()
