"""The routes of keys, ranges, transactions and batches. PURE (no I/O)."""

from __future__ import annotations

from dataclasses import replace
from typing import get_args

from raftkv.api.pipeline import parameters as query
from raftkv.api.pipeline.routes import codes
from raftkv.api.pipeline.routes.route import Route, node_route, read_route, write_route
from raftkv.api.wire.responses import JSON, NDJSON
from raftkv.kv.operations import Delete, KeyWrites, Put
from raftkv.kv.operations.parameter import VALUE, Parameter

CONDITION_HEADERS = ("If-Match", "If-None-Match")
KEY_TEMPLATE = "/v1/kv/{key}"
STORE_TEMPLATE = "/v1/kv"
_ON_WRITES = (*query.FENCE, query.IDEMPOTENCY_TTL)

# Single-key writes. Put and delete have their own HTTP methods; the others share POST, selected by `op`.
WRITES: dict[str, type[KeyWrites]] = {kind.name: kind for kind in get_args(KeyWrites) if kind.name}
POSTED = {name: kind for name, kind in WRITES.items() if name not in ("put", "delete")}
OP = Parameter(
    "op",
    "choice",
    "The operation: " + "; ".join(f"`{name}` {kind.summary}" for name, kind in POSTED.items()) + ".",
    choices=tuple(POSTED),
)


def _in_query(*kinds: type[KeyWrites]) -> tuple[Parameter, ...]:
    """Returns the query parameters of these operations. The value is sent in the body instead."""
    return tuple(
        dict.fromkeys(parameter for kind in kinds for parameter in kind.parameters if parameter is not VALUE)
    )


ON_KEY: tuple[Route, ...] = (
    read_route(
        "get_key",
        "GET /v1/kv/{key}",
        "Read one key",
        {200: "The value.", 206: "The requested byte range.", 304: "The value has not changed."},
        access="read_key",
        parameters=(query.FORMAT, query.REVISION, query.POLL, *query.FRESHNESS),
        headers=(*CONDITION_HEADERS, "Range", "If-Range"),
        produces=("*/*", JSON),
        problems=(*codes.HISTORICAL, "key_not_found", "precondition_failed", "range_not_satisfiable"),
    ),
    write_route(
        "put_key",
        "PUT /v1/kv/{key}",
        "Create or update a key",
        {200: "The key was updated.", 201: "The key was created."},
        access="write_key",
        body="*/*",
        parameters=(query.IF_REVISION, *_in_query(Put), *_ON_WRITES),
        headers=CONDITION_HEADERS,
        problems=(
            *codes.WRITE,
            *codes.GROW,
            "over_quota",
            "precondition_failed",
            "lock_lost",
            "value_too_large",
            "lease_not_found",
            "too_many_leases",
            "store_unavailable",
        ),
    ),
    write_route(
        "delete_key",
        "DELETE /v1/kv/{key}",
        "Delete a key",
        {200: "`deleted` is 1 if the key was deleted, or 0 if it did not exist."},
        access="write_key",
        parameters=(query.IF_REVISION, *_in_query(Delete), *_ON_WRITES),
        headers=CONDITION_HEADERS,
        problems=(*codes.WRITE, *codes.GROW, "precondition_failed", "lock_lost"),
    ),
    write_route(
        "change_key",
        "POST /v1/kv/{key}",
        "Increment a value, append to it, or set its TTL",
        {200: "The revision, and the new length for `append` or the new value for `incr`."},
        access="write_key",
        body="*/*",
        parameters=(OP, *_in_query(*POSTED.values()), query.IF_REVISION, *_ON_WRITES),
        headers=CONDITION_HEADERS,
        problems=(
            *codes.WRITE,
            *codes.GROW,
            "over_quota",
            "precondition_failed",
            "lock_lost",
            "value_too_large",
            *codes.OFFLOADED,
            "not_a_number",
            "lease_not_found",
            "too_many_leases",
        ),
    ),
)


# `/v1/kv?key=` takes one parameter more than `/v1/kv/{key}`.
BY_QUERY: dict[str, Route] = {
    route.method: replace(route, template=STORE_TEMPLATE, parameters=(query.KEY, *route.parameters))
    for route in ON_KEY
}

ROUTES: tuple[Route, ...] = (
    *ON_KEY,
    read_route(
        "list_keys",
        "GET /v1/kv",
        "List a range of keys in key order, with pagination",
        {
            200: "One page of results, and the revision at which it was read.",
            304: "Nothing has changed since the revision in `after`.",
        },
        access="read_range",
        parameters=(
            query.PREFIX,
            query.START,
            query.END,
            query.LIMIT,
            Parameter("cursor", "text", "Pagination cursor: `next_cursor` from the previous page."),
            Parameter("keys_only", "boolean", "Omit the values."),
            Parameter(
                "delimiter",
                "bytes",
                "Group keys by their common prefix up to this delimiter, like directories.",
            ),
            query.REVISION,
            query.POLL,
            *query.FRESHNESS,
            query.GLOB,
            Parameter("descending", "boolean", "Return keys in descending order."),
        ),
        headers=("Accept",),
        produces=(JSON, NDJSON),
        problems=codes.HISTORICAL,
    ),
    write_route(
        "delete_prefix",
        "DELETE /v1/kv",
        "Atomically delete keys by prefix or range",
        {200: "The number of keys deleted, and whether more remain."},
        access="write_range",
        parameters=(
            query.PREFIX,
            query.DELETE_LIMIT,
            Parameter("all", "boolean", "Delete every key."),
            query.START,
            query.END,
            *_ON_WRITES,
        ),
        problems=(*codes.WRITE, *codes.GROW, "lock_lost"),
    ),
    write_route(
        "transact",
        "POST /v1/txn",
        "Execute a transaction: evaluate comparisons and atomically apply one of two lists of operations",
        {200: "The branch that was executed, and a response for each of its operations."},
        access="operations",
        body=JSON,
        parameters=_ON_WRITES,
        problems=(
            *codes.WRITE,
            *codes.GROW,
            "over_quota",
            "lock_lost",
            "value_too_large",
            *codes.OFFLOADED,
            "result_unavailable",
            "value_not_inline",
            "not_a_number",
            "lease_not_found",
            "too_many_leases",
        ),
    ),
    write_route(
        "batch",
        "POST /v1/batch",
        "Execute a stream of operations as a non-atomic batch",
        {200: "One result per line, in order, each with its own status."},
        access="operations",
        body=NDJSON,
        parameters=_ON_WRITES,
        produces=(NDJSON,),
    ),
    node_route(
        "multiplex",
        "POST /v1/multiplex",
        "Send up to 64 independent single-key or job requests in one HTTP request",
        {
            200: "One line per request, in order of completion, containing its `index`, `status`, headers "
            "and base64-encoded `body`. If a line has no `status`, the request was not executed and "
            "must be sent separately."
        },
        access="operations",
        body=JSON,
        produces=(NDJSON,),
    ),
    read_route(
        "export",
        "GET /v1/export",
        "Export keys from one consistent revision",
        {
            200: "One item per line, in key order. A key that expires has `expires_in_ms`. The last line "
            'contains `_end`, `count`, `revision` and `sha256`, and the first announces it with `"op":"put"`.'
        },
        access="read_range",
        parameters=(query.PREFIX, *query.FRESHNESS),
        produces=(NDJSON,),
        problems=("too_stale",),
    ),
)
