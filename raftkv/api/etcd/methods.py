"""The table of etcd's methods.

Over gRPC a method's path is `/SERVICE/NAME`. The JSON gateway has a path of its own for it, below `/v3`, and
for older clients below `/v3beta` and `/v3alpha`. Four methods are not rows of the table: `Alarm`, which
`methods` adds, `Observe`, and both that are named `Watch`. Any other that it lacks is not implemented.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.encoding import LargeMessage
from raftkv.api.etcd.services import auth, keys, leases, locks, maintenance, members, ranges, transactions
from raftkv.api.etcd.services.keys import put_keeping
from raftkv.api.etcd.services.maintenance import Alarms
from raftkv.api.pipeline.request import Request, RequestPlan
from raftkv.api.pipeline.routes import Access, Effect

KV: Final = "etcdserverpb.KV"
LEASE: Final = "etcdserverpb.Lease"
CLUSTER: Final = "etcdserverpb.Cluster"
MAINTENANCE: Final = "etcdserverpb.Maintenance"
AUTH: Final = "etcdserverpb.Auth"
LOCK: Final = "v3lockpb.Lock"
ELECTION: Final = "v3electionpb.Election"
HEALTH: Final = "grpc.health.v1.Health"

PUT: Final = f"/{KV}/Put"
RANGE: Final = f"/{KV}/Range"
KEEP_ALIVE: Final = f"/{LEASE}/LeaseKeepAlive"
# These two have endpoints of their own instead of a `Method`: see `services/watch.py` and `locks.observe`.
WATCH: Final = "/etcdserverpb.Watch/Watch"
OBSERVE: Final = f"/{ELECTION}/Observe"
HEALTH_WATCH: Final = f"/{HEALTH}/Watch"  # It needs no token and reads no data, so it has no endpoint.
# Calls of these may wait for any length of time.
BLOCKING: Final = frozenset({WATCH, OBSERVE, HEALTH_WATCH, f"/{LOCK}/Lock", f"/{ELECTION}/Campaign"})

UnaryHandler = Callable[[Request, Any], Awaitable[Message | bytes | LargeMessage]]
Planner = Callable[[Request, Any], RequestPlan | None]
Responses = Callable[[Request, Any], AsyncGenerator[Message | bytes, None]]


@dataclass(frozen=True, slots=True)
class Method:
    """One of etcd's methods, and the functions that serve it.

    A call goes to `plan` first, which describes a common request as one write, lookup or renewal for the fast
    path. If there is no `plan`, or it returns None, the call goes to `handler`. A method that streams its
    responses has `responses` instead, which must yield at least one.
    """

    service: str
    name: str
    json: tuple[str, ...]  # its paths in the gateway, below `/v3`
    request: type[Message]
    handler: UnaryHandler | None
    effect: Effect = "read"  # "read", "write", or "node" if it does neither to the keys
    access: Access = "nobody"
    streams: bool = False  # Over gRPC it takes a stream of requests, and responds to each.
    plan: Planner | None = None
    responses: Responses | None = None
    # Calling it switches the cluster to a longer history retention, since etcd clients expect revisions to
    # remain until they compact them.
    keeps_history: bool = False

    @property
    def response(self) -> type[Message]:
        kind: type[Message] = getattr(pb, self.request.__name__.replace("Request", "Response"))
        return kind

    @property
    def takes_idempotency_key(self) -> bool:
        """Whether it is a write that can be retried under an idempotency key."""
        return self.effect == "write" and self.service not in (AUTH, CLUSTER, MAINTENANCE)

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.name}"


class _Row(NamedTuple):
    """The fields of a `Method` that don't follow from its name. `json` has spaces between its paths, and is
    empty if the method is served only over gRPC."""

    name: str
    json: str
    handler: UnaryHandler | None
    effect: Effect
    access: Access
    plan: Planner | None = None
    responses: Responses | None = None
    streams: bool = False


_ROWS: Final[dict[str, tuple[_Row, ...]]] = {
    KV: (
        _Row("Range", "/kv/range", ranges.read_range, "read", "operations", plan=keys.plan_get),
        _Row("RangeStream", "", None, "read", "operations", responses=ranges.range_stream),
        _Row("Put", "/kv/put", put_keeping, "write", "operations", plan=keys.plan_put),
        _Row(
            "DeleteRange", "/kv/deleterange", keys.delete_range, "write", "operations", plan=keys.plan_delete
        ),
        _Row("Txn", "/kv/txn", None, "write", "operations", plan=transactions.plan),
        _Row("Compact", "/kv/compaction", keys.compact, "write", "cluster"),
    ),
    LEASE: (
        _Row("LeaseGrant", "/lease/grant", leases.grant, "write", "operations"),
        _Row("LeaseRevoke", "/lease/revoke /kv/lease/revoke", leases.revoke, "write", "operations"),
        _Row(
            "LeaseKeepAlive",
            "/lease/keepalive",
            None,
            "read",
            "operations",
            plan=leases.plan_keep_alive,
            streams=True,
        ),
        _Row(
            "LeaseTimeToLive", "/lease/timetolive /kv/lease/timetolive", leases.time_to_live, "read", "token"
        ),
        _Row("LeaseLeases", "/lease/leases /kv/lease/leases", leases.list_leases, "read", "token"),
    ),
    LOCK: (
        _Row("Lock", "/lock/lock", locks.lock, "write", "operations"),
        _Row("Unlock", "/lock/unlock", locks.unlock, "write", "operations"),
    ),
    ELECTION: (
        _Row("Campaign", "/election/campaign", locks.campaign, "write", "operations"),
        _Row("Proclaim", "/election/proclaim", locks.proclaim, "write", "operations"),
        _Row("Leader", "/election/leader", locks.leader, "read", "operations"),
        _Row("Resign", "/election/resign", locks.resign, "write", "operations"),
    ),
    CLUSTER: (
        _Row("MemberList", "/cluster/member/list", members.list_members, "read", "token"),
        _Row("MemberAdd", "/cluster/member/add", members.add, "write", "operator"),
        _Row("MemberUpdate", "/cluster/member/update", members.update, "write", "operator"),
        _Row("MemberRemove", "/cluster/member/remove", members.remove, "write", "operator"),
        _Row("MemberPromote", "/cluster/member/promote", members.promote, "write", "operator"),
    ),
    MAINTENANCE: (
        _Row("Status", "/maintenance/status", maintenance.status, "node", "token"),
        _Row("Defragment", "/maintenance/defragment", maintenance.defragment, "node", "operator"),
        _Row("Hash", "/maintenance/hash", maintenance.hash_store, "node", "operator"),
        _Row("HashKV", "/maintenance/hashkv", maintenance.hash_keys, "node", "operator"),
        _Row(
            "Snapshot", "/maintenance/snapshot", None, "node", "cluster", responses=maintenance.save_snapshot
        ),
        _Row("MoveLeader", "/maintenance/transfer-leadership", members.move_leader, "write", "operator"),
    ),
    AUTH: (
        _Row("Authenticate", "/auth/authenticate", auth.authenticate, "node", "open"),
        _Row("AuthStatus", "/auth/status", auth.status, "node", "open"),
        _Row("AuthEnable", "/auth/enable", auth.enable, "write", "cluster"),
        _Row("AuthDisable", "/auth/disable", auth.disable, "write", "cluster"),
        _Row("UserAdd", "/auth/user/add", auth.add_user, "write", "cluster"),
        _Row("UserGet", "/auth/user/get", auth.get_user, "read", "token"),
        _Row("UserList", "/auth/user/list", auth.list_users, "read", "cluster"),
        _Row("UserDelete", "/auth/user/delete", auth.delete_user, "write", "cluster"),
        _Row("UserChangePassword", "/auth/user/changepw", auth.change_password, "write", "cluster"),
        _Row("UserGrantRole", "/auth/user/grant", auth.grant_role, "write", "cluster"),
        _Row("UserRevokeRole", "/auth/user/revoke", auth.revoke_role, "write", "cluster"),
        _Row("RoleAdd", "/auth/role/add", auth.add_role, "write", "cluster"),
        _Row("RoleGet", "/auth/role/get", auth.get_role, "read", "token"),
        _Row("RoleList", "/auth/role/list", auth.list_roles, "read", "cluster"),
        _Row("RoleDelete", "/auth/role/delete", auth.delete_role, "write", "cluster"),
        _Row("RoleGrantPermission", "/auth/role/grant", auth.grant_permission, "write", "cluster"),
        _Row("RoleRevokePermission", "/auth/role/revoke", auth.revoke_permission, "write", "cluster"),
    ),
    HEALTH: (_Row("Check", "", maintenance.check_health, "node", "open"),),
}
# The request messages that are not named after their method.
_MESSAGES: Final = {"RangeStream": "Range", "Compact": "Compaction", "Check": "HealthCheck"}


def methods() -> tuple[Method, ...]:
    """Returns all methods except `Watch` and `Observe`. Each call creates a new table of alarms."""
    alarm = _method(MAINTENANCE, _Row("Alarm", "/maintenance/alarm", Alarms().alarm, "read", "token"))
    return (*(_method(service, row) for service, rows in _ROWS.items() for row in rows), alarm)


def _method(service: str, row: _Row) -> Method:
    name = row.name
    message = f"Auth{name.removeprefix('Auth')}" if service == AUTH else _MESSAGES.get(name, name)
    return Method(
        service,
        name,
        json=tuple(row.json.split()),
        request=getattr(pb, f"{message}Request"),
        handler=row.handler,
        effect=row.effect,
        access=row.access,
        streams=row.streams,
        plan=row.plan,
        responses=row.responses,
        keeps_history=row.effect == "write" and service == KV,
    )
