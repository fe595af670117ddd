"""Tests bootstrapping, token management and secret leaks on three real nodes that require tokens."""

from __future__ import annotations

import base64
import json
import os
import signal
import socket
import subprocess
import sys
import tarfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.client import BadRequest, Get, SyncClient
from raftkv.client.responses import ClientError
from tests.support.issuer import SUBJECT, Issuer, running
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_settled, wait_until


@pytest.fixture(scope="module")
def issuer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Issuer]:
    with running(tmp_path_factory.mktemp("issuer")) as server:
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, issuer: Issuer) -> Iterator[LocalCluster]:
    data_dir = tmp_path_factory.mktemp("tokens")
    arguments = ("--audit-file", str(data_dir / "audit.log"), "--audit", "writes", "--log-level", "debug")
    arguments += ("--issuer", issuer.url, "--issuer-ca", str(issuer.ca))
    with LocalCluster(
        data_dir, base_port=find_base_port(), auth=True, tls=True, extra_args=arguments
    ) as local:
        for name in local.names:
            local.start(name)
        wait_settled(local)
        for url in local.api_urls():  # A ready node accepts the first token.
            with client_of(local, local.token, url) as admin:
                assert status_of(lambda client=admin: client.get("none", stale=True)) == 404
        yield local
        local.stop_all()


def admin_of(cluster: LocalCluster) -> SyncClient:
    return client_of(cluster, cluster.token)


def client_of(cluster: LocalCluster, token: str | None, url: str | None = None) -> SyncClient:
    return SyncClient(url or cluster.api_urls(), token=token, tls=cluster.client_tls)


def status_of(call: Callable[[], Any]) -> int:
    try:
        call()
    except ClientError as error:
        return error.problem.status
    return 200


def run(cluster: LocalCluster, *args: str, token: str | None = None) -> Result:
    """Runs the CLI with the token in the environment."""
    arguments = [*args, "--endpoints", ",".join(cluster.api_urls())]
    tls = {"ca": "ca.pem", "cert": "client.pem", "key": "client.key"}
    files = {f"RAFTKV_{name.upper()}_FILE": str(cluster.tls_dir / file) for name, file in tls.items()}
    return CliRunner().invoke(cli, arguments, env={"RAFTKV_TOKEN": token, **files}, catch_exceptions=False)


def test_read_only_token_cannot_depose_the_leader(cluster: LocalCluster) -> None:
    """The token repeatedly requests 128 values of 1 MiB at once, each time with an idempotency key."""
    with admin_of(cluster) as admin:
        admin.put("large", b"x" * (1 << 20))
        reader = admin.create_token("reader", [("read", "")])
        before = cluster.status(cluster.wait_leader())
        with client_of(cluster, reader["token"]) as greedy, ThreadPoolExecutor(8) as pool:
            send = partial(greedy.txn, success=[Get("large")] * 128)
            assert set(pool.map(lambda _: status_of(send), range(32))) == {400}
        after = cluster.status(cluster.wait_leader())
        assert before is not None
        assert after is not None
        assert (after["leader"], after["term"]) == (before["leader"], before["term"])
        assert admin.put("still", b"written").revision > 0
        admin.revoke_token(reader["id"])


def test_first_token_is_created_once_and_creates_others(cluster: LocalCluster, tmp_path: Path) -> None:
    assert cluster.token is not None
    listed = run(cluster, "token", "list", "-o", "json", token=cluster.token)
    (first,) = [json.loads(line) for line in listed.stdout.splitlines()]
    assert (first["name"], first["grants"]) == ("bootstrap", [{"role": "admin", "prefix": ""}])
    assert first["id"] == cluster.token.split("_")[1]

    out = tmp_path / "ci"
    created = run(
        cluster, "token", "create", "ci", "--write", "builds/", "--out", str(out), token=cluster.token
    )
    assert created.exit_code == 0, created.stderr
    assert created.stdout == ""
    assert out.stat().st_mode & 0o777 == 0o600
    token = out.read_text().strip()
    assert run(cluster, "kv", "put", "builds/1", "ok", "--token-file", str(out)).exit_code == 0
    assert run(cluster, "kv", "get", "builds/1", token=token).exit_code == 2
    assert "forbidden" in run(cluster, "kv", "put", "other", "ok", token=token).stderr
    assert run(cluster, "kv", "get", "builds/1", token=cluster.token).stdout == "ok"
    assert "unauthenticated" in run(cluster, "kv", "get", "builds/1").stderr
    revoked = run(cluster, "token", "revoke", "--yes", token.split("_")[1], token=cluster.token)
    assert revoked.exit_code == 0, revoked.stderr
    assert "unauthenticated" in run(cluster, "kv", "put", "builds/1", "ok", token=token).stderr
    assert run(cluster, "token", "revoke", "--yes", token.split("_")[1], token=cluster.token).exit_code == 3
    last = run(cluster, "token", "revoke", "--yes", first["id"], token=cluster.token)
    assert (last.exit_code, "last_admin" in last.stderr) == (2, True)


def test_every_remote_command_accepts_a_token(cluster: LocalCluster) -> None:
    assert cluster.token is not None
    commands = (
        ("status", "-o", "json"),
        ("member", "list"),
        ("cluster", "health"),
        ("top", "--once", "-o", "json"),
        ("snapshot", "list"),
        ("snapshot", "create"),
        ("kv", "list"),
        ("kv", "export"),
    )
    done = [run(cluster, *args, token=cluster.token) for args in commands]
    assert [(result.exit_code, result.stderr) for result in done if result.exit_code] == []
    assert json.loads(done[3].stdout)["leader"] in cluster.names
    for args in (("status",), ("kv", "list")):
        refused = run(cluster, *args)
        assert refused.exit_code != 0, (args, refused.stdout)


def test_token_creation_and_revocation_apply_immediately_on_every_node(cluster: LocalCluster) -> None:
    with admin_of(cluster) as admin:
        for _ in range(5):
            created = admin.create_token("w", [("read", "w/"), ("write", "w/")])
            for url in cluster.api_urls():
                with client_of(cluster, created["token"], url) as client:
                    client.put("w/x", b"v")
                    assert client.get("w/x").value == b"v"
            admin.revoke_token(created["id"])
            for url in cluster.api_urls():
                with client_of(cluster, created["token"], url) as client:
                    with pytest.raises(BadRequest, match="unauthenticated"):
                        client.get("w/x")  # linearizable, so it can't be older than the revocation
                    with pytest.raises(BadRequest, match="unauthenticated"):
                        client.put("w/x", b"v")


def test_role_applies_immediately_on_every_node(cluster: LocalCluster) -> None:
    with admin_of(cluster) as admin:
        admin.set_role("on-call", ["operator"])
        created = admin.create_token("alice", ["on-call"])
        clients = [client_of(cluster, created["token"], url) for url in cluster.api_urls()]
        for may_read in (False, True, False):
            admin.set_role("on-call", ["operator", *([("read", "")] if may_read else [])])
            for client in clients:
                assert status_of(lambda client=client: client.get("none")) == (404 if may_read else 403)
                assert status_of(lambda client=client: client.put("x", b"v")) == 403
        snapshot = clients[0].create_snapshot()["id"]
        assert status_of(lambda: clients[0].verify_snapshot(snapshot)) == 200
        assert status_of(lambda: clients[0].snapshot_chunk(snapshot, 0)) == 403
        leader = cluster.wait_leader()
        other = next(name for name in cluster.names if name != leader)
        clients[0].transfer_leadership(other)
        admin.delete_role("on-call")
        for client in clients:
            assert status_of(lambda client=client: client.snapshots()) == 403
            client.close()
        admin.revoke_token(created["id"])


def test_identity_is_accepted_by_every_node_until_revoked(
    cluster: LocalCluster, issuer: Issuer, tmp_path: Path
) -> None:
    assert cluster.token is not None
    args = ("--read", "shop/", "--write", "shop/", "--issuer", issuer.url, "--subject", SUBJECT)
    created = run(cluster, "token", "create", "api", *args, "-o", "json", token=cluster.token)
    assert created.exit_code == 0, created.stderr
    file = tmp_path / "token"
    file.write_text(issuer.sign())
    clients = [SyncClient(url, token=file, tls=cluster.client_tls) for url in cluster.api_urls()]
    for client in clients:  # Followers forward it to the leader, which checks it too.
        client.put("shop/x", b"v")
        assert client.get("shop/x").value == b"v"
        assert status_of(lambda client=client: client.get("other")) == 403
    assert run(cluster, "kv", "get", "shop/x", "--token-file", str(file)).stdout == "v"
    with admin_of(cluster) as admin:
        admin.revoke_token(json.loads(created.stdout)["id"])
    for client in clients:
        assert status_of(lambda client=client: client.get("shop/x")) == 401
        assert status_of(lambda client=client: client.put("shop/x", b"v")) == 401
        client.close()


def test_grants_by_a_limited_administrator_end_with_its_token(cluster: LocalCluster) -> None:
    """Otherwise it could create an administrator that outlives it."""
    with admin_of(cluster) as admin:
        created = admin.create_token("tenant", [("admin", "t/")], expires_in_s=3600)
        with client_of(cluster, created["token"]) as tenant:
            second = tenant.create_token("second", [("admin", "t/")])
        with client_of(cluster, second["token"]) as tenant:
            third = tenant.create_token("third", [("write", "t/")], expires_in_s=7200)
        assert created["expires"] == second["expires"] == third["expires"]
        lasting = admin.create_token("lasting", [("write", "t/")])
        admin.revoke_token(created["id"])
        assert {second["id"], third["id"]}.isdisjoint(token["id"] for token in admin.tokens())
    for url in cluster.api_urls():
        for token, status in ((second["token"], 401), (third["token"], 401), (lasting["token"], 200)):
            with client_of(cluster, token, url) as client:
                assert status_of(lambda client=client: client.put("t/x", b"v")) == status


def test_tokens_survive_kills_and_are_included_in_snapshots(cluster: LocalCluster) -> None:
    with admin_of(cluster) as admin:
        created = admin.create_token("kept", [("read", "")], expires_in_s=3600)
        admin.put("k", b"v")
        admin.create_snapshot()
        later = admin.create_token("later", [("read", "")])
    cluster.kill_all()
    for name in cluster.names:
        cluster.start(name)
    cluster.wait_ready()
    for token in (created["token"], later["token"]):
        with client_of(cluster, token) as client:
            assert client.get("k").value == b"v"


def test_the_audit_file_can_be_rotated(cluster: LocalCluster) -> None:
    """Renames the file and sends SIGHUP, as logrotate does."""
    path = cluster.data_dir / "audit.log"
    path.rename(path.with_name("audit.log.1"))
    for name in cluster.names:
        pid = cluster.pid(name)
        assert pid is not None
        os.kill(pid, signal.SIGHUP)
    wait_until(path.exists)
    with admin_of(cluster) as admin:  # The nodes share the file, and one may reopen it later than another.
        wait_until(lambda: admin.put("rotated", b"") and 'writes=["rotated"]' in path.read_text())


def test_no_secret_appears_in_plaintext(cluster: LocalCluster, tmp_path: Path) -> None:
    """Searches all of the nodes' files and output for the cluster secret, private keys and tokens, which are
    planted in every part of a request."""
    admin_token, bundle = cluster.token, tmp_path / "bundle.tar.gz"
    assert admin_token is not None
    with admin_of(cluster) as admin:
        created = admin.create_token("planted", [("admin", "p/")], rate=10_000)
        texts = [admin_token, created["token"]]
        with client_of(cluster, created["token"]) as client:
            client.put("p/x", b"v")
            for path in ("other", "p/absent"):
                with pytest.raises(ClientError):
                    client.get(path)
        responses = [admin.status(url) for url in cluster.api_urls()]
        responses += [admin.cluster(), list(admin.tokens()), admin.create_snapshot()]
    for name in cluster.names:
        for text in texts:  # Typical mistakes: the wrong header, and a truncated token.
            cluster_get(cluster, name, "/v1/kv/p/x", {"Authorization": f"Bearer {text}x", "X-Token": text})
            cluster_get(cluster, name, "/v1/kv/p/x", {"Authorization": f"Basic {text}"})
    output = b"".join(
        cluster.get(name, path)[1] for name in cluster.names for path in ("/metrics", "/v1/limits")
    )
    output += json.dumps(responses).encode()
    logs = [word for name in cluster.names for word in ("--log", str(cluster.log_path(name)))]
    bundled = run(cluster, "debug", "bundle", "-f", str(bundle), *logs, token=admin_token)
    assert bundled.exit_code == 0, bundled.stderr
    cluster.stop_all()
    inspected = [
        subprocess.run(
            [sys.executable, "-m", "raftkv", "journal", "inspect", str(cluster.node_dir(name) / "journal")],
            capture_output=True,
            check=True,
        ).stdout
        for name in cluster.names
    ]
    assert all(inspected)
    secret = cluster.secret_path.read_text().strip()
    needles = [
        form
        for text in (admin_token.rpartition("_")[2], created["token"].rpartition("_")[2], secret)
        for form in (text.encode(), base64.b64encode(text.encode()), bytes.fromhex(text))
    ]
    keys = list(cluster.tls_dir.rglob("*.key"))
    # Later lines hold only the public key, which is in the certificate too.
    needles += [line for key in keys for line in key.read_bytes().splitlines()[1:3]]
    assert len(needles) > 9 + len(keys)
    files = [path for path in cluster.data_dir.rglob("*") if path.is_file()]
    allowed = {cluster.token_path, cluster.secret_path, *keys}  # where they belong
    assert needles[0] in cluster.token_path.read_bytes()  # Check that the search works.
    everything = {str(path): read(path) for path in files if path not in allowed}
    assert any("journal" in path for path in everything)
    assert any("snapshots" in path for path in everything)
    with tarfile.open(bundle) as packed:
        parts = {chunk.name: packed.extractfile(chunk) for chunk in packed if chunk.isfile()}
        everything |= {f"bundle {name}": part.read() for name, part in parts.items() if part is not None}
    assert any(name.startswith("bundle ") for name in everything)
    everything |= {"output": output, **{f"inspect {at}": text for at, text in enumerate(inspected)}}
    for where, data in everything.items():
        for needle in needles:
            assert needle not in data, f"a secret is in {where}"
    audit = (cluster.data_dir / "audit.log").read_text()
    assert f"who={admin_token.split('_')[1]}:bootstrap" in audit
    assert 'what="POST /v1/tokens" status=201' in audit
    assert "code=forbidden" in audit
    assert 'what="PUT /v1/kv/{key}" writes=["p/' in audit
    assert "p/absent" not in audit


def read(path: Path) -> bytes:
    """Returns the file's bytes, decompressed if it is a snapshot chunk."""
    import zstandard

    data = path.read_bytes()
    return zstandard.ZstdDecompressor().decompress(data) if path.suffix == ".chunk" else data


def cluster_get(cluster: LocalCluster, name: str, path: str, headers: dict[str, str]) -> None:
    import http.client

    connection = http.client.HTTPSConnection(
        cluster.host(name), cluster.api_port(name), timeout=10, context=cluster.client_tls
    )
    connection.request("GET", path, headers=headers)
    assert connection.getresponse().status == 401
    connection.close()


def test_a_terminated_command_leaves_no_empty_token_file(tmp_path):
    out = tmp_path / "token"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        flags = (
            "--read=a",
            f"--out={out}",
            f"--endpoints=127.0.0.1:{silent.getsockname()[1]}",
            "--timeout=60",
        )
        command = [sys.executable, "-m", "raftkv", "token", "create", "ci", *flags]
        with subprocess.Popen(command) as process, silent.accept()[0]:
            assert out.exists()
            process.terminate()
    assert (process.returncode, out.exists()) == (-signal.SIGTERM, False)
