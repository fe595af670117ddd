"""The route table, used for dispatch and to generate the OpenAPI document. PURE.

Paths are compared as raw bytes. Everything after `/v1/kv/` is a key. Every other route is a fixed path, or
has parameters in braces. `/v1/kv?key=` is equivalent to `/v1/kv/{key}`, for clients behind proxies that
rewrite paths.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Literal, get_args

from raftkv.errors import BadRequest
from raftkv.kv.operations import Delete, KeyWrites, Put
from raftkv.kv.operations.parameter import VALUE, Parameter
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.wire.parsing import quoted
from raftkv.wire.problems import MethodNotAllowed, NoSuchRoute, NotImplementedHere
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

KEY_PREFIX = b"/v1/kv/"
KEY_TEMPLATE = "/v1/kv/{key}"
STORE_TEMPLATE = "/v1/kv"

# All known methods. Others get 501, not 405 (RFC 9110 §9.1).
METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "OPTIONS", "TRACE", "CONNECT")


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
    access: Access = field(default="nobody", kw_only=True)
    by_name: Mapping[str, Parameter] = field(init=False, repr=False, compare=False)

    @property
    def audited(self) -> bool:
        return self.access in ("tokens", "operator", "cluster") and self.name not in _NOT_AUDITED

    def __post_init__(self) -> None:
        object.__setattr__(self, "by_name", {parameter.name: parameter for parameter in self.parameters})


# --- parameters ------------------------------------------------------------------------------------------

KEY = Parameter("key", "key", "The key, for when a proxy would alter it in the path.")
TIMEOUT = Parameter("timeout", "seconds", "Maximum time to wait, such as 2.5 or 500ms.", default="5")
CONSISTENCY = Parameter(
    "consistency",
    "choice",
    "linearizable: sees every previously acknowledged write. stale: reads this node's local state.",
    choices=("linearizable", "stale"),
    default="linearizable",
)
MIN_REVISION = Parameter("min_revision", "integer", "Wait until this node has applied this revision.")
MAX_STALENESS = Parameter(
    "max_staleness_ms", "integer", "Fail with 503 if this node has not heard from a leader within this time."
)
IF_REVISION = Parameter(
    "if_revision", "integer", "Only if the key is at this revision; 0: only if it doesn't exist."
)
FORMAT = Parameter(
    "format",
    "choice",
    "raw: the value's bytes. json: with its revisions and content type.",
    choices=("raw", "json"),
)
LIMIT = Parameter(
    "limit", "integer", "Maximum number of items per page.", least=1, default="1000", limit="list_items_max"
)
DELETE_LIMIT = Parameter(
    "limit", "integer", "Maximum number of keys to delete.", least=1, default="10000", limit="delete_keys_max"
)
PREFIX = Parameter("prefix", "bytes", "Only keys with this prefix.")
EXCLUDE = Parameter(
    "exclude",
    "text",
    "A check to skip, such as linearizable_read. It may be repeated.",
    repeated=True,
)
VERBOSE = Parameter("verbose", "boolean", "Show each check.")
DRY_RUN = Parameter("dry_run", "boolean", "Show the effect on the quorum, and change nothing.")

VIEW = Parameter(
    "view",
    "choice",
    "node: as this node sees them. leader: as the leader does, with match_index and lag.",
    choices=("node", "leader"),
    default="node",
)

REVISION = Parameter("revision", "integer", "Read at this revision. 410 if it is too old.")
AFTER = Parameter("after", "integer", "Start after this revision. 410 if it is too old.")
POLL = Parameter("after", "integer", "Wait for a change after this revision. 304 if there is none in time.")
PREVIOUS = Parameter("previous", "boolean", "Also send the item that each change replaced.")

START = Parameter("start", "bytes", "Start of the range, inclusive.")
END = Parameter("end", "bytes", "End of the range, exclusive.")
RANGE = (Parameter("key", "key", "Only this key."), PREFIX, START, END)
FENCE = (
    Parameter("lock", "key", "Only while `token` holds this lock."),
    Parameter("token", "integer", "The fencing token of the lock's holder."),
)

# Single-key writes. Put and delete have their own HTTP methods; the others share POST, selected by `op`.
WRITES: dict[str, type[KeyWrites]] = {kind.name: kind for kind in get_args(KeyWrites) if kind.name}
POSTED = {name: kind for name, kind in WRITES.items() if name not in ("put", "delete")}
OP = Parameter(
    "op",
    "choice",
    "The operation: " + "; ".join(f"{name} {kind.does}" for name, kind in POSTED.items()) + ".",
    choices=tuple(POSTED),
)


def in_query(*kinds: type[KeyWrites]) -> tuple[Parameter, ...]:
    """Returns the query parameters of these operations. The value is sent in the body instead."""
    return tuple(
        dict.fromkeys(parameter for kind in kinds for parameter in kind.takes if parameter is not VALUE)
    )


FRESHNESS = (CONSISTENCY, MIN_REVISION, MAX_STALENESS, TIMEOUT)

# --- problems --------------------------------------------------------------------------------------------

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
READ = ("no_leader", "not_ready", "too_stale")
COLD = ("store_unavailable", "value_lost")  # of routes that may need a value from the store
PAST = (*READ, *COLD, "compacted")
WRITE = (
    "in_flight",
    "idempotency_mismatch",
    "idempotency_expired",
    "no_leader",
    "not_leader",
    "not_ready",
    "draining",
    "commit_timeout",
    "leader_changed",
)
GROW = ("quota_exceeded", "disk_space_low", "memory_low")
CONDITIONAL = ("precondition_failed",)
FENCED = ("lock_lost",)
STORE = ("not_ready", "store_unavailable")
TO_LEADER = ("no_leader", "not_leader", "not_ready", "draining")
CHANGE = (*TO_LEADER, "change_in_flight", "quorum_at_risk", "commit_timeout", "leader_changed")
LEASE_BODY = ("value_too_large", "body_too_large", "unsupported_media_type")
BODY = ("value_too_large", "body_too_large", "unsupported_media_type")

WRITE_HEADERS = ("Idempotency-Key", "Raftkv-Route", "Request-Id")
CONDITION_HEADERS = ("If-Match", "If-None-Match")
REDIRECT = {307: "With `Raftkv-Route: redirect`: send the request to the leader, at Location."}

# --- the table -------------------------------------------------------------------------------------------

_ON_KEY: tuple[Route, ...] = (
    Route(
        "get_key",
        "GET",
        KEY_TEMPLATE,
        "Read one key",
        "read",
        {200: "The value.", 206: "The requested byte range.", 304: "The value has not changed."},
        (FORMAT, REVISION, POLL, *FRESHNESS),
        ("If-Match", "If-None-Match", "Range", "If-Range", "Request-Id"),
        produces=("*/*", JSON),
        problems=(
            *PAST,
            "key_not_found",
            *CONDITIONAL,
            "range_not_satisfiable",
            "store_unavailable",
            "value_lost",
        ),
        access="read_key",
    ),
    Route(
        "put_key",
        "PUT",
        KEY_TEMPLATE,
        "Write one key",
        "write",
        {200: "Replaced.", 201: "Created.", **REDIRECT},
        (
            IF_REVISION,
            *in_query(Put),
            *FENCE,
            TIMEOUT,
        ),
        (*CONDITION_HEADERS, "Content-Type", *WRITE_HEADERS),
        body="*/*",
        problems=(
            *WRITE,
            *GROW,
            *CONDITIONAL,
            *FENCED,
            *BODY,
            "lease_not_found",
            "too_many_leases",
            "store_unavailable",
        ),
        access="write_key",
    ),
    Route(
        "delete_key",
        "DELETE",
        KEY_TEMPLATE,
        "Delete one key",
        "write",
        {200: "`deleted` is 1, or 0 if the key didn't exist.", **REDIRECT},
        (IF_REVISION, *in_query(Delete), *FENCE, TIMEOUT),
        (*CONDITION_HEADERS, *WRITE_HEADERS),
        problems=(*WRITE, *CONDITIONAL, *FENCED),
        access="write_key",
    ),
    Route(
        "change_key",
        "POST",
        KEY_TEMPLATE,
        "Change the value of one key",
        "write",
        {200: "The revision, and the result: the value's new length, or the sum.", **REDIRECT},
        (OP, *in_query(*POSTED.values()), IF_REVISION, *FENCE, TIMEOUT),
        (*CONDITION_HEADERS, "Content-Type", *WRITE_HEADERS),
        body="*/*",
        problems=(*WRITE, *GROW, *CONDITIONAL, *FENCED, *BODY, *COLD, "not_a_number"),
        access="write_key",
    ),
)


def _locks(kind: str, what: str, take: str, get: str, release: str) -> tuple[Route, ...]:
    """Returns the routes of locks or of elections, which differ only in their names."""
    template = f"/v1/{kind}/{{name}}"
    return (
        Route(
            take,
            "POST",
            template,
            f"Acquire the {what}, in request order",
            "write",
            {200: "`token` is the fencing token. Keep `lease` alive, or the lock is lost.", **REDIRECT},
            (TIMEOUT,),
            ("Content-Type", *WRITE_HEADERS),
            body=JSON,
            problems=(*WRITE, *GROW, *LEASE_BODY, "lock_held", "lease_not_found", "too_many_leases"),
            access="operations",
        ),
        Route(
            get,
            "GET",
            template,
            f"Show the holder and the waiters of the {what}",
            "read",
            {200: "`token` is null if nobody holds it."},
            FRESHNESS,
            ("Request-Id",),
            problems=READ,
            access="read_lock",
        ),
        Route(
            release,
            "DELETE",
            template,
            f"Release the {what}",
            "write",
            {200: "`released` is false if the token no longer held it.", **REDIRECT},
            (Parameter("token", "integer", "The holder's fencing token."), TIMEOUT),
            WRITE_HEADERS,
            problems=(*WRITE, *CONDITIONAL, "lease_not_found"),
            access="operations",
        ),
    )


ROUTES: tuple[Route, ...] = (
    *_ON_KEY,
    Route(
        "list_keys",
        "GET",
        STORE_TEMPLATE,
        "Read a range of keys, in key order, in pages",
        "read",
        {200: "One page, as of its revision.", 304: "Nothing has changed after `after`."},
        (
            PREFIX,
            Parameter("start", "bytes", "Start of the range, inclusive."),
            Parameter("end", "bytes", "End of the range, exclusive."),
            LIMIT,
            Parameter("cursor", "text", "`next_cursor` of the previous page."),
            Parameter("keys_only", "boolean", "Omit the values."),
            Parameter(
                "delimiter",
                "bytes",
                "Group keys by their common prefix up to this delimiter, like directories.",
            ),
            REVISION,
            POLL,
            *FRESHNESS,
        ),
        ("Accept", "Request-Id"),
        produces=(JSON, NDJSON),
        problems=PAST,
        access="read_range",
    ),
    Route(
        "delete_prefix",
        "DELETE",
        STORE_TEMPLATE,
        "Delete keys by prefix or range, atomically",
        "write",
        {200: "The number of deleted keys, and whether there are more.", **REDIRECT},
        (
            PREFIX,
            DELETE_LIMIT,
            Parameter("all", "boolean", "Delete every key."),
            START,
            END,
            *FENCE,
            TIMEOUT,
        ),
        WRITE_HEADERS,
        problems=(*WRITE, *FENCED),
        access="write_range",
    ),
    Route(
        "transact",
        "POST",
        "/v1/txn",
        "Run several operations atomically if conditions hold",
        "write",
        {200: "The branch that ran, and a response for each of its operations.", **REDIRECT},
        (*FENCE, TIMEOUT),
        ("Content-Type", *WRITE_HEADERS),
        body=JSON,
        problems=(
            *WRITE,
            *GROW,
            *FENCED,
            *BODY,
            *COLD,
            "result_unavailable",
            "value_not_inline",
            "not_a_number",
            "lease_not_found",
            "too_many_leases",
        ),
        access="operations",
    ),
    Route(
        "batch",
        "POST",
        "/v1/batch",
        "Run many single operations in one stream; not atomic",
        "write",
        {200: "One result per line, in order, each with its own status.", **REDIRECT},
        (*FENCE, TIMEOUT),
        ("Content-Type", *WRITE_HEADERS),
        body=NDJSON,
        produces=(NDJSON,),
        problems=("no_leader", "not_leader", "draining", "unsupported_media_type"),
        access="operations",
    ),
    Route(
        "export",
        "GET",
        "/v1/export",
        "Export all keys at one revision",
        "read",
        {200: "One item per line, in key order. The last line has _end, count, revision and sha256."},
        (PREFIX, *FRESHNESS),
        ("Request-Id",),
        produces=(NDJSON,),
        problems=READ,
        access="read_range",
    ),
    Route(
        "grant_lease",
        "POST",
        "/v1/leases",
        "Create a lease; keys can be attached to it",
        "write",
        {201: "Its id and its time to live.", **REDIRECT},
        (TIMEOUT,),
        ("Content-Type", *WRITE_HEADERS),
        body=JSON,
        problems=(*WRITE, *GROW, *LEASE_BODY, "lease_exists", "too_many_leases"),
        access="operations",
    ),
    Route(
        "list_leases",
        "GET",
        "/v1/leases",
        "List the leases by id, in pages",
        "read",
        {200: "Each lease with its remaining time to live.", **REDIRECT},
        (LIMIT, Parameter("cursor", "lease", "`next_cursor` of the previous page."), *FRESHNESS),
        ("Raftkv-Route", "Request-Id"),
        problems=(*READ, "not_leader", "draining"),
        access="token",
    ),
    Route(
        "get_lease",
        "GET",
        "/v1/leases/{id}",
        "Show a lease and its keys",
        "read",
        {200: "The lease with its remaining time to live.", **REDIRECT},
        FRESHNESS,
        ("Raftkv-Route", "Request-Id"),
        problems=(*READ, "not_leader", "draining", "lease_not_found"),
        access="token",
    ),
    Route(
        "end_lease",
        "DELETE",
        "/v1/leases/{id}",
        "Revoke a lease, and delete its keys in one revision",
        "write",
        {200: "The number of deleted keys.", **REDIRECT},
        (TIMEOUT,),
        WRITE_HEADERS,
        problems=(*WRITE, "lease_not_found"),
        access="operations",
    ),
    Route(
        "keep_lease",
        "POST",
        "/v1/leases/{id}/keepalive",
        "Keep a lease alive: reset its time to live",
        "write",
        {200: "Its new time to live.", **REDIRECT},
        (TIMEOUT,),
        ("Raftkv-Route", "Request-Id"),
        problems=(*TO_LEADER, "lease_not_found"),
        access="operations",
    ),
    *_locks("locks", "lock", "take_lock", "get_lock", "release_lock"),
    *_locks("elections", "election", "campaign", "get_election", "resign"),
    Route(
        "watch",
        "GET",
        "/v1/watch",
        "Watch a key, a prefix or a range for changes",
        "read",
        {200: "An endless stream: one message for each revision, and progress at least every 10 s."},
        (
            *RANGE,
            AFTER,
            Parameter("initial", "boolean", "Send the current items first, then the changes."),
            PREVIOUS,
            Parameter("types", "choice", "Only changes of this type.", choices=("put", "delete")),
            *FRESHNESS,
        ),
        ("Accept", "Last-Event-ID", "Request-Id"),
        produces=(EVENTS, NDJSON),
        problems=PAST,
        access="read_range",
    ),
    Route(
        "get_history",
        "GET",
        "/v1/history",
        "List the latest changes, newest first",
        "read",
        {200: "Each change with its revision and the leader's time."},
        (*RANGE, LIMIT, PREVIOUS, *FRESHNESS),
        ("Request-Id",),
        problems=READ,
        access="read_range",
    ),
    Route(
        "compact_history",
        "DELETE",
        "/v1/history",
        "Remove the history before a revision",
        "write",
        {200: "The oldest revision that can still be read.", **REDIRECT},
        (Parameter("before", "integer", "The oldest revision to keep."), TIMEOUT),
        WRITE_HEADERS,
        problems=(*WRITE, "compacted"),
        access="cluster",
    ),
    Route(
        "status",
        "GET",
        "/v1/status",
        "Show this node's view of itself and its cluster",
        "node",
        {200: "Available even without a leader."},
        access="token",
    ),
    Route(
        "limits",
        "GET",
        "/v1/limits",
        "List every limit, and the flag that sets it",
        "node",
        {200: "The limits in force."},
        access="token",
    ),
    Route(
        "cluster",
        "GET",
        "/v1/cluster",
        "The members",
        "node",
        {200: "The members, and how many more failures the cluster tolerates.", **REDIRECT},
        (VIEW,),
        ("Raftkv-Route", "Request-Id"),
        problems=TO_LEADER,
        access="token",
    ),
    Route(
        "add_member",
        "POST",
        "/v1/cluster/members",
        "Add a member as a non-voting learner",
        "write",
        {200: "The voters and their quorum, before and after.", **REDIRECT},
        (DRY_RUN, TIMEOUT),
        ("Content-Type", "Raftkv-Route", "Request-Id"),
        body=JSON,
        problems=(*CHANGE, "member_exists", "body_too_large", "unsupported_media_type"),
        access="operator",
    ),
    Route(
        "remove_member",
        "DELETE",
        "/v1/cluster/members/{id}",
        "Remove a member; a leader transfers leadership first",
        "write",
        {200: "The voters and their quorum, before and after.", **REDIRECT},
        (DRY_RUN, TIMEOUT),
        ("Raftkv-Route", "Request-Id"),
        problems=(*CHANGE, "no_such_member", "transfer_failed"),
        access="operator",
    ),
    Route(
        "promote_member",
        "POST",
        "/v1/cluster/members/{id}/promote",
        "Promote a learner to a voter, once it has caught up",
        "write",
        {200: "The voters and their quorum, before and after.", **REDIRECT},
        (DRY_RUN, TIMEOUT),
        ("Raftkv-Route", "Request-Id"),
        problems=(*CHANGE, "no_such_member", "not_caught_up"),
        access="operator",
    ),
    Route(
        "transfer_leadership",
        "POST",
        "/v1/cluster/leader",
        "Transfer leadership to a given member, or to the most up-to-date one",
        "node",
        {200: "Who leads now.", **REDIRECT},
        (),
        ("Content-Type", "Raftkv-Route", "Request-Id"),
        body=JSON,
        problems=(
            *TO_LEADER,
            "commit_timeout",
            "no_such_member",
            "transfer_failed",
            "body_too_large",
            "unsupported_media_type",
        ),
        access="operator",
    ),
    Route(
        "get_values",
        "GET",
        "/v1/cluster/values",
        "Whether values are kept in the store, and how many bytes are where",
        "read",
        {200: "The mode and the sizes."},
        (TIMEOUT,),
        ("Request-Id",),
        problems=("no_leader", "not_ready"),
        access="operator",
    ),
    Route(
        "set_values",
        "PUT",
        "/v1/cluster/values",
        "Keep values in the store, or move them back into memory if they fit",
        "write",
        {200: "The mode and the sizes. Moving back goes on until the mode is off.", **REDIRECT},
        (TIMEOUT,),
        ("Content-Type", "Raftkv-Route", "Request-Id"),
        body=JSON,
        problems=(
            *TO_LEADER,
            "commit_timeout",
            "leader_changed",
            "store_unavailable",
            "quota_exceeded",
            "memory_low",
            "body_too_large",
            "unsupported_media_type",
        ),
        access="cluster",
    ),
    Route(
        "list_tokens",
        "GET",
        "/v1/tokens",
        "List the tokens, without their secrets",
        "read",
        {200: "The tokens within the caller's own prefixes."},
        (TIMEOUT,),
        ("Request-Id",),
        problems=("no_leader", "not_ready"),
        access="tokens",
    ),
    Route(
        "get_own_token",
        "GET",
        "/v1/tokens/self",
        "Show the token of this request, without its secret",
        "node",
        {200: "The caller's permissions, including its roles. Without `--auth tokens`: everything."},
        access="token",
    ),
    Route(
        "create_token",
        "POST",
        "/v1/tokens",
        "Make a token",
        "write",
        {201: "The token, which is returned only once. A token for an identity has no secret.", **REDIRECT},
        (TIMEOUT,),
        ("Content-Type", "Raftkv-Route", "Request-Id"),
        body=JSON,
        problems=(
            *TO_LEADER,
            "commit_timeout",
            "leader_changed",
            "token_exists",
            "too_many_tokens",
            *GROW,
            "body_too_large",
            "unsupported_media_type",
        ),
        access="tokens",
    ),
    Route(
        "revoke_token",
        "DELETE",
        "/v1/tokens/{id}",
        "Revoke a token",
        "write",
        {200: "The token no longer works.", **REDIRECT},
        (TIMEOUT,),
        WRITE_HEADERS,
        problems=(*WRITE, "token_not_found", "last_admin"),
        access="tokens",
    ),
    Route(
        "list_roles",
        "GET",
        "/v1/roles",
        "List the custom roles",
        "read",
        {200: "The roles, sorted by name."},
        (TIMEOUT,),
        ("Request-Id",),
        problems=("no_leader", "not_ready"),
        access="cluster",
    ),
    Route(
        "set_role",
        "PUT",
        "/v1/roles/{name}",
        "Define a role, or change it for everyone who has it",
        "write",
        {200: "The role. It takes effect immediately.", **REDIRECT},
        (TIMEOUT,),
        ("Content-Type", *WRITE_HEADERS),
        body=JSON,
        problems=(*WRITE, "too_many_roles", *GROW, "body_too_large", "unsupported_media_type"),
        access="cluster",
    ),
    Route(
        "delete_role",
        "DELETE",
        "/v1/roles/{name}",
        "Delete a role",
        "write",
        {200: "The role no longer grants anything.", **REDIRECT},
        (TIMEOUT,),
        WRITE_HEADERS,
        problems=(*WRITE, "role_not_found"),
        access="cluster",
    ),
    Route(
        "list_snapshots",
        "GET",
        "/v1/snapshots",
        "List the snapshots in the store",
        "node",
        {200: "Newest first. Without a store, this node's own."},
        problems=STORE,
        access="operator",
    ),
    Route(
        "create_snapshot",
        "POST",
        "/v1/snapshots",
        "Take a snapshot and publish it",
        "node",
        {202: "Started. Location has the operation's status.", **REDIRECT},
        problems=("no_leader", "not_leader", "draining", "commit_timeout", *STORE),
        access="operator",
    ),
    Route(
        "get_snapshot",
        "GET",
        "/v1/snapshots/{id}",
        "One snapshot",
        "node",
        {200: "Its manifest."},
        problems=("snapshot_missing", "snapshot_damaged", *STORE),
        access="operator",
    ),
    Route(
        "get_snapshot_manifest",
        "GET",
        "/v1/snapshots/{id}/manifest",
        "Get a snapshot's manifest, as stored",
        "node",
        {200: "JSON, followed by a line with its SHA-256 in hex."},
        produces=(DEFAULT_CONTENT_TYPE,),
        problems=("snapshot_missing", "snapshot_damaged", *STORE),
        access="cluster",
    ),
    Route(
        "get_snapshot_chunk",
        "GET",
        "/v1/snapshots/{id}/chunks/{number}",
        "Get a chunk of a snapshot, as stored",
        "node",
        {200: "Its bytes, verified. The ETag is their sha256 in hex."},
        produces=(DEFAULT_CONTENT_TYPE,),
        problems=("snapshot_missing", "snapshot_damaged", *STORE),
        access="cluster",
    ),
    Route(
        "delete_snapshot",
        "DELETE",
        "/v1/snapshots/{id}",
        "Delete a snapshot",
        "node",
        {200: "It is gone."},
        problems=("snapshot_missing", *STORE),
        access="cluster",
    ),
    Route(
        "verify_snapshot",
        "POST",
        "/v1/snapshots/{id}/verify",
        "Read a snapshot back and check every hash",
        "node",
        {202: "Started. Location has the operation's status."},
        problems=("snapshot_missing", "snapshot_damaged", *STORE),
        access="operator",
    ),
    Route(
        "get_operation",
        "GET",
        "/v1/operations/{id}",
        "Show the progress of an operation",
        "node",
        {200: "Its state, progress and result."},
        problems=("no_such_operation",),
        access="operator",
    ),
    Route(
        "livez",
        "GET",
        "/livez",
        "Check that the process is alive; never depends on a quorum",
        "node",
        {200: "It is."},
        (VERBOSE, EXCLUDE),
        access="open",
    ),
    Route(
        "readyz",
        "GET",
        "/readyz",
        "Check that a linearizable read succeeds on this node",
        "node",
        {200: "It does."},
        (VERBOSE, TIMEOUT, EXCLUDE),
        problems=(*READ, "draining"),
        access="open",
    ),
    Route(
        "startupz",
        "GET",
        "/startupz",
        "Check that the node has recovered and joined its cluster",
        "node",
        {200: "It has."},
        (VERBOSE,),
        problems=("not_ready",),
        access="open",
    ),
    Route(
        "metrics",
        "GET",
        "/metrics",
        "Prometheus text",
        "node",
        {200: "Labels contain route templates, never full keys."},
        produces=("text/plain",),
        access="token",
    ),
    Route(
        "openapi",
        "GET",
        "/openapi.json",
        "The OpenAPI 3.1 document",
        "node",
        {200: "This document."},
        access="token",
    ),
    Route(
        "docs",
        "GET",
        "/docs",
        "An interactive page for the API",
        "node",
        {200: "No external resources."},
        produces=("text/html",),
        access="token",
    ),
    Route(
        "console",
        "GET",
        "/",
        "The console, a web page",
        "node",
        {200: "The page prompts for a token if one is needed.", 304: "The page has not changed."},
        headers=("If-None-Match",),
        produces=("text/html",),
        access="open",
    ),
    Route(
        "console_file",
        "GET",
        "/console/{name}",
        "A file of the console",
        "node",
        {200: "The file.", 304: "The file has not changed."},
        headers=("If-None-Match",),
        produces=("text/css", "text/html", "text/javascript", "image/svg+xml"),
        access="open",
    ),
)

# These routes change nothing, reveal no keys, and are polled often.
_NOT_AUDITED = frozenset({"list_snapshots", "get_snapshot", "get_operation", "list_roles"})

OPS_ROUTES = frozenset({"livez", "readyz", "startupz", "metrics"})

BY_TEMPLATE: dict[str, dict[str, Route]] = {}
for _route in ROUTES:
    BY_TEMPLATE.setdefault(_route.template, {})[_route.method] = _route

# `/v1/kv?key=` takes one parameter more than `/v1/kv/{key}`.
BY_QUERY: dict[str, Route] = {
    route.method: Route(
        route.name,
        route.method,
        STORE_TEMPLATE,
        route.summary,
        route.effect,
        route.responses,
        (KEY, *route.parameters),
        route.headers,
        route.body,
        route.produces,
        route.problems,
        access=route.access,
    )
    for route in _ON_KEY
}

_LITERAL = {template.encode(): template for template in BY_TEMPLATE if "{" not in template}
_NAME = re.compile(r"\{[a-z]+\}")
_NAMED = [
    (re.compile(b"([^/]+)".join(re.escape(part).encode() for part in _NAME.split(template))), template)
    for template in BY_TEMPLATE
    if template != KEY_TEMPLATE and "{" in template
]


@dataclass(frozen=True, slots=True)
class Match:
    """`rest` holds the template's parameter, still percent-encoded: a key or an id. Two parameters are joined
    by a slash, which neither can contain."""

    route: Route
    rest: bytes | None


def match(
    method: str,
    path: bytes,
    names: list[bytes],
    *,
    ops: bool = False,
    others: Mapping[bytes, Route] = MappingProxyType({}),
) -> Match:
    """Finds the route of a request. `names` are its query parameters. `ops` restricts the search to the ops
    listener's routes. `others` maps paths to the routes of another API.

    Raises NoSuchRoute, MethodNotAllowed, NotImplementedHere or BadRequest."""
    if path.startswith(KEY_PREFIX) and not ops:
        return Match(_choose(method, BY_TEMPLATE[KEY_TEMPLATE], KEY_TEMPLATE), path[len(KEY_PREFIX) :])
    other = others.get(path)
    if other is not None and (not ops or (other.method, other.access) == ("GET", "open")):  # its probes
        return Match(_choose(method, {other.method: other}, other.template), None)
    template = _LITERAL.get(path)
    if template is not None:
        if template == STORE_TEMPLATE and not ops:
            return Match(_choose_by_query(method, names), None)
        route = _choose(method, BY_TEMPLATE[template], template)
        if not ops or route.name in OPS_ROUTES:
            return Match(route, None)
    for pattern, template in _NAMED:
        named = None if ops else pattern.fullmatch(path)
        if named is not None:
            return Match(_choose(method, BY_TEMPLATE[template], template), b"/".join(named.groups()))
    raise NoSuchRoute(
        f"no route matches {quoted(path)}; keys are at /v1/kv/KEY, and /openapi.json and /docs list the "
        "other routes"
    )


def _choose(method: str, routes: Mapping[str, Route], template: str) -> Route:
    route = routes.get("GET" if method == "HEAD" else method)
    if route is not None:
        return route
    if method not in METHODS:
        raise NotImplementedHere(
            f"method {quoted(method)} is not implemented; allowed: {', '.join(_allow(routes))}"
        )
    allow = _allow(routes)
    raise MethodNotAllowed(f"{template} does not take {method}; allowed: {', '.join(allow)}", allow=allow)


def _choose_by_query(method: str, names: list[bytes]) -> Route:
    if b"key" in names or b"key_base64" in names:
        return _choose(method, BY_QUERY, STORE_TEMPLATE)
    routes = BY_TEMPLATE[STORE_TEMPLATE]
    if method in ("PUT", "POST"):
        raise BadRequest(f"{method} needs a key; use /v1/kv/KEY or /v1/kv?key=KEY")
    return _choose(method, {**BY_QUERY, **routes}, STORE_TEMPLATE)


def _allow(routes: Mapping[str, Route]) -> tuple[str, ...]:
    return tuple(sorted({*routes, *(["HEAD"] if "GET" in routes else [])}))
