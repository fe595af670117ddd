"""The routes of watches and of the history of changes. PURE."""

from __future__ import annotations

from raftkv.api import parameters as query
from raftkv.api.routes import codes
from raftkv.api.routes.route import Route, read_route, write_route
from raftkv.kv.operations.parameter import Parameter
from raftkv.wire.responses import EVENTS, NDJSON

ROUTES: tuple[Route, ...] = (
    read_route(
        "watch",
        "GET /v1/watch",
        "Watch a key, a prefix or a range for changes",
        {200: "An endless stream: one message for each revision, and progress at least every 10 s."},
        access="read_range",
        parameters=(
            *query.RANGE,
            query.AFTER,
            Parameter("initial", "boolean", "Send the current items first, then the changes."),
            query.PREVIOUS,
            Parameter("types", "choice", "Only changes of this type.", choices=("put", "delete")),
            *query.FRESHNESS,
            query.GLOB,
        ),
        headers=("Accept", "Last-Event-ID"),
        produces=(EVENTS, NDJSON),
        problems=(*codes.PAST, "over_quota"),
    ),
    read_route(
        "get_history",
        "GET /v1/history",
        "List the latest changes, newest first",
        {200: "Each change with its revision and the leader's time."},
        access="read_range",
        parameters=(
            *query.RANGE,
            query.LIMIT,
            query.PREVIOUS,
            *query.FRESHNESS,
            Parameter("before", "integer", "Only the changes of revisions below this one."),
            Parameter("after", "integer", "Only the changes after this revision. 410 if it is too old."),
        ),
        problems=("too_stale", "compacted", *codes.COLD),
    ),
    write_route(
        "compact_history",
        "DELETE /v1/history",
        "Remove the history before a revision",
        {200: "The oldest revision that can still be read."},
        access="cluster",
        parameters=(Parameter("before", "integer", "The oldest revision to keep."),),
        problems=(*codes.WRITE, "compacted"),
    ),
)
