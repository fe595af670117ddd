"""GOAWAY follows the responses that a connection owes. Like httpx, the test client accepts none after it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from time import monotonic

import pytest
from h2.events import ConnectionTerminated, PingAckReceived, StreamReset

from raftkv.api.http import app, http2
from raftkv.config.limits import Limits
from tests.contract.conftest import Node
from tests.contract.http2 import Client, request_headers
from tests.support.waiting import HANG_S, until

JSON = ("content-type", "application/json")
PATIENT = Limits(timeout_seconds=60, header_seconds_max=60)  # A busy machine can reach the defaults.
WRITES = {
    "put": (request_headers("PUT", "/v1/kv/a?timeout=60s"), b"v"),
    "lock": (request_headers("POST", "/v1/locks/a?timeout=60s", JSON), b"{}"),
    "batch": (
        request_headers("POST", "/v1/batch?timeout=60s", ("content-type", "application/x-ndjson")),
        b'{"op": "put", "key": "a", "value": "v"}\n',
    ),
}
WAITS = {
    "watch": (request_headers("GET", "/v1/watch?key=k"), b""),
    "long poll": (request_headers("GET", "/v1/kv/k?after=0&timeout=60s"), b""),
    "lock": (request_headers("POST", "/v1/locks/held", JSON), b'{"wait": "50s"}'),
}


@pytest.fixture(autouse=True)
def no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "TIMEOUT_CHECK_S", HANG_S)
    monkeypatch.setattr(http2, "DELIVERY_S", 0.0)
    monkeypatch.setattr(http2, "UPLOAD_S", HANG_S)


@pytest.fixture
async def client(node: Node) -> AsyncIterator[Client]:
    await node.http("POST", "/v1/locks/held", b'{"ttl": "60s"}', dict([JSON]))
    await until(lambda: not node.api.connections)
    node.consensus.proposed.clear()
    async with Client("127.0.0.1", node.api.port) as client:
        yield client


async def send(client: Client, headers, body: bytes) -> int:
    stream = client.open(headers, ends=not body)
    if body:
        await client.send(stream, body, ends=True)
    return stream


async def start_write(node: Node, client: Client, kind: str = "put") -> int:
    node.consensus.hold()
    stream = await send(client, *WRITES[kind])
    await until(lambda: node.consensus.proposed)
    return stream


async def assert_undisturbed(client: Client) -> None:
    """Waits until the node has handled all that was sent, and checks that it has ended nothing."""
    client.h2.ping(b"12345678")
    client.flush()
    await client.event(PingAckReceived)
    assert not any(isinstance(each, ConnectionTerminated | StreamReset) for each in client.events)


def shed(node: Node, times: int = 1) -> None:
    node.consensus.ready = False
    for _ in range(times * app.SHED_CHECKS):
        node.api.check_timeouts()
    node.consensus.ready = True


def stop(node: Node) -> None:
    node.api.retire()
    node.api.check_timeouts()


@pytest.mark.parametrize("kind", WRITES)
@pytest.mark.parametrize("leave", [shed, stop])
async def test_a_pending_write_gets_its_response_before_goaway(node: Node, client: Client, leave, kind):
    write = await start_write(node, client, kind)
    leave(node)
    await assert_undisturbed(client)
    node.consensus.release()
    assert (await client.response(write)).status in (200, 201)
    assert (await client.event(ConnectionTerminated)).last_stream_id == write


async def test_a_write_that_awaits_a_quorum_delays_no_other_request(node: Node, client: Client) -> None:
    first = await start_write(node, client)
    shed(node)
    assert (await client.request(request_headers("GET", "/v1/kv?consistency=stale"))).status == 200
    second = await send(client, *WRITES["put"])
    (connection,) = node.api.connections
    connection.check_timeouts(monotonic() + node.api.limits.timeout_seconds + 1)
    await assert_undisturbed(client)
    node.consensus.release()
    assert [(await client.response(each)).status for each in (first, second)] == [201, 200]
    assert (await client.event(ConnectionTerminated)).last_stream_id == second


async def test_a_new_connection_is_shed_only_after_its_first_request(node: Node, client: Client) -> None:
    await assert_undisturbed(client)
    shed(node)
    assert (await client.request(*WRITES["put"])).status == 201
    shed(node)
    assert (await client.event(ConnectionTerminated)).last_stream_id == 1


async def test_later_requests_are_not_applied_and_are_safe_to_retry(node: Node, client: Client) -> None:
    write = await start_write(node, client)
    shed(node, times=2)
    later = [client.open(WRITES["put"][0]) for _ in range(http2.ENDED_MAX + 1)]
    await client.send(later[0], b"v")
    client.h2.send_headers(later[0], [("a", "trailer")], end_stream=True)
    await assert_undisturbed(client)
    node.consensus.release()
    assert (await client.event(ConnectionTerminated)).last_stream_id == write
    assert len(node.consensus.proposed) == 1


async def test_ignored_bodies_leave_room_for_an_accepted_one(node: Node, client: Client) -> None:
    accepted, trailers = client.open(WRITES["put"][0]), [("x-indexed", "by an ignored stream")]
    await assert_undisturbed(client)
    shed(node, times=2)
    for _ in range(http2.CONNECTION_WINDOW_BYTES // http2.STREAM_WINDOW_BYTES + 1):
        await send(client, [*WRITES["put"][0], *trailers], bytes(http2.STREAM_WINDOW_BYTES))
    await client.send(accepted, b"v")
    client.h2.send_headers(accepted, trailers, end_stream=True)
    client.flush()
    assert (await client.response(accepted)).status == 201


@pytest.mark.parametrize("aborts", [False, True])
async def test_a_slow_write_is_given_up_only_if_it_delays_another(node: Node, client: Client, aborts) -> None:
    write = await start_write(node, client)
    shed(node, times=2)
    (connection,) = node.api.connections
    overdue_s = node.api.limits.timeout_seconds + 1
    connection.check_timeouts(monotonic() + overdue_s)
    before = monotonic()
    await send(client, *WRITES["put"])
    await assert_undisturbed(client)
    connection.check_timeouts(before + overdue_s - 2)
    await assert_undisturbed(client)
    if aborts:
        connection.abort()
    else:
        connection.check_timeouts(monotonic() + overdue_s)
    assert (await client.event(ConnectionTerminated)).last_stream_id == write
    node.consensus.release()


@pytest.mark.parametrize("leave", [shed, stop])
@pytest.mark.parametrize("limits", [PATIENT])
async def test_a_long_upload_does_not_delay_other_requests(node: Node, client: Client, monkeypatch, leave):
    upload = client.open(WRITES["put"][0])
    await assert_undisturbed(client)
    shed(node)
    leave(node)
    await send(client, *WRITES["put"])
    await assert_undisturbed(client)
    monkeypatch.setattr(http2, "UPLOAD_S", 0.0)
    node.api.check_timeouts()
    assert (await client.event(ConnectionTerminated)).last_stream_id == upload
    assert node.api.requests_in_flight == 1


@pytest.mark.parametrize("limits", [PATIENT])
async def test_a_long_upload_that_delays_nothing_gets_its_response(node: Node, client: Client, monkeypatch):
    monkeypatch.setattr(http2, "UPLOAD_S", 0.0)
    node.consensus.hold()
    upload = client.open(WRITES["put"][0])
    await assert_undisturbed(client)
    shed(node, times=2)
    await assert_undisturbed(client)
    await client.send(upload, b"v", ends=True)
    await send(client, *WRITES["put"])
    await until(lambda: node.consensus.proposed)
    await assert_undisturbed(client)
    node.api.check_timeouts()
    await assert_undisturbed(client)
    node.consensus.release()
    assert (await client.response(upload)).status == 201


@pytest.mark.parametrize("fails", ["a renewal", "an earlier renewal", "a write"])
async def test_a_slow_write_is_given_up_for_a_lease(node: Node, client: Client, monkeypatch, fails) -> None:
    renewal = request_headers("POST", "/v1/leases/1/keepalive"), b""
    if fails == "an earlier renewal":
        leadership = node.consensus.leadership
        node.consensus.follow(None, None)
        assert (await client.request(*renewal)).status == 503
        node.consensus.leadership = leadership
    write = await start_write(node, client)
    node.consensus.follow(None, None)
    failed = await send(client, *(renewal if fails == "a renewal" else WRITES["put"]))
    assert (await client.response(failed)).status == 503
    (connection,) = node.api.connections
    deadline = connection._streams[write].began + node.api.limits.timeout_seconds
    monkeypatch.setattr(http2, "monotonic", lambda: deadline - 1)
    shed(node)
    await assert_undisturbed(client)
    assert connection._awaits_responses
    monkeypatch.setattr(http2, "monotonic", lambda: deadline + 1)
    node.api.check_timeouts()
    assert connection._awaits_responses == (fails != "a renewal")
    if fails == "a renewal":
        assert (await client.event(ConnectionTerminated)).last_stream_id == failed
    node.consensus.release()


@pytest.mark.parametrize("leave", [shed, stop])
@pytest.mark.parametrize("concurrent", [1, 2])
async def test_goaway_follows_the_last_response_unless_a_stream_was_ignored(
    node: Node, client: Client, monkeypatch, leave, concurrent
) -> None:
    monkeypatch.setattr(http2, "DELIVERY_S", HANG_S)
    headers = WRITES["put"][0]
    assert (await client.request(headers, b"v")).status == 201
    node.consensus.hold()
    writes = [await send(client, headers, b"v") for _ in range(concurrent)]
    await assert_undisturbed(client)
    (connection,) = node.api.connections
    leave(node)
    node.consensus.release()
    assert [(await client.response(each)).status for each in writes] == [200] * concurrent
    assert connection._goaway_sent


@pytest.mark.parametrize("kind", WAITS)
async def test_a_waiting_request_does_not_keep_its_client_here(node: Node, client: Client, kind) -> None:
    waiting = await send(client, *WAITS[kind])
    await until(lambda: node.service.watches.count)
    shed(node)
    assert (await client.event(ConnectionTerminated)).last_stream_id == waiting
    assert node.service.watches.count == 1


async def test_a_lock_that_is_granted_during_a_stop_is_reported(node: Node, client: Client, monkeypatch):
    monkeypatch.setattr("raftkv.service.locks.CLOSING_GRACE_S", 50)
    (holder,) = node.service.machine.scan(b"", None, 9)
    waiting = await send(client, *WAITS["lock"])
    await until(lambda: node.service.watches.count)
    stop(node)
    await assert_undisturbed(client)
    await node.http("DELETE", f"/v1/leases/{holder.lease:x}")
    assert (await client.response(waiting)).status == 200


async def test_a_failed_probe_leaves_its_connection_open_during_the_drain(node: Node, client: Client) -> None:
    node.api.announce_stop()
    assert (await client.request(request_headers("GET", "/readyz"))).status == 503
    assert (await client.request(*WRITES["put"])).status == 201
    await assert_undisturbed(client)


@pytest.mark.slow
async def test_httpx_gets_a_response_that_is_queued_behind_ignored_requests(node: Node, monkeypatch) -> None:
    import httpx  # The fast tests run without it.

    monkeypatch.setattr(http2, "DELIVERY_S", HANG_S)
    options = {"base_url": f"http://127.0.0.1:{node.api.port}", "timeout": HANG_S, "trust_env": False}
    async with httpx.AsyncClient(http1=False, http2=True, **options) as web:

        def put(key: str) -> asyncio.Task[httpx.Response]:
            return asyncio.create_task(web.put(f"/v1/kv/{key}?timeout=60s", content=b"v"))

        await web.get("/livez")
        (connection,) = node.api.connections
        node.consensus.hold()
        accepted = put("a")
        await until(lambda: node.consensus.proposed)
        shed(node, times=2)
        ignored = [put(key) for key in "bcd"]
        lock = web._transport._pool.connections[0]._connection._read_lock._anyio_lock
        await until(lambda: lock.statistics().tasks_waiting == len(ignored) and connection._newest == 9)
        reader = lock.statistics().owner
        connection.send(http2._PING)  # Any frame sends the reader to the end of the queue.
        await until(lambda: lock.statistics().owner != reader)
        node.consensus.release()
        assert (await accepted).status_code == 201
        connection._send_goaway()
        assert [each.status_code for each in await asyncio.gather(*ignored)] == [201] * 3
