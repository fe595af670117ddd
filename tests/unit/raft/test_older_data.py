"""A majority on data of an older release reaches the lowest supported level before it logs a command."""

import random

import pytest

from raftkv.errors import RaftkvError
from raftkv.levels import FIRST_LEVEL, LEVEL_MIN, WITH_CURRENT_RULES
from raftkv.raft.membership import decode_membership
from raftkv.raft.messages import COMMANDS, MEMBERSHIP, AppendEntries
from raftkv.raft.protocol import PROTOCOL
from raftkv.raft.requests.first_commands import FirstCommands
from raftkv.raft.snapshots.compaction import SnapshotSchedule
from tests.support.seeds import sample
from tests.unit.raft.bench import NAMES, Trio, applied


def rules(machine):
    history = machine.history
    rows = history.table.read(b"", None, 100)[0]
    return rows, history.window, history.has_legacy_rules, history.hashes_ranges, history.isolates


@pytest.mark.parametrize("level", range(FIRST_LEVEL, LEVEL_MIN))
def test_two_of_three_members_reach_the_level_and_rules_of_a_new_cluster(level):
    trio = Trio(level=level)
    trio.cut = {"n3"}
    for node in trio.nodes.values():
        node.engine.core.new_epoch = lambda: b"8 bytes!"
    leader = trio.elect()
    outcome = leader.put(b"a")
    trio.wait(0.1)
    assert applied(outcome).index > leader.engine.membership.index
    assert leader.engine.core.committed_membership.level == LEVEL_MIN
    assert leader.engine.machine.epochs

    trio.reconnect()
    trio.wait(0.5)
    expected = rules(Trio().elect().engine.machine)
    for node in trio.nodes.values():
        assert (node.engine.why_behind(), rules(node.engine.machine)) == ("", expected)


@pytest.mark.interpreted
@pytest.mark.parametrize(("level", "snapshots"), [(LEVEL_MIN - 1, 0), (LEVEL_MIN, 1)])
def test_a_rejected_member_writes_no_snapshot_so_that_it_can_be_rolled_back(monkeypatch, level, snapshots):
    monkeypatch.setattr(FirstCommands, "append", lambda self: None)
    trio = Trio(level=level)
    member = trio.follower_of(trio.elect())
    trio.wait(0.1)
    trio.cut = {member.name}
    trio.wait(10)
    assert member.engine.core.leader is None
    monkeypatch.setattr(SnapshotSchedule, "poll_idle", lambda *_: True)
    trio.wait(0.1)
    assert member.engine.compaction.snapshots_taken == snapshots


def test_the_rules_of_a_level_begin_with_the_first_write_after_it_is_raised():
    trio = Trio(level=LEVEL_MIN)
    leader = trio.elect()
    leader.put(b"a")
    trio.wait(0.1)
    assert leader.engine.machine.level == WITH_CURRENT_RULES  # as the previous release logs it

    leader.engine.maintain_members(lambda name: None, level=PROTOCOL)
    outcome = leader.put(b"b")
    trio.wait(0.5)
    assert applied(outcome).index == leader.engine.membership.index + 2
    for node in trio.nodes.values():
        assert node.engine.machine.level == node.engine.machine.copy().level == PROTOCOL


def test_a_cluster_at_the_level_logs_no_membership():
    assert Trio(level=LEVEL_MIN).elect().engine.membership.index <= 1


@pytest.mark.interpreted
@pytest.mark.parametrize(("level", "is_behind"), [(LEVEL_MIN - 1, True), (LEVEL_MIN, False)])
def test_a_follower_forwards_nothing_while_its_leader_leaves_the_level_too_low(monkeypatch, level, is_behind):
    """The previous release does that while a member is absent."""
    monkeypatch.setattr(FirstCommands, "append", lambda self: None)
    trio = Trio(level=level)
    follower = trio.follower_of(trio.elect()).engine
    assert (f"protocol level {level}" in follower.why_behind()) == is_behind
    assert follower.forwards_writes != is_behind


@pytest.mark.parametrize("seed", range(sample(200)))
def test_no_command_precedes_the_level_wherever_the_first_leaders_are_cut_off(seed):
    rng = random.Random(seed)
    trio, writes = Trio(level=rng.randrange(FIRST_LEVEL, LEVEL_MIN)), {}
    reaches, deliveries_left = trio.reaches, 0

    def reaches_for_a_while(sender, receiver):
        """Cuts a leader off after a few of its entries, which is in the middle of its first ones."""
        nonlocal deliveries_left
        message = trio.seen[-1][2]
        if isinstance(message, AppendEntries) and message.entries:
            deliveries_left -= 1
            if deliveries_left == 0:
                trio.cut = {sender}
        return reaches(sender, receiver)

    trio.reaches = reaches_for_a_while
    for _ in range(4):
        deliveries_left = rng.randint(1, 5)
        trio.reconnect()
        for _ in range(rng.randint(20, 60)):
            trio.wait(0.02)
            key = b"%d" % len(writes)
            try:
                writes[key] = trio.nodes[rng.choice(NAMES)].put(key)
            except RaftkvError:
                continue
        for node in trio.nodes.values():
            level = 0
            for payload, *_ in node.engine.wal[:]:
                if payload[:1] == MEMBERSHIP:
                    level = decode_membership(payload).level
                assert payload[:1] != COMMANDS or level == LEVEL_MIN

    trio.reaches = reaches
    trio.reconnect()
    trio.wait(3)
    acknowledged = [
        key for key, outcome in writes.items() if outcome and not isinstance(outcome[0], RaftkvError)
    ]
    for node in trio.nodes.values():
        machine = node.engine.machine
        assert (node.fatals, node.engine.core.committed_membership.level) == ([], LEVEL_MIN)
        assert machine.state() == trio.nodes["n1"].engine.machine.state()
        assert all(machine.lookup(key) for key in acknowledged)
