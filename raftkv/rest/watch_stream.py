"""The connection of a watch after its initial response.

A `WatchStream` has no task, parser or timer, so an idle watch costs only its socket. It has no queue either,
only a position in the history. `raftkv/service/watches.py` calls `take` when there are changes after it.
While the client does not read, the position stays where it is.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from raftkv.budget import Budget, Part
from raftkv.errors import Compacted, RaftkvError
from raftkv.net.tls.transports import secured
from raftkv.rest.watch_messages import Form
from raftkv.service.kv_service import KVService
from raftkv.service.watch_feeds import Feed, Range
from raftkv.service.watchers import Taken

log = logging.getLogger("raftkv.http")

SECOND_PROBE_S: Final = 1.0  # time for a closed socket to answer the first probe with a reset
_LAST_CHUNK = b"0\r\n\r\n"


class Server(Protocol):
    """What a `WatchStream` needs from its server."""

    service: KVService
    slots: Budget
    memory: Budget
    bytes_sent: int
    watch_streams: set[WatchStream]


class WatchStream(asyncio.Protocol):
    """One watch: a `Watcher` to its feed of changes, and a protocol to its transport.

    `check_access` raises once the caller may no longer read. The budgets charge `who`.

    The feed and the transport both call it on the event loop, so it needs no lock.
    """

    __slots__ = (
        "_check_access",
        "_ended",
        "_feed",
        "_memory",
        "_paused",
        "_server",
        "_share_bytes",
        "_slot",
        "_transport",
        "form",
        "position",
        "ranges",
    )
    is_idle = False  # Budgets evict idle holders first, but waiting is what a watch is for.

    def __init__(
        self,
        server: Server,
        ranges: tuple[Range, ...],
        form: Form,
        *,
        position: int,
        check_access: Callable[[], None],
        who: str,
    ) -> None:
        self.position = position  # Every change up to this revision has been written.
        self._server = server
        self.ranges = ranges
        self.form = form
        self._check_access = check_access
        self._slot = Part(server.slots, who, self)
        self._memory = Part(server.memory, who, self)  # charged while the client is not reading
        self._share_bytes = 0  # its part of the last message, which all watchers of the feed share
        self._paused = False  # The transport's buffer is full. This may still change after the end.
        self._ended = False  # Set once, when the watch leaves its feed and releases its slot.
        # `connection_made` sets these two.
        self._transport: asyncio.Transport
        self._feed: Feed

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        server = self._server
        self._slot.resize(1)  # takes over the request's connection slot
        server.watch_streams.add(self)
        self._feed = server.service.watches.follow(self, self.ranges, self.form)

    def connection_lost(self, error: Exception | None) -> None:
        self._end()

    def data_received(self, data: bytes) -> None:
        """Ignores all data. The response never ends, so no request can follow."""

    def eof_received(self) -> bool:
        """The client has half-closed the connection, and may still be reading. If it isn't, the second of two
        probes fails. With TLS, EOF closes both directions."""
        self._probe()
        asyncio.get_running_loop().call_later(SECOND_PROBE_S, self._probe)
        return not secured(self._transport)

    def pause_writing(self) -> None:
        self._paused = True
        # One large message must get through, even when the memory limit is low.
        size = min(self._share_bytes, self._server.memory.capacity // 2)
        if not self._ended and not self._memory.resize(size):
            asyncio.get_running_loop().call_soon(self.abort)

    def resume_writing(self) -> None:
        self._paused = False
        self._memory.release()
        if not self._ended:
            self._server.service.watches.resume(self._feed, self)

    def take(self, *, last: bool) -> Taken:
        """Sends the next batch of changes. With `last`, the watch ends once it has caught up."""
        if self._ended or self._paused:
            return Taken.NOT_READING
        try:
            self._check_access()
            batch = self._feed.after(self.position)
        except RaftkvError as error:
            self.fail(error)
            return Taken.NOT_READING
        except Exception:  # the edge: the client will reconnect, and other watches must continue
            log.exception("watch_failed position=%d", self.position)
            self.abort()
            return Taken.NOT_READING
        self.position = batch.position
        if batch.message:
            self._write(batch.message)
        if self._paused:
            return Taken.NOT_READING  # type: ignore[unreachable]  # writing may have paused it
        caught_up = self._feed.is_caught_up(batch.position)
        if last and caught_up:
            self._finish()
            return Taken.NOT_READING
        return Taken.CAUGHT_UP if caught_up else Taken.MORE

    def progress(self, revision: int) -> None:
        """Tells the client that it has every change up to `revision`. If the client came from a node that
        was ahead, its own position is reported instead, so that it never resumes from an older one."""
        if self._ended or self._paused:
            return
        try:
            self._check_access()
        except RaftkvError as error:
            self.fail(error)
            return
        self._write(self.form.progress(max(revision, self.position)))

    def fail(self, error: RaftkvError) -> None:
        """Ends the watch with a message that tells the client why."""
        self._finish(self._error_message(error))

    def _probe(self) -> None:
        """Writes to the client, to find out whether it is still there."""
        revision = None if self._ended else self._server.service.watches.reached(self._feed, self)
        if revision is not None:
            self.progress(revision)

    def abort(self) -> None:
        self._transport.abort()

    def evict(self) -> bool:
        """Evicts the watch. The client can resume on another node without missing anything."""
        self.abort()
        return True

    def _error_message(self, error: RaftkvError) -> bytes:
        body: dict[str, Any] = {"code": error.code, "detail": str(error)}
        if isinstance(error, Compacted):
            body["oldest_revision"] = error.oldest_revision
        return self.form.message(error.code, body, resumable=False)

    def _write(self, data: bytes) -> None:
        self._server.bytes_sent += len(data)
        self._share_bytes = len(data) // max(1, len(self._feed.watchers))
        self._transport.write(data)

    def _finish(self, last_message: bytes = b"") -> None:
        """Ends the response and closes the connection, after what has been written is delivered."""
        self._write(last_message + (_LAST_CHUNK if self.form.chunked else b""))
        self._transport.close()
        self._end()

    def _end(self) -> None:
        if self._ended:
            return
        self._ended = True
        server = self._server
        self._slot.release()
        self._memory.release()
        server.watch_streams.discard(self)
        server.service.watches.leave(self._feed, self)
