"""How gRPC calls reach their handlers.

Every request whose content type begins with `application/grpc` is a call. A task for each would be expensive,
so there are three kinds of handlers (`Grpc`), of which only one needs a task. They all see HTTP's bodies,
which include gRPC's framing (`api/wire/grpc.py`).

A stream's `link` is its connection, and its `slot` counts it against the node's connection limit.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, Protocol

from raftkv.api.wire.body import BodyServer, overload_error
from raftkv.api.wire.http2.frames import (
    CANCEL,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEAD,
    HEADERS,
    PAYLOAD_BYTES_MAX,
    data_frames,
    frame,
)
from raftkv.api.wire.http2.header_blocks import Headers, RequestHeaders, encoded
from raftkv.api.wire.http2.streams import (
    GRPC_HEADERS,
    GRPC_OK,
    GRPC_RESOURCE_EXHAUSTED,
    Stream,
    StreamConnection,
)
from raftkv.api.wire.parsing import body_too_large
from raftkv.config.limits import Limits
from raftkv.errors import RaftkvError

GRPC_UNIMPLEMENTED: Final[Headers] = (("grpc-status", "12"),)
GRPC_INTERNAL: Final[Headers] = (("grpc-status", "13"),)
GRPC_UNAVAILABLE: Final[Headers] = (("grpc-status", "14"),)
_OUTCOME_UNKNOWN: Final[Headers] = (*GRPC_UNAVAILABLE, ("grpc-message", "etcdserver: request timed out"))

# The two HEADERS frames around a successful gRPC response are prepared, because only their stream varies.
# Each is packed from its first five bytes (size, type and flags), the stream, and its header block.
_OK_HEAD_BLOCK, _OK_TAIL_BLOCK = encoded(GRPC_HEADERS), encoded(GRPC_OK)
_OK_HEAD_START: Final = frame(HEADERS, END_HEADERS, 0, _OK_HEAD_BLOCK)[:5]
_OK_TAIL_START: Final = frame(HEADERS, END_HEADERS | END_STREAM, 0, _OK_TAIL_BLOCK)[:5]
_OK_HEAD: Final = struct.Struct(f">5sI{len(_OK_HEAD_BLOCK)}s")
_OK_TAIL: Final = struct.Struct(f">5sI{len(_OK_TAIL_BLOCK)}s")

log = logging.getLogger("raftkv.http")

Unary = Callable[[Stream, bytes], None]


@dataclass(frozen=True, slots=True)
class Grpc:
    """The handlers of gRPC requests. A path looks like `/etcdserverpb.KV/Range`."""

    # By path: called with the stream and its whole body. It must not block, and responds immediately or
    # later.
    unary: Mapping[str, Unary] = field(default_factory=lambda: MappingProxyType({}))
    # Handles any other path in a task, which is cancelled if the client resets the stream or leaves.
    serve: Callable[[Stream], Awaitable[None]] | None = None
    blocking: frozenset[str] = frozenset()  # the paths that wait for another client, as locks and watches do
    # By path: called when the stream opens. It may pass the stream on to `serve` at any time.
    lazy: Mapping[str, Callable[[LazyStream], None]] = field(default_factory=lambda: MappingProxyType({}))
    health_watch: str | None = None  # the path of the call that a client may keep open on every connection
    writes: frozenset[str] = frozenset()  # the unary paths whose calls must not be repeated


class UnaryServer(BodyServer, Protocol):
    """What a unary stream needs of its server."""

    grpc: Grpc
    requests_in_flight: int


class UnaryStream(Stream):
    """A gRPC request that goes to `handler` once its body has arrived.

    The body may be larger than the receive window, so its bytes are returned to the window as they arrive,
    and charged to the memory budget instead.
    """

    __slots__ = ("_handler", "_server", "_size")

    def __init__(
        self,
        link: StreamConnection,
        number: int,
        received: RequestHeaders,
        handler: Unary,
        server: UnaryServer,
    ) -> None:
        Stream.__init__(self, link, number, received)  # `super()` is slow before Python 3.12.
        self._handler = handler
        self._server = server
        server.requests_in_flight += 1
        self._size = 0  # bytes received so far

    def receive(self, data: bytes, *, ends: bool) -> None:
        self.client_ended = ends
        self.give_back(len(data))
        if self.ended:
            return
        is_whole_body = ends and not self._size
        if not is_whole_body:
            try:
                self._buffer(data)
            except RaftkvError as error:
                self.reject((*GRPC_RESOURCE_EXHAUSTED, ("grpc-message", str(error))))
                return
            if not ends:
                return
            data = b"".join(self._incoming)
            self._incoming.clear()
        try:
            self._handler(self, data)
        except Exception:  # top-level handler: the client must always get a status
            log.exception("internal_error path=%s", self.path)
            self.respond(b"", GRPC_INTERNAL)

    def _buffer(self, data: bytes) -> None:
        """Raises BodyTooLarge or Overloaded."""
        limits = self._server.limits
        size = self._size + len(data)
        if size > limits.body_bytes_max:
            raise body_too_large(limits, None)
        if not self.charge_memory(size):
            raise overload_error(self._server)
        self._size = size
        self._incoming.append(data)

    def respond(self, data: bytes, trailers: Headers = GRPC_OK, prefix: bytes = b"") -> None:
        """A successful response that fits the windows, as nearly all do, is sent from prepared frames."""
        link, number, size = self.link, self.number, len(prefix) + len(data)
        fits = size <= self.send_window and size <= link.send_window and not link.paused
        if trailers is not GRPC_OK or not fits or self.ended:
            Stream.respond(self, data, trailers, prefix)
            return
        head = _OK_HEAD.pack(_OK_HEAD_START, number, _OK_HEAD_BLOCK)
        tail = _OK_TAIL.pack(_OK_TAIL_START, number, _OK_TAIL_BLOCK)
        if size <= PAYLOAD_BYTES_MAX:  # Every small put and get ends here, so this calls no helpers.
            link.send_window -= size
            data_head = HEAD.pack(size >> 8, size & 0xFF, DATA, 0, number)
            link.send(b"".join((head, data_head, prefix, data, tail)))
        else:
            link.spend_window(size)
            # The prefix shares the first DATA frame with the start of the data.
            view, first = memoryview(data), PAYLOAD_BYTES_MAX - len(prefix)
            head += HEAD.pack(PAYLOAD_BYTES_MAX >> 8, 0, DATA, 0, number) + prefix
            link.send(head, view[:first], *data_frames(number, view[first:]), tail)
        self._on_end()

    @property
    def is_unary_read(self) -> bool:
        return self.path not in self._server.grpc.writes

    def fail_write(self) -> None:
        if self.client_ended and not self.has_begun and not self.is_unary_read:
            self.end(_OUTCOME_UNKNOWN)

    def _on_end(self) -> None:
        self._incoming.clear()  # these bytes were already returned to the window
        self._server.requests_in_flight -= 1
        if self.slot is not None:
            self.slot.release()
        Stream._on_end(self)

    def check_timeouts(self, now: float, limits: Limits) -> None:
        if not self.client_ended:
            allowed_s = limits.header_seconds_max + self._size / limits.body_bytes_per_second_min
            if now - self.began > allowed_s:
                self.reset_and_notify(CANCEL)
        super().check_timeouts(now, limits)


class LazyStream(Stream):
    """A stream of gRPC requests that gets a task only if its handler asks for one."""

    __slots__ = ("_on_event", "_start_task")

    def __init__(
        self,
        link: StreamConnection,
        number: int,
        received: RequestHeaders,
        start_task: Callable[[Stream], object],
    ) -> None:
        super().__init__(link, number, received)
        self._on_event: Callable[[], None] | None = None
        self._start_task = start_task

    def listen(self, on_event: Callable[[], None]) -> None:
        """Calls `on_event` when something arrives, when the stream is lost, and once a second."""
        self._on_event = on_event

    def stop_listening(self) -> None:
        self._on_event = None

    def peek(self) -> bytes:
        """Returns what `take` would consume."""
        return b"".join(self._incoming)

    def continue_in_task(self) -> None:
        """Leaves the rest of the stream, and its slot, to a task that runs `Grpc.serve`."""
        self.stop_listening()
        self._start_task(self)

    def receive(self, data: bytes, *, ends: bool) -> None:
        super().receive(data, ends=ends)
        self._notify()

    def lose(self) -> None:
        super().lose()
        self._notify()

    def check_timeouts(self, now: float, limits: Limits) -> None:
        super().check_timeouts(now, limits)
        self._notify()

    def _notify(self) -> None:
        if self._on_event is not None:
            self._on_event()

    def _on_end(self) -> None:
        if self.task is None and self.slot is not None:
            self.slot.release()
        super()._on_end()
