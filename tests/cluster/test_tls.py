"""Tests real nodes over TLS: which callers each port rejects, and renewal without a restart."""

from __future__ import annotations

import asyncio
import http.client
import itertools
import json
import os
import secrets
import signal
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from cluster.certificate_authority import Authority
from cluster.local import find_base_port
from raftkv.client import Client, SyncClient, Unavailable, tls_context
from raftkv.model import Identity
from raftkv.node.peers.admission import AdmissionState
from raftkv.node.peers.handshake import Dialer, Established, Rejected, Send
from raftkv.system.build import VERSION
from tests.cluster.commands import run_bytes
from tests.support.certificates import Certificates, old_tls
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_settled, wait_until

RESPONSES_MIN = 21  # the minimum for a meaningful run


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A cluster that also requires client certificates."""
    directory = tmp_path_factory.mktemp("cluster")
    client_ca = ("--tls-client-ca", str(directory / "tls" / "ca.pem"))
    with LocalCluster(directory, base_port=find_base_port(), extra_args=client_ca, tls=True) as cluster:
        cluster.start_all()
        wait_settled(cluster)
        yield cluster
        cluster.stop_all()
        assert [cluster.exit_code(name) for name in cluster.names] == [0, 0, 0]


@pytest.fixture(scope="module")
def certificates(nodes: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    """Certificates from the cluster's own CA, as if its key had leaked."""
    authority = Authority.read(nodes.tls_dir / "ca.pem", nodes.tls_dir / "ca.key")
    return Certificates(tmp_path_factory.mktemp("callers"), authority)


def raftkv(nodes: LocalCluster, *arguments: str, **environment: str) -> subprocess.CompletedProcess[bytes]:
    """Runs the command with the endpoints and the three TLS files set in the environment."""
    files = {
        "RAFTKV_CA_FILE": str(nodes.tls_dir / "ca.pem"),
        "RAFTKV_CERT_FILE": str(nodes.tls_dir / "client.pem"),
        "RAFTKV_KEY_FILE": str(nodes.tls_dir / "client.key"),
        "RAFTKV_ENDPOINTS": ",".join(nodes.api_urls()),
    }
    return run_bytes(*arguments, env=files | environment)


# --- rejections -------------------------------------------------------------------------------------------


def state(nodes: LocalCluster) -> list[tuple[object, ...]]:
    """Returns the state of each node that a rejected caller must not change."""
    names = ("term", "role", "leader", "revision", "keys", "commit_index")
    return [tuple((nodes.status(member) or {}).get(name) for name in names) for member in nodes.names]


def write_status(nodes: LocalCluster, node: str, context: ssl.SSLContext | None) -> int:
    """Returns the status of a write, or raises OSError."""
    address = (nodes.host(node), nodes.api_port(node))
    connection: http.client.HTTPConnection
    if context is None:
        connection = http.client.HTTPConnection(*address, timeout=HANG_S)
    else:
        connection = http.client.HTTPSConnection(*address, timeout=HANG_S, context=context)
    try:
        connection.request("PUT", "/v1/kv/intruder?timeout=60s", b"was here")
        return connection.getresponse().status
    except http.client.HTTPException as error:
        raise OSError("no response") from error
    finally:
        connection.close()


def call_raft(nodes: LocalCluster, context: ssl.SSLContext | None) -> str:
    """Calls n1 as n2, with the secret. Returns the rejection code or "established", or raises OSError."""
    known = nodes.status("n1")
    assert known is not None
    identity = Identity("n2", secrets.token_hex(16), known["cluster_id"])
    dialer = Dialer(
        secret=nodes.secret_path.read_bytes().strip(),
        nonce=secrets.token_bytes(32),
        hello=AdmissionState(identity, None, ()).hello(target="n1", release=VERSION),
        check_admission=lambda _: None,
    )
    host, _, port = nodes.raft_address("n1").partition(":")
    with ExitStack() as stack:
        link = stack.enter_context(socket.create_connection((host, int(port)), timeout=HANG_S))
        if context is not None:
            link = stack.enter_context(context.wrap_socket(link, server_hostname="n1"))
        link.sendall(dialer.greeting)
        while True:
            data = link.recv(65536)
            if not data:
                raise ConnectionResetError("n1 hung up")
            for event in dialer.feed(data):
                match event:
                    case Send():
                        link.sendall(event.data)
                    case Rejected():
                        return event.rejection.code
                    case Established():
                        return "established"


REFUSED = "refused"
# For each caller: the API port's response to a write, and the Raft port's response when it claims to be n2.
MATRIX: dict[str, tuple[object, object]] = {
    "no certificate": (REFUSED, REFUSED),
    "expired": (REFUSED, REFUSED),
    "wrong CA": (REFUSED, REFUSED),
    "server-only": (REFUSED, REFUSED),
    "TLS 1.1": (REFUSED, REFUSED),
    "plain text": (REFUSED, REFUSED),
    "a client's": (200, "wrong_certificate"),
    "a non-member's": (200, "wrong_certificate"),
    "another member's": (200, "wrong_certificate"),
    # The control case passes TLS, and is then rejected for having a different disk.
    "the member's own": (200, "other_instance"),
}


@pytest.mark.parametrize("caller", MATRIX)
def test_both_ports_verify_the_client_certificate(
    caller: str, nodes: LocalCluster, certificates: Certificates
) -> None:
    on_api, on_raft = MATRIX[caller]
    pairs = {**certificates.pairs(), "the member's own": certificates.authority.node("n2")}
    context: ssl.SSLContext | None = None
    if caller == "TLS 1.1":
        context = old_tls()
    elif caller != "plain text":
        context = certificates.caller(caller, pairs.get(caller))
    with SyncClient(nodes.api_urls(), tls=nodes.client_tls) as client:
        client.put("intruder", b"nobody yet")
        settled = max(status["revision"] for status in nodes.statuses().values() if status)
        wait_until(
            lambda: all(row[3] == settled for row in state(nodes)), "the nodes differ in their revision"
        )

        def changes_something() -> bool:
            before = state(nodes)
            if on_api == REFUSED:
                for name in nodes.names:
                    with pytest.raises(OSError):  # noqa: PT011  # the subclass depends on OpenSSL
                        write_status(nodes, name, context)
            if on_raft == REFUSED:
                with pytest.raises(OSError):  # noqa: PT011  # likewise
                    call_raft(nodes, context)
            else:
                assert call_raft(nodes, context) == on_raft
            return state(nodes) != before

        # A busy machine may cause an election once. A caller that causes one would do so every time.
        assert not all(changes_something() for _ in range(5))
        if on_api != REFUSED:
            assert {write_status(nodes, name, context) for name in nodes.names} == {on_api}
        client.put("after", caller.encode())  # the cluster still works
        assert client.get("after").value == caller.encode()


@pytest.mark.parametrize("what", ["another CA", "another host", "expired"])
async def test_client_rejects_an_invalid_server_certificate(
    what: str, nodes: LocalCluster, certificates: Certificates, tmp_path: Path
) -> None:
    """A listener impersonates a node and must receive no part of the request."""
    pair = {
        "another CA": certificates.other_authority.node("n1"),
        "another host": certificates.authority.node("n1", ("10.0.0.1",)),
        "expired": certificates.authority.node("n1", days=-1),
    }[what]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*pair.write(tmp_path, "impostor"))
    heard: list[bytes] = []

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heard.append(await reader.read(100))

    impostor = await asyncio.start_server(listen, "127.0.0.1", 0, ssl=context)
    url = f"https://127.0.0.1:{impostor.sockets[0].getsockname()[1]}"
    async with Client(url, tls=tls_context(certificates.ca), timeout_s=5) as client:
        with pytest.raises(Unavailable, match="certificate"):
            await client.put("a", b"v")
    impostor.close()
    await impostor.wait_closed()
    assert heard == []


# --- normal use -------------------------------------------------------------------------------------------


def test_the_command_line_does_everything_over_tls(nodes: LocalCluster, tmp_path: Path) -> None:
    assert raftkv(nodes, "kv", "put", "cli", "value").returncode == 0
    assert raftkv(nodes, "kv", "get", "cli").stdout == b"value"
    status = raftkv(nodes, "status", "-o", "json")
    assert {node["security"]["tls"] for node in json.loads(status.stdout)["nodes"]} == {True}
    lines = tmp_path / "lines.ndjson"
    lines.write_text("".join(json.dumps({"key": f"bulk/{n}", "value": "v"}) + "\n" for n in range(2000)))
    assert raftkv(nodes, "kv", "import", str(lines)).returncode == 0
    exported = raftkv(nodes, "kv", "export", "--prefix", "bulk/")
    assert exported.stdout.count(b'"bulk/') == 2000
    doctor = raftkv(nodes, "doctor", "--endpoints", ",".join(nodes.api_urls()))
    assert (doctor.returncode, doctor.stdout.count(b"reaches every member")) == (0, 3), doctor
    single_endpoint = {"RAFTKV_ENDPOINTS": nodes.api_url("n1")}
    assert raftkv(nodes, "snapshot", "create", **single_endpoint).returncode == 0
    copied = raftkv(nodes, "backup", "download", "latest", str(tmp_path / "copy"), **single_endpoint)
    assert copied.returncode == 0, copied
    assert raftkv(nodes, "member", "list").returncode == 0


def test_without_a_scheme_a_ca_file_means_https(nodes: LocalCluster) -> None:
    bare = nodes.api_url("n1").removeprefix("https://")
    assert raftkv(nodes, "kv", "put", "bare", "v", RAFTKV_ENDPOINTS=bare).returncode == 0


def test_invalid_tls_files_are_usage_errors(nodes: LocalCluster, tmp_path: Path) -> None:
    absent = raftkv(nodes, "kv", "get", "a", RAFTKV_CA_FILE=str(tmp_path / "absent.pem"))
    assert (absent.returncode, b"absent.pem" in absent.stderr) == (2, True)


def test_a_follower_redirects_and_forwards_to_https(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    follower = next(name for name in nodes.names if name != leader)
    connection = http.client.HTTPSConnection(
        nodes.host(follower), nodes.api_port(follower), timeout=HANG_S, context=nodes.client_tls
    )
    connection.request("PUT", "/v1/kv/redirected", b"v", {"Raftkv-Route": "redirect"})
    response = connection.getresponse()
    response.read()
    assert response.status == 307
    assert response.headers["Location"] == nodes.api_url(leader) + "/v1/kv/redirected"
    connection.request("PUT", "/v1/kv/forwarded", b"v")
    response = connection.getresponse()
    response.read()
    assert response.status == 201
    lines = b"".join(
        json.dumps({"op": "put", "key": f"b{n}", "value": "v"}).encode() + b"\n" for n in range(50)
    )
    connection.request("POST", "/v1/batch", lines)
    response = connection.getresponse()
    assert response.read().count(b'"revision"') == 50
    connection.close()


def test_members_reconnect_after_sigkill(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    with SyncClient(nodes.api_urls(), tls=nodes.client_tls) as client:
        client.put("before", b"v")
        nodes.kill(leader)
        client.put("meanwhile", b"v")
        nodes.start(leader)
        wait_settled(nodes)
        assert client.get("meanwhile").value == b"v"


# --- renewal ----------------------------------------------------------------------------------------------


def serial(nodes: LocalCluster, node: str) -> bytes:
    """Returns the certificate that the API port currently presents."""
    assert nodes.client_tls is not None
    with (
        socket.create_connection((nodes.host(node), nodes.api_port(node)), timeout=HANG_S) as plain,
        nodes.client_tls.wrap_socket(plain, server_hostname=nodes.host(node)) as link,
    ):
        certificate = link.getpeercert(binary_form=True)
    assert certificate is not None
    return certificate


def has_new_certificate(nodes: LocalCluster, node: str, old: bytes) -> bool:
    return serial(nodes, node) != old


def replace(nodes: LocalCluster, node: str, certificate: bytes, key: bytes) -> None:
    """Replaces each file atomically."""
    for suffix, content in ((".key", key), (".pem", certificate)):
        fresh = nodes.tls_dir / f"{node}{suffix}.new"
        fresh.write_bytes(content)
        fresh.replace(nodes.tls_dir / f"{node}{suffix}")


def test_renewed_certificates_are_in_use_without_a_restart(
    nodes: LocalCluster, certificates: Certificates
) -> None:
    """A busy machine may cause an election, which may fail a write, but not each time."""
    pids = [nodes.pid(name) for name in nodes.names]
    for _ in range(3):
        nodes.wait_ready()
        terms, ended = [row[0] for row in state(nodes)], threading.Event()
        with ThreadPoolExecutor(2) as pool:
            loads = [pool.submit(writes_until, nodes, ended) for _ in range(2)]
            try:
                renew_each(nodes, certificates)
            finally:
                ended.set()
            statuses = {status for load in loads for status in load.result()}
        assert [nodes.pid(name) for name in nodes.names] == pids
        nodes.wait_ready()
        if [row[0] for row in state(nodes)] == terms:
            assert statuses <= {200, 201}  # each on a connection of its own
            return
    raise AssertionError("every attempt had an election")


def writes_until(nodes: LocalCluster, ended: threading.Event) -> list[int]:
    """Makes at least `RESPONSES_MIN` writes, however slow the machine is."""
    statuses: list[int] = []
    for name in itertools.cycle(nodes.names):
        if ended.is_set() and len(statuses) >= RESPONSES_MIN:
            return statuses
        statuses.append(write_status(nodes, name, nodes.client_tls))
    raise AssertionError


def renew_each(nodes: LocalCluster, certificates: Certificates) -> None:
    for name in nodes.names:
        old = serial(nodes, name)
        pair = certificates.authority.node(name, days=30)
        replace(nodes, name, pair.certificate, pair.key)
        if name == "n1":  # The others reload on their own.
            os.kill(nodes.pid(name) or 0, signal.SIGHUP)
        wait_until(partial(has_new_certificate, nodes, name, old), f"{name} shows the old certificate")
        wait_until(partial(has_renewed_both_ports, nodes, name), f"{name} reports an old certificate")


def has_renewed_both_ports(nodes: LocalCluster, name: str) -> bool:
    certificates = nodes.status(name)["security"]["certificates"]
    return {"api", "peer"} <= {each["use"] for each in certificates if each["seconds_left"] < 31 * 86_400}


def test_invalid_certificate_file_only_raises_an_alarm(
    nodes: LocalCluster, certificates: Certificates
) -> None:
    certificate = serial(nodes, "n2")
    right = [(nodes.tls_dir / f"n2{suffix}").read_bytes() for suffix in (".pem", ".key")]
    stranger = certificates.other_authority.node("n2")
    replace(nodes, "n2", stranger.certificate, stranger.key)

    def is_reported() -> bool:
        """A node that has seen only the new key reports another problem first."""
        problems, log = nodes.status("n2")["security"]["reload_problems"], nodes.log_path("n2").read_text()
        is_logged = all(f"ERROR raftkv.tls tls_reload_failed use={use}" in log for use in ("peer", "api"))
        return is_logged and ["would be refused by" in problem for problem in problems] == [True, True]

    wait_until(is_reported, "the problem is not reported")
    replace(nodes, "n2", right[0], right[1])
    wait_until(lambda: not (nodes.status("n2") or {})["security"]["reload_problems"], "the problem stays")
    assert serial(nodes, "n2") == certificate


def test_member_with_an_expired_certificate_is_rejected_until_renewal(
    nodes: LocalCluster, certificates: Certificates
) -> None:
    leader = nodes.wait_leader()
    name = next(name for name in nodes.names if name != leader)
    nodes.stop(name)
    right = [(nodes.tls_dir / f"{name}{suffix}").read_bytes() for suffix in (".pem", ".key")]
    expired = certificates.authority.node(name, days=-1)
    replace(nodes, name, expired.certificate, expired.key)
    nodes.start(name)
    wait_until(lambda: "certificate_expired use=peer" in nodes.log_path(name).read_text(), "not logged")
    others = [member for member in nodes.names if member != name]
    wait_until(
        lambda: any("has expired" in nodes.log_path(other).read_text() for other in others),
        "the others say nothing",
    )
    with SyncClient([nodes.api_url(other) for other in others], tls=nodes.client_tls) as client:
        client.put("without it", b"v")
    replace(nodes, name, right[0], right[1])
    nodes.wait_ready([name])
