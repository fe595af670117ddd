"""The routes of the native API, for dispatch (`router.py`) and for the OpenAPI document. PURE."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal, get_args

from raftkv.api import parameters as query
from raftkv.kv.operations import Delete, KeyWrites, Put
from raftkv.kv.operations.parameter import VALUE, Parameter
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.wire.responses import EVENTS, JSON, NDJSON

Effect = Literal["read", "write", "node"]  # "node" affects only this node, not the store

# Who may use a route when authentication is on. `access/caller.py` defines the required permissions.
Access = Literal[
    "open",  # anyone, without a token
    "token",  # any valid token, whatever its permissions
    "read_key",
    "write_key",
    "read_range",
    "write_range",
    "read_lock",  # callers that may read the lock's keys
    "operations",  # any token; each operation in the body is authorized separately
    "tokens",  # administrators, within their own prefixes
    "operator",  # operators, and administrators of every key
    "cluster",  # administrators of every key
    "nobody",  # the default
]

ADMINISTRATION = frozenset({"tokens", "operator", "cluster"})  # values of `Access`
# The names of the routes that health checks and Prometheus use. None of them reads a key.
_MONITORING = frozenset(
    {
        "metrics",
        "etcd/etcdserverpb.Maintenance/Status",
        "etcd/etcdserverpb.Maintenance/Alarm",
        "etcd/etcdserverpb.Cluster/MemberList",
    }
)
CONDITION_HEADERS = ("If-Match", "If-None-Match")
KEY_TEMPLATE = "/v1/kv/{key}"
STORE_TEMPLATE = "/v1/kv"


@dataclass(frozen=True, slots=True)
class Route:
    """One API operation. `responses` describes each status that is not an error, and `problems` lists the
    error codes. Without an `access`, nobody may use the route."""

    name: str
    method: str
    template: str
    summary: str
    effect: Effect
    responses: Mapping[int, str]
    parameters: tuple[Parameter, ...] = ()
    headers: tuple[str, ...] = ()
    body: str | None = None
    produces: tuple[str, ...] = (JSON,)
    problems: tuple[str, ...] = ()
    access: Access = "nobody"
    by_name: Mapping[str, Parameter] = field(init=False, repr=False, compare=False)

    @property
    def audited(self) -> bool:
        return self.access in ADMINISTRATION and self.name not in _NOT_AUDITED

    @property
    def is_for_monitoring(self) -> bool:
        """Whether a client certificate without a user suffices: see `Admission.monitor`."""
        return self.name in _MONITORING

    def __post_init__(self) -> None:
        object.__setattr__(self, "by_name", {parameter.name: parameter for parameter in self.parameters})


# Single-key writes. Put and delete have their own HTTP methods; the others share POST, selected by `op`.
WRITES: dict[str, type[KeyWrites]] = {kind.name: kind for kind in get_args(KeyWrites) if kind.name}
POSTED = {name: kind for name, kind in WRITES.items() if name not in ("put", "delete")}
OP = Parameter(
    "op",
    "choice",
    "The operation: " + "; ".join(f"{name} {kind.does}" for name, kind in POSTED.items()) + ".",
    choices=tuple(POSTED),
)


def _in_query(*kinds: type[KeyWrites]) -> tuple[Parameter, ...]:
    """Returns the query parameters of these operations. The value is sent in the body instead."""
    return tuple(
        dict.fromkeys(parameter for kind in kinds for parameter in kind.takes if parameter is not VALUE)
    )


# The error codes that several routes share.
EVERYWHERE = (
    "bad_request",
    "no_such_route",
    "method_not_allowed",
    "request_timeout",
    "foreign_origin",
    "wrong_host",
    "key_too_large",
    "headers_too_large",
    "overloaded",
    "not_audited",
    "internal",
    "not_implemented",
    "http_version",
)
COLD = ("store_unavailable", "value_lost")  # The route may need a value from the store.
PAST = ("too_stale", *COLD, "compacted")
UNKNOWN = ("commit_timeout", "leader_changed")
WRITE = ("in_flight", "idempotency_mismatch", "idempotency_expired", *UNKNOWN)
GROW = ("quota_exceeded", "disk_space_low", "memory_low")
CHANGE = ("change_in_flight", "quorum_at_risk", *UNKNOWN)
STORE = ("not_ready", "store_unavailable")
SNAPSHOT = ("snapshot_missing", "snapshot_damaged", *STORE)


def _route(
    effect: Effect,
    name: str,
    request_line: str,
    summary: str,
    responses: dict[int, str],
    *,
    access: Access,
    at_leader: bool = False,
    keyed: bool = False,
    body: str | None = None,
    parameters: tuple[Parameter, ...] = (),
    headers: tuple[str, ...] = (),
    produces: tuple[str, ...] = (JSON,),
    problems: tuple[str, ...] = (),
) -> Route:
    """Adds the parameters, headers and errors that follow from a route's kind. `at_leader` means that the
    request may need the leader, and `keyed` that it takes an idempotency key."""
    method, template = request_line.split()
    if effect != "node":
        parameters += (query.TIMEOUT,)
        problems += ("no_leader", "not_ready")
    if body is not None:
        headers += ("Content-Type",)
        problems += ("unsupported_media_type",)
        if body != NDJSON:  # A stream of lines has a limit for each line instead.
            problems += ("body_too_large",)
    if keyed:
        headers += ("Idempotency-Key",)
    if at_leader:
        responses[307] = "With `Raftkv-Route: redirect`: send the request to the leader, at Location."
        headers += ("Raftkv-Route",)
        problems += ("no_leader", "not_leader", "not_ready", "draining")
    headers += ("Request-Id",)
    return Route(
        name=name,
        method=method,
        template=template,
        summary=summary,
        effect=effect,
        responses=responses,
        parameters=parameters,
        headers=headers,
        body=body,
        produces=produces,
        problems=problems,
        access=access,
    )


_read = partial(_route, "read")
_write = partial(_route, "write", at_leader=True, keyed=True)
_local = partial(_route, "node")

_ON_KEY: tuple[Route, ...] = (
    _read(
        "get_key",
        "GET /v1/kv/{key}",
        "Read one key",
        {200: "The value.", 206: "The requested byte range.", 304: "The value has not changed."},
        access="read_key",
        parameters=(query.FORMAT, query.REVISION, query.POLL, *query.FRESHNESS),
        headers=(*CONDITION_HEADERS, "Range", "If-Range"),
        produces=("*/*", JSON),
        problems=(*PAST, "key_not_found", "precondition_failed", "range_not_satisfiable"),
    ),
    _write(
        "put_key",
        "PUT /v1/kv/{key}",
        "Write one key",
        {200: "Replaced.", 201: "Created."},
        access="write_key",
        body="*/*",
        parameters=(query.IF_REVISION, *_in_query(Put), *query.FENCE),
        headers=CONDITION_HEADERS,
        problems=(
            *WRITE,
            *GROW,
            "precondition_failed",
            "lock_lost",
            "value_too_large",
            "lease_not_found",
            "too_many_leases",
            "store_unavailable",
        ),
    ),
    _write(
        "delete_key",
        "DELETE /v1/kv/{key}",
        "Delete one key",
        {200: "`deleted` is 1, or 0 if the key didn't exist."},
        access="write_key",
        parameters=(query.IF_REVISION, *_in_query(Delete), *query.FENCE),
        headers=CONDITION_HEADERS,
        problems=(*WRITE, "precondition_failed", "lock_lost"),
    ),
    _write(
        "change_key",
        "POST /v1/kv/{key}",
        "Change the value of one key",
        {200: "The revision, and the result: the value's new length, or the sum."},
        access="write_key",
        body="*/*",
        parameters=(OP, *_in_query(*POSTED.values()), query.IF_REVISION, *query.FENCE),
        headers=CONDITION_HEADERS,
        problems=(
            *WRITE,
            *GROW,
            "precondition_failed",
            "lock_lost",
            "value_too_large",
            *COLD,
            "not_a_number",
        ),
    ),
)


def _locks(kind: str, what: str, take: str, get: str, release: str) -> tuple[Route, ...]:
    """Returns the routes of locks or of elections, which differ only in their names."""
    template = f"/v1/{kind}/{{name}}"
    return (
        _write(
            take,
            f"POST {template}",
            f"Acquire the {what}, in request order",
            {200: "`token` is the fencing token. Keep `lease` alive, or the lock is lost."},
            access="operations",
            body=JSON,
            problems=(*WRITE, *GROW, "value_too_large", "lock_held", "lease_not_found", "too_many_leases"),
        ),
        _read(
            get,
            f"GET {template}",
            f"Show the holder and the waiters of the {what}",
            {200: "`token` is null if nobody holds it."},
            access="read_lock",
            parameters=query.FRESHNESS,
            problems=("too_stale", *COLD, "value_not_inline"),
        ),
        _write(
            release,
            f"DELETE {template}",
            f"Release the {what}",
            {200: "`released` is false if the token no longer held it."},
            access="operations",
            parameters=(Parameter("token", "integer", "The holder's fencing token."),),
            problems=(*WRITE, "precondition_failed", "lease_not_found"),
        ),
    )


ROUTES: tuple[Route, ...] = (
    *_ON_KEY,
    _read(
        "list_keys",
        "GET /v1/kv",
        "Read a range of keys, in key order, in pages",
        {200: "One page, as of its revision.", 304: "Nothing has changed after `after`."},
        access="read_range",
        parameters=(
            query.PREFIX,
            query.START,
            query.END,
            query.LIMIT,
            Parameter("cursor", "text", "`next_cursor` of the previous page."),
            Parameter("keys_only", "boolean", "Omit the values."),
            Parameter(
                "delimiter",
                "bytes",
                "Group keys by their common prefix up to this delimiter, like directories.",
            ),
            query.REVISION,
            query.POLL,
            *query.FRESHNESS,
        ),
        headers=("Accept",),
        produces=(JSON, NDJSON),
        problems=PAST,
    ),
    _write(
        "delete_prefix",
        "DELETE /v1/kv",
        "Delete keys by prefix or range, atomically",
        {200: "The number of deleted keys, and whether there are more."},
        access="write_range",
        parameters=(
            query.PREFIX,
            query.DELETE_LIMIT,
            Parameter("all", "boolean", "Delete every key."),
            query.START,
            query.END,
            *query.FENCE,
        ),
        problems=(*WRITE, "lock_lost"),
    ),
    _write(
        "transact",
        "POST /v1/txn",
        "Run several operations atomically if conditions hold",
        {200: "The branch that ran, and a response for each of its operations."},
        access="operations",
        body=JSON,
        parameters=query.FENCE,
        problems=(
            *WRITE,
            *GROW,
            "lock_lost",
            "value_too_large",
            *COLD,
            "result_unavailable",
            "value_not_inline",
            "not_a_number",
            "lease_not_found",
            "too_many_leases",
        ),
    ),
    _write(
        "batch",
        "POST /v1/batch",
        "Run many single operations in one stream; not atomic",
        {200: "One result per line, in order, each with its own status."},
        access="operations",
        body=NDJSON,
        parameters=query.FENCE,
        produces=(NDJSON,),
    ),
    _read(
        "export",
        "GET /v1/export",
        "Export all keys at one revision",
        {200: "One item per line, in key order. The last line has _end, count, revision and sha256."},
        access="read_range",
        parameters=(query.PREFIX, *query.FRESHNESS),
        produces=(NDJSON,),
        problems=("too_stale",),
    ),
    _write(
        "grant_lease",
        "POST /v1/leases",
        "Create a lease; keys can be attached to it",
        {201: "Its id and its time to live."},
        access="operations",
        body=JSON,
        problems=(*WRITE, *GROW, "value_too_large", "lease_exists", "too_many_leases"),
    ),
    _read(
        "list_leases",
        "GET /v1/leases",
        "List the leases by id, in pages",
        {200: "Each lease with its remaining time to live."},
        access="token",
        at_leader=True,
        parameters=(
            query.LIMIT,
            Parameter("cursor", "lease", "`next_cursor` of the previous page."),
            *query.FRESHNESS,
        ),
        problems=("too_stale",),
    ),
    _read(
        "get_lease",
        "GET /v1/leases/{id}",
        "Show a lease and its keys",
        {200: "The lease with its remaining time to live."},
        access="token",
        at_leader=True,
        parameters=query.FRESHNESS,
        problems=("too_stale", "lease_not_found"),
    ),
    _write(
        "end_lease",
        "DELETE /v1/leases/{id}",
        "Revoke a lease, and delete its keys in one revision",
        {200: "The number of deleted keys."},
        access="operations",
        problems=(*WRITE, "lease_not_found"),
    ),
    _write(
        "keep_lease",
        "POST /v1/leases/{id}/keepalive",
        "Keep a lease alive: reset its time to live",
        {200: "Its new time to live."},
        access="operations",
        keyed=False,
        problems=("lease_not_found",),
    ),
    *_locks("locks", "lock", "take_lock", "get_lock", "release_lock"),
    *_locks("elections", "election", "campaign", "get_election", "resign"),
    _read(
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
        ),
        headers=("Accept", "Last-Event-ID"),
        produces=(EVENTS, NDJSON),
        problems=PAST,
    ),
    _read(
        "get_history",
        "GET /v1/history",
        "List the latest changes, newest first",
        {200: "Each change with its revision and the leader's time."},
        access="read_range",
        parameters=(*query.RANGE, query.LIMIT, query.PREVIOUS, *query.FRESHNESS),
        problems=("too_stale", *COLD),
    ),
    _write(
        "compact_history",
        "DELETE /v1/history",
        "Remove the history before a revision",
        {200: "The oldest revision that can still be read."},
        access="cluster",
        parameters=(Parameter("before", "integer", "The oldest revision to keep."),),
        problems=(*WRITE, "compacted"),
    ),
    _local(
        "status",
        "GET /v1/status",
        "Show this node's view of itself and its cluster",
        {200: "Available even without a leader."},
        access="token",
    ),
    _local(
        "limits",
        "GET /v1/limits",
        "List every limit, and the flag that sets it",
        {200: "The limits in force."},
        access="token",
    ),
    _local(
        "cluster",
        "GET /v1/cluster",
        "List the members",
        {200: "The members, and how many more failures the cluster tolerates."},
        access="token",
        at_leader=True,
        parameters=(query.VIEW,),
    ),
    _write(
        "add_member",
        "POST /v1/cluster/members",
        "Add a member as a non-voting learner",
        {200: "The voters and their quorum, before and after."},
        access="operator",
        keyed=False,
        body=JSON,
        parameters=(query.DRY_RUN,),
        problems=(*CHANGE, "member_exists"),
    ),
    _write(
        "remove_member",
        "DELETE /v1/cluster/members/{id}",
        "Remove a member; a leader transfers leadership first",
        {200: "The voters and their quorum, before and after."},
        access="operator",
        keyed=False,
        parameters=(query.DRY_RUN,),
        problems=(*CHANGE, "no_such_member", "transfer_failed"),
    ),
    _write(
        "promote_member",
        "POST /v1/cluster/members/{id}/promote",
        "Promote a learner to a voter, once it has caught up",
        {200: "The voters and their quorum, before and after."},
        access="operator",
        keyed=False,
        parameters=(query.DRY_RUN,),
        problems=(*CHANGE, "no_such_member", "not_caught_up"),
    ),
    _local(
        "transfer_leadership",
        "POST /v1/cluster/leader",
        "Transfer leadership to a given member, or to the most up-to-date one",
        {200: "The new leader."},
        access="operator",
        at_leader=True,
        body=JSON,
        problems=("commit_timeout", "no_such_member", "transfer_failed"),
    ),
    _read(
        "get_values",
        "GET /v1/cluster/values",
        "Whether values are kept in the store, and how many bytes are where",
        {200: "The mode and the sizes."},
        access="operator",
    ),
    _write(
        "set_values",
        "PUT /v1/cluster/values",
        "Keep values in the store, or move them back into memory if they fit",
        {200: "The mode and the sizes. Moving back goes on until the mode is off."},
        access="cluster",
        keyed=False,
        body=JSON,
        problems=(*UNKNOWN, "store_unavailable", "quota_exceeded", "memory_low"),
    ),
    _read(
        "list_tokens",
        "GET /v1/tokens",
        "List the tokens, without their secrets",
        {200: "The tokens within the caller's own prefixes."},
        access="tokens",
    ),
    _local(
        "get_own_token",
        "GET /v1/tokens/self",
        "Show the token of this request, without its secret",
        {200: "The caller's permissions, including its roles. Without `--auth tokens`: everything."},
        access="token",
    ),
    _write(
        "create_token",
        "POST /v1/tokens",
        "Create a token",
        {201: "The token, which is returned only once. A token for an identity has no secret."},
        access="tokens",
        keyed=False,
        body=JSON,
        problems=(*UNKNOWN, "token_exists", "too_many_tokens", *GROW),
    ),
    _write(
        "revoke_token",
        "DELETE /v1/tokens/{id}",
        "Revoke a token",
        {200: "The token no longer works."},
        access="tokens",
        problems=(*WRITE, "token_not_found", "last_admin"),
    ),
    _read(
        "list_roles",
        "GET /v1/roles",
        "List the custom roles",
        {200: "The roles, sorted by name."},
        access="cluster",
    ),
    _write(
        "set_role",
        "PUT /v1/roles/{name}",
        "Define a role, or change it for everyone who has it",
        {200: "The role. It takes effect immediately."},
        access="cluster",
        body=JSON,
        problems=(*WRITE, "too_many_roles", *GROW),
    ),
    _write(
        "delete_role",
        "DELETE /v1/roles/{name}",
        "Delete a role",
        {200: "The role no longer grants anything."},
        access="cluster",
        problems=(*WRITE, "role_not_found"),
    ),
    _local(
        "list_snapshots",
        "GET /v1/snapshots",
        "List the snapshots in the store",
        {200: "Newest first. Without a store, this node's own."},
        access="operator",
        problems=STORE,
    ),
    _local(
        "create_snapshot",
        "POST /v1/snapshots",
        "Take a snapshot and publish it",
        {202: "Started. Location has the operation's status."},
        access="operator",
        at_leader=True,
        problems=("commit_timeout", "store_unavailable"),
    ),
    _local(
        "get_snapshot",
        "GET /v1/snapshots/{id}",
        "Show one snapshot",
        {200: "Its manifest."},
        access="operator",
        problems=SNAPSHOT,
    ),
    _local(
        "get_snapshot_manifest",
        "GET /v1/snapshots/{id}/manifest",
        "Get a snapshot's manifest",
        {200: "JSON, followed by a line with its SHA-256 in hex."},
        access="cluster",
        headers=("Raftkv-Snapshot-Format",),
        produces=(DEFAULT_CONTENT_TYPE,),
        problems=SNAPSHOT,
    ),
    _local(
        "get_snapshot_chunk",
        "GET /v1/snapshots/{id}/chunks/{number}",
        "Get a chunk of a snapshot",
        {200: "Its bytes, verified. The ETag is their sha256 in hex."},
        access="cluster",
        headers=("Raftkv-Snapshot-Format",),
        produces=(DEFAULT_CONTENT_TYPE,),
        problems=SNAPSHOT,
    ),
    _local(
        "delete_snapshot",
        "DELETE /v1/snapshots/{id}",
        "Delete a snapshot",
        {200: "The snapshot is deleted."},
        access="cluster",
        problems=("snapshot_missing", *STORE),
    ),
    _local(
        "verify_snapshot",
        "POST /v1/snapshots/{id}/verify",
        "Read a snapshot back and check every hash",
        {202: "Started. Location has the operation's status."},
        access="operator",
        problems=SNAPSHOT,
    ),
    _local(
        "get_operation",
        "GET /v1/operations/{id}",
        "Show the progress of an operation",
        {200: "Its state, progress and result."},
        access="operator",
        problems=("no_such_operation",),
    ),
    _local(
        "livez",
        "GET /livez",
        "Check that the process is alive; never depends on a quorum",
        {200: "The process is alive."},
        access="open",
        parameters=(query.VERBOSE, query.EXCLUDE),
    ),
    _local(
        "readyz",
        "GET /readyz",
        "Check that a linearizable read succeeds on this node",
        {200: "The node is ready."},
        access="open",
        parameters=(query.VERBOSE, query.TIMEOUT, query.EXCLUDE),
        problems=("no_leader", "not_ready", "too_stale", "draining"),
    ),
    _local(
        "startupz",
        "GET /startupz",
        "Check that the node has recovered and joined its cluster",
        {200: "The node has started."},
        access="open",
        parameters=(query.VERBOSE,),
        problems=("not_ready",),
    ),
    _local(
        "metrics",
        "GET /metrics",
        "Get the metrics as Prometheus text",
        {200: "Labels contain route templates, never full keys."},
        access="token",
        produces=("text/plain",),
    ),
    _local(
        "openapi", "GET /openapi.json", "The OpenAPI 3.1 document", {200: "This document."}, access="token"
    ),
    _local(
        "docs",
        "GET /docs",
        "An interactive page for the API",
        {200: "No external resources."},
        access="token",
        produces=("text/html",),
    ),
    _local(
        "console",
        "GET /",
        "The console, a web page",
        {200: "The page prompts for a token if one is needed.", 304: "The page has not changed."},
        access="open",
        headers=("If-None-Match",),
        produces=("text/html",),
    ),
    _local(
        "console_file",
        "GET /console/{name}",
        "A file of the console",
        {200: "The file.", 304: "The file has not changed."},
        access="open",
        headers=("If-None-Match",),
        produces=("text/css", "text/html", "text/javascript", "image/svg+xml"),
    ),
)

# These routes change nothing, reveal no keys, and are polled often.
_NOT_AUDITED = frozenset({"list_snapshots", "get_snapshot", "get_operation", "list_roles"})

# `/v1/kv?key=` takes one parameter more than `/v1/kv/{key}`.
BY_QUERY: dict[str, Route] = {
    route.method: replace(route, template=STORE_TEMPLATE, parameters=(query.KEY, *route.parameters))
    for route in _ON_KEY
}
