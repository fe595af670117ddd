"""The API over TLS: handshakes, renewals and slow readers, with and without the fast path."""

from __future__ import annotations

import asyncio
import math
import os
import re
import socket
import ssl
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.config.limits import Limits
from raftkv.errors import ConfigError
from raftkv.kv.operations import Put
from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.credentials import Credentials, Security
from raftkv.net.tls.files import ApiFiles
from raftkv.net.tls.port import SecurePort
from raftkv.system.watched_files import Watcher
from tests.contract.conftest import Node, start_node
from tests.contract.plain import DEADLINE_S, Http, multi_get_request, request
from tests.contract.tls import credentials, http, node, tasks_only
from tests.support.certificates import Certificates, old_tls
from tests.support.waiting import until

__all__ = ["credentials", "http", "node", "tasks_only"]

pytestmark = pytest.mark.slow


async def test_a_half_close_ends_the_connection(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    """asyncio does not support half-closed TLS connections, and warns if one is requested."""
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a", [], b"v") + b"GET /v1/kv/a HT")
        sock = connection.writer.get_extra_info("socket")
        await until(lambda: node.service.machine.revision == 1)
        sock.shutdown(socket.SHUT_WR)
        assert await connection.closed()
    await until(lambda: not node.api.connections_open)
    assert not [record for record in caplog.records if record.name == "asyncio"]


# --- the handshake ----------------------------------------------------------------------------------------


async def test_plain_http_and_old_tls_are_rejected_and_counted(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    api = node.api.security.api
    assert api is not None
    before = api.rejected
    async with Http("127.0.0.1", node.api.port).connect() as plain:
        plain.send(request("GET", "/v1/status"))
        assert await plain.closed()
    with pytest.raises(OSError):  # noqa: PT011  # the type depends on OpenSSL
        await Http("127.0.0.1", node.api.port, tls=old_tls())("GET", "/v1/status")
    await until(lambda: api.rejected == before + 2)
    assert "plain HTTP on a port that speaks TLS" in caplog.text
    assert (await node.http("GET", "/livez")).status == 200


@pytest.mark.parametrize("limits", [Limits(tls_handshake_seconds_max=1)])
async def test_a_slow_handshake_times_out(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    async with Http("127.0.0.1", node.api.port).connect() as slow:
        closed = asyncio.create_task(slow.closed())
        for byte in b"\x16\x03\x01\x02\x00\x01" + bytes(100):
            slow.send(bytes([byte]))
            await asyncio.wait([closed], timeout=0.1)
            if closed.done():
                break
        assert closed.done()
    assert "no TLS handshake within its deadline" in caplog.text


@pytest.mark.parametrize("limits", [Limits(connections_max=10)])
async def test_handshakes_and_connections_share_one_bound(node: Node) -> None:
    async with AsyncExitStack() as stack:
        silent = [
            await stack.enter_async_context(Http("127.0.0.1", node.api.port).connect()) for _ in range(12)
        ]
        assert await silent[0].closed()  # the oldest was evicted
        assert await silent[1].closed()
        client = await stack.enter_async_context(node.http.connect())  # this one evicts the next oldest
        client.send(request("GET", "/livez"))
        assert (await client.reply()).status == 200


@pytest.mark.needs("linux")
@pytest.mark.parametrize(
    "sent",
    [b"", b"GET /livez HT", b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 900000\r\n\r\n"],
    ids=["idle", "partial headers", "partial request"],
)
async def test_an_unfinished_tls_shutdown_does_not_block_new_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    """Evicted connections must be aborted, not just notified."""
    monkeypatch.setattr("raftkv.api.http.listeners.TLS_CONNECTIONS_SPARE", 2)
    certificates = Certificates(tmp_path)
    tls = client_context(certificates.ca)
    node = await start_node(Limits(connections_max=10), tls=tls, security=Security(certificates.api()))

    def open_silent_connection() -> ssl.SSLSocket:
        """Opens a connection that never responds."""
        plain = socket.create_connection(("127.0.0.1", node.api.port), source_address=("127.0.0.2", 0))
        tls_socket = tls.wrap_socket(plain, server_hostname="127.0.0.1")
        tls_socket.sendall(sent)
        return tls_socket

    sockets = [await asyncio.to_thread(open_silent_connection) for _ in range(10)]
    (port,) = node.api.listeners._open
    assert isinstance(port, SecurePort)
    async with AsyncExitStack() as stack:
        for _ in range(5):
            await until(lambda: sum(sock.fileno() >= 0 for sock in port._open) < 12)
            client = await stack.enter_async_context(node.http.connect())
            client.send(request("GET", "/livez"))
            assert (await client.reply()).status == 200
    for sock in sockets:
        sock.close()
    await node.api.close()


# --- renewal ----------------------------------------------------------------------------------------------


async def test_status_and_metrics_report_certificates(node: Node) -> None:
    security = (await node.http("GET", "/v1/status")).json["security"]
    assert (security["tls"], security["peer_tls"], security["auth"]) == (True, False, "off")
    (certificate,) = security["certificates"]
    assert certificate["use"] == "api"
    assert "api.raftkv" in certificate["names"]
    assert 364 * 86_400 < certificate["seconds_left"] < 365 * 86_400
    text = (await node.http("GET", "/metrics")).body.decode()
    (line,) = (
        line for line in text.splitlines() if line.startswith("raftkv_tls_certificate_expiry_seconds{")
    )
    assert 364 * 86_400 < float(line.split()[1]) < 365 * 86_400


async def test_status_reports_that_tls_is_off() -> None:
    node = await start_node(Limits())
    try:
        security = (await node.http("GET", "/v1/status")).json["security"]
        assert security == {
            "tls": False,
            "peer_tls": False,
            "auth": "off",
            "certificates": [],
            "reload_problems": [],
        }
    finally:
        await node.api.close()


async def test_certificates_are_renewed_under_load_without_a_failed_request(tmp_path: Path) -> None:
    """Each request uses a new connection, and so the current certificate."""
    certificates = Certificates(tmp_path)
    api = certificates.api()
    cert, key = api.files.cert, api.files.key
    node = await start_node(Limits(), security=Security(api), tls=client_context(certificates.ca))
    watcher = Watcher([api], poll_seconds=0.01)
    watcher.start()
    statuses: list[int] = []
    seen: set[bytes] = set()
    stopped = False

    async def load(worker: int) -> None:
        while not stopped:
            async with node.http.connect() as connection:
                tls = connection.writer.get_extra_info("ssl_object")
                seen.add(tls.getpeercert(binary_form=True))
                connection.send(request("PUT", f"/v1/kv/{worker}", [], b"v"))
                statuses.append((await connection.reply()).status)

    async def load_one_connection() -> None:
        """Uses one connection throughout, which no renewal may close."""
        async with node.http.connect() as connection:
            while not stopped:
                connection.send(request("GET", "/v1/kv/0?consistency=stale"))
                assert (await connection.reply()).status in (200, 404)

    async with asyncio.TaskGroup() as group:
        for worker in range(4):
            group.create_task(load(worker))
        group.create_task(load_one_connection())
        for number in range(1, 11):
            pair = certificates.authority.node("api")
            cert.write_bytes(pair.certificate)  # not atomically, like a manual update
            key.write_bytes(pair.key)
            await until(lambda number=number: api.reloads >= number and not api.problem)  # type: ignore[misc]
            before = len(statuses)
            await until(lambda before=before: len(statuses) > before + 8)  # type: ignore[misc]
        stopped = True
    watcher.stop()
    await node.api.close()
    assert set(statuses) <= {200, 201}
    assert len(seen) >= 10


@pytest.mark.parametrize("ending", ["", "close"])
async def test_a_slow_reader_gets_the_complete_response(node: Node, ending: str) -> None:
    """Unread data is buffered below the TLS layer, and such a connection is not idle."""
    headers = [("Connection", ending)] if ending else []
    for number in range(8):
        node.consensus.machine.apply(number + 1, 0, Put(b"large/%d" % number, os.urandom(1 << 20)))
    assert node.tls is not None
    reader = socket.create_connection(("127.0.0.1", node.api.port), DEADLINE_S)
    reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    link = await asyncio.to_thread(node.tls.wrap_socket, reader, server_hostname="127.0.0.1")

    def receive(count: int) -> bytes:
        received = bytearray()
        while len(received) < count:
            chunk = link.recv(count - len(received))
            assert chunk, "the response was truncated"
            received += chunk
        return bytes(received)

    with link:
        link.sendall(multi_get_request([f"large/{number}" for number in range(8)], headers))
        head, _, body = (await asyncio.to_thread(receive, 4096)).partition(b"\r\n\r\n")
        assert b"200 OK" in head
        (length,) = re.findall(rb"Content-Length: (\d+)", head)
        remaining = int(length) - len(body)
        for _ in range(4):
            for connection in node.api.connections:
                connection._active_at = -math.inf  # its idle timeout has expired
            node.api.check_timeouts()
            remaining -= len(await asyncio.to_thread(receive, 500_000))
        await asyncio.to_thread(receive, remaining)


async def test_probes_have_a_plain_http_port_and_can_check_the_api(
    credentials: tuple[Credentials, ssl.SSLContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    api, tls = credentials
    node = await start_node(Limits(), tls=tls, security=Security(api), ops=("127.0.0.1", 0))
    try:
        assert node.api.ops_port is not None
        plain = Http("127.0.0.1", node.api.ops_port)
        assert (await plain("GET", "/readyz")).status == 200
        assert b"raftkv_tls_certificate_expiry_seconds" in (await plain("GET", "/metrics")).body
        assert (await plain("GET", "/v1/kv/a")).status == 404  # and for nothing else
        assert isinstance(api.files, ApiFiles)
        monkeypatch.setenv("RAFTKV_API", f"127.0.0.1:{node.api.port}")
        monkeypatch.setenv("RAFTKV_TLS_CERT", str(api.files.cert))
        monkeypatch.setenv("RAFTKV_TLS_KEY", str(api.files.key))
        result = await asyncio.to_thread(CliRunner().invoke, cli, ["probe", "livez"])
        assert result.exit_code == 0, result.output
    finally:
        await node.api.close()


async def test_every_address_of_the_api_requires_tls(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    node = await start_node(Limits(), security=Security(certificates.api()))
    second = ("127.0.0.1", find_base_port(1))
    try:
        await node.api.open("127.0.0.1", 0, extra=[second])
        assert (
            await Http(*second, tls=client_context(certificates.ca))("PUT", "/v1/kv/a", b"v")
        ).status == 201
        with pytest.raises(ConfigError, match=f"--extra-api 127.0.0.1:{second[1]}: can't listen there"):
            await node.api.open("127.0.0.1", 0, extra=[second])
    finally:
        await node.api.close()
