"""`GET /v1/watch`: a stream of changes, as server-sent events or as NDJSON.

The request is authorized and waits until this node is up to date, like any other read. Its task sends the
current items, if the client wants them. Then the connection is handed to a `WatchStream`, which sends the
changes after the revision of those items. So the client misses no change, and sees none twice.

    text/event-stream                        application/x-ndjson: the same objects, one a line
      id: 58
      event: change
      data: {"revision":58,"changes":[…]}    {"revision":58,"changes":[…]}

The other events are `items` (the initial items, in pages), `ready`, `progress`, and errors such as
`compacted` or `no_leader`. An id is a revision: everything up to it has been sent, and any node can resume
after it.

To a client, a paused node looks like an idle one. So it can ask for *heartbeats*, which are empty lines.
Unlike progress messages, they continue during an election, and say only that the node is running.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, Final, Literal, Protocol, cast

from msgspec import Raw

from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.reader import RangeView, WatchedRange
from raftkv.api.pipeline.reads import name_cluster, read_barrier
from raftkv.api.pipeline.request import Request, Streamed, no_body
from raftkv.api.rest.keyspace.history import change_body, open_range
from raftkv.api.wire.conditions import REVISION
from raftkv.api.wire.headers import wants_ndjson
from raftkv.api.wire.parsing import quoted
from raftkv.api.wire.responses import EVENTS, NDJSON, Response, encode_json, envelopes
from raftkv.backup.tiered.resolver import records_of, stream_deadline
from raftkv.budget import Allocation, Budget
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, Compacted, RaftkvError
from raftkv.kv.glob import Glob
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import Change
from raftkv.kv.record import Record
from raftkv.kv.table import TableView
from raftkv.net.tls.transports import secured
from raftkv.service.kv_service import KVService
from raftkv.service.reads.barrier import check_started
from raftkv.service.reads.past import check_after
from raftkv.service.reads.watch_start import WatchStart
from raftkv.service.watch_feeds import Feed, Range, Revision
from raftkv.service.watchers import TakeResult
from raftkv.service.watches import PROGRESS_S
from raftkv.system.clock import now_s

PAGE_ITEMS: Final = 250  # A page of this many initial items takes half a millisecond.
PAGE_BYTES: Final = 256 << 10

log = logging.getLogger("raftkv.http")

HEARTBEAT_S: Final = 2.0
SECOND_PROBE_S: Final = 1.0  # time for a closed socket to answer the first probe with a reset
_LAST_CHUNK = b"0\r\n\r\n"


class Server(Protocol):
    """What a `WatchStream` needs from its server."""

    service: KVService
    limits: Limits
    slots: Budget
    memory: Budget
    bytes_sent: int
    watch_streams: set[WatchStream]


async def watch(server: Server, request: Request) -> Streamed:
    """Sends the changes from now on, those after a revision, or first the current items."""
    keys = open_range(request)
    start, end = keys.start, keys.end
    after = _requested_position(request)
    from_now = WatchStart(request.service)
    await no_body(request)
    await read_barrier(request)
    machine = request.service.machine
    check_started(machine)
    _check_capacity(request, ((start, end),))
    request.revision = machine.revision
    name_cluster(request)
    opening = _Opening(server, request, keys)
    # `position_for` returns None if changes to these keys after that revision have been compacted.
    position = None if after is None else machine.history.position_for(after, [(start, end)])
    can_resume = position is not None and position <= machine.revision
    if request.query.get("initial", False) and not can_resume:
        # A client that has missed too much gets the items again, instead of an error.
        response = opening.with_items()
    elif after is None:
        # An NDJSON client learns its position from the header with the revision.
        request.revision = max(from_now.position(start, end), request.parsed.freshness.min_revision or 0)
        response = opening.after(request.revision)
    else:
        linearizable = request.parsed.freshness.consistency == "linearizable"
        response = opening.after(check_after(machine, after, start, end, linearizable=linearizable))
    return response


def _check_capacity(request: Request, ranges: tuple[Range, ...]) -> None:
    """Raises if the client's quota or the node has no capacity for another watch. Checking before the
    response begins lets the error set the HTTP status."""
    charge = request.watch_charge(request.connection)
    charge.add(ranges)
    charge.release()


def _requested_position(request: Request) -> int | None:
    """Returns the revision to resume after, if the client names one. A browser reconnects to the original
    URL, so its Last-Event-ID takes precedence over the query."""
    last_event = request.headers.get("Last-Event-ID")
    if last_event is None:
        return request.query.get("after")
    if not REVISION.fullmatch(last_event):
        raise BadRequest(f"header Last-Event-ID: must be a revision, such as 57, not {quoted(last_event)}")
    return int(last_event)


class _Opening:
    """The part of a watch that precedes its changes."""

    def __init__(self, server: Server, request: Request, keys: RangeView) -> None:
        self._server = server
        self._request = request
        self._keys = keys
        self._format = JsonFormat(
            events=not wants_ndjson(request.headers),
            chunked=False,  # Until `WatchStream` takes over, the connection frames the chunks itself.
            previous=request.query.get("previous", False),
            only=request.query.get("types"),
        )
        self._glob: Glob | None = request.query.get("glob")
        self._position = request.service.machine.revision  # The changes begin after this revision.

    def after(self, revision: int) -> Streamed:
        """Returns a response with the changes after `revision`."""
        self._position = revision
        return self._response(self._announce_position())

    def with_items(self) -> Streamed:
        """Returns a response with the current items, and the changes after them.

        More than a page of items counts as an export. Raises Overloaded if there are too many of those."""
        service, connection = self._request.service, self._request.connection
        is_long = self._keys.exceeds_page(PAGE_ITEMS, PAGE_BYTES)
        if is_long:
            service.exports.check_count(self._request.client, connection)
        return self._response(self._list_items(is_long=is_long))

    def _response(self, messages: AsyncIterator[bytes]) -> Streamed:
        head = Response(200, content_type=EVENTS if self._format.events else NDJSON)
        return Streamed(head, messages, then=self._stream_of_changes)

    async def _announce_position(self) -> AsyncIterator[bytes]:
        if self._format.events:  # Browsers don't deliver an event without data, but remember its id.
            yield b": changes follow\nid: %d\n\n" % self._position

    async def _list_items(self, *, is_long: bool) -> AsyncIterator[bytes]:
        """Yields the items as of one revision, and moves the position there. Writes may have been applied
        while the response's head was being sent."""
        if self._format.events:
            yield b": changes follow\n\n"
        with self._keys.snapshot(is_long=is_long) as view:
            self._position = self._request.service.machine.revision
            keys, records = self._next_items(view)
            silent_since = now_s()
            while not view.is_over:
                # A glob may match nothing for a long time. An empty page shows the client that the node is
                # alive.
                if keys or now_s() - silent_since >= PROGRESS_S:
                    yield await self._page(keys, records, cache_values=not is_long)
                    silent_since = now_s()
                # Both let other requests run. A glob may produce no output, so backpressure from the client
                # can't slow the scan down. It therefore takes turns with other expensive requests.
                await (asyncio.sleep(0) if self._glob is None else time_slices.take_next(self._request))
                keys, records = self._next_items(view)
        if keys:  # The view is released before the last page, which may wait for the client.
            yield await self._page(keys, records, cache_values=not is_long)
        yield self._format.message("ready", {"revision": self._position, "ready": True})

    def _next_items(self, view: TableView) -> tuple[list[bytes], list[Record]]:
        keys, records = view.read(PAGE_ITEMS, PAGE_BYTES)
        if self._glob is None:
            return keys, records
        matches = list(map(self._glob.matches, keys))
        return list(compress(keys, matches)), list(compress(records, matches))

    async def _page(self, keys: Sequence[bytes], records: list[Record], *, cache_values: bool) -> bytes:
        """Returns one message of items, for which it fetches any offloaded values from the backup store."""
        request = self._request
        resolved = await request.service.resolver.records(records, stream_deadline(), keep=cache_values)
        request.recheck_rights()
        items = envelopes(zip(keys, resolved, strict=True))
        return self._format.message("items", {"revision": self._position, "items": items}, resumable=False)

    def _stream_of_changes(self, chunked: bool) -> WatchStream:
        request = self._request
        return WatchStream(
            self._server,
            self._keys.watch(),
            format=replace(self._format, chunked=chunked),
            position=self._position,
            glob=self._glob,
            request=request,
        )


class WatchStream(asyncio.Protocol):
    """One watch. It writes the messages of its feed to the client's connection.

    It has no task or parser, so an idle watch costs little but its socket. It has no queue either, only a
    position in the history. `service/watches.py` calls `take` when there are changes after it. While the
    client does not read, the position stays where it is.

    The watch is charged to the client of `request`, but keeps no reference to the request.
    """

    __slots__ = (
        "_charge",
        "_close_timeout",
        "_ended",
        "_feed",
        "_glob",
        "_heartbeat",
        "_memory",
        "_paused",
        "_server",
        "_share_bytes",
        "_slot",
        "_transport",
        "_wants_heartbeats",
        "_watched",
        "format",
        "is_idle",
        "position",
    )

    def __init__(
        self,
        server: Server,
        watched: WatchedRange,
        format: JsonFormat,
        *,
        position: int,
        glob: Glob | None = None,
        request: Request,
    ) -> None:
        self.position = position  # Every change up to this revision has been written.
        self._server = server
        self._watched = watched
        self.format = format
        self._glob = glob
        self._slot = Allocation(server.slots, request.client, self, request.connection.slot_use)
        # Charged while the client is not reading.
        self._memory = Allocation(server.memory, request.client, self)
        self._charge = request.watch_charge(self)
        # When connections or memory run out, idle connections are closed first. Waiting is what a watch is
        # for, so only EOF makes it idle.
        self.is_idle = request.body.abandoned()
        self._share_bytes = 0  # its part of the last message, which all watchers of the feed share
        self._paused = False  # The transport's buffer is full. This may still change after the end.
        self._ended = False  # Set once, when the watch leaves its feed and releases its slot.
        self._close_timeout: asyncio.TimerHandle | None = None  # set by `_finish`
        self._wants_heartbeats = request.headers.get("Raftkv-Heartbeat") == "1"
        self._heartbeat: asyncio.TimerHandle | None = None
        # `connection_made` sets these two.
        self._transport: asyncio.Transport
        self._feed: Feed

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        server = self._server
        self._slot.resize(1)  # takes over the request's connection slot
        server.watch_streams.add(self)
        self._feed = self._watched.follow(server.service.watches, self, self.format, self._glob)
        try:
            self._charge.add((self._watched.keys,))
        except RaftkvError as error:  # Other watches have used the capacity since the request was admitted.
            self.fail(error)
        if self.is_idle:
            self.eof_received()  # The request's connection has consumed the EOF.
        if self._wants_heartbeats and not self._ended:
            # The first heartbeat shortens the client's timeout, so it follows any backlog. On a congested
            # link, the client could otherwise give up on the same change after every reconnection.
            if self.position < server.service.machine.revision:
                self._heartbeat = asyncio.get_running_loop().call_later(HEARTBEAT_S, self._send_heartbeat)
            else:
                self._send_heartbeat()

    def _send_heartbeat(self) -> None:
        self._heartbeat = asyncio.get_running_loop().call_later(HEARTBEAT_S, self._send_heartbeat)
        if not self._paused and not self._transport.is_closing():
            self._write(self.format.heartbeat())

    def connection_lost(self, error: Exception | None) -> None:
        if self._close_timeout is not None:
            self._close_timeout.cancel()
        self._end()

    def data_received(self, data: bytes) -> None:
        """Ignores all data. The response never ends, so no request can follow."""

    def eof_received(self) -> bool:
        """Handles a half-closed connection, whose client may still be reading or may be gone.

        Two progress messages probe it: if the client is gone, the second write fails. Until then, the watch
        is ended if its client needs the quota for a new one. With TLS, EOF closes both directions.
        """
        self.is_idle = True
        self._charge.allow_reclaiming()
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
        self._memory.resize(0)
        if not self._ended:
            self._server.service.watches.resume(self._feed, self)

    def take(self, *, last: bool) -> TakeResult:
        """Sends the next batch of changes. `last` means that the node is shutting down, so the watch ends
        once it has caught up."""
        if self._ended or self._paused:
            return TakeResult.NOT_READING
        try:
            self._watched.recheck()
            batch = self._feed.after(self.position)
        except RaftkvError as error:
            self.fail(error)
            return TakeResult.NOT_READING
        except Exception:  # top-level handler: the client will reconnect, and other watches must continue
            log.exception("watch_failed position=%d", self.position)
            self.abort()
            return TakeResult.NOT_READING
        before, self.position = self.position, batch.position
        if batch.message:
            self._write(batch.message)
        elif self.position > before and self._server.service.machine.history.was_rolled_back(before + 1):
            # A restore has discarded the next revision. A client that had received part of it would wait for
            # the rest forever, so it is told the new position.
            self._write(self.format.progress(self.position))
        if self._paused:
            return TakeResult.NOT_READING  # type: ignore[unreachable]  # writing may have paused it
        caught_up = self._feed.is_caught_up(batch.position)
        if last and caught_up:
            # The last progress message of an idle watch is seconds old, and its revision may be compacted by
            # now, unless nothing ever was (`is_whole`). So the client gets a newer revision to resume from.
            can_resume = batch.message or self._server.service.machine.history.is_whole
            self._finish(b"" if can_resume else self.format.progress(self.position))
            return TakeResult.NOT_READING
        return TakeResult.CAUGHT_UP if caught_up else TakeResult.MORE

    def progress(self, revision: int) -> None:
        """Tells the client that it has every change up to `revision`. If the client came from a node that
        was ahead, its own position is reported instead, so that it never resumes from an older one."""
        if self._ended or self._paused:
            return
        try:
            self._watched.recheck()
        except RaftkvError as error:
            self.fail(error)
            return
        self._write(self.format.progress(max(revision, self.position)))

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
        return self.format.message(error.code, body, resumable=False)

    def _write(self, data: bytes) -> None:
        self._server.bytes_sent += len(data)
        self._share_bytes = len(data) // max(1, len(self._feed.watchers))
        self._transport.write(data)

    def _finish(self, last_message: bytes = b"") -> None:
        """Ends the response and closes the connection, after what has been written is delivered. The
        connection no longer counts against any limit, so a timeout aborts it if the client does not read."""
        if not self._ended:
            timeout_s = self._server.limits.write_stall_seconds_max
            self._close_timeout = asyncio.get_running_loop().call_later(timeout_s, self.abort)
        self._write(last_message + (_LAST_CHUNK if self.format.chunked else b""))
        self._transport.close()
        self._end()

    def _end(self) -> None:
        if self._ended:
            return
        self._ended = True
        if self._heartbeat is not None:
            self._heartbeat.cancel()
        server = self._server
        self._slot.release()
        self._charge.release()
        self._memory.release()
        server.watch_streams.discard(self)
        server.service.watches.leave(self._feed, self)


@dataclass(frozen=True, slots=True)
class JsonFormat:
    """A client's message format. Watches with equal formats and ranges share their encoded messages."""

    events: bool  # server-sent events, or else NDJSON
    chunked: bool  # Messages are framed as HTTP/1.1 chunks.
    previous: bool = False  # A change includes the item that it replaced.
    only: Literal["put", "delete"] | None = None  # leaves out changes of the other type

    def encode(self, changes: Sequence[Change]) -> bytes:
        """Returns the changes as the members of a JSON array, without its brackets. `changes` joins such
        parts."""
        matching = changes if self.only is None else filter(self._wants, changes)
        return encode_json([change_body(change, previous=self.previous) for change in matching])[1:-1]

    def records(self, change: Change) -> tuple[Record, ...]:
        """Returns the records whose values `encode` will need."""
        return records_of(change, previous=self.previous) if self._wants(change) else ()

    def _wants(self, change: Change) -> bool:
        return self.only is None or self.only == ("delete" if is_gone(change.new) else "put")

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        """Returns one message for each revision."""
        messages = [
            self._message("change", {"revision": revision, "changes": Raw(b"[%b]" % b",".join(parts))})
            for revision, parts in revisions
        ]
        return self._framed(b"".join(messages))

    def progress(self, revision: int) -> bytes:
        """Returns the message that tells a client that it is up to date and that this node is alive."""
        return self.message("progress", {"revision": revision})

    def heartbeat(self) -> bytes:
        return self._framed(b"\n")

    def message(self, event: str, body: dict[str, Any], *, resumable: bool = True) -> bytes:
        """A message is `resumable` if a client that has it has everything up to its revision."""
        return self._framed(self._message(event, body, resumable=resumable))

    def _message(self, event: str, body: dict[str, Any], *, resumable: bool = True) -> bytes:
        if not self.events:
            return encode_json(body) + b"\n"
        event_id = b"id: %d\n" % body["revision"] if resumable else b""
        return b"%bevent: %b\ndata: %b\n\n" % (event_id, event.encode(), encode_json(body))

    def _framed(self, data: bytes) -> bytes:
        return b"%x\r\n%b\r\n" % (len(data), data) if self.chunked and data else data
