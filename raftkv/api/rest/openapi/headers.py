"""Describes the headers of requests and responses, and says which response has which. PURE (no I/O)."""

from __future__ import annotations

from http import HTTPStatus

from raftkv.api.pipeline.parameters import CONSISTENCY
from raftkv.api.pipeline.routes import Route
from raftkv.api.rest.openapi.json_schema import (
    TEXT,
    Json,
)

# Every response has these.
COMMON_HEADERS = {
    "Cache-Control": "`no-store`, or `no-cache` for the files of the web console.",
    "Raftkv-Revision": "The revision of the node that served the request, which may be the leader.",
    "Raftkv-Served-By": "The node that served the request.",
    "Raftkv-Leader": "The client URL of the leader, if known.",
    "Raftkv-Multiplex": "`1` if the node supports `POST /v1/multiplex`.",
    "Raftkv-Predecessors": (
        "The IDs of the clusters from which this cluster was recovered or restored, if any. Include this "
        "header in later requests so that those clusters reject them."
    ),
    "Raftkv-Term": "The current Raft term of the node.",
    "Request-Id": "The request ID sent by the client, or a generated one.",
}
# Only some responses have these.
RESPONSE_HEADERS = {
    "Accept-Ranges": "Set to `bytes` for a large value.",
    "Allow": "The methods that the route supports.",
    "Content-Range": "The byte range in the body, and the size of the whole value.",
    "Content-Security-Policy": "Restricts what a browser may do with the body. All active content is "
    "disabled for stored values.",
    "ETag": "The key's mod_revision in quotes. For part of a snapshot, its SHA-256.",
    "Location": "The URL of the leader, or of the operation status.",
    "Raftkv-Applied-Revision": "For a stale read, the latest revision applied by the node.",
    "Raftkv-Cluster": "The cluster ID, for a watch, a list or a conditional read. A revision, cursor or "
    "ETag from one cluster is not valid in another.",
    "Raftkv-Consistency": "The consistency of the read: linearizable or stale.",
    "Raftkv-Next-Cursor": "The cursor of the next page, for an NDJSON list.",
    "Raftkv-Replayed": "`true` if the response was replayed for a repeated idempotency key.",
    "Repr-Digest": "The SHA-256 of a whole large value, as in RFC 9530.",
    "Retry-After": "The number of seconds to wait before retrying.",
    "WWW-Authenticate": "`Bearer`: the request requires a token, or a different token.",
    "X-Content-Type-Options": "`nosniff`: disables content type detection in browsers.",
}
REQUEST_HEADERS = {
    "Accept": "Set to `application/x-ndjson` to receive one item per line.",
    "Content-Type": "Media type of the body. The type of a value is stored and returned with it.",
    "Idempotency-Key": "Makes the request safe to retry (1 to 128 printable bytes). For 2 minutes, or for "
    "`idempotency_ttl`, a repeated request returns the original response.",
    "If-Match": 'Proceed only if the revision of the key matches this ETag, such as `"57"`. `*` matches any '
    "existing key.",
    "If-None-Match": "For a write, `*` requires that the key does not exist. A read returns 304 if the ETag "
    "matches.",
    "If-Range": "Apply `Range` only if the revision of the key matches this ETag.",
    "Last-Event-ID": "Equivalent to `after`. Browsers send this header when they reconnect.",
    "Raftkv-Acknowledged": "For idempotency keys of the form `NAME/NUMBER`, where `NAME` is 16 lowercase "
    "hexadecimal digits, declares that the client will not retry numbers up to this one, so their stored "
    "responses can be discarded.",
    "Raftkv-Heartbeat": "Set to `1` to receive an empty line every 2 seconds after the initial items, so "
    "that the client can detect a paused node sooner.",
    "Raftkv-Lock-Name": "The percent-encoded name of a lock that was acquired with this lease.",
    "Raftkv-Lock-Token": "The fencing token of the lock in `Raftkv-Lock-Name`. With both headers, the "
    "response reports in `claimed` whether the lock's key still exists.",
    "Raftkv-Route": "How a follower handles the request: `forward`, `redirect` or `local`.",
    "Range": "A single byte range of the raw value, such as `bytes=0-99`, `bytes=100-` or `bytes=-100`.",
    "Request-Id": "Request ID to include in the response and the logs (1 to 128 printable characters).",
}

# The names of routes.
_PAGINATED = ("list_keys", "get_history", "list_leases", "list_locks", "list_elections")
_CONSOLE = ("console", "console_file")
_WITH_ETAG = {"get_key", "put_key", "change_key", "get_snapshot_manifest", "get_snapshot_chunk", *_CONSOLE}


def components() -> Json:
    """Defines each response header once, for `references` to point to."""
    return {
        name: {"description": text, "schema": TEXT}
        for name, text in (COMMON_HEADERS | RESPONSE_HEADERS).items()
    }


def parameter(name: str) -> Json:
    return {
        "name": name,
        "in": "header",
        "required": False,
        "description": REQUEST_HEADERS[name],
        "schema": TEXT,
    }


def references(names: tuple[str, ...]) -> Json:
    """Returns the `headers` of a response that has these, and the common ones."""
    return {name: {"$ref": f"#/components/headers/{name}"} for name in (*COMMON_HEADERS, *names)}


def of_success(route: Route, status: int) -> tuple[str, ...]:
    """Returns the headers of a response that is not an error, other than the common ones."""
    is_redirect = status == HTTPStatus.TEMPORARY_REDIRECT
    is_unchanged = status == HTTPStatus.NOT_MODIFIED
    names = []
    if is_redirect or status == HTTPStatus.ACCEPTED:
        names.append("Location")
    if is_unchanged or (route.name in _WITH_ETAG and not is_redirect):
        names.append("ETag")
    if CONSISTENCY in route.parameters:
        names += ["Raftkv-Consistency", "Raftkv-Applied-Revision"]
    if "Idempotency-Key" in route.headers and not is_redirect:
        names.append("Raftkv-Replayed")
    if route.name in ("get_key", "watch", *_PAGINATED) and not is_redirect:
        names.append("Raftkv-Cluster")
    if route.name == "list_keys":
        names.append("Raftkv-Next-Cursor")
    if route.name == "get_key" and not is_unchanged:
        names += ["Accept-Ranges", "Repr-Digest"]
    if status == HTTPStatus.PARTIAL_CONTENT:
        names.append("Content-Range")
    if route.name in ("get_key", *_CONSOLE):
        names += ["Content-Security-Policy", "X-Content-Type-Options"]
    return tuple(names)
