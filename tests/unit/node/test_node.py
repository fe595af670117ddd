"""Runs one real member, with its disk, threads and clock, against a fake peer on loopback."""

from __future__ import annotations

import asyncio
import itertools
import json
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.access.bootstrap import REMEDY
from raftkv.config.load import Config
from raftkv.errors import DiskLost, Fatal, IdentityRefused, NotAMember
from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import AdmissionState
from raftkv.node.raft_node import RaftNode
from raftkv.node.settings import NodeSettings
from raftkv.raft.membership import Remove, changed
from raftkv.server.replace_lost import REPLACING, replace_if_lost, replace_lost_member
from raftkv.storage.journal.reserve import JOURNAL_FILES, RESERVE_FILE_BYTES
from raftkv.system.clock import now_s
from tests.unit.fake_node import Drop, FakeNode, Reply, problem
from tests.unit.node.starting import UNREACHABLE, form, started
from tests.unit.raft_port import SECRET, Node, instance_of, until


async def test_a_node_stops_once_a_majority_reports_its_removal(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The node was offline during its removal. A single peer's report cannot stop it."""
    fatals: list[Fatal] = []
    async with asyncio.timeout(60), Node("n2") as n2, Node("n3") as n3:
        members = (UNREACHABLE[0], n2.member, n3.member)
        founding = Membership(
            "c" * 32, members, tuple((member.name, instance_of(member.name)) for member in members)
        )
        form(tmp_path, "n1", founding)
        without_n1 = changed(founding, Remove("n1"), term=1, index=2)
        n2.admission_state = AdmissionState(
            Identity("n2", instance_of("n2"), founding.cluster), without_n1, members
        )
        n3.admission_state = AdmissionState(
            Identity("n3", instance_of("n3"), founding.cluster), founding, members
        )
        n1 = RaftNode(
            NodeSettings("n1", tmp_path, members, (SECRET,), ("127.0.0.1", 0)),
            on_fatal=fatals.append,
        )
        try:
            await n1.start()
            await until(lambda: "no member n1" in n1.status().ready_reason)
            assert not fatals
            n3.admission_state = AdmissionState(
                Identity("n3", instance_of("n3"), founding.cluster), without_n1, members
            )
            n3.transport.set_members(())
            await until(lambda: bool(fatals))
        finally:
            await n1.stop()
    assert isinstance(fatals[0], IdentityRefused)
    assert "n1 was removed" in str(fatals[0])
    assert sum("refused_by_peer node=n1 peer=n2" in message for message in caplog.messages) == 1, (
        "it must retry frequently"
    )


@pytest.mark.parametrize(("is_member", "kind"), [(True, DiskLost), (False, NotAMember)])
async def test_a_node_with_an_empty_disk_learns_whether_it_is_a_member(
    tmp_path: Path, is_member: bool, kind: type[Fatal]
) -> None:
    fatals: list[Fatal] = []
    async with asyncio.timeout(60), Node("n2") as n2:
        members = (UNREACHABLE[0], n2.member, UNREACHABLE[1])
        membership = Membership(
            "c" * 32, members, tuple((member.name, instance_of(member.name)) for member in members)
        )
        if not is_member:
            membership = changed(membership, Remove("n1"), term=1, index=2)
        n2.admission_state = AdmissionState(Identity("n2", instance_of("n2"), "c" * 32), membership, members)
        n1 = RaftNode(
            NodeSettings("n1", tmp_path, members, (SECRET,), ("127.0.0.1", 0)),
            on_fatal=fatals.append,
        )
        try:
            await n1.start()
            await until(lambda: bool(fatals))
        finally:
            await n1.stop()
    assert type(fatals[0]) is kind


@pytest.mark.parametrize(("is_learner", "promoting"), [(False, False), (True, False), (True, True)])
async def test_replacement_of_a_lost_member_keeps_its_role_through_an_interruption(
    tmp_path: Path, is_learner: bool, promoting: bool
) -> None:
    not_found = problem(404, "no_such_member")
    plan = Reply(body=json.dumps({"before": {"learners": ["n1"] * is_learner}}).encode())
    listed = Reply(body=json.dumps({"members": [{"name": "n1", "promoting": promoting}]}).encode())
    async with FakeNode(plan, *[listed] * is_learner, Reply(), Drop(), not_found, Reply()) as n2:
        members = (UNREACHABLE[0], Member("n2", "127.0.0.1:1", n2.url))
        config = Config(name="n1", data_dir=tmp_path, members=members, secrets=SECRET)
        await asyncio.to_thread(replace_lost_member, config)
        assert (tmp_path / REPLACING).exists()  # The marker makes the next start resume the replacement.
        await asyncio.to_thread(replace_lost_member, config)
        assert not (tmp_path / REPLACING).exists()
        writes = [request.method for request in n2.requests if request.method != "GET"]
        assert writes == ["DELETE", "DELETE", "POST", "DELETE", "POST"]
        assert json.loads(n2.requests[-1].body)["auto_promote"] == (promoting or not is_learner)


async def test_a_node_advises_a_replacement_only_until_it_has_replaced_its_member(tmp_path: Path) -> None:
    plan = Reply(body=json.dumps({"before": {"learners": []}}).encode())
    async with FakeNode(plan, Reply(), Drop(), problem(404, "no_such_member"), Reply()) as n2:
        members = (UNREACHABLE[0], Member("n2", "127.0.0.1:1", n2.url))
        config = Config(name="n1", data_dir=tmp_path, members=members, secrets=SECRET, replace_lost=True)
        removed, lost = NotAMember("add the member"), DiskLost("replace the member")

        assert await asyncio.to_thread(replace_if_lost, config, removed) is removed
        assert not n2.requests
        assert await asyncio.to_thread(replace_if_lost, config, lost) is lost  # The addition fails.
        last = await asyncio.to_thread(replace_if_lost, config, removed)

    assert type(last) is NotAMember
    assert "has replaced its member (--replace-lost). Start it again" in str(last)


@pytest.mark.parametrize("rejection", [problem(401, "unauthenticated"), problem(403, "forbidden")])
async def test_a_replacement_whose_token_is_rejected_names_the_cause_and_the_remedy(tmp_path, rejection):
    async with FakeNode(rejection) as n2:
        members = (UNREACHABLE[0], Member("n2", "127.0.0.1:1", n2.url))
        config = Config(name="n1", data_dir=tmp_path, members=members, secrets=SECRET, replace_lost=True)
        last = await asyncio.to_thread(replace_if_lost, config, DiskLost("replace the member"))
    assert type(last) is DiskLost
    assert f"said so. {REMEDY}" in str(last)


async def test_a_removed_member_does_not_rejoin_automatically(tmp_path: Path) -> None:
    """The node that reported the lost disk had been removed too, and did not know it."""
    async with FakeNode(problem(404, "no_such_member")) as n2:
        config = Config(
            name="n1",
            data_dir=tmp_path,
            members=(UNREACHABLE[0], Member("n2", "127.0.0.1:1", n2.url)),
            secrets=SECRET,
        )
        await asyncio.to_thread(replace_lost_member, config)
        assert not (tmp_path / REPLACING).exists()
        assert [(request.method, request.target) for request in n2.requests] == [
            ("DELETE", "/v1/cluster/members/n1?dry_run=true")
        ]


async def test_a_follower_that_hears_its_leader_but_cannot_dial_it_cannot_serve(tmp_path, monkeypatch):
    ports = dict(zip(("n1", "n2", "n3"), itertools.count(find_base_port(), 10), strict=False))
    members = tuple(Member(name, f"127.0.0.1:{port}", f"http://{name}") for name, port in ports.items())
    nodes, is_open = [], asyncio.Event()

    async def dial_when_open(dial):
        await is_open.wait()
        return await dial()

    async with asyncio.timeout(100), AsyncExitStack() as stack:
        for name, port in ports.items():
            settings = NodeSettings(name, tmp_path / name, members, (SECRET,), ("127.0.0.1", port))
            nodes.append(node := RaftNode(settings, on_fatal=pytest.fail))
            stack.push_async_callback(node.stop)
            await node.start()
        await until(lambda: all(each.can_serve for each in nodes))
        follower = next(each for each in nodes if not each.engine.core.is_leader)
        connectors = follower._links.transport._connectors.values()
        await until(lambda: all(each.link for each in connectors))
        for connector in connectors:
            monkeypatch.setattr(connector, "_find_peer", partial(dial_when_open, connector._find_peer))
            connector.link.end("closed")
        await until(lambda: follower.status().ready and not follower.can_serve)
        is_open.set()
        await until(lambda: follower.can_serve)


async def test_consensus_detects_system_suspend(tmp_path: Path) -> None:
    """On any other clock, the read lease of a suspended leader would still look valid."""
    form(tmp_path, "n1", Membership("c" * 32, UNREACHABLE[:1], (("n1", instance_of("n1")),)))
    n1 = RaftNode(
        NodeSettings("n1", tmp_path, UNREACHABLE[:1], (SECRET,), ("127.0.0.1", 0)),
        on_fatal=lambda fatal: None,
    )
    try:
        await n1.start()
        await until(lambda: n1.engine is not None)
        assert n1.engine.core.clock is now_s
    finally:
        await n1.stop()


@pytest.mark.interpreted
async def test_a_new_cluster_is_not_ready_before_it_can_serve_watches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.raft.requests.first_commands.FirstCommands.entries", lambda *_: ())
    n1 = RaftNode(
        NodeSettings("n1", tmp_path, UNREACHABLE[:1], (SECRET,), ("127.0.0.1", 0)),
        on_fatal=pytest.fail,
    )
    try:
        await n1.start()
        await until(lambda: "is still starting" in n1.status().ready_reason)
        monkeypatch.undo()
        n1.engine.wall_clock_stepped()  # logs the first commands again
        await n1.wait_ready()
        assert n1.machine.history.window is not None
    finally:
        await n1.stop()


async def test_a_journal_that_has_used_its_part_can_still_record_the_next_snapshot(tmp_path: Path) -> None:
    async with started(tmp_path, UNREACHABLE[:1]) as n1:
        await n1.wait_ready()
        await n1.disk_space.measure(0)
        reserve = n1._disk.reserve
        assert reserve.release_for_journal(JOURNAL_FILES * RESERVE_FILE_BYTES)
        assert not reserve.release_for_journal(1)
        await n1.snapshots.create()
        assert reserve.release_for_journal(1)
