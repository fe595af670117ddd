"""What HTTP/1.1 and HTTP/2 connections have in common."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, MutableSet
from contextlib import aclosing
from enum import IntEnum, auto
from ipaddress import IPv6Address
from time import monotonic
from typing import Final, Protocol, cast

from raftkv.access.certificates import Certificate
from raftkv.api.http.response_heads import ResponseHeads
from raftkv.api.pipeline.pipeline import Pipeline, error_response
from raftkv.api.pipeline.request import Endpoint, Request, Streamed
from raftkv.api.wire.body import EVICTION_GRACE_S, BodyServer
from raftkv.api.wire.pause_detector import PauseDetector
from raftkv.api.wire.request_head import Heads
from raftkv.api.wire.responses import Response
from raftkv.budget import Budget
from raftkv.errors import CommitTimeout, RaftkvError
from raftkv.net.tls.transports import client_certificate, send_progress

log = logging.getLogger("raftkv.http")

# How long an evicted connection may take to close. TLS needs both ends to close, and a client that doesn't
# would otherwise hold its socket for a minute.
EVICTION_S: Final = 0.1
# How long the rest of a rejected body is read and discarded. Closing with unread data would send a TCP reset,
# which could destroy the response.
LINGER_S: Final = 5.0


class Phase(IntEnum):
    """How far the server has come in stopping. It never goes back."""

    SERVING = auto()
    STOP_ANNOUNCED = auto()  # Each HTTP/1.1 connection ends with its next response.
    RETIRED = auto()  # HTTP/2 clients are told to disconnect too.


SERVING, STOP_ANNOUNCED, RETIRED = Phase  # A global is read faster than an attribute of an enum.


class AnyConnection(Protocol):
    """What the server does with a connection, whether it speaks HTTP/1.1 or HTTP/2."""

    def check_timeouts(self, now: float) -> None:
        """Called once a second, with the monotonic time."""

    def flush(self) -> None:
        """Writes the output that is ready."""

    def leave(self) -> None:
        """Asks the client to send further requests on a new connection."""

    def close_if_idle(self) -> None:
        """Closes gracefully, unless a request is in progress."""

    def fail_writes(self) -> None:
        """Responds to each pending write that its outcome is unknown. Call this just before cutting the
        connection: curl, nginx and gRPC's retry policies all repeat a request that gets no response."""

    def abort(self) -> None:
        """Closes immediately, and discards unsent output."""

    def drop(self) -> None:
        """Like `abort`, but also cancels the requests, and sends a TCP reset."""


class Server(BodyServer, Protocol):
    """What connections need of `app.ApiServer`, and what they count there."""

    pipeline: Pipeline
    response_heads: ResponseHeads
    connections: MutableSet[AnyConnection]
    ops_slots: Budget  # reserved for probes and metrics, so that a client flood can't get the node restarted
    requests_in_flight: int
    # The sender of the last request on the fast path. It shows `api/pipeline/scheduler.py` that a client is
    # active.
    last_client: str | None
    bytes_received: int
    bytes_sent: int
    phase: Phase
    flusher: Flusher
    # Detects that the process was suspended, after which all connections are reset.
    pauses: PauseDetector
    # A cache of parsed request headers.
    heads: Heads
    planned: dict[tuple[bytes, bytes | None], Endpoint]  # the endpoints that need no task, by method and path
    new_request_id: Callable[[], str]

    def speak_http2(self, *, ops: bool) -> asyncio.Protocol: ...


class Flusher:
    """Delays the output of connections until the loop's next iteration, so that responses share a write."""

    __slots__ = ("_flushes", "_last_immediate")

    def __init__(self) -> None:
        self._last_immediate: int | None = None  # the `id` of the connection with the last immediate response
        self._flushes: dict[AnyConnection, None] = {}  # an ordered set; `_flush` is scheduled if it has any

    def flush_soon(self, connection: AnyConnection) -> None:
        """Flushes after the callbacks that are ready now, so that many responses share one write."""
        if not self._flushes:
            asyncio.get_running_loop().call_soon(self._flush)
        self._flushes[connection] = None

    def flush_immediate_response(self, connection: AnyConnection) -> None:
        """Flushes a response that needed no waiting, such as a stale read.

        If the previous such response went to the same connection, there is probably only one client, and the
        flush is immediate. Otherwise it is delayed until all pending requests have been read, which saves a
        quarter of the time per request.
        """
        before, self._last_immediate = self._last_immediate, id(connection)
        if before == id(connection):
            connection.flush()
        else:
            self.flush_soon(connection)

    def _flush(self) -> None:
        flushes, self._flushes = self._flushes, {}
        for connection in flushes:
            connection.flush()


class Stall:
    """A wait for the client to read: the write buffer is full, or a closed connection is still draining.

    A slow client is tolerated, so the wait begins anew whenever the client has read anything.
    """

    __slots__ = ("_mark", "_since")

    def __init__(self, mark: object = None) -> None:
        """`mark` is a snapshot of the transport's send progress, which changes as the client reads. Without
        one, the timeout begins at the first check."""
        self._since = monotonic()
        self._mark = mark

    @property
    def allows_eviction(self) -> bool:
        return monotonic() - self._since > EVICTION_GRACE_S

    def check(self, transport: asyncio.Transport, now: float, seconds_max: float) -> None:
        """Aborts the transport if the client has read nothing for `seconds_max`."""
        mark = send_progress(transport)
        if mark != self._mark:
            self._since, self._mark = now, mark
        elif now - self._since > seconds_max:
            transport.abort()


def may_write(request: Request) -> bool:
    """Until a request has been routed, only its method can rule out a write."""
    return request.endpoint.effect == "write" and request.method not in ("GET", "HEAD")


def outcome_unknown(request: Request) -> Response:
    """Returns the response of `AnyConnection.fail_writes`."""
    error = CommitTimeout(
        "the node is closing the connection before the write has completed. It may still be applied: retry "
        "with the same idempotency key, or read the key"
    )
    response, render = error_response(request, error), request.endpoint.render
    return response if render is None else render(request, response)


async def send_streamed(
    pipeline: Pipeline, request: Request, response: Streamed, send: Callable[[], Awaitable[None]]
) -> None:
    """Runs `send`, which writes a streamed response. Then closes the response's chunks, and measures it.

    It is too late for an error response by then, so any error becomes ConnectionResetError. The response must
    then be cut off without an end, so that the client can't mistake it for a complete one.
    """
    try:
        async with aclosing(cast(AsyncGenerator[bytes, None], response.chunks)):
            await send()
    except ConnectionError:
        raise
    except RaftkvError as error:
        # Drop the traceback. It refers to whoever stored the error, and that cycle would keep the connection.
        error.bare()
        log.warning("stream_cut request_id=%s code=%s detail=%s", request.request_id, error.code, error)
        raise ConnectionResetError("the stream was cut") from error
    except Exception as error:
        log.error("internal_error request_id=%s stream=cut", request.request_id, exc_info=error)
        raise ConnectionResetError("the stream was cut") from error
    finally:
        pipeline.measure(request, response.head, monotonic(), streamed=True)


def certificate_of(transport: asyncio.BaseTransport) -> Certificate | None:
    """Returns the client's certificate, if it has presented one and that was verified."""
    certificate = client_certificate(transport)
    return None if certificate is None else Certificate(*certificate)


def address_of(transport: asyncio.BaseTransport) -> str:
    """Returns the client's address. For IPv6 that is the /64, since a client can use all addresses in it.

    Returns "" if the transport reports no IP address.
    """
    peer = transport.get_extra_info("peername")
    if not isinstance(peer, tuple):
        return ""
    host: str = peer[0].partition("%")[0]  # without the zone of a link-local address
    if ":" not in host:
        return host
    address = IPv6Address(host)
    return str(address.ipv4_mapped or IPv6Address(int(address) >> 64 << 64))
