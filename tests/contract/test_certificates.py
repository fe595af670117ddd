"""Authentication by TLS client certificate, at the leader and through a follower."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from cryptography import x509

from raftkv.access.certificates import Attestations, Certificate
from raftkv.config.limits import Limits
from raftkv.errors import Unauthenticated
from raftkv.kv.tokens import Permission, RangeRole, User
from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.credentials import Security
from raftkv.raft.protocol import PROTOCOL
from tests.contract.conftest import Node, start_node
from tests.contract.plain import Http
from tests.contract.tokens import SampleToken, install_token, make_token
from tests.support.certificates import Certificates

OLD, NEW = b"o" * 32, b"n" * 32


@dataclass
class Deployment:
    leader: Node
    follower: Node
    certificates: Certificates
    admin: SampleToken
    pairs: dict[str, tuple[Path, Path]] = field(default_factory=dict)

    def client(self, node: Node, name: str) -> Http:
        if name not in self.pairs:
            self.pairs[name] = self.certificates.write(name, self.certificates.authority.client(name))
        pair = self.pairs[name]
        return Http("127.0.0.1", node.api.port, tls=client_context(self.certificates.ca, *pair))

    async def add_token(self, name: str) -> str:
        """Adds the token to both nodes, as the log would."""
        identity = {"issuer": "certificate", "subject": name}
        grants = [{"role": "read", "prefix": "app/"}, {"role": "write", "prefix": "app/"}]
        body = json.dumps({"name": "x", "grants": grants, "identity": identity}).encode()
        created = await self.client(self.leader, "admin")("POST", "/v1/tokens", body, self.admin.headers)
        assert created.status == 201, created.body
        token = self.leader.consensus.machine.tokens.get(created.json["id"])
        assert token is not None
        self.follower.consensus.machine.tokens.set(token)
        return token.id


@pytest.fixture(params=[False, pytest.param(True, marks=pytest.mark.slow)], ids=["fast path", "slow path"])
async def deployment(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Deployment]:
    """Provides a leader, and a follower with a new secret that the leader does not have yet."""
    certificates = Certificates(tmp_path)
    leader, follower = [
        await start_node(
            Limits(),
            name,
            security=Security(certificates.api(name, clients=True), auth="tokens"),
            attestations=attestations,
            tasks_only=request.param,
        )
        for name, attestations in (("n1", Attestations([OLD])), ("n2", Attestations([NEW, OLD])))
    ]
    follower.consensus.follow("n1", f"https://127.0.0.1:{leader.api.port}")
    follower.consensus.connect(leader.consensus)
    yield Deployment(
        leader,
        follower,
        certificates,
        install_token(make_token(("admin", b"")), leader, follower),
    )
    await follower.api.close()
    await leader.api.close()


@pytest.mark.slow
async def test_a_certificate_has_its_tokens_permissions_on_every_node(deployment: Deployment) -> None:
    token = await deployment.add_token("alice")
    for node in (deployment.leader, deployment.follower):
        alice, bob = deployment.client(node, "alice"), deployment.client(node, "bob")
        for _ in range(2):
            assert (await alice("PUT", f"/v1/kv/app/{node.service.name}", b"v")).status in (200, 201)
            assert (await alice("GET", "/v1/kv/app/none")).status == 404
            assert (await alice("PUT", "/v1/kv/other", b"v")).status == 403
            assert (await bob("PUT", "/v1/kv/app/x", b"v")).status == 401
            assert (await bob("GET", "/v1/kv/app/x")).status == 401
        line = b'{"op": "put", "key": "app/line", "value": "v"}\n'
        assert b"revision" in (await alice("POST", "/v1/batch", line)).body
        assert (
            await bob("GET", "/v1/kv/other", headers=deployment.admin.headers)
        ).status == 404  # its own token
    for node in (deployment.leader, deployment.follower):
        tokens = node.consensus.machine.tokens
        tokens.revoke(tokens.get(token), PROTOCOL)
        assert (await deployment.client(node, "alice")("PUT", "/v1/kv/app/x", b"v")).status == 401


async def test_a_certificate_signs_in_the_user_with_its_common_name(deployment: Deployment) -> None:
    user = User("1" * 8, "alice", (), b"", b"", (0, 0, 0), 0, roles=("app",), no_password=True)
    for node in (deployment.leader, deployment.follower):
        tokens = node.consensus.machine.tokens
        tokens.set_role(RangeRole("app", (), (Permission(b"k", b"", reads=True, writes=True),)))
        tokens.set(user)
    for node in (deployment.leader, deployment.follower):
        assert (await deployment.client(node, "alice")("PUT", "/v1/kv/k", b"v")).status in (200, 201)
        assert (await deployment.client(node, "alice")("PUT", "/v1/kv/k2", b"v")).status == 403
        assert (await deployment.client(node, "bob")("PUT", "/v1/kv/k", b"v")).status == 401


@pytest.mark.slow
async def test_no_name_but_the_last_common_name_signs_in_a_user(deployment: Deployment) -> None:
    named = deployment.certificates.named
    expected = (
        (named("root"), 200),
        (named("app", "root"), 200),
        (named("root", "app"), 403),
        (named("root", "nobody"), 401),
        (named("app", alternatives=[x509.DNSName("root")]), 403),
        (named(alternatives=[x509.DNSName("root")]), 401),
        (named(alternatives=[x509.RFC822Name("root")]), 401),
        (named(alternatives=[x509.UniformResourceIdentifier("root")]), 401),
        (named("root\0app"), 401),
        (named("Root"), 401),
        (named(), 401),
    )
    for node in (deployment.leader, deployment.follower):
        tokens = node.consensus.machine.tokens
        tokens.set_role(RangeRole("all", (), (Permission(b"k", b"", reads=True, writes=True),)))
        tokens.set(User("1" * 8, "root", (), b"", b"", (0, 0, 0), 0, roles=("all",), no_password=True))
        tokens.set(User("2" * 8, "app", (), b"", b"", (0, 0, 0), 0, no_password=True))
    await deployment.client(deployment.leader, "root")("PUT", "/v1/kv/k", b"v")
    for number, (pair, status) in enumerate(expected):
        deployment.pairs[str(number)] = deployment.certificates.write(str(number), pair)
        for node in (deployment.leader, deployment.follower):
            assert (await deployment.client(node, str(number))("PUT", "/v1/kv/k", b"v")).status == status, (
                number
            )


async def test_a_token_matches_an_alternative_name_without_a_common_name(deployment: Deployment) -> None:
    await deployment.add_token("billing")
    pair = deployment.certificates.named(alternatives=[x509.DNSName("billing")])
    deployment.pairs["billing"] = deployment.certificates.write("billing", pair)
    for node in (deployment.leader, deployment.follower):
        assert (await deployment.client(node, "billing")("GET", "/v1/kv/app/x")).status == 404


async def test_a_forwarded_request_does_not_get_the_followers_identity(deployment: Deployment) -> None:
    """A follower presents its own certificate to the leader."""
    await deployment.add_token("n2")
    member = deployment.client(deployment.leader, "n2")
    assert (await member("GET", "/v1/kv/app/x")).status == 404
    forwarded = {"Raftkv-Forwarded-By": "n2"}
    assert (await member("GET", "/v1/kv/app/x", headers=forwarded)).status == 401


async def test_only_members_vouch_for_a_certificate(deployment: Deployment) -> None:
    await deployment.add_token("alice")
    bob = deployment.client(deployment.leader, "bob")
    alice = Certificate(("alice",), 1 << 32)
    valid = Attestations([OLD]).write(alice)
    head, mac = valid[:-64], valid[-64:]
    for note, status in (
        (valid, 404),
        (Attestations([NEW, OLD]).write(alice), 404),
        (Attestations([NEW]).write(alice), 401),
        (head.replace("100000000", "200000000") + mac, 401),
        (head + mac[::-1], 401),
        (head, 401),
        (Attestations([OLD]).write(replace(alice, expires_s=1.0)), 401),
    ):
        headers = {"Authorization": f"Bearer {note}"}
        assert (await bob("GET", "/v1/kv/app/x", headers=headers)).status == status, note
    caller = deployment.leader.api.access_control.guard.caller(f"Bearer {valid}")  # type: ignore[union-attr]  # tokens are on
    deployment.leader.api.guard.set_secrets([NEW, OLD])
    deployment.leader.api.access_control.current_rights(caller)  # as for a watch, which survives a rotation
    deployment.leader.api.guard.set_secrets([NEW])
    assert (await bob("GET", "/v1/kv/app/x", headers={"Authorization": f"Bearer {valid}"})).status == 401
    with pytest.raises(Unauthenticated):
        deployment.leader.api.access_control.current_rights(caller)


async def test_an_expired_certificate_cannot_resume_a_session(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A TLS 1.2 client presents its certificate only in the first handshake."""
    client = deployment.client(deployment.leader, "alice").tls
    assert client is not None
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    session: ssl.SSLSession | None = None

    def connect_and_get() -> tuple[bool | None, bytes]:
        nonlocal session
        plain = socket.create_connection(("127.0.0.1", deployment.leader.api.port), timeout=20)
        with client.wrap_socket(plain, server_hostname="127.0.0.1", session=session) as tls_socket:
            session, resumed = tls_socket.session, tls_socket.session_reused
            tls_socket.sendall(b"GET /livez HTTP/1.1\r\nHost: n1\r\n\r\n")
            response = tls_socket.recv(1 << 16)[:12]
            tls_socket.unwrap()  # otherwise the server discards the session
            return resumed, response

    assert await asyncio.to_thread(connect_and_get) == (False, b"HTTP/1.1 200")
    assert await asyncio.to_thread(connect_and_get) == (True, b"HTTP/1.1 200")
    monkeypatch.setattr("raftkv.api.http.http1.time", lambda: time.time() + 400 * 86_400)
    with pytest.raises((ConnectionError, ssl.SSLEOFError)):
        await asyncio.to_thread(connect_and_get)
