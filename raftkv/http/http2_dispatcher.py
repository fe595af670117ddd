"""Starts the handler of each new HTTP/2 stream, and limits how many streams a client has open.

There are two limits.

- The connection **announces** a number of streams (RFC 9113 §5.1.2). A client queues the calls beyond it, so
  a burst waits instead of overloading the node. The number grows with the *lasting* streams, such as watches,
  because a call that is queued behind those would hang.
- Streams take **slots** from the node's budget of connections, and one that gets none is refused. A reset
  stream keeps its slot until its task has ended, so resets can't be used to pile up work.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final, Protocol

from raftkv.budget import Part
from raftkv.http import connection
from raftkv.http.http2_requests import RequestStream
from raftkv.http.http2_session import CREDIT_PER_RESPONSE, Session
from raftkv.net.throttled_log import ThrottledLog
from raftkv.wire.http2 import frames
from raftkv.wire.http2.frames import NO_ERROR, REFUSED_STREAM, Broken
from raftkv.wire.http2.grpc_calls import (
    GRPC_INTERNAL,
    GRPC_UNAVAILABLE,
    GRPC_UNIMPLEMENTED,
    Grpc,
    LazyStream,
    UnaryStream,
)
from raftkv.wire.http2.header_blocks import RequestHeaders, encoded
from raftkv.wire.http2.streams import GRPC_HEADERS, Stream
from raftkv.wire.problems import StreamEnded

log = logging.getLogger("raftkv.http")
_refusals: Final = ThrottledLog(log)

# A client is told to keep this many short calls open at most. The connection's own slot covers unary ones.
FREE_CALLS_MAX: Final = 1000
LASTING_STEP: Final = 100  # The announced number changes in such steps, to save SETTINGS frames.
LASTING_S: Final = 1.0  # A request that is not gRPC counts as lasting from this age on.


class Server(connection.Server, Protocol):
    """What these connections need of `app.ApiServer`."""

    grpc: Grpc


class Dispatcher:
    """Opens the streams of one connection. Only the event loop's thread uses it, so it needs no lock."""

    def __init__(self, server: Server, session: Session, *, ops: bool) -> None:
        """`ops` is set for connections to the probe and metrics listener, which serves no gRPC."""
        self._server = server
        self._session = session
        self._ops = ops
        self._slots = server.ops_slots if ops else server.slots
        # The number of lasting streams. It includes those that have ended since `count_lasting`.
        self._lasting = 0
        # The limit that the client was last told, and the highest one that it was ever told. The highest one
        # is enforced, because the client may not have received a lower one yet.
        self._announced = self._announced_max = FREE_CALLS_MAX

    def open(self, number: int, request: RequestHeaders, *, ends: bool) -> None:
        """Opens a stream, or refuses it. `ends` means that the request has no body. Raises Broken."""
        server, session = self._server, self._session
        # Streams whose response has ended hold no slot, but are kept until the client ends them too.
        if len(session.streams) >= self._slots.capacity + FREE_CALLS_MAX:
            self._refuse(number, request)
        elif not request.grpc or self._ops:
            self._open_http(number, request, ends=ends)
        elif (unary := server.grpc.unary.get(request.path.decode("latin-1"))) is None:
            self._open_streaming_call(number, request, ends=ends)
        else:  # Most streams are unary calls, which need no task.
            session.streams[number] = stream = UnaryStream(session, number, request, unary, server)
            needs_slot = len(session.streams) - session.tasks > FREE_CALLS_MAX
            if needs_slot and self._take_slot(stream) is None:
                return
            if ends:
                stream.receive(b"", ends=True)

    def _open_http(self, number: int, request: RequestHeaders, *, ends: bool) -> None:
        streams = self._session.streams
        if len(streams) >= self._announced_max:
            raise Broken(REFUSED_STREAM, f"{len(streams)} streams are open already", number)
        streams[number] = stream = RequestStream(self._session, number, request, self._server)
        stream.client_ended = ends
        work = stream.start(ops=self._ops, ends=ends)
        if work is not None:
            self._start(stream, work)

    def _open_streaming_call(self, number: int, request: RequestHeaders, *, ends: bool) -> None:
        session, handler = self._session, self._server.grpc.lazy.get(request.path.decode("latin-1"))
        if handler is None or ends:
            session.streams[number] = stream = Stream(session, number, request)
            stream.client_ended = ends
            self._start_call(stream)
        else:
            session.streams[number] = lazy = LazyStream(session, number, request, self._start_call)
            if self._take_slot(lazy) is not None:  # now, so that its task can't be refused later
                handler(lazy)

    def _start_call(self, stream: Stream) -> None:
        self._start(stream, self._serve(stream))
        if stream.task is not None:
            stream.subscribe(on_lost=stream.task.cancel)
            if stream.path in self._server.grpc.blocking:
                self._set_lasting(self._lasting + 1)

    def _take_slot(self, stream: Stream) -> Part | None:
        """Gives the stream a slot of its own. If there is none, refuses the stream and returns None."""
        slot = stream.slot = self._slots.take(self._session.who, stream)
        if slot is None:
            self._refuse(stream.number, stream.received)
        return slot

    def _refuse(self, number: int, request: RequestHeaders) -> None:
        """Refuses a stream for lack of slots. That costs no credit: the client could not know the limit, and
        must not lose its other streams."""
        session = self._session
        capacity, flag = self._slots.capacity, self._server.limits.flag("connections_max")
        _refusals.note(session.who, "stream_refused client=%s limit=%d flag=%s", session.who, capacity, flag)
        session.grant_credit(CREDIT_PER_RESPONSE)
        stream = session.streams.get(number)
        if stream is not None:
            stream.lose()
        if request.grpc:  # A reset alone could not name the cause.
            message = f"raftkv: {capacity} connections and streams are open already ({flag})"
            block = encoded((*GRPC_HEADERS, *GRPC_UNAVAILABLE, ("grpc-message", message)))
            session.send(frames.header_frames(number, block, ends=True))
        session.reset(number, NO_ERROR if request.grpc else REFUSED_STREAM)

    def _start(self, stream: Stream, work: Coroutine[Any, Any, None]) -> None:
        """Runs `work` as the stream's task, if it gets a slot. Over HTTP/1.1 it would need one too."""
        slot = stream.slot or self._take_slot(stream)
        if slot is None:
            work.close()
            return
        self._session.task_started()
        stream.task = self._server.pipeline.spawn(work)
        stream.task.add_done_callback(partial(self._on_task_done, stream, slot))

    def _on_task_done(self, stream: Stream, slot: Part, task: asyncio.Task[None]) -> None:
        stream.task = None
        slot.release()
        self._session.task_ended()

    async def _serve(self, stream: Stream) -> None:
        """Runs the handler of a gRPC request."""
        serve = self._server.grpc.serve
        try:
            if serve is None:
                stream.end(GRPC_UNIMPLEMENTED)
            else:
                await serve(stream)
        except StreamEnded:
            return
        except Exception:  # top-level handler: the client must always get a status
            log.exception("internal_error path=%s", stream.path)
        stream.end(GRPC_INTERNAL)  # unless the handler has ended it

    def count_lasting(self, now: float) -> None:
        """Call this once a second. Adjusts the announced limit."""
        self._set_lasting(sum(self._lasts(stream, now) for stream in self._session.streams.values()))

    def _lasts(self, stream: Stream, now: float) -> bool:
        """Whether the stream may stay open however fast the node is."""
        if not stream.received.grpc:
            return now - stream.began >= LASTING_S
        if stream.path in self._server.grpc.blocking:
            return True
        # Many clients open a stream for each keepalive. Until its response, that is a call like any other.
        return not isinstance(stream, UnaryStream) and not stream.awaits_first_response

    def _set_lasting(self, count: int) -> None:
        """Tells the client the new limit, if `count` lasting streams change it."""
        session = self._session
        self._lasting = count
        streams_max = FREE_CALLS_MAX + count - count % LASTING_STEP
        if streams_max != self._announced and not session.goaway_sent:
            self._announced = streams_max
            self._announced_max = max(self._announced_max, streams_max)
            session.grant_credit(1)  # for the acknowledgement
            session.send(frames.settings({frames.STREAMS_MAX: streams_max}))
