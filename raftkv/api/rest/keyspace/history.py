"""`/v1/history`: lists the latest changes, compacts the history, and encodes changes as JSON."""

from __future__ import annotations

from typing import Any

from raftkv.api.pipeline.reader import RangeView, Reader
from raftkv.api.pipeline.reads import name_cluster, read_barrier
from raftkv.api.pipeline.request import Request, bounded, no_body
from raftkv.api.pipeline.writes import write
from raftkv.api.rest.schemas import keys as schemas
from raftkv.api.wire.responses import Response, envelope, json_response
from raftkv.backup.reading.moments import text_of
from raftkv.errors import BadRequest
from raftkv.kv import record
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import EXPIRED, Change
from raftkv.kv.operations import Compact
from raftkv.kv.operations.history import HistoryKept
from raftkv.model import key_fields
from raftkv.service.reads.barrier import check_started
from raftkv.service.reads.past import check_after, size_of


def open_range(request: Request) -> RangeView:
    """Authorizes the request's key, prefix or range, and returns a view for reading it. The default is all
    keys. For a glob, it is the prefix that all matches have."""
    query = request.query
    present = [name for name in ("key", "prefix", "start") if name in query]
    if len(present) > 1 or ("end" in query and "start" not in query):
        raise BadRequest(
            "query parameters: give exactly one of key=, prefix=, or start= with an optional end="
        )
    if "glob" in query and present:
        raise BadRequest(f"query parameter glob: cannot be combined with {present[0]}")
    reader = Reader(request)
    if "key" in query:
        return reader.key(query["key"])
    if "start" in query:
        return reader.between(query["start"], query.get("end") or None)
    return reader.prefix(query["glob"].prefix if "glob" in query else query.get("prefix", b""))


def change_body(change: Change, *, previous: bool = False) -> dict[str, Any]:
    """Returns a change as JSON. `previous` includes the item that it replaced."""
    if is_gone(change.new):
        cause = "expired" if change.new == EXPIRED else "deleted"
        body: dict[str, Any] = {"type": "delete", **key_fields(change.key), "cause": cause}
    else:
        body = {"type": "put", **envelope(record.item(change.key, change.new))}
    if previous:
        old = change.old
        body["previous"] = None if old is None else envelope(record.item(change.key, old))
    return body


async def get_history(request: Request) -> Response:
    keys = open_range(request)
    limit = bounded(request, "limit", "list_items_max")
    previous = request.query.get("previous", False)
    await no_body(request)
    await read_barrier(request)
    machine = request.service.machine
    check_started(machine)
    revision, oldest = machine.revision, machine.history.floor
    after, bytes_max = request.query.get("after"), request.service.list_bytes_max
    if after is not None:
        linearizable = request.parsed.freshness.consistency != "stale"
        after = check_after(machine, after, keys.start, keys.end, linearizable=linearizable)
    latest = await keys.latest_changes(limit, request.query.get("before"), after)
    resolve = request.service.resolver.changes
    resolved = await resolve([change for _, change in latest], request.deadline, previous=previous)
    # The caller's permissions may have changed while offloaded values were fetched.
    keys.recheck()
    changes = [
        {"revision": change.revision, "time": text_of(unix_ms), **change_body(change, previous=previous)}
        for (unix_ms, _), change in zip(latest, resolved, strict=True)
    ]
    body: dict[str, Any] = {"revision": revision, "oldest_revision": oldest, "changes": changes}
    if after is not None:
        body["truncated"] = len(latest) == limit or sum(size_of(change) for _, change in latest) >= bytes_max
    name_cluster(request)
    return json_response(200, body)


async def compact_history(request: Request) -> Response:
    before = request.query.get("before")
    if before is None:
        raise BadRequest("query parameter before: missing; expected the oldest revision to keep")
    await no_body(request)
    result = await write(request, Compact(before))
    assert isinstance(result, HistoryKept)
    return json_response(200, schemas.Compacted(oldest_revision=result.oldest))
