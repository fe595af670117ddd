"""The routes that show who uses what, and those of quotas. PURE (no I/O)."""

from __future__ import annotations

from raftkv.api.pipeline import parameters as query
from raftkv.api.pipeline.routes import codes
from raftkv.api.pipeline.routes.route import Route, node_route, read_route, write_route
from raftkv.api.wire.responses import JSON
from raftkv.kv.operations.parameter import Parameter

DEPTH = Parameter(
    "depth", "integer", "Number of folder levels to include.", minimum=1, maximum=16, default="1"
)
FOLDERS = Parameter(
    "limit", "integer", "Maximum number of folders to return.", minimum=1, maximum=1_000, default="20"
)
BY = Parameter(
    "by", "choice", "Measure by which folders are ranked.", choices=("bytes", "keys"), default="bytes"
)
LEASED = Parameter("leased", "boolean", "Count only the keys that have a TTL or a lease.")
HEADROOM = Parameter("room", "boolean", "Also query the leader for the remaining capacity of the cluster.")
_PREFIX = Parameter("prefix", "bytes", "Key prefix of the quota. Required. An empty prefix covers all keys.")

ROUTES: tuple[Route, ...] = (
    read_route(
        "get_usage",
        "GET /v1/usage",
        "Get the key count and size of a prefix and its largest folders",
        {200: "The usage at one revision. A folder is a prefix that ends with a slash."},
        access="read_range",
        parameters=(query.PREFIX, DEPTH, FOLDERS, BY, LEASED, *query.FRESHNESS),
        problems=("too_stale",),
    ),
    node_route(
        "get_client_usage",
        "GET /v1/usage/clients",
        "Get per-client resource usage on this node",
        {
            200: "Usage by client. Operators see all clients. Other callers see their own token and the "
            "tokens that they administer."
        },
        access="token",
    ),
    read_route(
        "list_quotas",
        "GET /v1/quotas",
        "List quotas and their current usage",
        {
            200: "The quotas. Operators see all quotas. Other callers see those that apply to their keys "
            "and tokens."
        },
        access="token",
        parameters=(HEADROOM,),
    ),
    write_route(
        "set_prefix_quota",
        "PUT /v1/quotas/prefix",
        "Set or replace the quota of a prefix",
        {
            200: "The quota is in effect. If the prefix already exceeds it, existing keys are kept, but "
            "usage can only decrease."
        },
        access="cluster",
        body=JSON,
        parameters=(_PREFIX,),
        problems=(*codes.WRITE, "too_many_quotas"),
    ),
    write_route(
        "delete_prefix_quota",
        "DELETE /v1/quotas/prefix",
        "Remove the quota of a prefix",
        {200: "The quota was removed."},
        access="cluster",
        parameters=(_PREFIX,),
        problems=(*codes.WRITE, "quota_not_found"),
    ),
    write_route(
        "set_token_quota",
        "PUT /v1/quotas/tokens/{id}",
        "Set or replace the quota of a token",
        {200: "The quota is in effect. Existing leases and watches are not affected."},
        access="cluster",
        body=JSON,
        problems=(*codes.WRITE, "token_not_found"),
    ),
    write_route(
        "delete_token_quota",
        "DELETE /v1/quotas/tokens/{id}",
        "Remove the quota of a token",
        {200: "The quota was removed."},
        access="cluster",
        problems=(*codes.WRITE, "quota_not_found"),
    ),
)
