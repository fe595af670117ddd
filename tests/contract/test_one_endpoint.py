"""One endpoint can lead to several nodes, to a proxy that has none, or to another cluster."""

from __future__ import annotations

import asyncio
import io
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import product
from unittest.mock import AsyncMock

import aiohttp
import pytest
from h2.events import PingReceived, ResponseReceived

from cluster.certificate_authority import LOCAL_HOSTS, make_all
from raftkv.api.http import app, http1, http2
from raftkv.api.rest.keyspace import watch
from raftkv.client import BadRequest, Client, ClientError, Compacted, NotARaftkv, Written, reads, watching
from raftkv.client.responses import Problem
from raftkv.client.transport import requests, sessions
from raftkv.config.limits import Limits
from raftkv.net.resolver import Address, Resolver
from raftkv.objects import ReplCounter, Replica
from raftkv.objects.log import Log
from tests.contract import http2 as h2
from tests.contract.conftest import Node, start_node
from tests.contract.plain import request
from tests.unit.fake_node import FakeNode, Raw, Reply, Silence, problem, written

BLUE, GREEN = "b" * 32, "e" * 32
NO_BACKEND = Reply(404, b"404 page not found\n")
MAINTENANCE = [
    Reply(200, body, {"ETag": '"7"'}, is_from_node=False)
    for body in (b"<p>Back soon</p>\n", b'{"revision": 1}\n')
]
OUTAGES = [NO_BACKEND, Reply(429, b""), Reply(302, b"", {"Location": "/later"}), *MAINTENANCE]
LONG_POLL = requests.Request("POST", "/v1/queues/claim", wait_s=30)
RENEWED = Reply(200, b'{"ttl_ms": 1}')


def url_of(node: Node) -> str:
    return f"http://127.0.0.1:{node.api.port}"


def stream(revision: int, tail: bytes = b"", *, silent: bool = False) -> Raw:
    head = b"HTTP/1.1 200 OK\r\nRaftkv-Served-By: n1\r\nRaftkv-Revision: 1\r\n\r\n"
    return Raw(head + b'{"revision": %d, "ready": true}\n' % revision + tail, silent)


async def test_a_node_that_is_cut_off_closes_periodically_and_not_after_each_error(node: Node) -> None:
    node.api._timeout_check.cancel()
    node.consensus.follow(None, None)
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/k", body=b"v"))
        reply = await connection.reply()
        assert (reply.status, reply.headers.get("connection")) == (503, None)
        for _ in range(app.SHED_CHECKS):
            node.api.check_timeouts()
        connection.send(request("PUT", "/v1/kv/k", body=b"v") * 2)
        replies = [await connection.reply() for _ in range(2)]
        assert [reply.status for reply in replies] == [503, 503]
        assert replies[1].headers.get("connection") == "close"
        assert await connection.closed()


@pytest.mark.parametrize("fails", [True, False])
async def test_an_http1_client_that_returns_to_a_cut_off_node_is_asked_again_soon_if_it_fails(
    node: Node, fails: bool
) -> None:
    node.api._timeout_check.cancel()
    node.consensus.follow(None, None)
    for _ in range(app.SHED_CHECKS):
        node.api.check_timeouts()
    async with node.http.connect() as connection:
        for expected in (None, "close" if fails else None):
            write, read = request("PUT", "/v1/kv/k", body=b"v"), request("GET", "/v1/kv?consistency=stale")
            connection.send(write if fails else read)
            assert (await connection.reply()).headers.get("connection") == expected
            node.api.check_timeouts()


@pytest.mark.parametrize("is_ready", [True, False])
async def test_only_a_node_that_stays_cut_off_asks_its_clients_to_reconnect(node: Node, is_ready) -> None:
    read = request("GET", "/v1/kv?consistency=stale")
    async with node.http.connect() as plain, h2.Client("127.0.0.1", node.api.port) as grpc:
        plain.send(read)
        await plain.reply()
        await grpc.grpc("/unknown")
        for check in range(2 * app.SHED_CHECKS if is_ready else app.SHED_CHECKS):
            node.consensus.ready = is_ready and check % 2 == 1  # Brief elections don't add up.
            node.api.check_timeouts()
        plain.send(read)
        reply = await plain.reply()
        assert (reply.status, reply.headers.get("connection")) == (200, None if is_ready else "close")
        if is_ready:
            await grpc.grpc("/unknown")
        else:
            assert await grpc.closed() == 0


async def test_a_ready_node_keeps_its_clients_before_its_first_read(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(type(node.consensus), "keeps_up", False)
    async with node.http.connect() as connection:
        for _ in range(app.SHED_CHECKS + 1):
            connection.send(request("PUT", "/v1/kv/k", body=b"v"))
            assert "connection" not in (await connection.reply()).headers
            node.api.check_timeouts()


async def test_a_node_that_has_recovered_drops_no_pipelined_write(node: Node) -> None:
    write, count = request("PUT", "/v1/kv/k", body=b"v"), 2 * http1.PENDING_MAX
    async with node.http.connect() as connection:
        connection.send(write)
        await connection.reply()
        node.consensus.ready = False
        for _ in range(app.SHED_CHECKS):
            node.api.check_timeouts()
        node.consensus.ready = True
        connection.send(write * count)
        assert [(await connection.reply()).status for _ in range(count)] == [200] * count


async def test_a_waiting_http2_call_is_kept_alive_for_proxies(node: Node) -> None:
    async with h2.Client("127.0.0.1", node.api.port) as client:
        fields = {":method": "GET", ":scheme": "http", ":authority": "localhost", ":path": "/v1/watch?key=k"}
        await client.event(ResponseReceived, client.open(list(fields.items()), ends=True))
        for connection in list(node.api.connections):
            connection.check_timeouts(time.monotonic() + http2.KEEPALIVE_S + 1)
        assert await client.event(PingReceived)


@pytest.mark.parametrize(("status", "connections"), [(503, [1, 2]), (429, [1, 1])])
async def test_a_retry_gets_a_new_connection_if_the_node_cannot_serve(status, connections) -> None:
    async with (
        FakeNode(problem(status, "any", retryable=True), written()) as node,
        Client(node.url) as client,
    ):
        await client.put("k", "v")
    assert [each.connection for each in node.requests][:2] == connections


@pytest.mark.parametrize(("issuer", "connections"), [("trusted", [1, 1, 2]), ("other", [1, 1, 1])])
@pytest.mark.parametrize("interruptions", [0, 1])
async def test_a_retry_keeps_its_connection_only_if_the_current_certificate_is_invalid(
    tmp_path, monkeypatch, issuer, connections, interruptions
) -> None:
    for name in ("trusted", "other"):
        make_all(tmp_path / name, [("n1", LOCAL_HOSTS)])
    serving = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    serving.load_cert_chain(tmp_path / "trusted/n1.pem", tmp_path / "trusted/n1.key")
    trusting = ssl.create_default_context(cafile=tmp_path / "trusted/ca.pem")
    monkeypatch.setattr(asyncio, "start_server", partial(asyncio.start_server, ssl=serving))
    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 60)
    monkeypatch.setattr("raftkv.client.transport.connections.CONNECT_SECONDS", 60)
    async with (
        FakeNode(written(), problem(503, "no_leader", retryable=True), written()) as node,
        Client(node.url.replace("http", "https"), tls=trusting, timeout_s=100) as client,
    ):
        await client.put("k", "v")
        serving.load_cert_chain(tmp_path / issuer / "n1.pem", tmp_path / issuer / "n1.key")
        connect, errors = aiohttp.TCPConnector._create_connection, [TimeoutError()] * interruptions

        async def interrupted(*arguments):
            if errors:
                raise errors.pop()
            return await connect(*arguments)

        monkeypatch.setattr(aiohttp.TCPConnector, "_create_connection", interrupted)
        await client.put("k", "v")
    assert [each.connection for each in node.requests][:3] == connections


async def test_a_slow_node_keeps_the_connection_on_which_it_has_responded(monkeypatch) -> None:
    is_overdue = asyncio.Event()

    class SlowNode(FakeNode):
        async def _respond(self, request, writer) -> bool:
            if len(self.requests) > 1 and not is_overdue.is_set():
                is_overdue.set()
                await asyncio.Future()
            await is_overdue.wait()
            return await super()._respond(request, writer)

    timeouts = {}  # Only the first attempt becomes overdue.
    monkeypatch.setattr(
        "raftkv.client.transport.failover.Failover._timeout_s",
        lambda _, attempt: timeouts.setdefault(attempt.link, 3600 if timeouts else 0),
    )
    async with SlowNode(RENEWED) as node, Client(node.url, timeout_s=100) as client:
        for _ in range(2):
            await client.keep_lease("1")
    assert node.requests[-1].connection == node.requests[0].connection


async def test_a_connection_that_responds_after_another_has_failed_is_kept() -> None:
    is_waiting, has_failed = asyncio.Event(), asyncio.Event()

    class WaitingNode(FakeNode):
        async def _respond(self, request, writer) -> bool:
            if not is_waiting.is_set():
                is_waiting.set()
                await has_failed.wait()
            return await super()._respond(request, writer)

    async with WaitingNode(Reply(504, b""), Reply(200, b"{}")) as node, Client(node.url) as client:
        poll = partial(requests.requests_of(client).poll, LONG_POLL, asyncio.get_running_loop().time() + 100)
        waiting = asyncio.create_task(poll())
        await is_waiting.wait()
        with pytest.raises(ClientError):
            await poll()
        has_failed.set()
        await waiting
        await poll()
    assert [each.connection for each in node.requests] == [1, 2, 1]


@pytest.mark.parametrize("is_long_poll", [False, True])
async def test_the_wait_for_a_turn_to_connect_is_not_blamed_on_the_node(is_long_poll, monkeypatch) -> None:
    loop, skipped_s = asyncio.get_running_loop(), []
    clock, connect = loop.time, sessions._Connector._create_connection

    async def connect_late(*arguments, **options):
        skipped_s.append(30)
        return await connect(*arguments, **options)

    class SlowNode(FakeNode):
        async def _respond(self, request, writer) -> bool:
            skipped_s.append(30)
            for _ in range(10):  # This lets the client's timers run.
                await asyncio.sleep(0)
            return await super()._respond(request, writer)

    monkeypatch.setattr(loop, "time", lambda: clock() + sum(skipped_s))
    monkeypatch.setattr(sessions._Connector, "_create_connection", connect_late)
    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 55)
    monkeypatch.setattr("raftkv.client.transport.connections.CONNECT_SECONDS", 100)
    async with SlowNode(Reply(200, b"{}")) as node, Client(node.url) as client:
        if is_long_poll:
            await requests.requests_of(client).poll(LONG_POLL, loop.time() + 55)
        else:
            await requests.requests_of(client).send_to_leader(requests.Request("POST", LONG_POLL.path), 100)
    assert len(node.requests) == 1


async def test_handshakes_are_limited_from_a_timeout_until_the_backlog_is_gone(monkeypatch) -> None:
    connect, count = aiohttp.TCPConnector._create_connection, 2 * sessions.CONGESTED_HANDSHAKES
    running, counts = set(), []

    async def connect_slowly(*arguments):
        running.add(asyncio.current_task())
        counts.append(len(running))
        for _ in range(10 * count):
            await asyncio.sleep(0)
        running.remove(asyncio.current_task())
        return await connect(*arguments)

    monkeypatch.setattr("raftkv.client.transport.connections.CONNECT_SECONDS", 100)
    monkeypatch.setattr("raftkv.client.transport.connections.CONNECT_SECONDS_MAX", 100)
    async with FakeNode(Reply(200, b"{}", {"Connection": "close"})) as node, Client(node.url) as client:
        poll = partial(requests.requests_of(client).poll, LONG_POLL, asyncio.get_running_loop().time() + 100)
        monkeypatch.setattr(aiohttp.TCPConnector, "_create_connection", AsyncMock(side_effect=TimeoutError))
        with pytest.raises(ClientError):
            await poll()
        monkeypatch.setattr(aiohttp.TCPConnector, "_create_connection", connect_slowly)
        for expected in (sessions.CONGESTED_HANDSHAKES, count):
            await asyncio.gather(*(poll() for _ in range(count)))
            assert max(counts) == expected


@asynccontextmanager
async def one_name(monkeypatch, fault, reply) -> AsyncIterator[tuple[Client, FakeNode, FakeNode]]:
    """Provides a client whose endpoint has two addresses, and the nodes at those."""

    async def addresses(_: Resolver, name: str) -> list[Address]:
        common = {"hostname": name, "port": 0, "family": socket.AF_INET, "proto": 0, "flags": 0}
        return [Address(host=host, **common) for host in ("127.0.0.1", "127.0.0.2")]

    monkeypatch.setattr(Resolver, "_addresses", addresses)
    async with FakeNode(fault) as first:
        port = int(first.url.rpartition(":")[2])
        async with (
            FakeNode(reply, address=("127.0.0.2", port)) as second,
            Client(f"kv.test:{port}") as client,
        ):
            yield client, first, second


@pytest.mark.needs("linux")  # Other systems have only one loopback address.
@pytest.mark.parametrize("fault", [Silence(), problem(503, "no_leader", retryable=True)])
async def test_a_renewal_moves_to_another_address_of_the_name(monkeypatch, fault) -> None:
    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 0.05)
    async with one_name(monkeypatch, fault, RENEWED) as (client, _, second):
        await client.keep_lease("1")
    assert second.requests


@pytest.mark.needs("linux")
async def test_a_broken_watch_moves_to_another_address_of_the_name(monkeypatch) -> None:
    async with (
        one_name(monkeypatch, stream(2), stream(3, silent=True)) as (client, _, _),
        client.mirror("") as mirror,
    ):
        assert (await mirror.wait(3)).revision == 3


@pytest.mark.needs("linux")
@pytest.mark.parametrize("fault", [Reply(503, b""), Reply(200, b"")])
async def test_a_batch_moves_to_another_address_of_the_name(monkeypatch, fault) -> None:
    async with one_name(monkeypatch, fault, problem(403, "forbidden")) as (client, _, second):
        with suppress(ClientError):
            await client.batch([{"op": "get", "key": "k"}], on_result=lambda _: None)
    assert second.requests


@pytest.mark.needs("linux")
async def test_an_upload_moves_to_another_address_of_the_name(monkeypatch) -> None:
    # Like a node, the fake rejects the upload without waiting for its body.
    monkeypatch.setattr("tests.unit.fake_node.CONTINUE", b"")
    monkeypatch.setattr(asyncio.StreamReader, "readexactly", AsyncMock(return_value=b""))
    fault = problem(503, "no_leader", retryable=True)
    async with one_name(monkeypatch, fault, problem(403, "forbidden")) as (client, _, _):
        with pytest.raises(BadRequest):
            await client.put("k", io.BytesIO(bytes(2 << 20)))


async def test_a_replica_outlasts_a_proxy_without_nodes(node: Node, monkeypatch) -> None:
    counter, append = ReplCounter(), Log.append

    async def fail_once(*_: object) -> None:
        monkeypatch.setattr(Log, "append", append)
        raise BadRequest(Problem(404, "http_404", "", "not_applied", retryable=False))

    async with Client(url_of(node)) as client, Replica(client, "app", {"n": counter}, hooks="declared"):
        monkeypatch.setattr(Log, "append", fail_once)
        assert await counter.add(1) == 1
    assert Log.append is append


@pytest.mark.parametrize("page", OUTAGES)
async def test_a_proxy_renews_no_lease_and_the_next_renewal_goes_elsewhere(page: Reply) -> None:
    async with FakeNode(page) as proxy, FakeNode(RENEWED) as node, Client([proxy.url, node.url]) as client:
        with pytest.raises(ClientError):
            await client.keep_lease("1")
        await client.keep_lease("1")


@pytest.mark.parametrize("page", OUTAGES)
async def test_watches_and_mirrors_outlast_a_proxy_without_nodes(page: Reply) -> None:
    script = (stream(2), page, stream(3, silent=True))
    async with FakeNode(*script) as node, Client(node.url) as client:
        async with aclosing(client.watch("k", progress=True)) as changes:
            assert [(await anext(changes)).revision for _ in range(2)] == [2, 3]
        node.script = list(script)
        async with client.mirror("") as mirror:
            assert (await mirror.wait(3)).revision == 3


@pytest.mark.parametrize(
    ("script", "error"),
    [([NO_BACKEND], BadRequest), (MAINTENANCE, NotARaftkv), ([stream(2), Reply(403, b"")], BadRequest)],
)
async def test_a_watch_reports_a_wrong_address_and_a_denial(script, error) -> None:
    async with FakeNode(*script) as node, Client(node.url) as client:
        with pytest.raises(error):
            await anext(client.watch("k"))


async def collect(items: AsyncIterator) -> list:
    return [item async for item in items]


CALLS = {
    "get": lambda client: client.get("k"),
    "put": lambda client: client.put("k", "v"),
    "list": lambda client: collect(client.list("")),
    "export": lambda client: collect(client.export()),
    "open": lambda client: client.open("k").__aenter__(),
    "upload": lambda client: client.put("k", io.BytesIO(b"v")),
    "batch": lambda client: client.batch([{"op": "get", "key": "k"}], on_result=lambda _: None),
    "leader_of": lambda client: client.leader_of("db"),
    "delete_snapshot": lambda client: client.delete_snapshot("old"),
}


@pytest.mark.parametrize("page", MAINTENANCE, ids=["HTML", "JSON"])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
async def test_a_proxys_page_is_the_result_of_no_call(page: Reply, call) -> None:
    async with FakeNode(page) as proxy, Client(proxy.url) as client:
        with pytest.raises(NotARaftkv, match="no Raftkv-Served-By"):
            await call(client)


async def test_no_batch_is_sent_to_a_proxys_catch_all_page() -> None:
    def respond(request) -> Reply:
        return MAINTENANCE[0] if request.target == "/v1/multiplex" else written(**{"Raftkv-Multiplex": "1"})

    async with FakeNode(respond) as proxy, Client(proxy.url, timeout_s=100) as client:
        await client.put("k", "v")
        await asyncio.gather(*(client.put("k", "v") for _ in range(3)))
    assert [each.body for each in proxy.requests if each.target == "/v1/multiplex"] == [b'{"requests":[]}']


@pytest.mark.parametrize("only_for_batches", [False, True])
async def test_a_proxys_page_is_the_result_of_no_pipelined_call(only_for_batches: bool) -> None:
    def respond(request) -> Reply:
        is_batch = request.target == "/v1/multiplex"
        if is_batch and request.body == b'{"requests":[]}':
            return Reply(200, b"", offer)
        is_page = is_batch or (len(proxy.requests) > 1 and not only_for_batches)
        return MAINTENANCE[1] if is_page else written(5, **offer)

    offer = {"Raftkv-Multiplex": "1"}
    async with FakeNode(respond) as proxy, Client(proxy.url, timeout_s=100) as client:
        await client.put("k", "v")
        results = await asyncio.gather(*(client.put("k", "v") for _ in range(3)), return_exceptions=True)
    assert [request.target for request in proxy.requests].count("/v1/multiplex") == 2
    assert [type(result) for result in results] == [Written if only_for_batches else NotARaftkv] * 3


async def test_a_watch_leaves_a_node_whose_heartbeats_stop(monkeypatch) -> None:
    monkeypatch.setattr(watching, "SILENCE_S", 3600)
    monkeypatch.setattr(watching, "HEARTBEAT_SILENCE_S", 0.01)
    async with (
        FakeNode(stream(2, b"\n", silent=True), stream(3, silent=True)) as node,
        Client(node.url) as client,
        aclosing(client.watch("k", progress=True)) as changes,
    ):
        assert [(await anext(changes)).revision for _ in range(2)] == [2, 3]
    assert node.requests[0].headers["raftkv-heartbeat"] == "1"


@pytest.mark.parametrize("watches_max", [0, 1])
async def test_only_a_watch_that_asks_gets_heartbeats(node: Node, monkeypatch, watches_max: int) -> None:
    monkeypatch.setattr(requests, "MONITORED_WATCHES_MAX", watches_max)
    async with Client(url_of(node)) as client:
        response, _ = await requests.requests_of(client).open(
            "/v1/watch", {"key": "k"}, accept="application/x-ndjson", waits=True
        )
        async with response:
            await client.put("k", "v")
            assert (await response.content.readline() == b"\n") == bool(watches_max)


async def test_a_resumed_watch_gets_its_backlog_before_a_heartbeat(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(watch, "HEARTBEAT_S", 3600)
    async with Client(url_of(node)) as client:
        await client.put("k", "v")
        response, _ = await requests.requests_of(client).open(
            "/v1/watch", {"key": "k", "after": 0}, accept="application/x-ndjson", waits=True
        )
        async with response:
            assert b"changes" in await response.content.readline()


@pytest.fixture
async def green(node: Node) -> AsyncIterator[Node]:
    """Provides a second cluster. In both, `k` has the same revision."""
    other = await start_node(Limits())
    for each, cluster in ((node, BLUE), (other, GREEN)):
        each.consensus.leadership = replace(each.consensus.leadership, cluster=cluster)
        await each.http("PUT", "/v1/kv/k", cluster.encode())
    yield other
    await other.close()


async def test_a_mirror_and_a_cache_forget_the_values_of_another_cluster(node: Node, green: Node) -> None:
    async with (
        Client([url_of(node), url_of(green)], cache_bytes_max=1 << 20) as client,
        client.mirror("") as mirror,
    ):
        assert (await client.get("k")).value == mirror.current["k"] == BLUE.encode()
        node.api.abort()
        await mirror.wait((await client.put("later", "")).revision)
        assert (await client.get("k")).value == mirror.current["k"] == GREEN.encode()


async def test_a_replica_loads_the_objects_of_another_cluster(node: Node, green: Node) -> None:
    theirs, ours = ReplCounter(), ReplCounter()
    async with Client(url_of(green)) as client, Replica(client, "app", {"n": theirs}, hooks="declared"):
        await theirs.add(100)
    async with (
        Client([url_of(node), url_of(green)]) as client,
        Replica(client, "app", {"n": ours}, hooks="declared"),
    ):
        await ours.add(1)
        node.api.abort()
        assert await ours.add(10) == 110


@pytest.mark.parametrize("predecessors", [(), (BLUE,)])
async def test_a_watch_continues_only_in_a_restored_cluster(node: Node, green: Node, predecessors) -> None:
    green.consensus.leadership = replace(green.consensus.leadership, predecessors=predecessors)
    async with (
        Client([url_of(node), url_of(green)]) as client,
        aclosing(client.watch(prefix="", after=0)) as changes,
    ):
        await anext(changes)
        node.api.abort()
        await client.put("later", "")
        if predecessors:
            assert (await anext(changes)).key == "later"
        else:
            with pytest.raises(Compacted, match="another cluster"):
                await anext(changes)


@pytest.mark.parametrize("predecessors", [(), (BLUE,)])
@pytest.mark.parametrize("method", ["list", "history", "watch"])
async def test_pages_continue_only_in_a_restored_cluster(
    node: Node, green: Node, monkeypatch, method: str, predecessors
) -> None:
    for module in (reads, watching):
        monkeypatch.setattr(module, "PAGE_ITEMS", 1)
    green.consensus.leadership = replace(green.consensus.leadership, predecessors=predecessors)
    for each, key in product((node, green), ("k", "k2", "k3")):
        await each.http("PUT", f"/v1/kv/{key}", b"v")
    async with Client([url_of(node), url_of(green)]) as client:
        if method == "watch":
            pages = client.watch(prefix="k", after=f"{await client.revision()}:1")
        else:
            pages = getattr(client, method)("k")
        async with aclosing(pages):
            first = await anext(pages)
            node.api.abort()
            if predecessors:
                assert await anext(pages) != first
                return
            for _attempt in range(2):
                with pytest.raises(Compacted, match="another cluster"):
                    await anext(pages)


@pytest.mark.parametrize("kind", ["leases", "locks"])
@pytest.mark.parametrize("second", [BLUE, GREEN])
async def test_leases_and_locks_are_listed_from_one_cluster(green: Node, kind: str, second: str) -> None:
    assert (await green.http("GET", f"/v1/{kind}")).headers["raftkv-cluster"] == GREEN
    pages = [
        Reply(200, b'{"%b": [{}], "next_cursor": %b}' % (kind.encode(), cursor), {"Raftkv-Cluster": cluster})
        for cursor, cluster in ((b'"1"', BLUE), (b"null", second))
    ]
    async with FakeNode(*pages) as fake, Client(fake.url) as client:
        with nullcontext() if second == BLUE else pytest.raises(Compacted, match="another cluster"):
            listed = await client.leases() if kind == "leases" else [each async for each in client.locks()]
            assert len(listed) == 2


@pytest.mark.parametrize("reads_again", [False, True])
async def test_a_wait_for_a_change_reports_another_cluster_once(node: Node, green: Node, reads_again) -> None:
    async with Client([url_of(node), url_of(green)]) as client:
        revision = await client.revision()
        node.api.abort()
        await client.put("k", "later")
        if reads_again:
            await client.revision()
        else:
            with pytest.raises(Compacted, match="another cluster"):
                await client.changed("", after=revision, timeout_s=60)
        assert await client.changed("", after=revision, timeout_s=60)
    unchanged = await green.http("GET", f"/v1/kv?prefix=other&after={revision}&timeout=10ms")
    assert (unchanged.status, unchanged.headers["raftkv-cluster"]) == (304, GREEN)
