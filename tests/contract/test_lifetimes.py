"""With the cycle collector off, no connection, stream or watch outlives its end, however it ends.

Each case leaves many connections at different points of their work, and then ends them all in one way. The
tests run on uvloop, as a node does, because its transports and tracebacks differ from asyncio's.
"""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
from h2.events import PingAckReceived
from h2.exceptions import StreamClosedError

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.methods import OBSERVE, WATCH
from raftkv.api.etcd.services import watch as etcd_watch
from raftkv.api.http.http1 import Http1Connection
from raftkv.api.http.http2 import Http2Connection
from raftkv.api.pipeline.relay import relay
from raftkv.api.pipeline.request import Request
from raftkv.api.rest.keyspace import watch
from raftkv.api.wire.grpc import framed
from raftkv.api.wire.http2.streams import Stream
from raftkv.api.wire.pause_detector import reset
from raftkv.budget import Allocation
from raftkv.config.limits import Limits
from raftkv.errors import NoLeader, RaftkvError
from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.credentials import Security
from raftkv.node.peers import tunnel
from raftkv.node.peers.inbound import InboundConnection
from raftkv.node.peers.outbound import OutboundConnection
from raftkv.service import locks
from raftkv.system.clock import deadline_in
from tests.contract.conftest import Node, start_node
from tests.contract.garbage import nothing_outlives
from tests.contract.http2 import Client, grpc_headers, to_http2
from tests.contract.plain import request
from tests.support.certificates import Certificates
from tests.support.waiting import until
from tests.unit import raft_port
from tests.unit.raft_port import run

KINDS = (
    Http1Connection,
    Http2Connection,
    Stream,
    Request,
    Allocation,
    watch.WatchStream,
    etcd_watch.WatchStream,
)
VALUE = b"v" * 200_000  # more than the window of an HTTP/2 stream


def post(path: str, **body: object) -> bytes:
    return request("POST", path, [("Content-Type", "application/json")], json.dumps(body).encode())


REQUESTS = [
    request("GET", "/v1/kv/missing"),
    request("GET", "/v1/kv/large"),
    request("GET", "/v1/kv/large?revision=99999"),
    request("GET", "/v1/kv/large?min_revision=99999&timeout=10ms"),
    request("GET", "/v1/kv?prefix="),
    request("GET", "/v1/kv?unknown=1"),
    request("GET", "/v1/kv/a", [("Idempotency-Key", "")]),
    request("GET", "/v1/export"),
    request("GET", "/nowhere"),
    request("PUT", "/v1/kv/a", [], b"v"),
    request("PUT", "/v1/kv/a", [("If-Match", '"99999"')], b"v"),
    request("POST", "/v1/kv/large?op=incr"),
    request("POST", "/v1/batch", [], b'{"key": "a", "value": "v"}\nnonsense\n'),
    request("POST", "/v1/txn", [], b"{"),
    request("GET", "/v1/watch?prefix=a"),
    post("/v1/locks/held", ttl="60s", wait="60s"),
    post("/v3/kv/range", key="bGFyZ2U="),
    post("/v3/kv/put", key="YQ==", lease=99),
    post("/v3/watch", create_request={"key": "YQ=="}),
    post("/v3/election/observe", name="ZQ=="),
]
UNFINISHED = [
    request("PUT", "/v1/kv/b", [], VALUE)[:60_000],
    request("POST", "/v1/batch", [], b'{"key": "a", "value": "v"}\n' * 3)[:-5],
]
ONLY_HTTP1 = [
    b"",
    b"nonsense\r\n\r\n",
    b"GET /v1/kv/a HTTP/1.1\r\nCookie: " + b"c" * 6_000,
    b"GET /v1/kv/a HTTP/1.1\r\nno colon\r\n\r\n",
    b"PUT /v1/kv/a HTTP/1.1\r\nHost: 127.0.0.1\r\nTransfer-Encoding: chunked\r\n\r\nnonsense\r\n",
    request("PUT", "/nowhere", [], VALUE)[:1_000],
    request("GET", "/v1/kv/large") * 3,
]
CALLS = [
    ("/etcdserverpb.KV/Range", etcd.RangeRequest(key=b"large")),
    ("/etcdserverpb.KV/Range", etcd.RangeRequest(key=b"a", range_end=b"z")),
    ("/etcdserverpb.KV/Put", etcd.PutRequest(key=b"a", lease=99)),
    ("/etcdserverpb.KV/Unknown", etcd.PutRequest()),
    ("/etcdserverpb.Lease/LeaseKeepAlive", etcd.LeaseKeepAliveRequest(ID=99)),
    (WATCH, etcd.WatchRequest(create_request={"key": b"a"})),
    (WATCH, etcd.PutRequest(key=b"\xff")),  # malformed
    (OBSERVE, etcd.LeaderRequest(name=b"e")),
]


class Crowd:
    """Clients that have sent all of the above, and read no response."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.writers: list[asyncio.StreamWriter] = []
        self.http2 = Client("127.0.0.1", node.api.port, node.tls, reads_bodies=False)

    async def arrive(self, stack: AsyncExitStack) -> None:
        for data in (*REQUESTS, *UNFINISHED, *ONLY_HTTP1):
            connection = await stack.enter_async_context(self.node.http.connect())
            connection.send(data)
            self.writers.append(connection.writer)
        client = await stack.enter_async_context(self.http2)
        self.writers.append(client.writer)
        client.h2.increment_flow_control_window(1 << 24)
        for data in (*REQUESTS, *UNFINISHED):
            headers, body = to_http2(data)
            await client.send(client.open(headers), body, ends=data in REQUESTS)
        for path, message in CALLS:
            for ends in (True, False):
                await client.send(
                    client.open(grpc_headers(path)), framed(message.SerializeToString()), ends=ends
                )
        client.h2.ping(bytes(8))
        client.flush()
        await client.event(PingAckReceived)
        await until(lambda: self._held("watches") >= 6 and self._held("waiters") >= 2)

    def _held(self, what: str) -> int:
        return sum(getattr(usage, what) for usage in self.node.api.accounting.usage().values())

    def close(self) -> None:
        for writer in self.writers:
            writer.close()

    def reset(self) -> None:
        for writer in self.writers:
            if not writer.is_closing():
                reset(writer.transport)

    def cancel(self) -> None:
        for stream in list(self.http2.h2.streams):
            with suppress(StreamClosedError):
                self.http2.h2.reset_stream(stream)
        self.http2.flush()

    def break_the_protocol(self) -> None:
        self.http2.writer.write(b"\xff" * 9)

    def be_evicted(self) -> None:
        for part in reversed(list(self.node.api.slots.allocations())):
            part.holder.evict()

    def time_out(self) -> None:
        for connection in list(self.node.api.connections):
            connection.check_timeouts(time.monotonic() + 3_600)

    def be_dropped_after_a_pause(self) -> None:
        self.node.api._on_pause_ended(60.0)

    def be_sent_away(self) -> None:
        self.node.api.retire()

    def lose_the_leader(self) -> None:
        watches = self.node.service.watches
        for watcher in [each for feed in watches._feeds.values() for each in feed.watchers.waiting]:
            watcher.fail(NoLeader("this node is cut off"))


ENDINGS = [
    Crowd.close,
    Crowd.reset,
    Crowd.cancel,
    Crowd.break_the_protocol,
    Crowd.be_evicted,
    Crowd.time_out,
    Crowd.be_dropped_after_a_pause,
    Crowd.be_sent_away,
    Crowd.lose_the_leader,
]


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((locks, "RECHECK_S"), (etcd_watch, "RECHECK_S"), (watch, "SECOND_PROBE_S")):
        monkeypatch.setattr(module, name, 0.02)
    monkeypatch.setattr(relay, "OWN_CALL_S", 0.2)


@pytest.mark.parametrize("end", ENDINGS)
@pytest.mark.parametrize("has_tls", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["plain", "TLS"])
def test_nothing_of_a_client_outlives_it(
    certificates: Certificates, has_tls: bool, end: Callable[[Crowd], None]
) -> None:
    async def main() -> None:
        tls = client_context(certificates.ca) if has_tls else None
        security = Security(certificates.api() if has_tls else None)
        node = await start_node(Limits(), tls=tls, security=security, other=etcd_api())
        try:
            assert (await node.http("PUT", "/v1/kv/large", VALUE)).status == 201
            assert (await node.http.raw(post("/v1/locks/held", ttl="600s"))).status == 200
            async with nothing_outlives(*KINDS), AsyncExitStack() as stack:
                crowd = Crowd(node)
                await crowd.arrive(stack)
                end(crowd)
        finally:
            await node.close()

    run("uvloop", main())


async def test_nothing_outlives_a_task_that_is_cancelled_before_its_first_step() -> None:
    node = await start_node(Limits())
    assert (await node.http("PUT", "/v1/kv/large", VALUE)).status == 201
    spawn, cancelled = node.api.pipeline.spawn, []

    def spawn_and_cancel(work):
        task = spawn(work)
        cancelled.append(task.cancel())
        return task

    node.api.pipeline.spawn = spawn_and_cancel
    async with nothing_outlives(*KINDS), node.http.connect() as connection:
        connection.send(request("GET", "/v1/kv/large"))
        await until(lambda: cancelled)
        node.api._on_pause_ended(60.0)
    await node.close()


async def test_nothing_outlives_a_renewal_that_is_refused_at_once() -> None:
    """A waiter for a lock swallows that error, and tries again."""
    node = await start_node(Limits())
    node.consensus.follow("n2", "http://127.0.0.1:1")
    async with nothing_outlives(RaftkvError):
        try:
            await node.service.leases.renew(1, deadline=deadline_in(5))
        except RaftkvError as error:
            code = error.code
    assert code == "not_leader"
    await node.close()


@pytest.mark.slow
async def test_a_watch_that_has_ended_does_not_wait_for_ever_for_its_client_to_read() -> None:
    node = await start_node(Limits(write_stall_seconds_max=1))
    async with node.http.connect() as connection, nothing_outlives(watch.WatchStream):
        connection.writer.transport.pause_reading()
        connection.send(request("GET", "/v1/watch?prefix=a"))
        await until(lambda: node.api.watch_streams)
        while not node.api.memory.taken:
            await node.http("PUT", "/v1/kv/a", VALUE)
        next(iter(node.api.watch_streams)).fail(NoLeader("this node is cut off"))
    await node.close()


@pytest.mark.parametrize("failure", ["plain text", "half a hello", "distrust", "no certificate"])
def test_nothing_outlives_a_failed_handshake(certificates: Certificates, failure: str) -> None:
    def call(port: int) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as connection:
            if failure in ("plain text", "half a hello"):
                connection.sendall(request("GET", "/") if failure == "plain text" else b"\x16\x03\x01")
                connection.shutdown(socket.SHUT_WR)
                connection.recv(1)
                return
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            if failure == "no certificate":
                context.load_verify_locations(certificates.ca)
            with context.wrap_socket(connection, server_hostname="127.0.0.1") as secured:
                secured.recv(1)

    async def main() -> None:
        node = await start_node(Limits(), security=Security(certificates.api(clients=True)))
        try:
            async with nothing_outlives(*KINDS):
                await asyncio.to_thread(call, node.api.port)
                assert node.api.connections_accepted == 1
        finally:
            await node.close()

    run("uvloop", main())


@pytest.mark.parametrize("ending", ["the clients leave", "the link breaks", "the leader stops"])
def test_nothing_outlives_a_tunnel(ending: str) -> None:
    async def main() -> None:
        leader, follower = await start_node(Limits(), "n1"), await start_node(Limits(), "n2")
        follower.consensus.follow("n1", "http://127.0.0.1:1")
        follower.consensus.connect(leader.consensus)
        try:
            async with nothing_outlives(*KINDS, tunnel.Stream), AsyncExitStack() as stack:
                assert (await follower.http("PUT", "/v1/kv/large", VALUE)).status == 201
                assert (await follower.http.raw(post("/v1/locks/held", ttl="600s"))).status == 200
                for data in (post("/v1/locks/held", ttl="60s", wait="60s"), UNFINISHED[-1]):
                    (await stack.enter_async_context(follower.http.connect())).send(data)
                await until(lambda: leader.service.machine.keys == 4)
                if ending == "the link breaks":
                    follower.consensus.tunnel.reset("n1")
                elif ending == "the leader stops":
                    leader.api.abort()
                    assert (await follower.http("PUT", "/v1/kv/a?timeout=50ms", b"v")).status >= 429
        finally:
            await follower.close()
            await leader.close()

    run("uvloop", main())


@pytest.mark.parametrize("defect", ["none", "another secret", "TLS on one side"])
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
def test_no_connection_between_peers_outlives_its_end(
    certificates: Certificates, has_tls: bool, defect: str
) -> None:
    async def main() -> None:
        one = raft_port.Node("n1", credentials=certificates.peer("n1") if has_tls else None)
        other = raft_port.Node(
            "n2",
            secrets=(bytes(32) if defect == "another secret" else raft_port.SECRET,),
            credentials=certificates.peer("n2") if has_tls != (defect == "TLS on one side") else None,
        )
        async with one, nothing_outlives(InboundConnection, OutboundConnection):
            async with other:
                raft_port.introduce(one, other)
                dialer = one.transport._connectors["n2"]
                await until(lambda: dialer.problem != "not connected yet")
                assert (dialer.link is not None) == (defect == "none")
            await until(lambda: "connection refused" in dialer.problem)

    run("uvloop", main())
