"""Tests the membership API and `raftkv member …` against real nodes."""

from __future__ import annotations

import asyncio
import http.client
import json
import secrets
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from cluster.local import PORTS_PER_NODE, find_base_port
from raftkv.client import SyncClient
from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import AdmissionState
from raftkv.node.peers.transport import split_address
from tests.cluster.advice import operating
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_settled, wait_until
from tests.unit.raft_port import BarePeer

RESPONSES_MIN = 21  # the minimum for a meaningful run


class PerNodeSecrets(LocalCluster):
    """A cluster in which each node has its own secret file, as on separate machines."""

    def secret_of(self, name: str) -> Path:
        return self.data_dir / f"{name}.secret"

    def set_secrets(self, name: str, *secrets: str) -> None:
        """Writes the node's secrets, and waits until it has reloaded them."""
        fresh = self.data_dir / "secret.new"
        fresh.write_text("\n".join(secrets))
        fresh.chmod(0o600)
        fresh.replace(self.secret_of(name))
        wait_until(lambda: (self.status(name) or {}).get("cluster_secrets") == len(secrets))

    def command(self, name: str) -> list[str]:
        path = self.secret_of(name)
        if not path.exists():
            shutil.copy(self.secret_path, path)
        return [*super().command(name), "--secret-file", str(path)]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PerNodeSecrets]:
    with PerNodeSecrets(tmp_path_factory.mktemp("members"), base_port=find_base_port()) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def nodes(shared: PerNodeSecrets) -> PerNodeSecrets:
    wait_settled(shared)
    return shared


def member(cluster: LocalCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raftkv", "member", *arguments]
    endpoints = ",".join(cluster.api_urls())
    return subprocess.run([*command, "--endpoints", endpoints], capture_output=True, text=True)


def changed(result: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert result.returncode == 0, result.stderr
    document: dict[str, Any] = json.loads(result.stdout)
    return document


def test_leadership_transfers_to_the_target(nodes: LocalCluster) -> None:
    for name in (*nodes.names, *reversed(nodes.names)):
        before = nodes.wait_leader()
        result = member(nodes, "transfer-leader", "--to", name, "-o", "json")
        assert result.returncode == 0, result.stderr
        assert json.loads(result.stdout)["leader"] == name
        assert nodes.wait_leader() == name, f"{before} led"
        wait_settled(nodes)


def test_transfer_without_a_target_picks_another_member(nodes: LocalCluster) -> None:
    before = nodes.wait_leader()
    with SyncClient(nodes.api_urls()) as client:
        after = client.transfer_leadership()["leader"]
    assert after != before
    assert nodes.wait_leader() == after


def post_once(nodes: LocalCluster, at: str, path: str, **body: object) -> tuple[int, Any]:
    """Sends a request as curl would, without the client's retries."""
    with closing(http.client.HTTPConnection(nodes.api_url(at).removeprefix("http://"))) as connection:
        content = json.dumps(body) if body else None
        connection.request("POST", f"/v1/cluster/{path}", content, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, json.load(response)


def test_a_transfer_can_restrict_its_candidates(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    other = next(name for name in nodes.names if name != leader)
    for body, status in (
        ({"among": []}, 400),
        ({"among": [other], "to": other}, 400),
        ({"among": ["n9"]}, 404),
    ):
        assert post_once(nodes, leader, "leader", **body)[0] == status
    assert post_once(nodes, leader, "leader", among=[other, leader])[1]["leader"] == leader
    assert post_once(nodes, leader, "leader", among=[other])[1]["leader"] == other


def test_concurrent_transfers_each_reach_their_target(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    targets = [name for name in nodes.names if name != leader]
    with ThreadPoolExecutor() as pool:
        responses = list(pool.map(lambda to: post_once(nodes, leader, "leader", to=to), targets))
    assert [(status, body.get("leader")) for status, body in responses] == [(200, to) for to in targets]


def test_a_membership_change_waits_for_a_concurrent_transfer(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    successor, demoted = (name for name in nodes.names if name != leader)
    with ThreadPoolExecutor() as pool:
        change = pool.submit(post_once, nodes, leader, f"members/{demoted}/demote")
        transfer = pool.submit(post_once, nodes, leader, "leader", to=successor)
    assert (change.result()[0], transfer.result()[0]) == (200, 200), (change.result(), transfer.result())
    with SyncClient(nodes.api_urls()) as client:
        client.promote_member(demoted)


def test_transfer_applies_only_to_the_expected_leader(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    other = next(name for name in nodes.names if name != leader)
    nothing = member(nodes, "transfer-leader", "--from", other)
    assert (nothing.returncode, nothing.stdout) == (0, ""), nothing.stderr
    assert f"{other} does not lead ({leader})" in nothing.stderr
    assert nodes.wait_leader() == leader
    assert member(nodes, "transfer-leader", "--from", leader).returncode == 0
    assert nodes.wait_leader() != leader


def test_transfer_to_an_unknown_or_unreachable_member_fails(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    assert member(nodes, "transfer-leader", "--to", "n9").returncode == 3
    unreachable = next(name for name in nodes.names if name != leader)
    nodes.pause(unreachable)
    try:
        refused = member(nodes, "transfer-leader", "--to", unreachable)
        # The reason depends on whether the leader has already dropped the silent connection.
        assert (refused.returncode, f"transfer_failed: {unreachable}" in refused.stderr) == (2, True), (
            refused.stderr
        )
        with SyncClient([nodes.api_url(leader)]) as client:
            client.put("still", b"led")
    finally:
        nodes.kill(unreachable)  # If it resumed, the TimeoutNow in its socket would disturb the next test.
        nodes.start(unreachable)


def test_members_are_listed_as_the_leader_sees_them(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    listing = member(nodes, "list")
    assert listing.returncode == 0, listing.stderr
    rows = dict(line.split("\t", 1) for line in listing.stdout.splitlines())
    assert set(rows) == {"name", *nodes.names}
    assert [name for name in nodes.names if rows[name].startswith("leader\t")] == [leader]
    assert nodes.raft_address("n2") in rows["n2"]
    assert "\t-\t-\t" not in rows["n1"], "the leader must report each member's progress"
    assert "3 of 3 voters respond" in listing.stderr


def test_member_is_added_promoted_and_removed(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, nodes=4, founders=3, base_port=find_base_port(4)) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        wait_settled(cluster)
        with SyncClient(cluster.api_urls()) as client:
            client.put("before", b"it came")
            addresses = ("--peer", cluster.raft_address("n4"), "--client-url", cluster.api_url("n4"))
            planned = changed(member(cluster, "add", "n4", *addresses, "--dry-run", "-o", "json"))
            assert (planned["dry_run"], planned["after"]["learners"]) == (True, ["n4"])
            assert len(client.cluster()["members"]) == 3

            added = changed(member(cluster, "add", "n4", *addresses, "-o", "json"))
            assert added["after"] == planned["after"]
            assert member(cluster, "add", "n4", *addresses).returncode == 2
            cluster.start("n4")
            promoted = changed(member(cluster, "promote", "n4", "--timeout", "30", "-o", "json"))
            assert promoted["after"]["voters"] == ["n1", "n2", "n3", "n4"]
            assert promoted["after"]["quorum"] == 3
            # The promotion needs only the link to the leader. The followers may not have reached n4 yet.
            wait_until(lambda: client.cluster()["failures_tolerated"] == 1, "a tolerance of one failure")
            cluster.wait_ready(["n4"])
            with SyncClient([cluster.api_url("n4")]) as n4_client:
                assert n4_client.get("before").value == b"it came"

            wait_settled(cluster)
            leader = cluster.wait_leader()
            removed = changed(member(cluster, "remove", leader, "--yes", "-o", "json"))
            assert leader not in removed["after"]["voters"]
            assert cluster.wait_stopped(leader) == 1
            assert "To rejoin, add it" in "\n".join(cluster.last_log_lines(leader))
            client.put("after", b"it went")
            assert leader not in [member["name"] for member in client.cluster()["members"]]


def test_follower_answers_the_request_that_removes_it(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, base_port=find_base_port()) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        follower = next(name for name in cluster.names if name != cluster.wait_leader())
        with SyncClient([cluster.api_url(follower)]) as client:
            assert follower not in client.remove_member(follower)["after"]["voters"]
        assert cluster.wait_stopped(follower) == 1


def test_a_member_that_is_replaced_while_it_runs_can_return_with_an_empty_disk(tmp_path: Path) -> None:
    with operating(tmp_path, "--drain-seconds", 1, nodes=3) as operator:
        operator.run("member", "replace", "n3", "--yes")
        operator.sees_exit("n3", "n3 was removed")
        shutil.rmtree(operator.cluster.node_dir("n3"))
        operator.cluster.joining.add("n3")
        operator.cluster.start("n3")
        operator.finds_all_well()


def test_members_exchange_their_addresses(tmp_path: Path) -> None:
    class Rotated(LocalCluster):
        def api_port(self, name: str) -> int:
            return super().api_port(self.names[self.names.index(name) - steps])

    steps = 0
    with Rotated(tmp_path, base_port=find_base_port()) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        cluster.kill_all()
        steps = 1
        cluster.start_all()
        cluster.wait_ready()
        expected = [(cluster.raft_address(name), cluster.api_url(name)) for name in cluster.names]
        with SyncClient(cluster.api_urls()) as client:
            wait_until(
                lambda: (
                    [(each["peer"], each["client_url"]) for each in client.cluster()["members"]] == expected
                )
            )


def call_as_removed(nodes: LocalCluster, target: str, secret: bytes) -> None:
    """Connects as the removed member n9 and claims to be the only member. Returns once the node admits it, or
    raises AssertionError."""
    status = nodes.status(target)
    assert status is not None
    removed = Identity("n9", "9" * 32, status["cluster_id"])
    only_member = (Member("n9", "127.0.0.1:1", "http://127.0.0.1:1"),)
    claimed = Membership(
        removed.cluster, only_member, ((removed.name, removed.instance),), term=2**40, index=2**40
    )

    async def call() -> None:
        hello = AdmissionState(removed, claimed, only_member).hello(target=target, release="")
        peer = BarePeer(*await asyncio.open_connection(*split_address(nodes.raft_address(target))))
        try:
            await peer.introduce(hello, secret)
        finally:
            peer.close()

    asyncio.run(call())


def test_removed_member_claiming_a_newer_membership_stops_no_node(nodes: LocalCluster) -> None:
    """The removed member still has the cluster secret."""
    for name in nodes.names:
        call_as_removed(nodes, name, nodes.secret_path.read_bytes().strip())
    for name in nodes.names:
        with SyncClient([nodes.api_url(name)]) as client:
            client.put("still", name.encode())
            assert client.get("still").value == name.encode()
            assert [member["name"] for member in client.cluster()["members"]] == list(nodes.names)


def test_secret_rotates_under_load_and_locks_out_a_removed_member(nodes: PerNodeSecrets) -> None:
    """The rotation causes no election. A busy machine may cause one, but not on every attempt."""
    for _ in range(3):
        wait_settled(nodes)
        leader = nodes.wait_leader()
        term = (nodes.status(leader) or {})["term"]
        old = nodes.secret_path.read_text().strip()
        ended = threading.Event()
        with ThreadPoolExecutor(len(nodes.names)) as pool:
            loads = [pool.submit(write_until, nodes.api_port(name), ended) for name in nodes.names]
            try:
                change_secret(nodes, old, secrets.token_hex(32))
            finally:
                ended.set()
            statuses = {status for load in loads for status in load.result()}
        for name in nodes.names:
            with pytest.raises(AssertionError, match="closed the connection"):
                call_as_removed(nodes, name, old.encode())
        if [(nodes.status(name) or {}).get("term") for name in nodes.names] == [term] * 3:
            assert statuses <= {200, 201}
            return
    raise AssertionError("every attempt had an election")


def write_until(port: int, ended: threading.Event) -> list[int]:
    """Returns the statuses of writes to one node, without retries. There are at least `RESPONSES_MIN`,
    however slow the machine is."""
    statuses: list[int] = []
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    while not ended.is_set() or len(statuses) < RESPONSES_MIN:
        connection.request("PUT", "/v1/kv/load", b"v")
        response = connection.getresponse()
        response.read()
        statuses.append(response.status)
    connection.close()
    return statuses


def change_secret(nodes: PerNodeSecrets, old: str, new: str) -> None:
    """Rotates the secret as described in `docs/operate/credential-rotation.md`."""

    def with_old(name: str) -> set[str]:
        return {peer["name"] for peer in (nodes.status(name) or {})["peers"] if peer["old_secret"]}

    first, *others = nodes.names
    nodes.set_secrets(first, new, old)
    assert with_old(first) == set(others)
    for name in others:
        call_as_removed(nodes, name, old.encode())
        nodes.set_secrets(name, new, old)
    wait_until(lambda: not any(with_old(name) for name in nodes.names))
    for name in nodes.names:
        nodes.set_secrets(name, new)
    nodes.secret_path.write_text(new)


def test_a_lost_disk_is_replaced_under_its_old_name(nodes: LocalCluster) -> None:
    lost = next(name for name in nodes.names if name != nodes.wait_leader())
    nodes.kill(lost)
    shutil.rmtree(nodes.node_dir(lost))
    nodes.start(lost)
    assert nodes.wait_stopped(lost) == 1, "an empty disk under a known name must be rejected"
    assert "empty" in "\n".join(nodes.last_log_lines(lost))
    replaced = changed(member(nodes, "replace", lost, "--yes", "-o", "json"))
    assert replaced["after"]["learners"] == [lost]
    shutil.rmtree(nodes.node_dir(lost))
    nodes.joining.add(lost)
    nodes.start(lost)
    nodes.wait_ready([lost])
    with SyncClient(nodes.api_urls()) as client:
        wait_until(lambda: all(member["role"] != "learner" for member in client.cluster()["members"]))
        assert len(client.cluster()["members"]) == 3


@pytest.mark.soak  # In `test_members_exchange_their_addresses`, all members move.
def test_moved_member_is_reached_at_its_new_address(tmp_path: Path) -> None:
    """A member is identified by name. After it restarts with new addresses, its peers learn them."""
    with LocalCluster(tmp_path, base_port=find_base_port(4)) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        moving = next(name for name in cluster.names if name != cluster.wait_leader())
        cluster.stop(moving)
        port = cluster.api_port("n1") + 3 * PORTS_PER_NODE
        moved = {
            cluster.raft_address(moving): f"127.0.0.1:{port + 1}",
            cluster.api_url(moving): f"http://127.0.0.1:{port}",
            f"127.0.0.1:{cluster.api_port(moving)}": f"127.0.0.1:{port}",
        }
        command = cluster.command(moving)
        for before, after in moved.items():
            command = [word.replace(before, after) for word in command]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
            try:
                others = [cluster.api_url(name) for name in cluster.names if name != moving]
                with SyncClient(others) as client:

                    def has_moved() -> bool:
                        entry = {member["name"]: member for member in client.cluster()["members"]}[moving]
                        return entry["peer"].endswith(f":{port + 1}") and entry["reachable"]

                    wait_until(has_moved)
                    client.put("after", b"the move")
                with SyncClient([f"http://127.0.0.1:{port}"]) as n4_client:
                    assert n4_client.get("after").value == b"the move"
            finally:
                process.terminate()


def test_no_leader_lacks_acknowledged_writes_after_a_disk_loss(tmp_path: Path) -> None:
    """One follower lags, the other returns with a wiped disk, and the leader is down. If the two could elect
    a leader, they would lose the writes that only the old leader and the wiped disk had.
    """
    with LocalCluster(tmp_path, base_port=find_base_port()) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        leader = cluster.wait_leader()
        behind, wiped = (name for name in cluster.names if name != leader)
        with SyncClient(cluster.api_urls()) as client:
            client.put("early", b"everybody has it")
            cluster.kill(behind)
            acknowledged = [client.put(f"late/{number}", b"two have it") for number in range(20)]
        cluster.kill(leader)
        cluster.kill(wiped)
        shutil.rmtree(cluster.node_dir(wiped))
        cluster.start(behind)
        cluster.joining.add(wiped)  # It keeps waiting, so it could be counted by mistake.
        cluster.start(wiped)
        wait_until(lambda: (cluster.status(behind) or {}).get("term", 0) > 0)
        refusals = 0
        for _ in range(40):  # several election timeouts
            status = cluster.status(behind)
            assert status is not None
            assert status["role"] != "leader"
            refusals += not cluster.ready(behind)
            time.sleep(0.1)
        assert refusals == 40
        assert (cluster.status(wiped) or {}).get("role") != "leader"

        cluster.start(leader)
        cluster.wait_ready([leader, behind])
        with SyncClient([cluster.api_url(behind)]) as client:
            item = client.get("late/19")
            assert (item.value, item.revision) == (b"two have it", acknowledged[-1].revision)
            assert len(list(client.list("late/"))) == 20
        replaced = changed(member(cluster, "replace", wiped, "--yes", "-o", "json"))
        assert replaced["after"]["learners"] == [wiped]
        cluster.wait_ready([wiped])
        with SyncClient([cluster.api_url(wiped)]) as client:
            assert client.get("late/0").value == b"two have it"


def test_two_members_removed_together_rejoin_with_their_disks(tmp_path: Path) -> None:
    """Neither knows of its removal. Each still counts the other, so no majority reports the removal."""
    with LocalCluster(tmp_path, base_port=find_base_port()) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        disks = {name: (cluster.node_dir(name) / "identity.json").read_bytes() for name in ("n2", "n3")}
        with SyncClient(cluster.api_urls()) as client:
            client.put("before", b"they went")
            client.transfer_leadership("n1")
        wait_settled(cluster)
        with SyncClient(cluster.api_url("n1")) as client:
            for name in ("n3", "n2"):
                cluster.pause(name)
                client.remove_member(name)
            for name in disks:
                cluster.kill(name)
            client.put("meanwhile", b"n1 alone")
            for name in disks:
                url = cluster.api_url(name)
                client.add_member(name, peer=cluster.raft_address(name), client_url=url, auto_promote=True)
                cluster.start(name)
            wait_until(
                lambda: (
                    sorted(member["role"] for member in client.cluster()["members"])
                    == ["follower", "follower", "leader"]
                )
            )
        cluster.wait_ready()
        for name, disk in disks.items():
            assert (cluster.node_dir(name) / "identity.json").read_bytes() == disk
            with SyncClient(cluster.api_url(name)) as n4_client:
                assert n4_client.get("meanwhile").value == b"n1 alone"


def test_a_removed_member_serves_for_its_extra_drain_time_or_until_sigterm(tmp_path: Path) -> None:
    with operating(tmp_path, "--drain-removed-seconds=60", nodes=2) as operator:
        cluster = operator.cluster
        (removed,) = set(cluster.names) - {cluster.wait_leader()}
        assert member(cluster, "remove", removed, "--yes").returncode == 0
        wait_until(lambda: not cluster.status(removed)["ready"])
        put = [sys.executable, "-m", "raftkv", "kv", "put", "a", "1", "--endpoints", cluster.api_url(removed)]
        subprocess.run(put, check=True)
        assert cluster.stop(removed) == 1
