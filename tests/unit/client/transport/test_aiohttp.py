"""Fails if a version of aiohttp changes one of the private parts on which `sessions.py` relies."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import wraps
from unittest.mock import AsyncMock, Mock

import aiohttp
import pytest
from yarl import URL

from raftkv.client.transport.connections import Connections
from raftkv.client.transport.sessions import Link, is_instrumented
from tests.support.waiting import HANG_S
from tests.unit.fake_node import FakeNode, Reply

Get = Callable[[], Awaitable[Link]]


@pytest.fixture
async def get(monkeypatch) -> AsyncIterator[Get]:
    async def get() -> Link:
        link = Link()
        link.on_dequeued = Mock()
        await connections.request("GET", URL(node.url), b"", {}, fresh=False, link=link)
        return link

    monkeypatch.setattr("raftkv.client.transport.connections.CONNECT_SECONDS", HANG_S)
    connections = Connections({}, None)
    async with FakeNode(Reply(200, b"{}")) as node:
        yield get
        await connections.close()


async def test_only_a_new_connection_passes_through_the_handshake_queue(get: Get) -> None:
    assert [(await get()).on_dequeued.call_count for _ in range(2)] == [1, 0]


async def test_requests_pass_through_the_method_that_tracing_libraries_wrap(get: Get, monkeypatch) -> None:
    send, observed = aiohttp.ClientSession._request, []

    @wraps(send)
    def traced(session, *arguments, **options):
        observed.append(is_instrumented(session))
        return send(session, *arguments, **options)

    async with aiohttp.ClientSession() as plain:
        assert not is_instrumented(plain)
    monkeypatch.setattr(aiohttp.ClientSession, "_request", traced)
    await get()
    assert observed == [True]


@pytest.mark.parametrize("is_forked", [False, True])
async def test_a_connection_that_is_left_to_the_parent_is_not_closed(get: Get, is_forked: bool) -> None:
    connector, protocol = (await get()).connection
    transport = protocol.transport
    if is_forked:
        connector.leave_to_parent()
    protocol.close()
    assert transport.is_closing() != is_forked
    transport.close()


@pytest.mark.parametrize(("scheme", "expected"), [("https", "keep-alive"), ("http", None)])
async def test_only_a_tls_stream_asks_the_server_to_stay_connected(monkeypatch, scheme, expected) -> None:
    """aiohttp drops what its paused parser holds if the end of a TLS connection arrives with it. Elsewhere
    the server should close first, because the client's port would stay in TIME_WAIT."""
    monkeypatch.setattr(Connections, "_start", start := AsyncMock(return_value=Mock(status=200)))
    await Connections({}, None).open("GET", URL(f"{scheme}://127.0.0.1:1"), None, {})
    _, _, _, headers, _, pool = start.call_args.args
    assert (headers.get("Connection"), pool.fresh) == (expected, True)
