"""What a real member promises while it forms, runs and stops. Each test depends on one rule alone."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from raftkv.backup.layout.store import BackupStore
from raftkv.backup.repair.maintenance import MaintenanceSettings
from raftkv.errors import (
    BadRequest,
    ConfigError,
    Draining,
    Fatal,
    JournalDamaged,
    NotReady,
    Overloaded,
    RaftkvError,
    TransferFailed,
)
from raftkv.kv.history.bounds import Window
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Put
from raftkv.model import Identity, Membership, Placement
from raftkv.node import raft_node, store_jobs
from raftkv.node.copies import Original, mark_as_copy
from raftkv.node.peers.admission import DUPLICATE, AdmissionState, Rejection
from raftkv.node.peers.identity import FILE as IDENTITY_FILE
from raftkv.node.peers.transport import Limits
from raftkv.node.raft_node import RaftNode
from raftkv.node.settings import NodeSettings
from raftkv.node.store_jobs import StoreProbe, _EngineView
from raftkv.node.threads import Executors
from raftkv.raft.core.election_timer import Timing
from raftkv.raft.engine_setup import EngineSettings
from raftkv.raft.health.assessment import Condition
from raftkv.raft.membership import Remove, changed
from raftkv.raft.messages import Heartbeat, LogWatermarks, PreVote, Removed, RequestVote
from raftkv.raft.snapshots.retention import CompactionLimits
from raftkv.storage.encryption import DiskKeys
from raftkv.system.clock import deadline_in, now_s
from tests.sim.bucket import MemoryBucket
from tests.support.waiting import until
from tests.unit.leader import OLD, Leader
from tests.unit.node.inline_executors import Inline
from tests.unit.node.starting import UNREACHABLE, form, started
from tests.unit.raft_port import Node, instance_of

ALONE = UNREACHABLE[:1]
N2 = SimpleNamespace(name="n2", instance=instance_of("n2"), process="")  # what a message needs of its Hello


@pytest.fixture
def fatals() -> list[Fatal]:
    return []


@pytest.fixture
async def leader(tmp_path: Path, fatals: list[Fatal]) -> AsyncIterator[RaftNode]:
    async with started(tmp_path, ALONE, on_fatal=fatals.append) as node:
        await node.wait_ready()
        yield node


@asynccontextmanager
async def with_silent_peer(directory: Path, fatals: list[Fatal]) -> AsyncIterator[tuple[RaftNode, Node]]:
    """Yields n1, and n2, which it has reached but which never sends anything."""
    async with Node("n2") as n2:
        members = (*ALONE, n2.member)
        founding = Membership("c" * 32, members, tuple((name, instance_of(name)) for name in ("n1", "n2")))
        form(directory, "n1", founding)
        n2.admission_state = AdmissionState(Identity("n2", N2.instance, founding.cluster), founding, members)
        async with started(directory, members, on_fatal=fatals.append) as n1:
            await until(lambda: "n2" in n1._links.known.reached)
            yield n1, n2


def put(node: RaftNode, timeout_s: float = 60) -> list[Any]:
    outcome: list[Any] = []
    node.propose_soon([Put(b"a", b"1")], outcome.append, deadline=deadline_in(timeout_s))
    return outcome


async def test_a_forming_node_rejects_requests_and_names_whom_it_waits_for(tmp_path: Path) -> None:
    async with started(tmp_path, UNREACHABLE) as node:
        for request in (node.check_formed, lambda: put(node)):
            with pytest.raises(NotReady, match="is waiting for n3"):
                request()
        with pytest.raises(NotReady, match="is waiting for n3"):
            await node.snapshots.listed()
        status = node.status()
        assert (status.ready, status.started, status.protocol_level) == (False, False, 0)


async def test_a_node_that_began_to_stop_while_it_was_forming_accepts_no_write(tmp_path: Path) -> None:
    async with started(tmp_path, ALONE) as node:
        assert node.engine is None
        node.drain()
        await until(lambda: node.leadership.role == "leader")
        with pytest.raises(Draining):
            put(node)


@pytest.mark.parametrize("halts_first", [False, True])
async def test_a_node_that_stops_while_it_writes_its_first_membership_starts_no_engine(
    tmp_path: Path, halts_first: bool
) -> None:
    async with started(tmp_path, ALONE) as node:
        assert "to write the membership" in node.status().ready_reason
        if halts_first:
            node.halt()
            await node._executors.close()  # The write has reported its result when this returns.
    assert node.engine is None
    async with started(tmp_path, ALONE) as restarted:
        assert restarted.engine is not None


@pytest.mark.parametrize("end", [RaftNode.drain, RaftNode.halt])
async def test_a_node_that_drains_or_has_halted_accepts_no_write(leader: RaftNode, end: Any) -> None:
    end(leader)
    with pytest.raises(Draining):
        put(leader)


async def test_a_node_finishes_its_accepted_writes_before_it_leaves(leader: RaftNode) -> None:
    outcome = put(leader)
    await leader.leave(timeout_s=60)
    [[applied]] = outcome
    assert applied.result.revision == leader.machine.revision


async def test_a_write_whose_time_is_up_is_rejected_instead_of_left_unknown(leader: RaftNode) -> None:
    with pytest.raises(Overloaded):
        put(leader, timeout_s=0)


async def test_a_write_wakes_those_who_wait_for_its_revision(leader: RaftNode) -> None:
    put(leader)
    await leader.wait_revision(leader.machine.revision + 1, deadline=deadline_in(60))
    assert leader.machine.get(b"a").value == b"1"


async def test_subscribers_see_the_state_that_a_snapshot_has_brought(leader: RaftNode) -> None:
    engine, seen = leader.engine, []
    leader.halt()
    leader.on_applied(lambda: seen.append(leader.machine))
    engine.applier.machine = Machine()
    engine._hooks.on_applied()
    assert seen == [engine.machine]


async def test_a_leader_whose_removal_is_refused_does_not_try_to_hand_over(leader: RaftNode) -> None:
    with pytest.raises(RaftkvError) as refusal:
        await leader.change_membership(Remove("n1"), deadline=deadline_in(60))
    assert not isinstance(refusal.value, TransferFailed)


async def test_changes_get_the_right_time_after_the_clock_is_set(tmp_path: Path, monkeypatch) -> None:
    step_s = 0
    clock = SimpleNamespace(time=lambda: time.time() + step_s, monotonic=time.monotonic)
    monkeypatch.setattr(raft_node, "time", clock)
    async with started(tmp_path, ALONE) as node:
        await node.wait_ready()
        step_s = 86_400
        await until(lambda: node.machine.history.unix_ms(node.log_time_ms()) / 1000 > time.time() + 80_000)


async def test_a_change_keeps_its_time_after_a_restart(tmp_path: Path, monkeypatch) -> None:
    step_s = 0
    clock = SimpleNamespace(time=lambda: time.time() + step_s, monotonic=time.monotonic)
    monkeypatch.setattr(raft_node, "time", clock)
    async with started(tmp_path, ALONE) as node:
        await node.wait_ready()
        outcome = put(node)
        await until(lambda: outcome)
        log_time_ms = node.machine.log_time_ms
        written_ms = node.machine.history.unix_ms(log_time_ms)
    step_s = 86_400
    async with started(tmp_path, ALONE) as node:
        await node.wait_ready()
        await until(lambda: len(node.machine.history.clock) > 1)
        assert node.machine.history.unix_ms(log_time_ms) == written_ms


async def test_a_node_stops_when_it_could_not_restart(leader, fatals, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(raft_node, "VERIFY_DISK_S", 0)
    (tmp_path / IDENTITY_FILE).unlink()
    await until(lambda: fatals)
    assert IDENTITY_FILE in str(fatals[0])


async def test_the_snapshot_that_a_restart_needs_is_kept_or_written_again(
    leader, fatals, monkeypatch
) -> None:
    manifest = await leader.snapshots.create()
    with pytest.raises(BadRequest, match="starts from"):
        await leader.snapshots.delete(manifest.id)
    store, compaction = leader._disk.opened.store, leader.engine.compaction
    taken = compaction.snapshots_taken
    await leader._executors.call("snapshot", lambda: store.delete(manifest.id))
    monkeypatch.setattr(raft_node, "VERIFY_DISK_S", 0)
    await until(lambda: compaction.snapshots_taken > taken)
    assert not fatals


async def test_the_journal_keeps_what_the_backup_lacks(tmp_path: Path) -> None:
    async with started(tmp_path, ALONE, remote=BackupStore(MemoryBucket("file:///store"))) as node:
        await node.wait_ready()
        assert node.engine._hooks.archived() <= node.last_index


@pytest.mark.parametrize("is_recorded", [False, True])
async def test_an_empty_place_is_an_error_only_where_the_cluster_has_its_store(is_recorded: bool) -> None:
    store = BackupStore(MemoryBucket("file:///store"))
    probe = StoreProbe(store, Inline(), lambda _: is_recorded, _EngineView(lambda: None), "probe")
    await probe.step()
    assert ("is the right file system mounted" in probe.error) == is_recorded


@pytest.mark.parametrize(("has_values", "is_recorded"), [(True, True), (False, True), (True, False)])
async def test_the_leader_notes_that_a_replacement_lacks_its_values(
    tmp_path: Path, has_values: bool, is_recorded: bool
) -> None:
    leader, store = Leader(tmp_path), BackupStore(MemoryBucket("file:///store"))
    if has_values:
        leader.upload(b"a")
    store.create(leader.membership.store.id, awaits_leader=True)

    await StoreProbe(store, Inline(), lambda _: is_recorded, leader, "probe").step()

    assert store.probe(leads=False)
    assert bool(store.catalogue(leader.membership.cluster).without_values) == (has_values and is_recorded)


async def test_only_the_leader_can_tell_a_node_that_it_was_removed(tmp_path: Path, fatals) -> None:
    async with with_silent_peer(tmp_path, fatals) as (n1, _):
        engine = n1.engine
        removed = Removed(changed(engine.membership, Remove("n1"), term=1, index=2))
        n1._links._on_message(N2, removed)
        assert not fatals
        engine.core.leader = "n2"
        n1._links._on_message(N2, removed)
        assert "n1 was removed" in str(fatals[0])


@pytest.mark.parametrize(("proven", "is_admitted"), [(True, False), (True, True), (False, False)])
async def test_a_node_stops_as_a_duplicate_only_on_proof_and_if_nobody_admits_it(
    tmp_path: Path, fatals, monkeypatch, proven: bool, is_admitted: bool
) -> None:
    async with with_silent_peer(tmp_path, fatals) as (n1, _):
        links, refusal = n1._links, Rejection(DUPLICATE, "it runs twice", proven)
        if not is_admitted:
            links.known.outbound_disconnected("n2")
        links._rejections._stop_if_duplicate("n3", refusal)
        assert not fatals
        monkeypatch.setattr("raftkv.node.links.now_s", lambda: now_s() + Limits().handshake_seconds_max + 1)
        links._rejections._stop_if_duplicate("n3", refusal)
        assert bool(fatals) == (proven and not is_admitted)


async def test_a_member_hears_its_mark_when_it_is_reached_again(tmp_path: Path, fatals) -> None:
    async with with_silent_peer(tmp_path, fatals) as (n1, n2):
        marks = LogWatermarks({N2.instance: 9})
        n1.engine.core.leader = "n2"  # Only a leader's watermarks of other disks are kept.
        n1._links._on_message(N2, marks)
        n1._links.transport.set_members(())
        await until(lambda: not n1._links.known.reached)
        n1._links.transport.set_members(n1._links.known.dialed)
        await until(lambda: marks.watermarks in [getattr(each, "watermarks", {}) for _, each in n2.messages])


async def test_a_restart_does_not_help_an_older_copy_of_a_disk(tmp_path: Path, fatals) -> None:
    async with with_silent_peer(tmp_path, fatals) as (n1, n2):
        members = (*ALONE, n2.member)
        n1._links._on_message(N2, LogWatermarks({instance_of("n1"): n1.last_index + 1}))
        assert isinstance(fatals[0], JournalDamaged)
    with pytest.raises(JournalDamaged, match="older copy"):
        async with started(tmp_path, members):
            pass


async def test_the_settings_reach_the_engine_and_the_disk(tmp_path: Path, monkeypatch) -> None:
    engine, directory = Mock(wraps=raft_node.Engine), Mock(wraps=raft_node.DataDirectory)
    monkeypatch.setattr(raft_node, "Engine", engine)
    monkeypatch.setattr(raft_node, "DataDirectory", directory)
    settings = {
        "timing": Timing(read_lease=True),
        "compaction": CompactionLimits(log_bytes_max=1 << 20, backlog_bytes_max=2 << 20),
        "history": Window(1000, 2000, 3000),
        "lasting_history": Window(4000, 5000, 6000),
        "placement": Placement("east", 7),
    }
    keys, store = DiskKeys((bytes(32),), encrypts=True), BackupStore(MemoryBucket("file:///store"))
    async with started(tmp_path, ALONE, settings=settings | {"disk_keys": keys}, remote=store) as node:
        await until(lambda: node.engine)
        assert engine.call_args.kwargs["settings"] == EngineSettings(**settings)
        assert engine.call_args.kwargs["backup_store"].store is store
        _, _, used_keys, _, kept_bytes, _ = directory.open.call_args.args
        assert (used_keys, kept_bytes, node.status().disk_key) == (keys, 3 << 20, keys.newest_id)


async def test_a_copy_marks_both_of_its_stores_even_if_they_fail_at_first(
    tmp_path: Path, monkeypatch
) -> None:
    attempts = []

    def mark_copy(*arguments: object) -> None:
        attempts.append(arguments)
        if attempts.count(arguments) == 1:
            raise RaftkvError("the store is down")

    monkeypatch.setattr(store_jobs, "mark_copy", mark_copy)
    monkeypatch.setattr(store_jobs, "PROBE_RETRY_S", 0.01)
    form(tmp_path, "n1", Membership("c" * 32, ALONE, (("n1", instance_of("n1")),)))
    mark_as_copy(tmp_path, Original("original", ()))
    store, mirror = (BackupStore(MemoryBucket(f"file:///{name}")) for name in ("store", "mirror"))
    async with started(
        tmp_path, ALONE, settings={"maintenance": MaintenanceSettings(mirror=mirror)}, remote=store
    ):
        await until(lambda: len(attempts) == 4)
    assert [attempts.count((each, "c" * 32, "original")) for each in (store, mirror)] == [2, 2]


async def test_a_copy_stops_only_if_its_original_calls_it(leader: RaftNode, fatals) -> None:
    leader._disk.original = Original("original", ())
    for cluster, expected in (("another", []), ("original", [ConfigError])):
        leader._links._on_rejected(SimpleNamespace(cluster=cluster, name="n2", target="n1"))
        assert list(map(type, fatals)) == expected


async def test_a_node_that_may_have_been_replaced_hears_a_leader_but_no_candidate(leader: RaftNode) -> None:
    leader.halt()
    links, messages = leader._links, [Heartbeat(9, 1), PreVote(9, 9, 9), RequestVote(9, 9, 9)]
    for abstains, expected in ((True, messages[:1]), (False, messages)):
        links.succession, links._running = Mock(abstains=abstains), MagicMock()
        for message in messages:
            links._on_message(N2, message)
        assert [call.args[-1] for call in links._running.engine.receive.call_args_list] == expected


async def test_the_store_and_the_mirror_fail_and_recover_separately(tmp_path: Path, monkeypatch) -> None:
    def probe_with(*outcomes: object) -> Any:
        remaining = iter(outcomes)
        return lambda **_: next(remaining)  # An executor hands over an error as the result.

    clock = Mock(return_value=0)
    monkeypatch.setattr(store_jobs, "now_s", clock)
    store, mirror = (BackupStore(MemoryBucket(f"file:///{name}")) for name in ("store", "mirror"))
    store.probe = probe_with(True, RaftkvError("a"), RaftkvError("b"), True)
    mirror.probe = probe_with(RaftkvError("c"), RaftkvError("d"), True, True)
    settings = NodeSettings(
        "n1", tmp_path, ALONE, (), ("", 0), maintenance=MaintenanceSettings(mirror=mirror)
    )
    duties = store_jobs.StoreJobs(settings, store, Inline(), lambda: None)
    for expected in ((0, "", 0, "c"), (1, "a", 1, "d"), (2, "b", 0, ""), (0, "", 0, "")):
        await duties._store_probe.step()
        await duties._mirror_probe.step()
        found = duties.add_condition(Condition(headroom_bytes=5))
        assert (
            found.store_silent_s,
            found.store_error,
            found.mirror_silent_s,
            found.mirror_error,
        ) == expected
        assert (found.stores, found.headroom_bytes) == (2, 5)
        clock.return_value += 1


@pytest.mark.parametrize("backup", ["current", "behind", "unreachable"])
async def test_a_shutdown_without_log_archiving_warns_of_later_writes(tmp_path, caplog, backup) -> None:
    leader = Leader(tmp_path)
    leader.apply(Put(b"early", b""))
    leader.take_snapshot()
    leader.apply(Put(b"late", b"")) if backup == "behind" else leader.append_no_op()
    leader.buckets[OLD].reachable = backup != "unreachable"
    settings = NodeSettings("n1", tmp_path, ALONE, (), ("", 0), archive_interval_s=0)
    membership, index = leader.membership, leader.machine.applied_index
    core = Mock(leading=False, membership=membership, committed_membership=membership, last_applied=index)
    wal = MagicMock(**{"__getitem__.return_value": (b"", index, 1), "memory.tail_start.return_value": 0})
    follower = Mock(core=core, wal=wal, machine=leader.machine, membership=membership)
    follower.compaction.manifest = None
    jobs = store_jobs.StoreJobs(settings, leader.store(OLD), Executors(), lambda: follower)

    await jobs.flush(follower, Mock(), asyncio.get_running_loop().time() + 600, after=asyncio.sleep(0))

    assert ("backup_incomplete" in caplog.text) == (backup != "current")
