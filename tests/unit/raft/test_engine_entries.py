"""Leases across leader changes, restores, and entries with many keys, on three real engines."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from raftkv.config.limits import Limits, with_lasting_history
from raftkv.errors import NoLeader, NotReady
from raftkv.kv import state_hash
from raftkv.kv.command import decode, encode
from raftkv.kv.history.bounds import Window
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Adopt,
    BeginTerm,
    Command,
    Compact,
    DeleteRange,
    EndLease,
    Fenced,
    GetRange,
    GrantLease,
    Idempotency,
    KeepHistory,
    LeasedPut,
    MakeHistoryLast,
    Put,
    RangeCompare,
    RangeTransaction,
    RenewLeases,
    operation,
    transaction,
    users,
)
from raftkv.kv.operations import leases as lease_operations
from raftkv.kv.operations.fenced import LockLost
from raftkv.kv.operations.leases import LeaseRefused, LeasesRenewed
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.operations.transaction import TooMuchToRead
from raftkv.kv.tokens import User
from raftkv.raft import applier
from raftkv.raft.requests.lease_deadlines import CHECKPOINT_S_MIN, GRACE_S
from raftkv.raft.snapshots.retention import CompactionLimits
from tests.support.hooks import set_hooks
from tests.unit.raft import bench
from tests.unit.raft.bench import Node, Trio, applied

WINDOW = (1_000, 1 << 20, 10**9, 0)


@pytest.fixture
def trio() -> Trio:
    return Trio()


def propose(leader: Node, *commands: Command) -> list[Any]:
    outcome: list[Any] = []
    leader.engine.propose(list(map(encode, commands)), outcome.append)
    return outcome


def write(trio: Trio, leader: Node, command: Command) -> Any:
    outcome = propose(leader, command)
    trio.settle()
    return applied(outcome).result


def transfer_leadership(trio: Trio, leader: Node) -> Node:
    successor = trio.follower_of(leader)
    assert leader.engine.transfer_leadership(successor.name)
    trio.settle()
    assert successor.engine.core.leading
    return successor


# --- leases ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("term_s", [0.6, 3.0, 9.0])
@pytest.mark.parametrize("renewed", [False, True])
def test_lease_expires_despite_frequent_leader_changes(trio: Trio, term_s: float, renewed: bool) -> None:
    leader = trio.elect()
    write(trio, leader, GrantLease(10_000, 7))
    if renewed:
        trio.wait(4)
        assert write(trio, leader, RenewLeases((7, 8))) == LeasesRenewed((10_000, 0))
    started = changed = trio.clock.now
    while leader.engine.machine.leases.get(7) is not None:
        assert trio.clock.now - started < (10 + GRACE_S) / (1 - max(CHECKPOINT_S_MIN / term_s, 1 / 4))
        trio.wait(0.1)
        if trio.clock.now - changed >= term_s:
            leader, changed = transfer_leadership(trio, leader), trio.clock.now
    assert trio.clock.now - started >= 10


def test_time_without_a_leader_does_not_count(trio: Trio) -> None:
    leader = trio.elect()
    write(trio, leader, GrantLease(5_000, 7))
    trio.cut = {"n1", "n2", "n3"}
    trio.wait(20)
    trio.reconnect()
    leader = trio.elect()
    trio.wait(4)
    assert leader.engine.machine.leases.get(7) is not None


def test_an_expiry_that_is_logged_behind_a_renewal_has_no_effect(trio: Trio) -> None:
    leader = trio.elect()
    write(trio, leader, GrantLease(1_000, 7))
    trio.wait(0.9)
    leader.held_lanes.add("journal")
    renewal = propose(leader, RenewLeases((7,)))
    trio.wait(0.5)  # the timer runs out while the renewal waits for the disk
    leader.held_lanes.clear()
    trio.wait(0.1)
    assert applied(renewal).result == LeasesRenewed((1_000,))
    assert leader.engine.machine.leases.get(7) is not None
    trio.wait(1.5)
    assert leader.engine.machine.leases.get(7) is None


def test_an_idle_cluster_without_leases_logs_nothing(trio: Trio) -> None:
    leader = trio.elect()
    trio.wait(0.1)
    index = leader.engine.core.last_index
    trio.wait(3)
    assert leader.engine.core.last_index == index


# --- restores --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("level", [2, 5])
def test_a_restore_revokes_locks_before_anything_is_read(monkeypatch: pytest.MonkeyPatch, level: int) -> None:
    def restored() -> Machine:
        machine = Machine()
        negative = (1 << 64) - 0xC
        for command in (
            (BeginTerm if level == 5 else KeepHistory)(*WINDOW),
            Adopt("the old cluster", 0),
            *(GrantLease(60_000, lease) for lease in (0xA, 0xB, negative)),
            LeasedPut(b"jobs/a", b"", lease=0xA),
            LeasedPut(b"service/web", b"", lease=0xB),
            LeasedPut(b"mail/-c", b"", lease=negative),
        ):
            machine.apply(1, 0, command)
        machine.apply(1, 50_000, Put(b"later", b""))
        return machine

    monkeypatch.setattr(bench, "Machine", restored)
    trio = Trio(level=level)
    refused: list[NotReady] = []

    def read_too_early(node: Node) -> None:
        if node.engine.core.leading and node.engine.machine.lookup(b"jobs/a"):
            with pytest.raises(NotReady) as error:
                node.read()
            refused.append(error.value)

    for node in trio.nodes.values():
        set_hooks(node.engine, on_applied=lambda node=node: read_too_early(node))
    leader = trio.elect()
    trio.wait(0.1)
    machine = leader.engine.machine
    assert refused
    assert [item.key for item in machine.scan(b"", None, 9)] == [b"later", b"service/web"]
    assert (leader.engine.deadlines.left_ms(0xB) or 0) > 59_000
    assert write(trio, leader, Fenced(b"jobs/", 2, Put(b"x", b""))) == LockLost(0)
    reads = leader.read()
    trio.settle()
    assert reads == [None]


# --- entries with many keys ------------------------------------------------------------------------------

EVERYTHING = RangeTransaction(
    (),
    (GetRange(b"p/", b"p0", ALL_KEYS, 1 << 20), DeleteRange(b"p/", b"p0", ALL_KEYS), Put(b"emptied", b"")),
    (),
    Idempotency(b"key", bytes(16)),
    ranges=(RangeCompare(b"p/", b"p0", "version", "==", 1),),
)
FILL = (GrantLease(60_000, 7), *(LeasedPut(b"p/%d" % number, b"v", lease=7) for number in range(6)))


def pages_of(machine: Machine) -> list[Any]:
    image = machine.image()
    pages: list[Any] = [image.state]
    while page := image.next_page():
        pages.append(page)
    return pages


@pytest.mark.parametrize("command", [EVERYTHING, EndLease(7), DeleteRange(b"p/", b"p0", ALL_KEYS)])
def test_a_long_entry_is_applied_in_a_thread_and_becomes_visible_atomically(
    trio: Trio, monkeypatch: pytest.MonkeyPatch, command: Command
) -> None:
    leader = trio.elect()
    propose(leader, *FILL)
    trio.settle()
    machine, term = leader.engine.machine, leader.engine.core.term
    expected, view = machine.copy() if machine.state_hash else Machine(), machine.view(b"p/", b"p0")
    monkeypatch.setattr(applier, "LONG_ENTRY_KEYS", 5)
    monkeypatch.setattr(state_hash, "_PARTS_AT_ONCE", 3)
    leader.held_lanes.add("snapshot")
    outcome = propose(leader, command)
    trio.settle()
    later, reads = propose(leader, Put(b"later", b"")), leader.read()
    trio.wait(3)
    assert (outcome, later, reads, machine.keys, leader.engine.core.term) == ([], [], [], 6, term)
    assert machine.awaits_swap
    leader.held_lanes.clear()
    trio.wait(0.1)
    assert not machine.awaits_swap
    monkeypatch.undo()
    assert applied(outcome).result == expected.apply(applied(outcome).index, 0, command).result
    assert (reads, machine.items.count_within(b"p/", b"p0"), len(view.read(9)[0])) == ([None], 0, 6)
    assert applied(later).result.revision == expected.revision + 1  # type: ignore[attr-defined]
    assert all(pages_of(node.engine.machine) == pages_of(machine) for node in trio.nodes.values())


def test_a_copy_of_a_machine_continues_exactly_as_the_original(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Machine()
    for index, command in enumerate((BeginTerm(*WINDOW), Adopt("c", 0), *FILL), 1):
        original.apply(index, index, command)
    before = pages_of(original)
    copy = original.copy()
    commands = (EVERYTHING, EVERYTHING, LeasedPut(b"own", b"", ttl_ms=5), RenewLeases((7,)))
    results = [copy.apply(20, 500_000, command) for command in commands]
    with monkeypatch.context() as patch:
        patch.setattr(state_hash, "_PARTS_AT_ONCE", 3)
        after = pages_of(copy)
    assert pages_of(original) == before
    assert [original.apply(20, 500_000, command) for command in commands] == results
    assert pages_of(original) == after


def test_a_snapshot_overtakes_a_long_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    trio = Trio(compaction=CompactionLimits(log_entries_max=20, backlog_bytes_max=0))
    leader = trio.elect()
    follower = trio.follower_of(leader)
    propose(leader, *FILL)
    trio.settle()
    monkeypatch.setattr(applier, "LONG_ENTRY_KEYS", 5)
    follower.held_lanes.add("snapshot")
    write(trio, leader, EVERYTHING)
    trio.wait(0.1)
    job = follower.jobs.pop()
    follower.held_lanes.clear()
    trio.cut = {follower.name}
    for number in range(60):
        write(trio, leader, Put(b"%d" % number, b""))
        trio.wait(0.04)
    old_machine = follower.engine.machine
    trio.reconnect()
    trio.wait(1)
    assert follower.engine.machine is not old_machine
    follower.jobs.append(job)
    write(trio, leader, Put(b"last", b""))
    trio.wait(0.1)
    assert (follower.fatals, pages_of(follower.engine.machine)) == ([], pages_of(leader.engine.machine))


@pytest.mark.parametrize("begin", [KeepHistory, BeginTerm])
def test_key_limits_apply_only_under_the_legacy_rules(monkeypatch: pytest.MonkeyPatch, begin: Any) -> None:
    for module in (operation, transaction):
        monkeypatch.setattr(module, "RANGE_KEYS_MAX", 5)
    monkeypatch.setattr(lease_operations, "KEYS_MAX", 6)
    machine = Machine()
    for command in (begin(*WINDOW), *FILL):
        machine.apply(1, 0, command)
    machine = Machine.load(machine.state(), pages_of(machine)[1:])
    limited = begin is KeepHistory
    assert isinstance(machine.apply(2, 0, LeasedPut(b"7th", b"", lease=7)).result, LeaseRefused) == limited
    assert isinstance(machine.apply(3, 0, EVERYTHING).result, TooMuchToRead) == limited
    assert machine.items.count_within(b"p/", b"p0") == (6 if limited else 0)


# --- the history for etcd's clients ----------------------------------------------------------------------


def test_the_history_is_retained_once_an_etcd_client_connects() -> None:
    machine, begin = Machine(), BeginTerm(5, 1 << 20, 10**9, 0, lasting=Window(50, 1 << 20, 10**9))

    def history_after(*commands: Command, puts: int = 0) -> int:
        for command in (*commands, *[Put(b"a", b"")] * puts):
            machine.apply(machine.applied_index + 1, 0, decode(encode(command)))
        return machine.history.count

    assert history_after(begin, puts=20) == 5
    assert history_after(MakeHistoryLast(), puts=20) == 25
    machine = Machine.load(machine.state(), pages_of(machine)[1:])
    assert history_after(begin) == 25  # a new leader
    assert history_after(puts=40) == 50
    assert not machine.history.outran_compaction(0)  # nobody compacts
    history_after(Compact(3))  # too late
    assert machine.history.outran_compaction(0)
    assert not machine.history.outran_compaction(86_400_000)
    assert history_after(Compact(machine.revision), Compact(3), puts=50) == 50
    assert not machine.history.outran_compaction(0)
    history_after(puts=1)
    assert machine.history.outran_compaction(0)


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        (Limits(), (10_000_000, 1018 << 20)),
        (Limits(memory_bytes_max=4 << 30), (10_000_000, 250 << 20)),
        (Limits(history_changes_max=1_000, history_bytes_max=1 << 20), (1_000, 1 << 20)),
    ],
)
def test_the_retained_history_scales_with_memory_unless_configured(limits: Limits, expected: Any) -> None:
    lasting = with_lasting_history(limits, 16 << 30)
    assert (lasting.history_changes_max, lasting.history_bytes_max) == expected


def test_new_leader_rejects_writes_that_it_admitted_before_it_applied_auth_enable(trio: Trio) -> None:
    old = trio.elect()
    write(trio, old, users.AddUser(True, User("1" * 8, "root", (), b"", b"", (0, 0, 0), 0)))
    write(trio, old, users.GrantRole(True, "root", "root"))
    propose(old, users.SwitchAuth(True, True))
    old.work()
    while old.outbox:  # the followers get the entry, but never learn that it is committed
        peer, message = old.outbox.popleft()
        trio.nodes[peer].engine.receive(old.name, old.instance, message)
    trio.cut = {old.name}
    outcomes: list[list[Any]] = []

    def write_once_elected(node: Node) -> None:
        if node.engine.core.is_leader:
            assert not node.engine.machine.tokens.enabled
            outcomes.append(node.put(b"anonymous"))

    others = [node for node in trio.nodes.values() if node is not old]
    for node in others:
        set_hooks(node.engine, on_role=partial(write_once_elected, node))
    trio.wait(4)
    assert [type(error) for (error,) in outcomes] == [NoLeader]
    for node in others:
        assert node.engine.machine.tokens.enabled
        assert node.engine.machine.get(b"anonymous") is None


def test_a_new_leader_keeps_the_writes_that_it_admitted_after_it_applied_auth_enable(trio: Trio) -> None:
    old = trio.elect()
    write(trio, old, users.AddUser(True, User("1" * 8, "root", (), b"", b"", (0, 0, 0), 0)))
    write(trio, old, users.GrantRole(True, "root", "root"))
    write(trio, old, users.SwitchAuth(True, True))
    new, outcomes = trio.follower_of(old), []
    set_hooks(new.engine, on_role=lambda: new.engine.core.is_leader and outcomes.append(new.put(b"a")))

    transfer_leadership(trio, old)

    assert [applied(outcome).result.created for outcome in outcomes] == [True]
