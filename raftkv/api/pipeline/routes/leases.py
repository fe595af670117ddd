"""The routes of leases, and of the locks and elections that are built on them. PURE (no I/O)."""

from __future__ import annotations

from raftkv.api.pipeline import parameters as query
from raftkv.api.pipeline.routes import codes
from raftkv.api.pipeline.routes.route import Route, read_route, write_route
from raftkv.api.wire.responses import JSON
from raftkv.kv.operations.parameter import Parameter

_NAME = Parameter(
    "key", "key", "Overrides the name in the path. Use this parameter if a proxy would rewrite the path."
)


def _locks(kind: str, what: str, *, take: str, get: str, release: str) -> tuple[Route, ...]:
    """Returns the routes of locks or of elections, which differ only in their names."""
    template = f"/v1/{kind}/{{name}}"
    return (
        read_route(
            f"list_{kind}",
            f"GET /v1/{kind}",
            f"List {kind} and their holders and waiters, with pagination",
            {
                200: "One page of results, and the revision at which it was read. Elections are implemented "
                "as locks, so the list includes both."
            },
            access="read_range",
            parameters=(
                Parameter(
                    "prefix",
                    "bytes",
                    "Select only names with this prefix. A trailing slash is added to each name before "
                    "matching.",
                ),
                query.LIMIT,
                Parameter("cursor", "text", "Pagination cursor: `next_cursor` from the previous page."),
                *query.FRESHNESS,
            ),
            problems=("too_stale", *codes.OFFLOADED),
        ),
        write_route(
            take,
            f"POST {template}",
            "Acquire a lock. Waiting clients are served in request order"
            if what == "lock"
            else "Campaign in an election. Candidates are elected in request order",
            {200: "`token` is the fencing token. Keep `lease` alive to retain the lock."},
            parameters=(_NAME,),
            access="operations",
            body=JSON,
            problems=(
                *codes.WRITE,
                *codes.GROW,
                "over_quota",
                "value_too_large",
                "lock_held",
                "lease_not_found",
                "too_many_leases",
            ),
        ),
        read_route(
            get,
            f"GET {template}",
            f"Get the current holder and waiters of the {what}",
            {200: "The holder and waiters. `token` is null if there is no holder."},
            access="read_lock",
            parameters=(*query.FRESHNESS, _NAME),
            problems=("too_stale", *codes.OFFLOADED, "value_not_inline"),
        ),
        write_route(
            release,
            f"DELETE {template}",
            "Release a lock" if what == "lock" else "Resign leadership or withdraw from an election",
            {200: "`released` is false if the token no longer held the lock."},
            access="operations",
            parameters=(Parameter("token", "integer", "Fencing token of the lock holder."), _NAME),
            problems=(*codes.WRITE, "precondition_failed", "lease_not_found"),
        ),
    )


ROUTES: tuple[Route, ...] = (
    write_route(
        "grant_lease",
        "POST /v1/leases",
        "Create a lease to which keys can be attached",
        {201: "The ID and time to live (TTL) of the new lease."},
        access="operations",
        body=JSON,
        problems=(
            *codes.WRITE,
            *codes.GROW,
            "over_quota",
            "value_too_large",
            "lease_exists",
            "too_many_leases",
        ),
    ),
    read_route(
        "list_leases",
        "GET /v1/leases",
        "List leases in ID order, with pagination",
        {200: "Each lease with its remaining time to live."},
        access="token",
        at_leader=True,
        parameters=(
            query.LIMIT,
            Parameter("cursor", "lease", "Pagination cursor: `next_cursor` from the previous page."),
            *query.FRESHNESS,
        ),
        problems=("too_stale",),
    ),
    read_route(
        "get_lease",
        "GET /v1/leases/{id}",
        "Get a lease and its attached keys",
        {200: "The lease with its remaining time to live."},
        access="token",
        at_leader=True,
        parameters=query.FRESHNESS,
        problems=("too_stale", "lease_not_found"),
    ),
    write_route(
        "end_lease",
        "DELETE /v1/leases/{id}",
        "Revoke a lease and atomically delete its keys",
        {200: "The number of deleted keys."},
        access="operations",
        problems=(*codes.WRITE, "lease_not_found"),
    ),
    write_route(
        "keep_lease",
        "POST /v1/leases/{id}/keepalive",
        "Renew a lease by resetting its time to live",
        {200: "The new time to live of the lease."},
        access="operations",
        keyed=False,
        headers=("Raftkv-Lock-Name", "Raftkv-Lock-Token"),
        problems=("lease_not_found",),
    ),
    *_locks("locks", "lock", take="take_lock", get="get_lock", release="release_lock"),
    *_locks("elections", "election", take="campaign", get="get_election", release="resign"),
)
