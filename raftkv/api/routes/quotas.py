"""The routes that show who uses what, and those of quotas. PURE."""

from __future__ import annotations

from raftkv.api import parameters as query
from raftkv.api.routes import codes
from raftkv.api.routes.route import Route, node_route, read_route, write_route
from raftkv.kv.operations.parameter import Parameter
from raftkv.wire.responses import JSON

DEPTH = Parameter(
    "depth", "integer", "How many levels of folders to count.", minimum=1, maximum=16, default="1"
)
FOLDERS = Parameter(
    "limit", "integer", "Maximum number of folders to return.", minimum=1, maximum=1_000, default="20"
)
BY = Parameter("by", "choice", "What makes a folder large.", choices=("bytes", "keys"), default="bytes")
LEASED = Parameter("leased", "boolean", "Count only the keys that have a TTL or a lease.")
ROOM = Parameter("room", "boolean", "Also ask the leader how much more data the whole cluster takes.")
_PREFIX = Parameter("prefix", "bytes", "The prefix. It is required, but may be empty, for all keys.")

ROUTES: tuple[Route, ...] = (
    read_route(
        "get_usage",
        "GET /v1/usage",
        "Count the keys and bytes under a prefix, and in its largest folders",
        {200: "The usage at one revision. A folder is a prefix that ends with a slash."},
        access="read_range",
        parameters=(query.PREFIX, DEPTH, FOLDERS, BY, LEASED, *query.FRESHNESS),
        problems=("too_stale",),
    ),
    node_route(
        "get_client_usage",
        "GET /v1/usage/clients",
        "Show what each client holds on this node",
        {200: "Operators see every client. Others see their own token, and those that they administer."},
        access="token",
    ),
    read_route(
        "list_quotas",
        "GET /v1/quotas",
        "List the quotas, and how much of each is used",
        {200: "Operators see every quota. Others see those that concern their keys and their tokens."},
        access="token",
        parameters=(ROOM,),
    ),
    write_route(
        "set_prefix_quota",
        "PUT /v1/quotas/prefix",
        "Set or replace the quota of a prefix",
        {200: "The quota is in force. If the prefix is above it, its keys stay, and it can only shrink."},
        access="cluster",
        body=JSON,
        parameters=(_PREFIX,),
        problems=(*codes.WRITE, "too_many_quotas"),
    ),
    write_route(
        "delete_prefix_quota",
        "DELETE /v1/quotas/prefix",
        "Remove the quota of a prefix",
        {200: "The quota is removed."},
        access="cluster",
        parameters=(_PREFIX,),
        problems=(*codes.WRITE, "quota_not_found"),
    ),
    write_route(
        "set_token_quota",
        "PUT /v1/quotas/tokens/{id}",
        "Set or replace the quota of a token",
        {200: "The quota is in force. The token keeps the leases and watches that it has."},
        access="cluster",
        body=JSON,
        problems=(*codes.WRITE, "token_not_found"),
    ),
    write_route(
        "delete_token_quota",
        "DELETE /v1/quotas/tokens/{id}",
        "Remove the quota of a token",
        {200: "The quota is removed."},
        access="cluster",
        problems=(*codes.WRITE, "quota_not_found"),
    ),
)
