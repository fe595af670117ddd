"""The routes of the cluster's status, members and settings. PURE (no I/O)."""

from __future__ import annotations

from raftkv.api.pipeline import parameters as query
from raftkv.api.pipeline.routes import codes
from raftkv.api.pipeline.routes.route import Route, node_route, read_route, write_route
from raftkv.api.wire.responses import JSON


def _change_route(
    name: str, request_line: str, summary: str, *, body: str | None = None, problems: tuple[str, ...]
) -> Route:
    return write_route(
        name,
        request_line,
        summary,
        {200: "The voters and the quorum size before and after the change."},
        access="operator",
        keyed=False,
        body=body,
        parameters=(query.DRY_RUN,),
        problems=(*codes.CHANGE, *problems),
    )


ROUTES: tuple[Route, ...] = (
    node_route(
        "status",
        "GET /v1/status",
        "Get the status of this node and its view of the cluster",
        {200: "The node status. Available even if the cluster has no leader."},
        access="token",
    ),
    node_route(
        "limits",
        "GET /v1/limits",
        "List all limits and the flags that configure them",
        {200: "The limits in effect on this node."},
        access="token",
    ),
    node_route(
        "cluster",
        "GET /v1/cluster",
        "List cluster members",
        {200: "The members, and the number of additional failures that the cluster can tolerate."},
        access="token",
        at_leader=True,
        parameters=(query.VIEW,),
    ),
    _change_route(
        "add_member",
        "POST /v1/cluster/members",
        "Add a member as a non-voting learner",
        body=JSON,
        problems=("member_exists",),
    ),
    _change_route(
        "remove_member",
        "DELETE /v1/cluster/members/{id}",
        "Remove a member. If it is the leader, leadership is transferred first",
        problems=("no_such_member", "transfer_failed"),
    ),
    _change_route(
        "promote_member",
        "POST /v1/cluster/members/{id}/promote",
        "Promote a learner to a voter once it has caught up",
        problems=("no_such_member", "not_caught_up"),
    ),
    _change_route(
        "demote_member",
        "POST /v1/cluster/members/{id}/demote",
        "Demote a voter to a learner, keeping its data. If it is the leader, leadership is transferred first",
        problems=("no_such_member", "transfer_failed"),
    ),
    _change_route(
        "replace_member",
        "POST /v1/cluster/members/{id}/replace",
        "Replace a voter by removing it and then promoting a learner",
        body=JSON,
        problems=("no_such_member", "not_caught_up", "transfer_failed"),
    ),
    node_route(
        "transfer_leadership",
        "POST /v1/cluster/leader",
        "Transfer leadership to the specified member, or to the most suitable voter",
        {200: "The new leader."},
        access="operator",
        at_leader=True,
        body=JSON,
        problems=("commit_timeout", "no_such_member", "transfer_failed"),
    ),
    read_route(
        "get_values",
        "GET /v1/cluster/values",
        "Get the status of tiered storage",
        {200: "The tiered storage mode, and the data size in memory and in the backup store."},
        access="operator",
    ),
    write_route(
        "set_values",
        "PUT /v1/cluster/values",
        "Enable or disable tiered storage. It can be disabled only if all values fit in memory and no large "
        "values are stored",
        {
            200: "The mode and the data sizes. After tiered storage is disabled, values are loaded back "
            "into memory until the mode is `off`."
        },
        access="cluster",
        keyed=False,
        body=JSON,
        problems=(*codes.UNKNOWN, "store_unavailable", "quota_exceeded", "memory_low"),
    ),
)
