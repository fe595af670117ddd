"""The routes of watches and of the history of changes. PURE (no I/O)."""

from __future__ import annotations

from raftkv.api.pipeline import parameters as query
from raftkv.api.pipeline.routes import codes
from raftkv.api.pipeline.routes.route import Route, read_route, write_route
from raftkv.api.wire.responses import EVENTS, NDJSON
from raftkv.kv.operations.parameter import Parameter

ROUTES: tuple[Route, ...] = (
    read_route(
        "watch",
        "GET /v1/watch",
        "Watch a key, a prefix or a range for changes",
        {
            200: "A continuous stream with one message per revision, and a progress notification at least "
            "every 10 seconds."
        },
        access="read_range",
        parameters=(
            *query.RANGE,
            query.AFTER,
            Parameter("initial", "boolean", "Send the existing items before streaming changes."),
            query.PREVIOUS,
            Parameter("types", "choice", "Send only changes of this type.", choices=("put", "delete")),
            *query.FRESHNESS,
            query.GLOB,
        ),
        headers=("Accept", "Last-Event-ID", "Raftkv-Heartbeat"),
        produces=(EVENTS, NDJSON),
        problems=(*codes.HISTORICAL, "over_quota"),
    ),
    read_route(
        "get_history",
        "GET /v1/history",
        "List recent changes, newest first",
        {200: "The changes, each with its revision and a timestamp from the leader."},
        access="read_range",
        parameters=(
            *query.RANGE,
            query.LIMIT,
            query.PREVIOUS,
            *query.FRESHNESS,
            Parameter("before", "integer", "Return only changes before this revision."),
            Parameter(
                "after",
                "integer",
                "Return only changes after this revision. Returns 410 if it has been compacted.",
            ),
        ),
        problems=("too_stale", "compacted", *codes.OFFLOADED),
    ),
    write_route(
        "compact_history",
        "DELETE /v1/history",
        "Compact the revision history",
        {200: "The oldest revision that can still be read."},
        access="cluster",
        parameters=(
            Parameter("before", "integer", "Oldest revision to keep. Earlier revisions are discarded."),
        ),
        problems=(*codes.WRITE, "compacted"),
    ),
)
