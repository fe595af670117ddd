"""`GET /v1/watch`: decides where a stream of changes begins.

The request is authorized and passes the read barrier like any other. Its task sends the current items, if the
client wants them. Then the connection is handed to a `WatchStream` (`watch_stream.py`), which sends the
changes after the revision of those items. So the client misses no change, and sees none twice.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.api.inputs import no_body
from raftkv.api.reads import read_barrier
from raftkv.api.request import Request, Streamed
from raftkv.errors import BadRequest
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.record import Record
from raftkv.rest.history import range_of
from raftkv.rest.watch_stream import Form, Server, WatchStream
from raftkv.service.past import check_after, check_kept
from raftkv.values.resolver import stream_deadline
from raftkv.wire.headers import wants_ndjson
from raftkv.wire.parsing import quoted
from raftkv.wire.responses import EVENTS, NDJSON, Response
from raftkv.wire.results import envelope

PAGE_ITEMS: Final = 250  # per page of initial items; a page takes half a millisecond
PAGE_BYTES: Final = 256 << 10
_REVISION = re.compile(r"0|[1-9][0-9]{0,18}")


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
    if after is not None:
        after = _checked_position(request, after, initial=initial)
    sends_items = initial and after is None
    is_long = sends_items and _is_long(machine, start, end)
    if is_long:
        request.service.exports.check_count(request.connection.who, request.connection)
    position = _Position(machine.revision if after is None else after)
    request.revision = machine.revision  # an NDJSON client that names no position resumes from there
    check = partial(request.admission.recheck_token, request.caller)

    def stream(chunked: bool) -> WatchStream:
        form = Form(events, chunked, previous=query.get("previous", False), only=query.get("types"))
        return WatchStream(server, ((start, end),), form, position.revision, check, request.connection.who)

    form = Form(events, chunked=False)  # Until the handover, the connection frames the chunks itself.
    first = _first(request, start, end, form, position, sends_items=sends_items, is_long=is_long)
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


def _checked_position(request: Request, after: int, *, initial: bool) -> int | None:
    """Returns the revision to resume after. If this node's history lacks it, a client that takes `initial`
    items gets those instead of the missed changes, and the result is None. Raises like `check_after`."""
    machine = request.service.machine
    can_resume = machine.history.has(after) and after <= machine.revision
    if initial and not can_resume:
        return None
    return check_after(machine, after, linearizable=request.parsed.freshness.consistency == "linearizable")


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
    sends_items: bool,
    is_long: bool,
) -> AsyncIterator[bytes]:
    """Yields what precedes the changes: their starting revision, or all current items."""
    if not sends_items:
        # Browsers don't deliver an event without data, but remember its id to resume from.
        yield b": changes follow\nid: %d\n\n" % position.revision if form.events else b""
        return
    if form.events:
        yield b": changes follow\n\n"

    service, client = request.service, request.connection

    async def page(keys: Sequence[bytes], records: list[Record]) -> bytes:
        records = await service.resolver.records(records, stream_deadline(), keep=not is_long)
        request.admission.recheck_token(request.caller)
        items = [envelope(item) for item in map(record.item, keys, records)]
        return form.message("items", {"revision": revision, "items": items}, resumable=False)

    with service.exports.view(start, end, client.who, client, is_long=is_long) as view:
        revision = position.revision = service.machine.revision
        keys, records = view.read(PAGE_ITEMS, PAGE_BYTES)
        while not view.is_over:
            yield await page(keys, records)
            await asyncio.sleep(0)
            keys, records = view.read(PAGE_ITEMS, PAGE_BYTES)
    if keys:  # The view is released before the last page, which may wait for the client.
        yield await page(keys, records)
    yield form.message("ready", {"revision": revision, "ready": True})
