"""`GET /v1/watch`: decides where a stream of changes begins.

The request is authorized and passes the read barrier like any other. Its task sends the current items, if the
client wants them. Then the connection is handed to a `WatchStream` (`watch_stream.py`), which sends the
changes after the revision of those items. So the client misses no change, and sees none twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from raftkv.api.reads import read_barrier
from raftkv.api.request import Request, Streamed, no_body
from raftkv.errors import BadRequest
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.record import Record
from raftkv.rest.history import range_of
from raftkv.rest.watch_messages import Form
from raftkv.rest.watch_stream import Server, WatchStream
from raftkv.service.reads.past import check_after, check_kept
from raftkv.values.resolver import stream_deadline
from raftkv.wire.conditions import REVISION
from raftkv.wire.headers import wants_ndjson
from raftkv.wire.parsing import quoted
from raftkv.wire.responses import EVENTS, NDJSON, Response, envelope

PAGE_ITEMS: Final = 250  # per page of initial items; a page takes half a millisecond
PAGE_BYTES: Final = 256 << 10


async def watch(server: Server, request: Request) -> Streamed:
    """Sends the changes from now on, those after a revision, or first the current items."""
    start, end = range_of(request)
    after = _requested_position(request)
    await no_body(request)
    await read_barrier(request)
    machine = request.service.machine
    check_kept(machine)
    opening = _Opening(server, request, start, end)
    can_resume = after is not None and machine.history.has(after) and after <= machine.revision
    if request.query.get("initial", False) and not can_resume:
        # A client that has missed too much gets the items again, instead of an error.
        response = opening.with_items()
    elif after is None:
        response = opening.after(machine.revision)
    else:
        linearizable = request.parsed.freshness.consistency == "linearizable"
        response = opening.after(check_after(machine, after, linearizable=linearizable))
    request.revision = machine.revision  # an NDJSON client that names no position resumes from there
    return response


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
    """The part of a watch on `start <= key < end` that precedes its changes."""

    def __init__(self, server: Server, request: Request, start: bytes, end: bytes | None) -> None:
        self._server = server
        self._request = request
        self._start = start
        self._end = end
        self._form = Form(
            events=not wants_ndjson(request.headers),
            chunked=False,  # Until the handover, the connection frames the chunks itself.
            previous=request.query.get("previous", False),
            only=request.query.get("types"),
        )
        self._position = request.service.machine.revision  # The changes begin after this revision.

    def after(self, revision: int) -> Streamed:
        """Returns a response with the changes after `revision`."""
        self._position = revision
        return self._response(self._announce_position())

    def with_items(self) -> Streamed:
        """Returns a response with the current items, and the changes after them.

        More than a page of items counts as an export. Raises Overloaded if there are too many of those."""
        service, connection = self._request.service, self._request.connection
        is_long = _exceeds_page(service.machine, self._start, self._end)
        if is_long:
            service.exports.check_count(connection.who, connection)
        return self._response(self._list_items(is_long=is_long))

    def _response(self, messages: AsyncIterator[bytes]) -> Streamed:
        head = Response(200, content_type=EVENTS if self._form.events else NDJSON)
        return Streamed(head, messages, then=self._stream_of_changes)

    async def _announce_position(self) -> AsyncIterator[bytes]:
        if self._form.events:  # Browsers don't deliver an event without data, but remember its id.
            yield b": changes follow\nid: %d\n\n" % self._position

    async def _list_items(self, *, is_long: bool) -> AsyncIterator[bytes]:
        """Yields the items as of one revision, and moves the position there. Writes may have been applied
        while the response's head was being sent."""
        if self._form.events:
            yield b": changes follow\n\n"
        service, connection = self._request.service, self._request.connection
        with service.exports.view(
            self._start, self._end, connection.who, connection, is_long=is_long
        ) as view:
            self._position = service.machine.revision
            keys, records = view.read(PAGE_ITEMS, PAGE_BYTES)
            while not view.is_over:
                yield await self._page(keys, records, cache_values=not is_long)
                await asyncio.sleep(0)  # lets other requests run
                keys, records = view.read(PAGE_ITEMS, PAGE_BYTES)
        if keys:  # The view is released before the last page, which may wait for the client.
            yield await self._page(keys, records, cache_values=not is_long)
        yield self._form.message("ready", {"revision": self._position, "ready": True})

    async def _page(self, keys: Sequence[bytes], records: list[Record], *, cache_values: bool) -> bytes:
        """Returns one message of items, for which it fetches any cold values from the store."""
        request = self._request
        resolved = await request.service.resolver.records(records, stream_deadline(), keep=cache_values)
        request.admission.recheck_token(request.caller)
        items = [envelope(item) for item in map(record.item, keys, resolved)]
        return self._form.message("items", {"revision": self._position, "items": items}, resumable=False)

    def _stream_of_changes(self, chunked: bool) -> WatchStream:
        request = self._request
        return WatchStream(
            self._server,
            ranges=((self._start, self._end),),
            form=replace(self._form, chunked=chunked),
            position=self._position,
            check_access=partial(request.admission.recheck_token, request.caller),
            who=request.connection.who,
        )


def _exceeds_page(machine: Machine, start: bytes, end: bytes | None) -> bool:
    page = machine.scan_page(start, end, PAGE_ITEMS, PAGE_BYTES)
    if not page:
        return False
    next_key = page.keys[-1] + b"\0"
    return len(machine.scan_page(next_key, end, 1)) > 0
