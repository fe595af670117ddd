"""`GET /v1/watch`: a stream of changes.

The request is authorized and passes the read barrier like any other. Its connection is then handed to a
`WatchStream`, which has no task, parser or timer, so an idle watch costs only its socket.
`raftkv/service/watches.py` schedules the streams.

    text/event-stream                        application/x-ndjson: the same objects, one a line
      id: 58
      event: change
      data: {"revision":58,"changes":[…]}    {"revision":58,"changes":[…]}

The other events are `items` (the initial items, in pages), `ready`, `progress`, and errors such as
`compacted` or `no_leader`. An id is a revision: everything up to it has been sent, and any node can resume
after it.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol, cast

from msgspec import Raw

from raftkv.api.inputs import no_body
from raftkv.api.reads import read_barrier
from raftkv.api.request import Request, Streamed
from raftkv.budget import Budget, Part
from raftkv.errors import BadRequest, Compacted, RaftkvError
from raftkv.kv import record
from raftkv.kv.history import Change, is_gone
from raftkv.kv.machine import Machine
from raftkv.kv.record import Record
from raftkv.net.tls.transports import secured
from raftkv.rest.history import change_body, range_of
from raftkv.service.feeds import Range, Revision, Taken
from raftkv.service.kv_service import KVService
from raftkv.service.past import check_after, check_kept
from raftkv.values.resolver import records_of, stream_deadline
from raftkv.wire.headers import wants_ndjson
from raftkv.wire.parsing import quoted
from raftkv.wire.responses import EVENTS, NDJSON, Response, encode_json
from raftkv.wire.results import envelope

log = logging.getLogger("raftkv.http")

PAGE_ITEMS: Final = 250  # per page of initial items; a page takes half a millisecond
PAGE_BYTES: Final = 256 << 10
_REVISION = re.compile(r"0|[1-9][0-9]{0,18}")
_LAST_CHUNK = b"0\r\n\r\n"


@dataclass(frozen=True, slots=True)
class Form:
    """A client's message format."""

    events: bool  # server-sent events, or else NDJSON
    chunked: bool  # Messages are framed as HTTP/1.1 chunks.
    previous: bool = False  # A change includes the item that it replaced.
    only: str | None = None  # "put" or "delete", to leave out the other type

    def encode(self, changes: Sequence[Change]) -> bytes:
        matching = changes if self.only is None else filter(self._wants, changes)
        return encode_json([change_body(change, previous=self.previous) for change in matching])[1:-1]

    def records(self, change: Change) -> tuple[Record, ...]:
        return records_of(change, previous=self.previous) if self._wants(change) else ()

    def _wants(self, change: Change) -> bool:
        return self.only is None or self.only == ("delete" if is_gone(change.new) else "put")

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        messages = [
            self._message("change", {"revision": revision, "changes": Raw(b"[%b]" % b",".join(parts))})
            for revision, parts in revisions
        ]
        return self._framed(b"".join(messages))

    def progress(self, revision: int) -> bytes:
        """Returns the message that tells a client that it is up to date and that this node is alive."""
        return self.message("progress", {"revision": revision})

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


class Server(Protocol):
    """What a `WatchStream` needs from its server."""

    service: KVService
    slots: Budget
    memory: Budget
    bytes_sent: int
    watch_streams: set[WatchStream]


class WatchStream(asyncio.Protocol):
    """The connection of one watch, after the initial response. `check` raises if the caller may no longer
    read. The connection counts toward the slots of `who`."""

    __slots__ = (
        "_check",
        "_ended",
        "_feed",
        "_memory",
        "_paused",
        "_server",
        "_slot",
        "_transport",
        "_written_bytes",
        "form",
        "position",
        "ranges",
    )
    is_idle = False

    def __init__(
        self,
        server: Server,
        ranges: tuple[Range, ...],
        form: Form,
        position: int,
        check: Callable[[], None],
        who: str,
    ) -> None:
        self.position = position
        self._server = server
        self.ranges = ranges
        self.form = form
        self._check = check
        self._slot = Part(server.slots, who, self)
        self._memory = Part(server.memory, who, self)  # charged while the client is not reading
        self._written_bytes = 0  # this watch's share of the last message, which others may share
        self._paused = False  # The transport's buffer is full. This may still change after the end.
        self._ended = False  # Set once, when the watch leaves its feed and releases its slot.
        self._transport: asyncio.Transport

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
        asyncio.get_running_loop().call_later(1.0, self._probe)
        return not secured(self._transport)

    def pause_writing(self) -> None:
        self._paused = True
        # One large message must get through, even when the memory limit is low.
        size = min(self._written_bytes, self._server.memory.capacity // 2)
        if not self._ended and not self._memory.resize(size):
            asyncio.get_running_loop().call_soon(self.abort)

    def resume_writing(self) -> None:
        self._paused = False
        self._memory.release()
        if not self._ended:
            self._server.service.watches.resume(self._feed, self)

    def take(self, *, last: bool) -> Taken:
        """See `Watcher`."""
        if self._ended or self._paused:
            return Taken.NOT_READING
        try:
            self._check()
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
            self._finish(b"")
            return Taken.NOT_READING
        return Taken.CAUGHT_UP if caught_up else Taken.MORE

    def progress(self, revision: int) -> None:
        """See `Watcher`. Never reports an older revision to a client that came from a node that was ahead."""
        if self._ended or self._paused:
            return
        try:
            self._check()
        except RaftkvError as error:
            self.fail(error)
            return
        self._write(self.form.progress(max(revision, self.position)))

    def fail(self, error: RaftkvError) -> None:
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
        self._written_bytes = len(data) // max(1, len(self._feed.watchers))
        self._transport.write(data)

    def _finish(self, last: bytes) -> None:
        self._write(last + (_LAST_CHUNK if self.form.chunked else b""))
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


@dataclass(slots=True)
class _Position:
    """The revision after which a watch's changes begin. Listing the initial items moves it to theirs."""

    revision: int


async def watch(server: Server, request: Request) -> Streamed:
    """Sends the changes from now on, those after a revision, or first the current items."""
    query = request.query
    start, end = range_of(request)
    after = _resume_after(request)
    initial = query.get("initial", False)
    events = not wants_ndjson(request.headers)
    await no_body(request)
    await read_barrier(request)
    machine = request.service.machine
    check_kept(machine)
    if initial and after is not None and not (machine.history.has(after) and after <= machine.revision):
        after = None  # too old, so the current items replace the missed changes
    if after is not None:
        after = check_after(
            machine, after, linearizable=request.parsed.freshness.consistency == "linearizable"
        )
    listed = initial and after is None
    is_long = listed and _is_long(machine, start, end)
    if is_long:
        request.service.exports.check_count(request.connection.who, request.connection)
    position = _Position(machine.revision if after is None else after)
    request.revision = machine.revision  # an NDJSON client that names no position resumes from there
    check = partial(request.admission.recheck_token, request.caller)

    def stream(chunked: bool) -> WatchStream:
        form = Form(events, chunked, query.get("previous", False), query.get("types"))
        return WatchStream(server, ((start, end),), form, position.revision, check, request.connection.who)

    form = Form(events, chunked=False)
    first = _first(request, start, end, form, position, listed=listed, is_long=is_long)
    return Streamed(Response(200, content_type=EVENTS if events else NDJSON), first, stream)


def _resume_after(request: Request) -> int | None:
    """Returns the revision to resume after. Browsers send it in a header when they reconnect."""
    after: int | None = request.query.get("after")
    last = request.headers.get("Last-Event-ID")
    if last is None:
        return after
    if not _REVISION.fullmatch(last):
        raise BadRequest(f"header Last-Event-ID: must be a revision, such as 57, not {quoted(last)}")
    return int(last)


def _is_long(machine: Machine, start: bytes, end: bytes | None) -> bool:
    """Whether the items fill more than a page. If so, a view keeps them unchanged while they are sent."""
    page = machine.scan_page(start, end, PAGE_ITEMS, PAGE_BYTES)
    return len(page) > 0 and len(machine.scan_page(page.keys[-1] + b"\0", end, 1)) > 0


async def _first(
    request: Request,
    start: bytes,
    end: bytes | None,
    form: Form,
    position: _Position,
    *,
    listed: bool,
    is_long: bool,
) -> AsyncIterator[bytes]:
    """Yields what precedes the changes: their starting revision, or all current items."""
    if not listed:
        # Browsers don't deliver an event without data, but remember its id to resume from.
        yield b": changes follow\nid: %d\n\n" % position.revision if form.events else b""
        return
    if form.events:
        yield b": changes follow\n\n"

    async def page(keys: Sequence[bytes], records: list[Record]) -> bytes:
        records = await service.resolver.records(records, stream_deadline(), keep=not is_long)
        request.admission.recheck_token(request.caller)
        items = [envelope(item) for item in map(record.item, keys, records)]
        return form.message("items", {"revision": revision, "items": items}, resumable=False)

    service, client = request.service, request.connection
    with service.exports.view(start, end, client.who, client, is_long=is_long) as view:
        revision = position.revision = service.machine.revision
        keys, records = view.read(PAGE_ITEMS, PAGE_BYTES)
        while not view.is_over:
            yield await page(keys, records)
            await asyncio.sleep(0)
            keys, records = view.read(PAGE_ITEMS, PAGE_BYTES)
    if keys:
        yield await page(keys, records)
    yield form.message("ready", {"revision": revision, "ready": True})
