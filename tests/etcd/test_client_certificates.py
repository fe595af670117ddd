"""Certificates that work with etcd. One without a user may monitor a node, and do nothing else."""

import asyncio
from contextlib import AsyncExitStack

import grpc
import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from cluster.local import find_base_port
from raftkv.access.certificates import Attestations
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.methods import methods
from raftkv.config.limits import Limits
from raftkv.kv.tokens import AuthState, User
from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import start_node
from tests.contract.plain import Http
from tests.etcd.peers import Caller
from tests.support.certificates import Certificates
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S

DENIED = (Code.PERMISSION_DENIED, "etcdserver: permission denied")
METHODS = {method.name: method for method in methods()}


class Client(Caller):
    def __init__(self, port, ca, pair):
        super().__init__(port, tls=grpc.ssl_channel_credentials(ca.read_bytes(), pair.key, pair.certificate))

    async def send(self, name, /, **fields):
        method = METHODS[name]
        return await self.call(method.path, method.request(**fields), method.response)

    async def succeed(self, name, /, **fields):
        """Retries while the cluster is starting or electing a leader."""
        while isinstance(response := await self.send(name, **fields), tuple):
            assert response[0] == Code.UNAVAILABLE, (name, response)
            await asyncio.sleep(0.1)
        return response


class Probe(Client):
    def __init__(self, node, certificates):
        pair = certificates.authority.client("probe")
        super().__init__(node.api.port, certificates.ca, pair)
        self.node = node
        context = client_context(certificates.ca, *certificates.write("probe", pair))
        self.http = Http("127.0.0.1", node.api.port, tls=context)


@pytest.fixture
async def probe(tmp_path, request):
    certificates = Certificates(tmp_path)
    security = Security(certificates.api(clients=True), auth=getattr(request, "param", "off"))
    node = await start_node(
        Limits(), other=etcd_api(), security=security, attestations=Attestations([b"s" * 32])
    )
    node.consensus.machine.tokens.set_state(AuthState(enabled=True))
    probe = Probe(node, certificates)
    yield probe
    await probe.close()
    await node.api.close()


@pytest.mark.slow
async def test_only_the_methods_for_monitoring_are_permitted(probe):
    permitted = {name for name in METHODS if await probe.send(name) != DENIED}
    assert permitted == {"Status", "MemberList", "Alarm", "Authenticate", "AuthStatus", "Check"}
    for name in ("Status", "MemberList", "Alarm"):
        assert (await probe.send(name)).header.revision
    assert await probe.send("Alarm", action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE) == DENIED
    assert (await probe.http("GET", "/metrics")).status == 200
    for path in ("/v1/kv/key", "/v1/status", "/v1/leases"):
        assert (await probe.http("GET", path)).status == 401


async def test_monitoring_needs_no_leader(probe):
    probe.node.consensus.follow(None, None)
    assert (await probe.http("GET", "/metrics")).status == 200
    assert (await probe.send("Status")).header.revision


async def test_the_certificate_gets_the_permissions_of_a_user_that_is_added_later(probe):
    await probe.send("Alarm")
    user = User("1" * 8, "probe", (), b"", b"", (0, 0, 0), 0, roles=("root",), no_password=True)
    probe.node.consensus.machine.tokens.set(user)
    assert (await probe.send("Alarm", action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE)).alarms


@pytest.mark.parametrize("probe", ["tokens"], indirect=True)
async def test_a_node_that_requires_tokens_makes_no_exception(probe):
    assert await probe.send("Status") == DENIED
    assert (await probe.http("GET", "/metrics")).status == 401


@pytest.mark.slow
async def test_every_member_serves_clients_with_the_certificates_of_cfssl(tmp_path):
    """Clients have their own CA, the server's certificate lacks clientAuth, and members' have no names."""
    certificates = Certificates(tmp_path)
    server = certificates.authority.sign("server", ["127.0.0.1"], [ExtendedKeyUsageOID.SERVER_AUTH], days=1)
    cert, key = certificates.write("server", server)
    peer_cert, peer_key = certificates.write("peer", certificates.for_host("127.0.0.1"))
    client_ca, _ = certificates.write("clients", certificates.other_authority.pair)
    settings = [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={certificates.ca}"]
    settings += [
        f"--peer-tls-cert={peer_cert}",
        f"--peer-tls-key={peer_key}",
        f"--peer-tls-ca={certificates.ca}",
    ]
    settings += [f"--tls-client-ca={client_ca}", "--sign-in-ttl=1h"]
    async with AsyncExitStack() as stack, asyncio.timeout(HANG_S):
        cluster = LocalCluster(tmp_path / "nodes", base_port=find_base_port(), tls=True, extra_args=settings)
        stack.enter_context(cluster).start_all()
        pair = certificates.other_authority.client("probe")
        clients = [Client(cluster.api_port(name), certificates.ca, pair) for name in cluster.names]
        for client in clients:
            stack.push_async_callback(client.close)
            await client.succeed("Alarm")  # This needs the leader, so it waits for an election.
        lease = (await clients[0].succeed("LeaseGrant", TTL=600)).ID
        await clients[0].succeed("UserAdd", name="root", password="root")
        await clients[1].succeed("UserGrantRole", user="root", role="root")
        await clients[2].succeed("AuthEnable")

        tokens = [
            (await client.succeed("Authenticate", name="root", password="root")).token for client in clients
        ]
        assert len(set(tokens)) == len(clients)
        for client in clients:
            await client.succeed("Alarm")
            assert await client.send("Range", key=b"health") == DENIED
            for token in tokens:
                client.use(token)
                await client.succeed("Put", key=b"key")
                assert (await client.succeed("LeaseTimeToLive", ID=lease)).grantedTTL == 600
