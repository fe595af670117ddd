"""Behaviour specific to worker processes (`--workers`).

These tests cover the state that a worker shares with its node, and what happens to requests when either dies.
`conftest.py` also runs the general contract with a worker.
"""

from __future__ import annotations

import asyncio
import errno
import math
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest
from msgspec.msgpack import decode

from raftkv.config.limits import Limits
from raftkv.errors import NoLeader
from raftkv.kv.operations import Put, SetRole
from raftkv.kv.tokens import Grant, Role
from raftkv.net.tls.credentials import Security
from raftkv.server.worker_main import share_of
from raftkv.workers import processes
from raftkv.workers.batches import Link
from raftkv.workers.frames import LINK, Frames, Requests, Responses, ToWorker, Watch, encode, frame
from raftkv.workers.lending import LentClient
from raftkv.workers.links import Links
from raftkv.workers.port import WorkerStream, open_worker_port
from raftkv.workers.processes import Workers, listening_sockets
from raftkv.workers.server import WorkerConnection
from tests.contract.conftest import Node, start_node
from tests.contract.plain import DEADLINE_S, request
from tests.contract.test_http_watch import LINES, progress, watch_streams, watching
from tests.contract.tokens import install_token, make_token, revoke
from tests.waiting import until

PIPELINED = 64
WATCHERS = 50


@pytest.fixture
def written(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Records each write from the node to its workers. List this fixture before `node`."""
    writes: list[bytes] = []

    class RecordingTransport:
        def __init__(self, transport: asyncio.Transport) -> None:
            self._transport = transport

        def write(self, data: bytes) -> None:
            if data:
                writes.append(data)
            self._transport.write(data)

        def __getattr__(self, name: str) -> Any:
            return getattr(self._transport, name)

    connection_made = WorkerStream.connection_made
    monkeypatch.setattr(
        WorkerStream,
        "connection_made",
        lambda self, transport: connection_made(self, RecordingTransport(transport)),
    )
    return writes


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = await start_node(Limits(), via_worker=True, security=Security(auth="tokens"))
    node.consensus.keep_history()
    yield node
    await node.close()


async def test_a_connection_may_mix_all_kinds_of_requests(node: Node) -> None:
    headers = [*install_token(make_token(("admin", b"")), node).headers.items()]
    transaction = b'{"success": [{"get": {"key": "a"}}]}'
    async with node.http.connect() as connection:
        for number in range(3):  # the node serves the requests that need it, and hands the connection back
            connection.send(request("PUT", "/v1/kv/a", headers, b"%d" % number))
            connection.send(request("GET", "/v1/kv/a", headers))
            connection.send(request("POST", "/v1/txn", headers, transaction))
            connection.send(request("GET", "/v1/kv?prefix=a", headers))
            assert (await connection.reply()).status in (200, 201)
            assert (await connection.reply()).body == b"%d" % number
            response = await connection.reply()
            assert response.status == 200, response.body
            assert response.json["responses"][0]["value"] == str(number)
            assert (await connection.reply()).json["items"][0]["value"] == str(number)


async def test_worker_responses_include_node_state() -> None:
    """Examples are a lease's remaining time and the reason why there is no leader."""
    node = await start_node(Limits(), via_worker=True)
    node.consensus.keep_history()
    assert (await node.http("PUT", "/v1/kv/a?ttl=60", b"v")).status == 201
    assert 0 < (await node.http("GET", "/v1/kv/a?format=json")).json["expires_in_ms"] <= 60_000
    node.consensus.follow(None, None)
    await until(lambda: node.client_server.service.leadership.leader is None)
    refused = await node.http("PUT", "/v1/kv/a", b"v")
    with pytest.raises(NoLeader) as caught:
        node.service.check_leads()
    assert (refused.status, refused.json["detail"]) == (503, str(caught.value))
    await node.close()


async def test_a_half_closed_client_gets_all_responses(node: Node) -> None:
    headers = [*install_token(make_token(("admin", b"")), node).headers.items()]
    batch = request("POST", "/v1/batch", headers, b'{"key": "a", "value": "1"}\n')
    async with node.http.connect() as connection:
        connection.send(batch + batch + request("GET", "/v1/kv/a", headers))
        connection.end()
        assert [(await connection.reply()).status for _ in range(3)] == [200, 200, 200]
        assert await connection.closed()


async def test_a_queued_read_is_as_fresh_as_its_headers_claim(node: Node) -> None:
    headers = [*install_token(make_token(("admin", b"")), node).headers.items()]
    assert node.worker is not None
    async with node.http.connect() as reader:
        reader.send(request("PUT", "/v1/kv/a", headers, b"v"))
        assert (await reader.reply()).status == 201
        (slow,) = [
            connection
            for connection in node.worker.server.connections
            if isinstance(connection, WorkerConnection)
        ]
        reader.send(request("GET", "/v1/kv/a", headers) * PIPELINED)
        async with asyncio.timeout(DEADLINE_S):
            while not slow.pending:  # noqa: ASYNC110  # `until` is too slow for responses that take 1 ms
                await asyncio.sleep(0)
        slow.pause_writing()  # as if its client read nothing
        for _ in range(3):
            assert (await node.http("PUT", "/v1/kv/a", b"v", dict(headers))).status == 200
        slow.resume_writing()
        replies = [await reader.reply() for _ in range(PIPELINED)]
        assert replies[-1].headers["etag"] == f'"{replies[-1].headers["raftkv-revision"]}"'


async def test_values_of_any_size_can_be_read_in_a_row(node: Node) -> None:
    """Large values are not buffered in the worker."""
    headers = [*install_token(make_token(("admin", b"")), node).headers.items()]
    async with node.http.connect() as connection:
        for size in (0, 3_000, 40_000):
            connection.send(request("PUT", "/v1/kv/a", headers, bytes(size)))
            assert (await connection.reply()).status in (200, 201)
            connection.send(request("GET", "/v1/kv/a", headers) * PIPELINED)
            assert [len((await connection.reply()).body) for _ in range(PIPELINED)] == [size] * PIPELINED


class SlowWorker(asyncio.Transport):
    """The worker's end of the link. It reads a megabyte, and then stalls until `link.resume`."""

    link: Link

    def __init__(self) -> None:
        super().__init__()
        self.completed: list[int] = []  # the numbers of the completed reads
        self._frames = Frames()

    def write(self, data: Any) -> None:
        for _, payload in self._frames.take(data):
            message = decode(payload, type=ToWorker)
            if isinstance(message, Responses):
                self.completed += [number for number, _ in message.found]
        if len(data) >= 1 << 20:
            self.link.pause()

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...


async def test_large_values_for_one_client_do_not_block_others() -> None:
    """All responses for a worker share one connection."""
    node = await start_node(Limits())
    for key, size in (("long", 1 << 20), ("short", 1)):
        assert (await node.http("PUT", f"/v1/kv/{key}", bytes(size))).status == 201
    worker = SlowWorker()
    link = worker.link = Link(node.api, worker)

    def read(number: int, caller: str, key: bytes) -> None:
        link.take(encode(Requests(0, caller, [], [(number, 5.0, caller, key, None, False, True, True)])))

    for number in (-1, -2, -3):
        read(number, "one", b"long")
    await until(lambda: worker.completed == [-1])
    read(-4, "one", b"long")
    read(-5, "other", b"long")
    read(-6, "other", b"short")
    await until(lambda: len(link._fresh_reads) == 3)
    for expected in ([-6, -2], [-5], [-3], [-4]):
        count = len(worker.completed)
        link.resume()
        await until(lambda: len(worker.completed) == count + len(expected))  # noqa: B023 (called immediately)
        assert worker.completed[count:] == expected
    link.lost()
    await node.api.close()


async def test_a_revoked_token_is_rejected_before_the_worker_learns_of_it(node: Node) -> None:
    token = install_token(make_token(("write", b"")), node)
    headers = [*token.headers.items()]
    async with node.http.connect() as connection:
        for _ in range(2):  # by the second request, the worker knows the token
            connection.send(request("PUT", "/v1/kv/a", headers, b"v"))
            assert (await connection.reply()).status in (200, 201)
        revoke(token, node)
        connection.send(request("PUT", "/v1/kv/a", headers, b"late"))
        assert (await connection.reply()).status == 401
    item = node.consensus.machine.get(b"a")
    assert item is not None
    assert item.value == b"v"
    assert node.api.admission.audit.denials["unauthenticated"] == 1


async def test_the_node_distinguishes_the_clients_of_its_workers() -> None:
    """This holds without tokens too. Otherwise a lone client would be throttled after each long request, as
    if its short ones came from another client."""
    for via_worker in (False, True):
        node = await start_node(Limits(), via_worker=via_worker)
        for method in ("PUT", "GET"):
            assert (await node.http(method, "/v1/kv/a")).status in (200, 201)
            assert node.api._take_last_client() == "127.0.0.1"
        await node.close()


async def test_a_rate_limit_applies_across_workers(node: Node) -> None:
    token = install_token(make_token(("admin", b""), rate=3), node)
    statuses = [(await node.http("GET", "/v1/kv/a", None, token.headers)).status for _ in range(5)]
    assert 429 in statuses


def apply_put(node: Node, value: bytes = b"") -> int:
    """Writes without an HTTP request, and returns the revision."""
    machine = node.consensus.machine
    machine.apply(machine.applied_index + 1, 0, Put(b"a", value))
    node.service.watches.applied()
    return machine.revision


async def test_a_change_costs_one_message_for_any_number_of_watchers(
    written: list[bytes], node: Node
) -> None:
    headers = install_token(make_token(("admin", b"")), node).headers
    async with AsyncExitStack() as stack:
        streams = [
            await stack.enter_async_context(watching(node.http, "", LINES | headers)) for _ in range(WATCHERS)
        ]
        await until(lambda: len(node.client_server.watch_streams) == WATCHERS)
        metrics = (await node.http("GET", "/metrics", headers=headers)).body.decode()
        assert f"raftkv_watches {WATCHERS:.1f}\n" in metrics
        assert f"raftkv_http_connections {WATCHERS + 1:.1f}\n" in metrics
        for _ in range(3):
            await until(lambda: any(feed.waiting for feed in node.service.watches._feeds.values()))
            written.clear()
            revision = apply_put(node)
            for stream in streams:
                assert await stream.revisions(1) == [revision]
            assert len(written) == 1


async def test_large_changes_are_sent_to_a_worker_one_at_a_time(written: list[bytes], node: Node) -> None:
    """Short responses to other clients are interleaved."""
    headers = LINES | install_token(make_token(("read", b"")), node).headers
    async with (
        watching(node.http, "key=a", headers) as first,
        watching(node.http, "prefix=a", headers) as other,
    ):
        await until(lambda: sum(len(feed.waiting) for feed in node.service.watches._feeds.values()) == 2)
        written.clear()
        revision = apply_put(node, b"v" * 100_000)
        assert await first.revisions(1) == await other.revisions(1) == [revision]
        assert len(written) == 2


@pytest.mark.parametrize("changes", [False, True])
async def test_a_revoked_token_ends_its_watches(written: list[bytes], node: Node, changes: bool) -> None:
    token = install_token(make_token(("read", b"")), node)
    async with watching(node.http, "", LINES | token.headers) as stream:
        revision = apply_put(node)
        assert await stream.revisions(1) == [revision]
        await until(lambda: any(feed.waiting for feed in node.service.watches._feeds.values()))
        written.clear()
        revoke(token, node)
        if changes:
            apply_put(node)
        assert (await progress(node, stream))["code"] == "unauthenticated"
        assert await stream.data() == b""
        messages = [decode(payload)[0] for _, payload in Frames().take(written[0])]
        assert messages == ["T", "N"], "the worker must get the tokens before the change"


async def test_a_watch_waits_for_a_client_that_was_behind_when_it_began(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    hold = LentClient.hold

    def hold_behind(client: LentClient, watch: Watch) -> None:
        client.pause_writing()
        hold(client, watch)

    headers = LINES | install_token(make_token(("read", b"")), node).headers
    async with AsyncExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr(LentClient, "hold", hold_behind)
            stream = await stack.enter_async_context(watching(node.http, "", headers))
            await until(lambda: watch_streams(node))
        (follower,) = watch_streams(node)
        other = await stack.enter_async_context(watching(node.http, "", headers))
        revision = apply_put(node)
        assert await other.revisions(1) == [revision]  # both have now been scheduled
        assert follower.position < revision
        follower.resume_writing()
        assert await stream.revisions(1) == [revision]


async def test_a_watch_ends_if_its_role_is_narrowed_before_the_first_change(node: Node) -> None:
    def set_role_prefix(prefix: bytes) -> None:
        machine = node.consensus.machine
        machine.apply(machine.applied_index + 1, 0, SetRole(Role("reader", (Grant("read", prefix),))))

    set_role_prefix(b"")
    async with watching(
        node.http, "", LINES | install_token(make_token(("reader", b"")), node).headers
    ) as stream:
        set_role_prefix(b"other")
        apply_put(node)
        assert [line["code"] for line in await stream.lines(1)] == ["unauthenticated"]


@pytest.mark.parametrize("lost", ["the link", "the worker"])
async def test_an_in_flight_write_gets_no_response_if_the_peer_process_dies(node: Node, lost: str) -> None:
    """The client then knows that the write may have been applied."""
    headers = [*install_token(make_token(("admin", b"")), node).headers.items()]
    assert node.worker is not None
    async with node.http.connect() as connection:
        for _ in range(2):
            connection.send(request("PUT", "/v1/kv/a", headers, b"1"))
            await connection.reply()
        node.consensus.hold()
        connection.send(request("PUT", "/v1/kv/a", headers, b"2"))
        await until(lambda: len(node.consensus.proposed) == 3)
        connections = node.api.connections if lost == "the link" else node.worker.server.connections
        for link in [end for end in connections if isinstance(end, Link) or lost == "the worker"]:
            link.drop()
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await connection.reply()
        node.consensus.release()


async def test_shutdown_waits_for_worker_requests(node: Node) -> None:
    headers = [*install_token(make_token(("admin", b"")), node).headers.items()]
    async with node.http.connect() as connection:
        for _ in range(2):
            connection.send(request("PUT", "/v1/kv/a", headers, b"1"))
            await connection.reply()
        node.consensus.hold()
        connection.send(request("PUT", "/v1/kv/a", headers, b"2"))
        await until(lambda: len(node.consensus.proposed) == 3)
        draining = asyncio.create_task(node.api.drain(DEADLINE_S))
        await until(lambda: node.client_server.closing)
        assert not draining.done()
        node.consensus.release()
        await draining
        assert (await connection.reply()).status == 200


def test_a_worker_leaves_file_descriptors_for_handed_over_connections() -> None:
    """Otherwise 500 HTTP/2 clients would lock out all others under a limit of 1,024 files."""
    assert 2 * share_of(Limits(), 1, open_files=1024).connections_max < 1024


def test_workers_start_on_a_host_without_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    class Socket(socket.socket):
        def __init__(self, family: int = -1, *rest: Any, **options: Any) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "no IPv6")
            super().__init__(family, *rest, **options)

    monkeypatch.setattr(socket, "socket", Socket)
    ((listening,),) = listening_sockets("::", 0, 1)
    assert listening.family == socket.AF_INET
    listening.close()
    with pytest.raises(OSError, match="no IPv6"):
        listening_sockets("::1", 0, 1)


async def test_the_worker_socket_is_private_to_the_node(node: Node) -> None:
    address = await open_worker_port(node.api, Links(), lambda pid: False)
    with socket.socket(socket.AF_UNIX) as stranger:
        stranger.setblocking(False)
        stranger.connect(address)
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(stranger, frame(LINK))
        with suppress(ConnectionError):
            assert await loop.sock_recv(stranger, 1) == b""


async def test_metrics_shared_by_node_and_worker_are_counted_once(node: Node) -> None:
    message = request(
        "GET", "/v1/kv?prefix=a", [*install_token(make_token(("read", b"")), node).headers.items()]
    )
    async with node.http.connect() as connection:
        connection.send(message)
        assert (await connection.reply()).status == 200
    assert (node.api.bytes_received, node.client_server.bytes_received) == (0, len(message))


async def test_a_dead_worker_does_not_block_metrics(node: Node) -> None:
    (link,) = [connection for connection in node.api.connections if isinstance(connection, Link)]
    scrape = asyncio.create_task(link.count())
    await asyncio.sleep(0)
    link.drop()
    assert await scrape is None


@pytest.mark.parametrize("responds", [True, False])
async def test_a_hung_worker_is_replaced(responds: bool, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the kernel would keep assigning connections to it."""
    monkeypatch.setattr(processes, "LIVENESS_CHECK_S", 0)
    process = await asyncio.create_subprocess_exec("sleep", "60")
    workers = Workers(1, lambda address, sockets: b"")
    workers._processes[process.pid] = process
    (link,) = [connection for connection in node.api.connections if isinstance(connection, Link)]
    workers._links.add(link, process.pid)
    workers._links.last_report[link] = -math.inf
    probes = 0

    async def gather() -> None:
        nonlocal probes
        if responds:
            await workers._links.gather(node.api.pipeline.causes)
        probes += 1

    monitor = asyncio.create_task(workers._kill_hung(gather))
    if responds:
        await until(lambda: probes > 1)
        process.terminate()
    assert await process.wait() == -(signal.SIGTERM if responds else signal.SIGKILL)
    monitor.cancel()


async def test_a_node_whose_workers_cannot_start_is_not_ready() -> None:
    """Otherwise the ops port would keep reporting readiness, and clients would be routed to the node."""
    node = await start_node(Limits())
    assert (await node.http("GET", "/readyz")).status == 200
    workers = Workers(1, lambda address, sockets: b"")  # without settings, a worker exits immediately
    await workers.start(node.api, "127.0.0.1", 0)
    refused = await node.http("GET", "/readyz")
    assert (refused.status, "worker" in refused.json["detail"]) == (503, True)
    await workers.close()
    await node.close()


async def test_workers_do_not_start_after_an_in_place_upgrade(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Such a worker would reset its connections forever. The kernel assigns them to the other workers."""
    node = await start_node(Limits())
    monkeypatch.setattr(processes, "_installed", lambda: "9.9")
    workers = Workers(1, lambda address, sockets: b"")
    port = await workers.start(node.api, "127.0.0.1", 0)
    async with asyncio.timeout(DEADLINE_S):
        await asyncio.wait(workers._tasks)
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", port)
    await workers.close()
    await node.close()
