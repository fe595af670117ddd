# tables: one case a line where it fits

"""HTTP/1.1 connections: the fast and slow paths respond identically, and queued requests keep their order.

Each request in the tables goes to a node that serves simple requests inline, and to one that starts a task
for every request. The responses must match byte for byte, except for the date and the request id.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import re
import socket
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from time import monotonic

import pytest

from raftkv.api.http import http1
from raftkv.api.http.http1 import MAY_FOLLOW, State
from raftkv.api.pipeline.request import Request, Streamed
from raftkv.api.wire.body import Body
from raftkv.api.wire.pause_detector import reset
from raftkv.api.wire.responses import Response
from raftkv.config.limits import Limits
from raftkv.errors import CommitTimeout, LeaderChanged, NoLeader, NotLeader, Overloaded, RaftkvError
from raftkv.kv.operations import Command, Put
from raftkv.kv.operations.put import Written
from raftkv.model import Applied
from raftkv.raft.requests.proposals import Done
from tests.contract.conftest import Node, start_node
from tests.contract.connections import BROKEN, SAME, Case, both, request_case
from tests.contract.garbage import assert_freed
from tests.contract.plain import DEADLINE_S, Connection, multi_get_request, request
from tests.fuzz.http import Wire
from tests.support.seeds import sample
from tests.support.waiting import until

__all__ = ["both"]

_VOLATILE = re.compile(rb'(?m)(^Date: |^Request-Id: |"request_id":")[^"\r]*')


@pytest.fixture
def tasks(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Records the target of every request that is served by a task."""
    targets: list[bytes] = []

    def recording_body(length, connection, **options) -> Body:
        """A connection makes a `Body` for each task. Unlike the pipeline, both builds let us patch it."""
        targets.append(connection._pending[-1].target)
        return Body(length, connection, **options)

    monkeypatch.setattr(http1, "Body", recording_body)
    return targets


async def raw_reply(connection: Connection, method: str) -> bytes:
    """Returns the bytes of a response without the parts that always differ."""
    async with asyncio.timeout(DEADLINE_S):
        head = await connection.reader.readuntil(b"\r\n\r\n")
        if head.startswith(b"HTTP/1.1 100 "):
            head += await connection.reader.readuntil(b"\r\n\r\n")
        length = re.findall(rb"(?mi)^Content-Length: (\d+)", head)
        body = b""
        if length and method != "HEAD" and b" 304 " not in head:
            body = await connection.reader.readexactly(int(length[-1]))
        return _VOLATILE.sub(rb"\1*", head + body)


async def exchange(node: Node, case: Case, tasks: list[bytes]) -> tuple[list[bytes], bool]:
    """Sends the case and, if the connection stays open, a read.

    Returns the responses, and whether a task served the first.
    """
    tasks.clear()
    async with node.http.connect() as connection:
        connection.send(case.data)
        if case.half_close:
            connection.writer.write_eof()
        replies = [await raw_reply(connection, case.method)]
        had_task = bool(tasks)
        if case.half_close:  # its EOF races with its response
            replies[0] = replies[0].replace(b"Connection: close\r\n", b"")
            return replies, had_task
        if b"Connection: close" in replies[0] or b"HTTP/1.0" in case.data:
            return replies, had_task
        if b" 413 " in replies[0] or b"Content-Length: 1000\r\n" in case.data:
            return replies, had_task  # the rest of its body would be parsed as the next request
        connection.send(request("GET", "/v1/kv/a"))
        replies.append(await raw_reply(connection, "GET"))
        return replies, had_task


@pytest.mark.parametrize(
    "case",
    [*SAME, *(pytest.param(case, marks=pytest.mark.slow) for case in BROKEN)],
    ids=lambda case: case.name,
)
async def test_fast_and_slow_paths_return_the_same_response(
    both: tuple[Node, Node], case: Case, tasks: list[bytes]
) -> None:
    fast, slow = both
    expected, _ = await exchange(slow, case, tasks)
    responses, had_task = await exchange(fast, case, tasks)
    assert responses == expected
    if case in SAME:
        assert had_task != case.plain
    assert fast.consensus.proposed == slow.consensus.proposed
    assert fast.service.machine.state_hash == slow.service.machine.state_hash


def prepare(node: Node, error: RaftkvError | str) -> None:
    match error:
        case "follows":
            node.consensus.follow("n2", "http://127.0.0.1:1")
        case "no leader":
            node.consensus.follow(None, None)
        case "drains":
            node.service.drain()
        case "stale":
            node.consensus.staleness = 5_000.0
        case RaftkvError():
            node.consensus.propose_error = error
            node.consensus.read_error = error


@pytest.mark.parametrize(
    "error",
    [
        "follows",
        "no leader",
        "drains",
        "stale",
        CommitTimeout("late"),
        LeaderChanged("moved"),
        NoLeader("lost"),
        Overloaded("full"),
        NotLeader("n2 leads", leader="n2", leader_url="http://127.0.0.1:1"),
    ],
    ids=repr,
)
@pytest.mark.parametrize(
    "case",
    [
        request_case("a read", "GET", "/v1/kv/a"),
        request_case("a head", "HEAD", "/v1/kv/a"),
        request_case("a stale read", "GET", "/v1/kv/a?consistency=stale&max_staleness_ms=100"),
        request_case("a put", "PUT", "/v1/kv/a?timeout=2s&prev", [], b"v"),
        request_case("PUT with the local route", "PUT", "/v1/kv/a", [("Raftkv-Route", "local")], b"v"),
        request_case("forwarded PUT", "PUT", "/v1/kv/a", [("Raftkv-Forwarded-By", "n3")], b"v"),
        request_case("a delete", "DELETE", "/v1/kv/a%2fb?timeout=2s"),
    ],
    ids=lambda case: case.name,
)
async def test_fast_and_slow_paths_return_the_same_error(
    both: tuple[Node, Node], case: Case, error: RaftkvError | str, tasks: list[bytes]
) -> None:
    for node in both:
        prepare(node, error)
    expected, _ = await exchange(both[1], case, tasks)
    responses, had_task = await exchange(both[0], case, tasks)
    assert responses == expected
    assert not had_task


async def test_fast_and_slow_paths_replay_an_idempotent_write(both: tuple[Node, Node]) -> None:
    case = request("PUT", "/v1/kv/a", [("Idempotency-Key", "k")], b"v")
    other = request("PUT", "/v1/kv/a", [("Idempotency-Key", "k")], b"w")
    responses = []
    for node in both:
        async with node.http.connect() as connection:
            replies = []
            for data in (case, case, other):
                connection.send(data)
                replies.append(await raw_reply(connection, "PUT"))
            responses.append(replies)
    assert responses[0] == responses[1]
    assert b"Raftkv-Replayed: true" in responses[0][1]
    assert b" 422 " in responses[0][2]


# --- Ordering --------------------------------------------------------------------------------------------


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = await start_node(Limits())
    yield node
    await node.api.close()


async def test_pipelined_responses_keep_request_order(node: Node) -> None:
    """A read sees earlier writes but not later ones.

    This holds beyond the pipelining limit, and across a request that needs a task.
    """
    async with node.http.connect() as connection:
        data = b""
        for number in range(200):
            data += request("PUT", "/v1/kv/a", [], b"%d" % number)
            data += request("GET", "/v1/kv/a")
            data += request("GET", "/v1/kv/a?consistency=stale")
        connection.send(data)
        for number in range(200):
            assert (await connection.reply()).status == (200 if number else 201)
            assert (await connection.reply()).body == b"%d" % number
            assert (await connection.reply()).body == b"%d" % number
        connection.send(
            request("PUT", "/v1/kv/a", [], b"5")
            + request("POST", "/v1/kv/a?op=incr", [], b"")
            + request("GET", "/v1/kv/a")
        )
        assert [(await connection.reply()).status for _ in range(2)] == [200, 200]
        assert (await connection.reply()).body == b"6"


async def test_writes_of_one_connection_are_proposed_together(node: Node) -> None:
    node.consensus.hold()
    async with node.http.connect() as connection:
        connection.send(
            b"".join(request("PUT", f"/v1/kv/{n}", [], b"v") for n in range(http1.PENDING_MAX + 10))
        )
        await until(lambda: len(node.consensus.proposed) == http1.PENDING_MAX)
        connection.send(request("GET", "/v1/kv/0"))
        await asyncio.sleep(0)
        assert len(node.consensus.proposed) == http1.PENDING_MAX  # the concurrency limit
        node.consensus.release()
        for _ in range(http1.PENDING_MAX + 10):
            assert (await connection.reply()).status == 201
        assert (await connection.reply()).body == b"v"


@pytest.mark.parametrize("method", ["PUT", "GET"])
async def test_a_request_may_be_split_anywhere(node: Node, method: str, tasks: list[bytes]) -> None:
    await node.http("PUT", "/v1/kv/a", b"v")
    data = request(method, "/v1/kv/a", [("X", "y")], b"value" if method == "PUT" else None)
    for cut in range(1, len(data)):
        async with node.http.connect() as connection:
            connection.send(data[:cut])
            while not any(server_side._unparsed for server_side in node.api.connections):  # noqa: ASYNC110  # until it has arrived
                await asyncio.sleep(0)
            connection.send(data[cut:])
            assert (await connection.reply()).status == 200
    assert tasks == []


async def test_a_late_body_is_read_by_a_task(
    node: Node, monkeypatch: pytest.MonkeyPatch, tasks: list[bytes]
) -> None:
    """The task enforces the body's deadlines, and earlier requests get their responses first."""
    monkeypatch.setattr(http1, "UNFINISHED_S", 0.0)
    node.consensus.hold()
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a", [], b"v") + request("PUT", "/v1/kv/b", [], b"value")[:-2])
        await until(lambda: connection_state(node) is State.WAITING)
        assert tasks == []
        node.consensus.release()
        assert (await connection.reply()).status == 201
        await until(lambda: tasks == [b"/v1/kv/b"])
        connection.send(b"ue")
        assert (await connection.reply()).status == 201
        assert (await node.http("GET", "/v1/kv/b")).body == b"value"


def connection_state(node: Node) -> State | None:
    return next((connection._state for connection in node.api.connections), None)


async def test_a_full_queue_throttles_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that retries immediately cannot keep an overloaded node busy with rejections."""
    node = await start_node(replace(Limits(), writes_in_flight_max=10))
    monkeypatch.setattr(http1, "THROTTLE_S", 3600.0)
    node.consensus.hold()
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a", [], b"v") * 15)
        await until(lambda: node.api.requests_in_flight == 11)
        (server_side,) = node.api.connections
        assert server_side._state is State.THROTTLED
        node.consensus.release()
        statuses = [(await connection.reply("PUT")).status for _ in range(11)]
        assert statuses == [201] + [200] * 9 + [429]
        connection.send(request("PUT", "/v1/kv/a", [], b"v"))
        for _ in range(100):
            await asyncio.sleep(0)
        assert (len(node.consensus.proposed), node.api.requests_in_flight) == (10, 0)
        server_side._unthrottle()
        assert [(await connection.reply("PUT")).status for _ in range(5)] == [200] * 5
    await until(lambda: node.api.connections_open == 0)
    await node.api.close()


async def test_a_rejection_does_not_delay_other_forwarded_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A member's connection to the leader multiplexes the requests of many clients."""
    node = await start_node(replace(Limits(), writes_in_flight_max=10))
    monkeypatch.setattr(http1, "THROTTLE_S", 3600.0)
    node.consensus.hold()
    async with node.http.connect() as connection:
        forwarded = request("PUT", "/v1/kv/a", [("Raftkv-Forwarded-By", "n2")], b"v")
        connection.send(forwarded * 11)
        await until(lambda: node.api.requests_in_flight == 11)
        node.consensus.release()
        assert [(await connection.reply("PUT")).status for _ in range(11)][-1] == 429
        connection.send(forwarded)
        assert (await connection.reply("PUT")).status == 200
    await until(lambda: node.api.connections_open == 0)
    await node.api.close()


LIST = request("GET", "/v1/kv?prefix=a")


async def test_tasks_are_created_only_when_needed(node: Node, tasks: list[bytes]) -> None:
    async with node.http.connect() as connection:
        for attempt in range(3):
            connection.send(LIST)
            assert (await connection.reply()).status == 200
            for _ in range(2):
                connection.send(request("PUT", "/v1/kv/a", [], b"v"))
                assert (await connection.reply("PUT")).status in (200, 201)
            assert len(tasks) == attempt + 1
        assert node.api.connections_open == 1
    await until(lambda: node.api.connections_open == len(node.api.connections) == 0)
    assert node.api.requests_in_flight == 0


async def test_a_fast_path_request_waits_behind_a_pending_one(node: Node) -> None:
    """It arrives in the same packet, in its own packet while the first waits, or split in two."""
    plain = request("PUT", "/v1/kv/a", [], b"v")
    append = request("POST", "/v1/kv/a?op=append", [], b"w")
    async with node.http.connect() as connection:
        connection.send(append + plain)
        assert (await connection.reply("POST")).json["length"] == 1
        assert (await connection.reply("PUT")).json["revision"] == 3
        node.consensus.hold()
        connection.send(append)
        await until(lambda: len(node.consensus.proposed) == 3)
        connection.send(plain)
        node.consensus.release()
        assert (await connection.reply("POST")).json["length"] == 2
        assert (await connection.reply("PUT")).json["revision"] == 5
        connection.send(plain[:10])
        await until(lambda: node.api.bytes_received == 2 * len(append + plain) + 10)
        connection.send(plain[10:])
        assert (await connection.reply("PUT")).json["revision"] == 6


def test_every_state_is_reached_and_left() -> None:
    assert set(MAY_FOLLOW) == set(State)
    assert frozenset[State]().union(*MAY_FOLLOW.values()) == set(State)
    assert [state for state, following in MAY_FOLLOW.items() if not following] == [State.CLOSED]


REJECTED = request("PUT", "/nothing", [], b"v" * 3000)
EXPECTS_CONTINUE = request("PUT", "/nothing", [("Expect", "100-continue")], b"value")
MALFORMED_CHUNKS = (
    request("GET", "/v1/status", [("Transfer-Encoding", "chunked")]) + b"1\r\nx\r\nno chunk\r\n"
)
PLAIN = [request("GET", "/v1/kv/a"), request("PUT", "/v1/kv/a", [], b"v")]


async def test_a_connection_continues_or_closes_under_any_event_order(node: Node) -> None:
    """Every state handles every event, and no request is left pending or counted."""
    loop_errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: loop_errors.append(context))
    for seed in range(sample(400)):
        await run_connection(node, random.Random(seed))
    assert loop_errors == []


async def run_connection(node: Node, rng: random.Random) -> None:
    """Runs one connection from its first event to its last."""
    wire, server_side = Wire(asyncio.get_running_loop()), node.api.connect()
    wire.protocol = server_side
    server_side.connection_made(wire)
    data = b"".join(rng.choices([*PLAIN, LIST, REJECTED, EXPECTS_CONTINUE, MALFORMED_CHUNKS, b"\r\n"], k=6))
    node.consensus.hold()

    def receive() -> None:
        nonlocal data
        size = rng.choice((1, 30, 200, 5000))
        chunk, data = data[:size], data[size:]
        server_side.data_received(chunk)

    events: dict[Callable[[], object], int] = {
        receive: 40,
        server_side.pause_writing: 5,
        server_side.resume_writing: 10,
        server_side.throttle: 2,
        server_side._unthrottle: 4,
        lambda: server_side.check_timeouts(monotonic() + 6): 2,
        node.consensus.release: 4,
    }
    for event in rng.choices([*events], [*events.values()], k=60):
        if wire.is_closing():
            break
        event()
        if rng.random() < 0.5:
            await asyncio.sleep(0)
    if not wire.is_closing():
        rng.choice(
            [server_side.eof_received, server_side.close_if_idle, server_side.drop, server_side.abort]
        )()
    node.consensus.release()
    server_side.resume_writing()
    server_side._unthrottle()
    await until(lambda: not server_side._pending)
    wire.close()
    await until(lambda: node.api.connections_open == node.api.requests_in_flight == 0)


async def test_reading_pauses_when_the_client_reads_no_responses(node: Node) -> None:
    await node.http("PUT", "/v1/kv/a", b"v" * 500_000)
    async with node.http.connect() as connection:
        connection.send(request("GET", "/v1/kv/a") * 200)
        await until(lambda: any(server_side._stalled for server_side in node.api.connections))
        (server_side,) = node.api.connections
        assert server_side._transport.get_write_buffer_size() < 4_000_000
        for _ in range(200):
            assert len((await connection.reply()).body) == 500_000


async def test_large_responses_are_built_as_the_client_reads(node: Node) -> None:
    """Otherwise one client could fill the memory with responses that it never reads."""
    large = b"x" * (1 << 20)
    assert (await node.http("PUT", "/v1/kv/a", large)).status == 201
    async with node.http.connect() as connection:
        connection.send(request("GET", "/v1/kv/a") * 60)
        await until(lambda: any(server_side._stalled for server_side in node.api.connections))
        (server_side,) = node.api.connections
        assert len(server_side._pending) > 10
        assert all(request.response is None for request in server_side._pending)
        for _ in range(60):
            assert (await connection.reply()).body == large


async def test_a_long_list_is_built_as_the_client_reads(node: Node) -> None:
    """An unread list uses no CPU time, and all the data that it retains is accounted for."""
    keys = [f"{number}" for number in range(8)]
    for number, key in enumerate(keys):
        node.consensus.machine.apply(number + 1, 0, Put(key.encode(), b"v" * 1_000_000))
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        client.setblocking(False)
        loop = asyncio.get_running_loop()
        await loop.sock_connect(client, ("127.0.0.1", node.api.port))
        await loop.sock_sendall(client, request("GET", "/v1/kv", [("Connection", "close")]))
        await until(lambda: node.api.memory.taken)
        assert node.api.bytes_sent < 2_000_000  # the kernel would buffer 5 MB
        assert node.api.bytes_sent + node.api.memory.taken >= 8_000_000
        received = bytearray()
        async with asyncio.timeout(DEADLINE_S):
            while chunk := await loop.sock_recv(client, 1 << 20):
                received += chunk
    assert received.endswith(b"\r\n0\r\n\r\n")
    assert received.count(b"v" * 1_000_000) == 8
    await until(lambda: node.api.memory.taken == 0)


async def test_a_client_that_never_reads_is_disconnected() -> None:
    node = await start_node(replace(Limits(), write_stall_seconds_max=1))
    node.consensus.machine.apply(1, 0, Put(b"a", b"v" * 1_000_000))
    async with node.http.connect() as connection:
        connection.send(request("GET", "/v1/kv/a") * 50)
        await until(lambda: not node.api.connections)
        connection.writer.transport.abort()
    await node.api.close()


async def test_an_unread_response_holds_its_slot_until_disconnect() -> None:
    """This holds even for the last response of a connection, which would otherwise leak unaccounted."""
    node = await start_node(replace(Limits(), write_stall_seconds_max=1))
    for number in range(8):
        node.consensus.machine.apply(number + 1, 0, Put(b"%d" % number, b"v" * 1_000_000))
    async with node.http.connect() as connection:
        connection.writer.transport.pause_reading()  # type: ignore[attr-defined]
        connection.send(multi_get_request([str(number) for number in range(8)], [("Connection", "close")]))
        await until(lambda: node.api.bytes_sent > 7_000_000)
        assert (len(node.api.connections), node.api.connections_open) == (1, 1)
        await until(lambda: not node.api.connections)
        assert node.api.connections_open == 0
        connection.writer.transport.abort()
    await node.api.close()


async def test_idle_time_starts_at_the_last_response(node: Node) -> None:
    """If it started at the last request, the request after a slow write would get a reset."""
    node.consensus.hold()
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a", [], b"v"))
        await until(lambda: node.api.requests_in_flight == 1)
        (server_side,) = node.api.connections
        server_side._active_at -= 1000
        node.consensus.release()
        for status in (201, 200):
            assert (await connection.reply()).status == status
            connection.send(request("PUT", "/v1/kv/a", [], b"v"))


async def test_an_idle_connection_is_closed() -> None:
    node = await start_node(replace(Limits(), idle_seconds_max=1))
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a", [], b"v"))
        assert (await connection.reply()).status == 201
        assert await connection.closed()
    assert node.api.connections_open == 0
    await node.api.close()


async def test_in_flight_requests_complete_before_shutdown(node: Node) -> None:
    node.consensus.hold()
    async with node.http.connect() as idle, node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a", [], b"v"))
        await until(lambda: node.api.requests_in_flight == 1)
        draining = asyncio.create_task(node.api.drain())
        await asyncio.sleep(0)
        node.consensus.release()
        reply = await connection.reply()
        assert (reply.status, reply.headers["connection"]) == (201, "close")
        await draining
        await node.api.close()
        assert await idle.closed()


async def test_a_disconnect_cancels_pending_requests(node: Node) -> None:
    node.consensus.hold()
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a", [], b"v") * 3)
        await until(lambda: node.api.requests_in_flight == 3)
        linger = struct.pack("ii", 1, 0)  # a reset, since a clean close would wait for the responses
        connection.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        connection.writer.transport.abort()
    await until(lambda: node.api.requests_in_flight == 0)
    assert node.service.writes.in_flight == 3
    node.consensus.release()
    await until(lambda: node.service.writes.in_flight == 0)
    assert (node.api.connections_open, node.api.connections) == (0, set())


async def test_a_queued_write_is_forwarded_after_leadership_is_lost(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await start_node(Limits(), "n2")
    url = f"http://127.0.0.1:{leader.api.port}"

    def step_down(*arguments: object, **options: object) -> None:
        node.consensus.follow("n2", url)
        raise NotLeader("n2 leads", leader="n2", leader_url=url)

    monkeypatch.setattr(node.consensus, "propose_soon", step_down)
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a%20b", [], b"value"))
        assert (await connection.reply()).status == 201
    assert leader.consensus.machine.get(b"a b") is not None
    await leader.api.close()


@pytest.mark.interpreted
async def test_bytes_after_a_malformed_body_are_not_parsed_as_a_request(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A proxy may treat them as the rest of the body. The response had already started, so it could not
    announce the close."""
    broken = asyncio.Event()

    async def chunks() -> AsyncIterator[bytes]:
        yield b"one"
        await broken.wait()
        yield b"two"

    async def serve(context: Request, method: bytes, *, ops: bool) -> Streamed:
        return Streamed(Response(200), chunks())

    async with node.http.connect() as connection:
        with monkeypatch.context() as patched:
            patched.setattr(node.api.pipeline, "serve", serve)
            connection.send(request("GET", "/v1/export", [("Transfer-Encoding", "chunked")]))
            await until(lambda: node.api.bytes_sent)
        connection.send(b"no chunk\r\n")
        (server_side,) = node.api.connections
        await until(lambda: server_side._body is not None and server_side._body.failed)
        connection.send(request("PUT", "/v1/kv/a", [], b"v"))
        await until(lambda: server_side._unparsed)
        broken.set()
        assert (await connection.reply()).body == b"onetwo"
        assert await connection.closed()
    assert node.consensus.proposed == []


@pytest.mark.interpreted
async def test_a_protocol_upgrade_waits_until_the_client_reads(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new protocol does not know that writing is paused, and would buffer without bound."""
    upgrades: list[bool] = []

    async def empty_body() -> AsyncIterator[bytes]:
        yield b""

    def upgrade(chunked: bool) -> asyncio.Protocol:
        upgrades.append(chunked)
        return asyncio.Protocol()

    async def serve(context: Request, method: bytes, *, ops: bool) -> Streamed:
        server_side.pause_writing()
        return Streamed(Response(200), empty_body(), upgrade)

    monkeypatch.setattr(node.api.pipeline, "serve", serve)
    async with node.http.connect() as connection:
        await until(lambda: node.api.connections)
        (server_side,) = node.api.connections
        connection.send(request("GET", "/v1/watch"))
        await until(lambda: node.api.bytes_sent)
        await asyncio.sleep(0)
        assert upgrades == []
        server_side.resume_writing()
        await until(lambda: upgrades == [True])


async def test_a_rejected_request_leaks_no_memory(node: Node) -> None:
    """An error's traceback references the request. The collector does not track requests, so one that also
    referenced its error would leak."""

    def bodies() -> int:
        gc.collect()
        return sum(isinstance(obj, Body) for obj in gc.get_objects())

    truncated = request("PUT", "/v1/kv/a", [("Content-Length", "10")]) + b"half"
    before = bodies()
    for _ in range(3):
        assert (await node.http.raw(truncated, half_close=True)).status == 400
        assert (await node.http("PUT", "/v1/kv/a", b"v", {"Request-Id": "a b"})).status == 400
    await until(lambda: node.api.connections_open == 0)
    assert bodies() == before


LARGE = 100_000


def batch_of(value: bytes) -> bytes:
    """Returns a batch request that includes one invalid line."""
    return b'{"key": "a", "value": "%b"}\n%b' % (value, value)


@pytest.mark.parametrize(
    "data",
    [
        request("PUT", "/v1/kv/a", body=b"a" * LARGE),
        request("PUT", "/v1/kv/a?if_revision=999", body=b"b" * LARGE),
        request("POST", "/v1/txn", body=b"c" * LARGE),
        request("POST", "/v1/batch", body=batch_of(b"d" * LARGE)),
        request("POST", "/v1/batch", [("Content-Length", str(3 * LARGE))]) + batch_of(b"e" * LARGE),
    ],
    ids=["value", "refused value", "bad transaction", "bad line", "partial batch"],
)
async def test_a_large_body_is_freed_with_its_request(
    node: Node, data: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """Waiting for the collector would let a few large bodies fill a container's memory."""
    caplog.set_level(logging.CRITICAL, "raftkv")  # caplog retains logged errors
    with assert_freed(data[-LARGE:]):
        assert (await node.http.raw(data, half_close=True)).status >= 200
        await until(lambda: not node.api.connections_open and not node.api._tasks)


async def test_a_running_request_does_not_retain_the_input_buffer(node: Node) -> None:
    """No budget would account for it."""
    async with node.http.connect() as connection:
        connection.send(request("POST", "/v1/batch", [("Content-Length", str(3 * LARGE))]) + b"f" * LARGE)
        await until(lambda: node.api.memory.taken >= LARGE)
        matches = (obj for obj in gc.get_objects() if type(obj) is re.Match)

        assert not any(isinstance(match.string, bytes) and b"f" * 1000 in match.string for match in matches)


async def test_an_unfinished_batch_line_is_charged_with_its_overhead(node: Node) -> None:
    async with node.http.connect() as connection:
        connection.send(request("POST", "/v1/batch", [], b"x" * 2_000_001)[:-1])
        await until(lambda: node.api.memory.taken >= 2_100_000)


async def test_an_abandoned_batch_leaks_no_memory(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its other writes still complete, but nothing would release their bytes afterwards."""
    proposed: list[tuple[Sequence[Command], Done]] = []
    monkeypatch.setattr(
        node.consensus,
        "propose_soon",
        lambda commands, callback, deadline: proposed.append((commands, callback)),
    )
    lines = b"".join(b'{"key": "%d", "value": "%b"}\n' % (number, b"v" * 400_000) for number in range(3))
    async with node.http.connect() as connection:
        connection.send(request("POST", "/v1/batch", [], lines))
        await until(lambda: len(proposed) == 3)
        reset(connection.writer.transport)
        await until(lambda: not node.api.connections)
    for commands, callback in proposed:
        callback([Applied(1, Written(1, created=True))] * len(commands))
        await until(lambda: node.api.memory.taken == 0)


async def test_no_request_runs_after_a_last_response_that_preceded_its_body(node: Node) -> None:
    rejected = request("PUT", "/v1/kv/a?nothing", [("Connection", "close")], b"body")
    async with node.http.connect() as connection:
        connection.send(rejected[:-1])
        assert (await connection.reply()).status == 400
        connection.send(rejected[-1:] + request("PUT", "/v1/kv/b", [], b"v"))
        assert await connection.closed()
    assert node.consensus.proposed == []


async def test_a_body_that_arrives_while_its_response_waits_keeps_no_memory(node: Node) -> None:
    rejected = request("PUT", "/v1/kv/a?nothing", [], bytes(60_000))
    async with node.http.connect() as connection:
        await until(lambda: node.api.connections)
        (server_side,) = node.api.connections
        server_side.data_received(rejected[:-60_000])
        server_side.pause_writing()
        await until(lambda: server_side._pending[0].response)
        server_side.data_received(rejected[-60_000:])
        server_side.resume_writing()
        assert (await connection.reply()).status == 400
    await until(lambda: not node.api.connections)
    assert node.api.memory.taken == 0
