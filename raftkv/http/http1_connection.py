"""One HTTP/1.1 connection: handles the events of its transport, its timeouts, and its eviction.

It owns three parts, each of which uses those below it:

    http1_parser.py      finds the requests in the incoming bytes, and starts them
    http1_responder.py   keeps the requests in progress, and writes their responses in order
    http1_socket.py      buffers, backpressure, and the connection's share of the server's limits

`http1_states.py` says what happens to incoming bytes in each state.

A connection that begins with HTTP/2's preface, or that has negotiated HTTP/2 in the TLS handshake, is handed
over to `http2_connection.py` at once.

Requests have no timers of their own. The engine keeps their deadlines, and the server checks every connection
once a second.
"""

from __future__ import annotations

import asyncio
from time import monotonic, time
from typing import cast

from raftkv.errors import Overloaded
from raftkv.http.connection import EVICTION_S, LINGER_S, Server, address_of, certificate_of
from raftkv.http.http1_parser import PENDING_MAX, Parser
from raftkv.http.http1_responder import Responder
from raftkv.http.http1_socket import ClientSocket
from raftkv.http.http1_states import CLOSED, CLOSING, LINGERING, READY, SKIPPING, TASK, WAITING
from raftkv.net.tls.transports import bytes_taken, chosen_protocol, secured
from raftkv.wire.pause_detector import waited_s


class Connection:
    """An `asyncio.Protocol`. The server uses it as an `AnyConnection`, and its budgets may evict it.

    It and its parts run only on the event loop, so they need no locks.
    """

    __slots__ = (
        "_idle_seconds_max",
        "_loop",
        "_ops",
        "_parser",
        "_period",
        "_responder",
        "_server",
        "_socket",
    )

    def __init__(self, server: Server, *, ops: bool = False) -> None:
        """`ops` is set for connections to the probe and metrics listener."""
        self._server = server
        self._ops = ops
        self._loop = asyncio.get_running_loop()
        self._socket: ClientSocket = ClientSocket(server, self)
        self._responder: Responder = Responder(server, self._socket, self, ops=ops)
        self._parser: Parser = Parser(server, self._socket, self._responder, self._speak_http2, ops=ops)
        self._idle_seconds_max = server.limits.idle_seconds_max
        # If the detector's period differs from this one, the process was paused: see `pause_detector.py`.
        self._period = server.pauses.period()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        server, responder = self._server, self._responder
        self._socket.attach(cast(asyncio.Transport, transport))
        server.connections.add(self)
        responder.connected(address_of(transport), certificate_of(transport))
        # A TLS 1.2 client can resume a session two hours later, which skips the expiry check.
        expired = responder.certificate is not None and responder.certificate.expires_s <= time()
        if expired or server.pauses.missed(waited_s(transport)):
            responder.drop()
            return
        if chosen_protocol(transport) == "h2":
            self._speak_http2(b"")
            return
        slots = server.ops_slots if self._ops else server.slots
        if not self._socket.take_slot(slots, responder.who):
            responder.refuse(
                Overloaded(
                    f"{slots.capacity} connections are open already, most of them from this address "
                    f"({server.limits.flag('connections_max')}); try again, or try another node"
                )
            )

    def data_received(self, data: bytes) -> None:
        socket, responder = self._socket, self._responder
        # Not the loop's time, which uvloop keeps in whole milliseconds: most requests take less than one.
        now = monotonic()
        # Requests that arrive after the idle timeout, or after a pause, may be too old to execute.
        late = now - socket.active_at > self._idle_seconds_max and self._check_idle_timeout(now)
        if late or self._server.pauses.period() != self._period:
            responder.drop()
            return
        socket.active_at = now
        self._server.bytes_received += len(data)
        if responder.state is READY:
            if socket.unparsed:
                data = socket.unparsed + data
                if len(data) < self._parser.needed_bytes:
                    socket.unparsed = data
                    return
            self._parser.parse(data)
        elif responder.state is not CLOSING and responder.state is not CLOSED:
            self._keep(data)

    def _keep(self, data: bytes) -> None:
        """Feeds the current body, and buffers any bytes that follow it."""
        socket, responder = self._socket, self._responder
        body = responder.body
        if body is not None:
            data = body.feed(data)
        if data:
            socket.buffer(data)
        if data or (body is not None and body.is_full):
            socket.transport.pause_reading()
        if responder.state in (SKIPPING, LINGERING) and body is not None and body.ended:
            responder.end_skipping()

    def resume(self) -> None:
        """Retries the buffered requests, unless they predate a process pause."""
        socket, responder = self._socket, self._responder
        now = monotonic()
        self._server.pauses.period()  # After a pause, this drops every connection.
        if responder.state is not WAITING or socket.stalled is not None:
            return
        if len(responder.pending) > PENDING_MAX // 2:
            return  # Starting many at once lets them share a batch.
        self._parser.parse(socket.take_unparsed())
        socket.restart_input_timer(now)
        if responder.state is READY or (responder.state is TASK and not socket.unparsed):
            socket.transport.resume_reading()

    def eof_received(self) -> bool:
        """Handles EOF. Returns True to keep the write side open for pending responses. That is impossible
        with TLS, where asyncio closes both directions at once."""
        socket, responder = self._socket, self._responder
        socket.note_eof()
        if responder.state is TASK and responder.body is not None:
            responder.body.feed_eof()
        elif responder.state is READY and socket.unparsed:
            self._parser.parse(socket.unparsed)
        elif responder.state in (SKIPPING, LINGERING):
            return False
        return bool(responder.pending or socket.unparsed) and not secured(socket.transport)

    def pause_writing(self) -> None:
        self._socket.pause_writing()

    def resume_writing(self) -> None:
        self._responder.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._responder.end()
        self._unregister()

    def _unregister(self) -> None:
        self._server.connections.discard(self)
        self._socket.release_shares()

    def check_timeouts(self, now: float) -> None:
        """Called once a second. Closes the connection if it has timed out."""
        socket, responder = self._socket, self._responder
        socket.account_long_response()
        if socket.stalled is not None:
            socket.stalled.check(socket.transport, now, self._server.limits.write_stall_seconds_max)
        elif responder.state is READY and socket.unparsed:
            self._parser.parse(socket.unparsed)  # Parsing it again notices if the request is overdue.
        elif responder.state in (SKIPPING, LINGERING) and now - socket.unparsed_since > LINGER_S:
            responder.close()
        elif self._check_idle_timeout(now):
            if bytes_taken(socket.transport) is None:
                responder.close()
            else:  # A graceful close would wait for a client that has stopped reading.
                self.abort()

    def _check_idle_timeout(self, now: float) -> bool:
        """Returns whether the idle timeout has passed, after a last look for activity. It compares
        timestamps, since the periodic check may run late."""
        socket = self._socket
        if now - socket.active_at <= self._idle_seconds_max or self._responder.pending or socket.unparsed:
            return False
        socket.note_tls_progress(now)
        return now - socket.active_at > self._idle_seconds_max

    @property
    def is_idle(self) -> bool:
        """Whether the connection is waiting for a request, for the rest of one, or for the client to read."""
        responder = self._responder
        if self._socket.stalled is not None:
            return self._socket.stalled.allows_eviction
        if not responder.pending:
            return True
        return responder.body is not None and responder.body.is_stalled

    def evict(self) -> bool:
        """Evicts the connection. An incomplete request is rejected, and pending responses are aborted."""
        socket, responder = self._socket, self._responder
        if socket.stalled is not None:  # The client would not read an error.
            self.abort()
        elif responder.body is not None and responder.body.refuse(responder.no_room()):
            pass  # The request's task responds with that error.
        elif responder.state is not READY or responder.pending:
            self.abort()
        elif socket.unparsed:
            responder.refuse(responder.no_room())
        else:
            responder.close()
        self._loop.call_later(EVICTION_S, socket.transport.abort)
        return True

    def leave(self) -> None:
        """Does nothing, because HTTP/1.1 can announce the end of a connection only in a response."""

    def close_if_idle(self) -> None:
        responder = self._responder
        if not responder.pending and responder.state is not CLOSED:
            responder.close()

    def abort(self) -> None:
        self._socket.transport.abort()

    def drop(self) -> None:
        self._responder.drop()

    def leave_to(self, protocol: asyncio.Protocol) -> None:
        """Hands the connection over to `protocol`."""
        socket = self._socket
        if self._responder.gone:
            raise ConnectionResetError("the client is gone")
        self._responder.end()
        self._unregister()
        socket.transport.set_protocol(protocol)
        protocol.connection_made(socket.transport)
        socket.transport.resume_reading()

    def _speak_http2(self, data: bytes) -> None:
        protocol = self._server.speak_http2(ops=self._ops)
        self.leave_to(protocol)
        protocol.data_received(data)
