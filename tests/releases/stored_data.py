"""Real data of a release: a workload that uses every feature, and what the release returned afterwards.

A recording is an archive of one node's directory, as a crash left it:

    n1/              the data directory: a snapshot, and a journal after it
    store/           the backup store
    export.ndjson    the output of `raftkv kv export`
    expected.json    requests, and the release's responses to them
    secret, admin-token, backup-key

The workload runs before the last snapshot and again after it, so each feature is in a snapshot and in a log.
"""

from __future__ import annotations

import hashlib
import http.client
import json
import secrets
import subprocess
import tarfile
from base64 import b64encode
from pathlib import Path
from typing import Any
from urllib.parse import quote

import bcrypt

from tests.releases.history import Build, MixedCluster
from tests.support.waiting import wait_until

DAY_S = 86_400
SIGN_IN = "POST /v3/auth/authenticate"
# These fields depend on the time or on the node, and not on the stored data.
VOLATILE = {"request_id", "instance", "title", "detail", "leader", "expires_in_ms", "sha256", "header"}


class Session:
    """Sends requests to the first node, and remembers those whose responses must never change."""

    def __init__(self, cluster: MixedCluster) -> None:
        self._port = cluster.api_port("n1")
        self._admin_token = cluster.token
        self.checks: list[dict[str, Any]] = []

    def send(self, request: str, body: Any = None, headers: dict[str, str] | None = None) -> dict[str, Any]:
        """`request` is a method and a target. A `body` that is not bytes or text is sent as JSON."""
        headers = {"Authorization": f"Bearer {self._admin_token}", **(headers or {})}
        if isinstance(body, dict):
            body, headers["Content-Type"] = json.dumps(body), "application/json"
        connection = http.client.HTTPConnection("127.0.0.1", self._port)
        try:
            connection.request(*request.split(), body, headers)
            response = connection.getresponse()
            lines = response.read().splitlines()
        finally:
            connection.close()
        return {
            "status": response.status,
            "replayed": response.getheader("Raftkv-Replayed"),
            "body": [json.loads(line, object_hook=_stable) for line in lines],
        }

    def write(self, request: str, body: Any = None, headers: dict[str, str] | None = None) -> Any:
        response = self.send(request, body, headers)
        assert response["status"] < 300, (request, response)
        return response["body"][0]

    def check(self, request: str, body: Any = None, headers: dict[str, str] | None = None) -> None:
        self.checks.append({"request": request, "body": body, "headers": headers})

    def write_once(self, request: str, body: Any, headers: dict[str, str]) -> None:
        """Sends a write with an idempotency key. Repeating it must replay the first response."""
        self.send(request, body, headers)
        self.check(request, body, headers)


def _stable(document: dict[str, Any]) -> dict[str, Any]:
    def abbreviate(value: Any) -> Any:
        is_long = isinstance(value, str) and len(value) > 200
        return hashlib.sha256(value.encode()).hexdigest() if is_long else value

    return {key: abbreviate(value) for key, value in document.items() if key not in VOLATILE}


def record_data(build: Build, directory: Path, archive: Path, *, encrypted: bool) -> None:
    settings = ["--snapshots", f"file://{directory}/store", "--archive-interval", "100ms"]
    if encrypted:
        settings += write_backup_key(directory)
    with MixedCluster(directory, build, nodes=1, auth=True, extra_args=settings) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        cluster.wait_level()
        session = Session(cluster)
        node = ("--endpoints", cluster.api_url("n1"), "--token-file", str(cluster.token_path))
        # Later snapshots can share the chunks of large values. Encrypted ones would not compress.
        for number in range(4):
            session.write(f"PUT /v1/kv/zeros/{number}", bytes(1000 if encrypted else 1 << 20))
        for number in range(4):
            session.write("PUT /v1/kv/~last", str(number))
            if number == 3:
                _use_every_feature(session, "snapshot")
            build.raftkv("snapshot", "create", *node)
        _use_every_feature(session, "log")
        session.write("PUT /v1/kv/zeros/in-the-log", bytes(5000))
        program = ("tests.releases.replicated_objects", cluster.api_url("n1"), str(cluster.token_path))
        subprocess.run(build.python("-m", *program), check=True)

        session.check("GET /v1/export")
        session.check("GET /v1/tokens")
        session.check("GET /v1/roles")
        session.check("GET /v1/leases")
        session.write("DELETE /v1/history?before=3")
        session.check("GET /v1/kv/zeros/0?format=json&revision=2")
        session.check("GET /v1/history?prefix=&previous=true&limit=1000")
        expected = [{**check, "response": session.send(**check)} for check in session.checks]
        assert not [item for item in expected if item["response"]["status"] in (404, 405)]
        assert {item["request"] for item in expected if item["response"]["status"] == 400} <= {SIGN_IN}
        for item in expected:
            if item["request"] == SIGN_IN:  # A sign-in must succeed, but may return another token.
                item["response"]["body"][0].pop("token", None)
        (directory / "expected.json").write_text(json.dumps(expected, indent=1))
        build.raftkv("kv", "export", "--file", str(directory / "export.ndjson"), *node)
        wait_until_shipped(cluster)
    archive_cluster(cluster, archive)


def write_backup_key(directory: Path) -> list[str]:
    """Returns the settings that encrypt the store and the data directory with a new key."""
    (directory / "backup-key").write_text(secrets.token_hex(32))
    return ["--backup-key-file", str(directory / "backup-key"), "--encrypt-data-dir"]


def wait_until_shipped(cluster: MixedCluster) -> None:
    wait_until(lambda: (now := cluster.status("n1"))["log_archive"]["index"] >= now["applied_index"])


def archive_cluster(cluster: MixedCluster, archive: Path) -> None:
    cluster.log_path("n1").unlink()
    with tarfile.open(archive, "w:xz") as tar:
        for path in sorted(cluster.data_dir.iterdir()):
            tar.add(path, path.name)


def _use_every_feature(session: Session, prefix: str) -> None:
    key = f"/v1/kv/{prefix}"
    session.write(f"PUT {key}/text", "first", {"Content-Type": "text/plain"})
    session.write(f"PUT {key}/text", "second", {"Content-Type": "text/x-second; charset=utf-8"})
    session.write(f"PUT {key}/binary", bytes(range(256)))
    session.write(f"PUT {key}/empty", b"")
    session.write(f"PUT {key}/gr%C3%BC%C3%9Fe%20%F0%9F%8C%8D", "unicode")
    session.write(f"POST {key}/text?op=append", " and more")
    session.write(f"PUT {key}/gone/1", "deleted alone")
    session.write(f"PUT {key}/gone/2", "deleted by prefix")
    session.write(f"DELETE {key}/gone/1")
    session.write(f"DELETE /v1/kv?prefix={prefix}/gone/")
    session.write("POST /v1/batch", json.dumps({"op": "put", "key": f"{prefix}/batch", "value": "b"}) + "\n")
    transaction = {
        "compare": [{"key": f"{prefix}/batch", "target": "value", "op": "==", "value": "b"}],
        "success": [{"put": {"key": f"{prefix}/txn", "value": "t"}}, {"get": {"key": f"{prefix}/text"}}],
    }
    session.write_once("POST /v1/txn", transaction, {"Idempotency-Key": f"txn-in-{prefix}"})
    session.write_once(f"POST {key}/counter?op=incr&by=-7", None, {"Idempotency-Key": f"{prefix}/1"})
    session.write_once(f"PUT {key}/text?if_revision=1", "no", {"Idempotency-Key": f"{prefix}/2"})
    session.write_once(f"PUT {key}/txn?prev=true", "u", {"Idempotency-Key": f"{prefix}/3"})

    grants = [{"role": "admin", "prefix": f"{prefix}/"}, {"role": "read", "prefix": "~"}]
    body = {"name": prefix, "grants": grants, "rate": 1000, "expires_in_seconds": 36_000 * DAY_S}
    owner = {"Authorization": f"Bearer {session.write('POST /v1/tokens', body)['token']}"}
    for name in ("child", "revoked"):
        created = session.write("POST /v1/tokens", {"name": name, "grants": grants[:1]}, owner)
        child = {"Authorization": f"Bearer {created['token']}"}
        session.check(f"GET {key}/text?format=json", None, child)
    session.write(f"DELETE /v1/tokens/{created['id']}")
    session.check("GET /v1/kv/~last?format=json", None, owner)
    session.check("GET /v1/kv/zeros/0", None, owner)
    session.write_once(f"POST {key}/counter?op=incr", None, {**owner, "Idempotency-Key": f"own-{prefix}"})
    _use_leases_locks_and_roles(session, prefix)
    _use_users(session, prefix)
    _use_etcd_keys_and_leases(session, prefix)


def _use_leases_locks_and_roles(session: Session, prefix: str) -> None:
    not_utf_8 = quote(b64encode(prefix.encode() + b"\xff"), safe="")
    session.write(f"PUT /v1/kv?key_base64={not_utf_8}", "bytes")
    session.write(f"PUT /v1/kv/{prefix}/expiring?ttl={DAY_S}", "ttl")
    session.write(f"POST /v1/kv/{prefix}/empty?op=touch&ttl={DAY_S}")
    lease = session.write("POST /v1/leases", {"ttl": DAY_S})["id"]
    session.write(f"PUT /v1/kv/{prefix}/leased?lease={lease}", "lease")
    session.write(f"DELETE /v1/leases/{session.write('POST /v1/leases', {'ttl': DAY_S})['id']}")
    token = session.write(f"POST /v1/locks/{prefix}-lock", {"lease": lease, "value": "holder"})["token"]
    session.write(f"PUT /v1/kv/{prefix}/fenced?lock={prefix}-lock&token={token}", "fenced")
    session.write(f"POST /v1/elections/{prefix}-election", {"ttl": DAY_S, "value": "leader"})
    session.write(f"PUT /v1/roles/{prefix}-role", {"grants": [{"role": "read", "prefix": f"{prefix}/"}]})
    body = {"name": "with-role", "grants": [{"role": f"{prefix}-role"}]}
    reader = {"Authorization": f"Bearer {session.write('POST /v1/tokens', body)['token']}"}
    identity = {"issuer": "https://issuer.example", "subject": prefix}
    session.write("POST /v1/tokens", {**body, "name": "for-identity", "identity": identity})
    session.check(f"GET /v1/kv/{prefix}/leased?format=json", None, reader)
    session.check(f"GET /v1/leases/{lease}")
    session.check(f"GET /v1/locks/{prefix}-lock")
    session.check(f"GET /v1/elections/{prefix}-election")


def _use_users(session: Session, prefix: str) -> None:
    """Uses etcd's users, its roles with key ranges, and `auth enable`."""

    def auth(path: str, **body: Any) -> Any:
        return session.write(f"POST /v3/auth/{path}", body)

    role, user = f"{prefix}-ranges", f"{prefix}-user"
    auth("role/add", name=role)
    for kind, key, end in (("READ", "b", "f"), ("READWRITE", "text", None), ("WRITE", "x", "y")):
        keys = {"key": _base64(f"{prefix}/{key}"), "range_end": end and _base64(f"{prefix}/{end}")}
        auth("role/grant", name=role, perm={"permType": kind, **keys})
    auth("role/revoke", role=role, **keys)
    auth("role/add", name="deleted")
    for name in (user, "deleted"):
        auth("user/add", name=name, password="first")
        auth("user/grant", user=name, role=role)
        auth("user/grant", user=name, role="deleted")
    auth("user/revoke", name=user, role="deleted")
    auth("user/delete", name="deleted")
    auth("role/delete", role="deleted")
    auth("user/changepw", name=user, password="second")
    auth("user/add", name=f"{prefix}-certificate", options={"no_password": True})
    # One user from etcd has signed in, which replaces its bcrypt hash, and the other has not.
    hashed = b64encode(bcrypt.hashpw(b"from etcd", bcrypt.gensalt(4))).decode()
    for name in (f"{prefix}-signed-in", f"{prefix}-bcrypt"):
        auth("user/add", name=name, password="first")
        auth("user/changepw", name=name, hashedPassword=hashed)
    auth("authenticate", name=f"{prefix}-signed-in", password="from etcd")
    if prefix == "snapshot":
        auth("user/add", name="root", password="root")
        auth("user/grant", user="root", role="root")
    auth("enable")

    signed_in = {"Authorization": auth("authenticate", name=user, password="second")["token"]}
    for key in ("binary", "text", "txn"):  # in a range, a single key, and not permitted
        session.check("POST /v3/kv/range", {"key": _base64(f"{prefix}/{key}")}, signed_in)
    session.check(SIGN_IN, {"name": user, "password": "first"})
    session.check(SIGN_IN, {"name": user, "password": "second"})
    session.check(SIGN_IN, {"name": f"{prefix}-signed-in", "password": "from etcd"})
    session.check(SIGN_IN, {"name": f"{prefix}-certificate", "password": ""})
    session.check("POST /v3/auth/user/list", {})
    session.check("POST /v3/auth/user/get", {"name": user})
    session.check("POST /v3/auth/role/get", {"role": role})


def _use_etcd_keys_and_leases(session: Session, prefix: str) -> None:
    """Uses a lease with a chosen id and a logged renewal, and a nested transaction that deletes a range."""
    lease = {"ID": len(prefix)}
    session.write("POST /v3/lease/grant", {**lease, "TTL": DAY_S})
    session.write("POST /v3/lease/keepalive", lease)
    keys = [_base64(f"{prefix}/etcd/{number}") for number in range(3)]
    for key in keys:
        session.write("POST /v3/kv/put", {"key": key, "value": key, "lease": lease["ID"]})
    delete = {"request_delete_range": {"key": keys[0], "range_end": keys[2]}}
    session.write("POST /v3/kv/txn", {"success": [{"request_txn": {"success": [delete]}}]})
    session.check("POST /v3/kv/range", {"key": keys[0], "range_end": _base64(f"{prefix}/etcd0")})


def _base64(text: str) -> str:
    return b64encode(text.encode()).decode()
