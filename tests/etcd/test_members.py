"""Members and their changes through etcd's API."""

import asyncio
import json
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from cluster.local import find_base_port
from raftkv.api.etcd import errors
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.conversions import member_id
from raftkv.api.etcd.methods import CLUSTER, LEASE, methods
from raftkv.config.limits import Limits
from raftkv.errors import ChangeInFlight, NotCaughtUp, QuorumAtRisk
from raftkv.model import Member, Membership
from raftkv.node.status import leadership_of
from raftkv.raft.membership import Add, Demote, MembershipPlan, Promote, Redirect, Remove, Reserve, Substitute
from tests.contract.conftest import start_node
from tests.etcd.peers import Caller
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_settled

FREE = "127.0.0.1:9"  # an address that no member has
FREE_URL = f"http://{FREE}"


class Cluster:
    def __init__(self, port):
        self.caller = Caller(port)

    async def call(self, method, **fields):
        """Returns the response or the error's message. Retries while the cluster is unavailable."""
        request, response = getattr(pb, f"{method}Request")(**fields), getattr(pb, f"{method}Response")
        async with asyncio.timeout(HANG_S):
            while True:
                result = await self.caller.call(f"/etcdserverpb.Cluster/{method}", request, response)
                if not isinstance(result, tuple):
                    return result
                if result[0] != errors.Code.UNAVAILABLE:
                    return result[1]

    async def member(self, wanted, condition=lambda member: True):
        async with asyncio.timeout(HANG_S):
            while True:
                for entry in (await self.call("MemberList", linearizable=True)).members:
                    if wanted == entry.ID and condition(entry):
                        return entry


@pytest.fixture
async def node():
    """Provides a leader in this process. Of its followers, n2 is reachable and n3 is not."""
    node = await start_node(Limits(), other=etcd_api())
    node.etcd = Caller(node.api.port)
    yield node
    await node.etcd.close()
    await node.close()


@pytest.mark.parametrize(("has_peer_tls", "scheme"), [(False, "http"), (True, "https")])
async def test_peer_urls_say_whether_members_use_tls(node, has_peer_tls, scheme):
    node.service.has_peer_tls = has_peer_tls
    listed = await node.etcd.call(f"/{CLUSTER}/MemberList", pb.MemberListRequest(), pb.MemberListResponse)
    assert {url for member in listed.members for url in member.peerURLs} == {f"{scheme}://127.0.0.1:1"}


async def test_a_removal_that_a_stopped_member_prevents_reports_an_unhealthy_cluster(node, monkeypatch):
    async def reject(change, **options):
        raise QuorumAtRisk("n3 does not respond")

    monkeypatch.setattr(node.service, "change_membership", reject)
    request = pb.MemberRemoveRequest(ID=member_id(node.service, "n2"))
    result = await node.etcd.call(f"/{CLUSTER}/MemberRemove", request, pb.MemberRemoveResponse)
    assert result == (errors.Code.UNAVAILABLE, "etcdserver: unhealthy cluster")


async def test_a_change_waits_for_the_one_before_it(node, monkeypatch):
    attempts = []

    async def accept_the_third(change, **options):
        attempts.append(change)
        if len(attempts) < 3:
            raise ChangeInFlight("a promotion is not committed yet")

    monkeypatch.setattr(node.service, "change_membership", accept_the_third)
    request = pb.MemberRemoveRequest(ID=member_id(node.service, "n2"))
    result = await node.etcd.call(f"/{CLUSTER}/MemberRemove", request, pb.MemberRemoveResponse)
    assert (type(result), len(attempts)) == (pb.MemberRemoveResponse, 3)


@pytest.fixture
def changes(node, monkeypatch):
    """Records changes and transfers instead of making them. Member nN has port N, and n3 is a learner."""
    recorded, status = [], node.consensus.status()
    peers = [replace(peer, peer=f"127.0.0.1:{peer.name[1:]}") for peer in status.peers]
    peers[2] = replace(peers[2], role="learner")

    async def change_membership(change, *, dry_run, deadline):
        recorded.append(("dry run", change) if dry_run else change)
        if isinstance(change, Reserve):
            peers.append(replace(peers[2], name="new", peer=change.peer, client_url=""))
            node.consensus.leadership = replace(
                node.consensus.leadership, promoting=("new",) * change.promote
            )
        return MembershipPlan(status.quorum, status.quorum)

    async def transfer_leadership(to, among=()):
        recorded.append(("transfer", to, *among))
        return node.consensus.leadership

    monkeypatch.setattr(node.consensus, "status", lambda: replace(status, peers=tuple(peers)))
    monkeypatch.setattr(node.service, "change_membership", change_membership)
    monkeypatch.setattr(node.service, "transfer_leadership", transfer_leadership)
    return recorded


async def call(node, name, **fields):
    (method,) = (method for method in methods() if method.name == name)
    return await node.etcd.call(method.path, method.request(**fields), method.response)


@pytest.mark.parametrize("is_learner", [False, True])
async def test_a_member_that_has_not_started_has_only_its_address_and_role(node, changes, is_learner):
    added = await call(node, "MemberAdd", peerURLs=[FREE_URL], isLearner=is_learner)
    assert changes == [Reserve(FREE, promote=not is_learner)]
    assert added.member == pb.Member(
        ID=member_id(node.service, "new"), peerURLs=[FREE_URL], isLearner=is_learner
    )
    started = {each.name: (each.isLearner, len(each.clientURLs)) for each in added.members if each.name}
    assert started == {"n1": (False, 1), "n2": (False, 1), "n3": (True, 1)}


async def test_each_method_makes_its_change(node, changes):
    n1, n2, n3 = (member_id(node.service, name) for name in ("n1", "n2", "n3"))
    own_move = [("dry run", Redirect("n1", FREE)), ("transfer", None), Redirect("n1", FREE)]
    for method, fields, expected in (
        ("MemberRemove", {"ID": n2}, [Remove("n2")]),
        ("MemberPromote", {"ID": n3}, [Promote("n3")]),
        ("MoveLeader", {"targetID": n2}, [("transfer", "n2")]),
        ("MemberUpdate", {"ID": n2, "peerURLs": [f"https://{FREE}"]}, [Redirect("n2", FREE)]),
        ("MemberUpdate", {"ID": n2, "peerURLs": ["http://127.0.0.1:2"]}, []),
        ("MemberUpdate", {"ID": n1, "peerURLs": [FREE_URL]}, own_move),
    ):
        assert ((await call(node, method, **fields)).header.member_id, changes) == (n1, expected)
        changes.clear()


async def test_each_native_route_makes_its_change_or_only_plans_it(node, changes):
    new = {"name": "n9", "peer": FREE, "client_url": "http://127.0.0.1:10"}
    for method, path, body, expected in (
        ("POST", "", new, Add(Member(*new.values()), False)),
        ("POST", "", new | {"auto_promote": True}, Add(Member(*new.values()), True)),
        ("DELETE", "/n2", None, Remove("n2")),
        ("POST", "/n3/promote", None, Promote("n3")),
        ("POST", "/n2/demote", None, Demote("n2")),
        ("POST", "/n2/replace", {"by": "n3"}, Substitute("n2", "n3")),
    ):
        for query in ("?dry_run=true", ""):
            await node.http(method, f"/v1/cluster/members{path}{query}", body and json.dumps(body).encode())
        assert changes == [("dry run", expected), expected]
        changes.clear()
    for body in (b'{"to": "n2"}', b'{"among": ["n2", "n3"]}', b'{"to": "n2", "among": ["n3"]}'):
        await node.http("POST", "/v1/cluster/leader", body)
    assert changes == [("transfer", "n2"), ("transfer", None, "n2", "n3")]


async def test_an_impossible_change_gets_the_error_of_etcd(node, changes):
    n2, n3 = (member_id(node.service, name) for name in ("n2", "n3"))
    taken, refused = ["http://127.0.0.1:3"], errors.Code.FAILED_PRECONDITION
    for method, fields, expected in (
        ("MemberRemove", {"ID": 1}, (errors.Code.NOT_FOUND, errors.NO_MEMBER)),
        ("MemberPromote", {"ID": n2}, (refused, errors.NOT_A_LEARNER)),
        ("MoveLeader", {"targetID": n3}, (refused, errors.BAD_TRANSFEREE)),
        ("MoveLeader", {"targetID": 1}, (refused, errors.BAD_TRANSFEREE)),
        ("MemberAdd", {"peerURLs": taken}, (refused, errors.PEER_URL_EXISTS)),
        ("MemberUpdate", {"ID": n2, "peerURLs": taken}, (refused, errors.PEER_URL_EXISTS)),
        *(
            ("MemberAdd", {"peerURLs": urls}, (errors.Code.INVALID_ARGUMENT, errors.BAD_PEER_URLS))
            for urls in ([], [FREE], [FREE_URL] * 2, [f"{FREE_URL}/path"], [f"unix://{FREE}"])
        ),
    ):
        assert await call(node, method, **fields) == expected
    assert changes == []


@pytest.mark.parametrize(
    ("error", "message"), [(NotCaughtUp, errors.LEARNER_NOT_READY), (QuorumAtRisk, errors.TOO_FEW_STARTED)]
)
async def test_a_learner_that_is_down_makes_no_cluster_unhealthy(node, changes, monkeypatch, error, message):
    async def reject(change, **options):
        raise error("n3 does not respond")

    monkeypatch.setattr(node.service, "change_membership", reject)
    result = await call(node, "MemberPromote", ID=member_id(node.service, "n3"))
    assert result == (errors.Code.FAILED_PRECONDITION, message)


async def test_the_status_of_a_learner_names_its_leader_and_its_progress(node, monkeypatch):
    status = replace(
        node.consensus.status(), role="learner", leader="n2", term=3, commit_index=9, applied_index=8
    )
    monkeypatch.setattr(node.consensus, "status", lambda: status)
    shown = await call(node, "Status")
    assert (shown.raftTerm, shown.raftIndex, shown.raftAppliedIndex) == (3, 9, 8)
    assert (shown.isLearner, shown.leader, shown.errors) == (True, member_id(node.service, "n2"), [])
    status = replace(status, role="candidate", leader=None, ready=False, ready_reason="why")
    shown = await call(node, "Status")
    assert (shown.isLearner, shown.leader, shown.errors) == (False, 0, [errors.NO_LEADER, "why"])


async def test_a_header_has_the_current_term(node):
    for term in (1, 2):
        node.consensus.leadership = replace(node.consensus.leadership, term=term)
        put, listed = await call(node, "Put", key=b"a"), await call(node, "MemberList")
        assert (put.header, put.header.raft_term) == (listed.header, term)


def test_a_new_member_knows_its_id_before_its_log_has_the_entry_that_added_it():
    founding = Membership("c" * 32, (), ())
    joined = Membership("c" * 32, (), (), term=1, index=6, placeholders=(("n4", "unstarted-5"),))
    core = SimpleNamespace(
        leader=None, role="follower", members=SimpleNamespace(is_voter=False), term=1, membership=founding
    )
    links = SimpleNamespace(known=SimpleNamespace(committed=joined))
    service = SimpleNamespace(leadership=leadership_of(SimpleNamespace(core=core), links))
    assert member_id(service, "n4") == member_id(service, "unstarted-5")


async def test_an_idle_keepalive_stream_that_requires_a_leader_ends_without_one(node, monkeypatch):
    monkeypatch.setattr("raftkv.api.etcd.transport.grpc_streams.RECHECK_S", 0.01)
    node.etcd.require_leader()
    call = node.etcd.stream(f"/{LEASE}/LeaseKeepAlive", pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse)
    async with asyncio.timeout(HANG_S):
        await call.write(pb.LeaseKeepAliveRequest(ID=1))
        await call.read()
        node.consensus.follow(None, None)
        assert await call.details() == errors.NO_LEADER


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_member_responds_to_the_update_of_its_own_address(tmp_path, role):
    base = find_base_port(4)
    with LocalCluster(tmp_path, base_port=base) as local:
        local.start_all()
        await asyncio.to_thread(wait_settled, local)
        leader = await asyncio.to_thread(local.wait_leader)
        name = leader if role == "leader" else next(name for name in local.names if name != leader)
        cluster = Cluster(local.api_port(name))
        own_id = (await cluster.call("MemberList", linearizable=True)).header.member_id
        request = pb.MemberUpdateRequest(ID=own_id, peerURLs=[f"http://127.0.0.1:{base + 31}"])
        updated = await cluster.caller.call(f"/{CLUSTER}/MemberUpdate", request, pb.MemberUpdateResponse)
        await cluster.caller.close()
        assert not isinstance(updated, tuple), updated
        assert [member.peerURLs for member in updated.members if own_id == member.ID] == [request.peerURLs]

        # Until it has restarted, the quorum needs both of the others.
        second = next(member for member in updated.members if own_id != member.ID)
        cluster = Cluster(local.api_port(second.name))
        await cluster.call("MemberList", linearizable=True)
        request = pb.MemberUpdateRequest(ID=second.ID, peerURLs=[f"http://127.0.0.1:{base + 32}"])
        refused = await cluster.caller.call(f"/{CLUSTER}/MemberUpdate", request, pb.MemberUpdateResponse)
        await cluster.caller.close()
        assert isinstance(refused, tuple)
        assert refused[1] in (errors.TOO_FEW_STARTED, errors.UNHEALTHY)


@pytest.mark.slow
async def test_member_is_added_by_address_and_keeps_its_id(tmp_path):
    base = find_base_port(4)
    api, raft = f"127.0.0.1:{base + 30}", f"127.0.0.1:{base + 31}"
    with LocalCluster(tmp_path, base_port=base) as local:
        local.start_all()
        await asyncio.to_thread(local.wait_ready)
        cluster = Cluster(base + 10)
        for urls in ([], ["nonsense"], ["http://host"], ["http://a:1", "http://b:1"]):
            assert await cluster.call("MemberAdd", peerURLs=urls) == errors.BAD_PEER_URLS
        taken = [f"http://{local.raft_address('n1')}"]
        assert await cluster.call("MemberAdd", peerURLs=taken) == errors.PEER_URL_EXISTS

        voter = (await cluster.call("MemberAdd", peerURLs=[f"http://{api}"])).member
        assert not voter.isLearner
        await cluster.call("MemberRemove", ID=voter.ID)

        added = (await cluster.call("MemberAdd", peerURLs=[f"http://{api}"], isLearner=True)).member
        assert (added.name, list(added.clientURLs), added.isLearner) == ("", [], True)
        assert await cluster.call("MemberPromote", ID=added.ID) == errors.LEARNER_NOT_READY
        await cluster.call("MemberUpdate", ID=added.ID, peerURLs=[f"http://{raft}"])

        members = [f"--member={n}={local.raft_address(n)},{local.api_url(n)}" for n in local.names]
        command = [
            *(sys.executable, "-m", "raftkv", "serve", "--join", "--name=n4", *members),
            *(f"--member=n4={raft},http://{api}", f"--api={api}", f"--raft={raft}"),
            *(f"--data-dir={tmp_path}/n4", f"--secret-file={tmp_path}/secret"),
        ]
        node = await asyncio.to_thread(subprocess.Popen, command, stderr=subprocess.DEVNULL)
        try:
            started = await cluster.member(added.ID, lambda member: member.name)
            assert (started.name, list(started.clientURLs)) == ("n4", [f"http://{api}"])
            async with asyncio.timeout(HANG_S):
                while await cluster.call("MemberPromote", ID=added.ID) == errors.LEARNER_NOT_READY:
                    pass
            assert await cluster.call("MemberPromote", ID=added.ID) == errors.NOT_A_LEARNER
            new_member = Cluster(base + 30)
            assert (await new_member.call("MemberList", linearizable=True)).header.member_id == added.ID
            await new_member.caller.close()

            updated = await cluster.call("MemberUpdate", ID=added.ID, peerURLs=[f"http://{api}"])
            assert [f"http://{api}"] in [list(member.peerURLs) for member in updated.members]
            assert len((await cluster.call("MemberRemove", ID=added.ID)).members) == 3
            assert await cluster.call("MemberRemove", ID=added.ID) == errors.NO_MEMBER
        finally:
            node.kill()
            node.wait()
            await cluster.caller.close()
