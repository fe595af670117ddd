"""The table of etcd's methods.

Over gRPC a method's path is `/SERVICE/NAME`. The JSON gateway has a path of its own for it, below `/v3`, and
for older clients below `/v3beta` and `/v3alpha`. Methods that the table does not name are not implemented.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from raftkv.api.request import Plan, Request
from raftkv.api.routes import Access, Effect
from raftkv.etcd import auth, cluster, keys, leases, locks, members, ranges, snapshots, transactions
from raftkv.etcd import messages_pb2 as pb
from raftkv.etcd.alarms import Alarms
from raftkv.etcd.responses import LargeMessage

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
# These two stream their responses: see `watching.py` and `locks.observe`.
WATCH: Final = "/etcdserverpb.Watch/Watch"
OBSERVE: Final = f"/{ELECTION}/Observe"
BLOCKING: Final = frozenset({WATCH, OBSERVE, f"/{LOCK}/Lock", f"/{ELECTION}/Campaign"})

UnaryHandler = Callable[[Request, Any], Awaitable[Message | bytes | LargeMessage]]
Planner = Callable[[Request, Any], Plan | None]
Responses = Callable[[Request, Any], AsyncGenerator[Message | bytes, None]]


@dataclass(frozen=True, slots=True)
class Method:
    """`json` has the method's paths in the gateway, below `/v3`. `effect` and `access` are as for a `Route`.

    `plan` decodes at least the requests that need no task. If it returns None, they go to
    `handler`, or to `responses` if the method has a stream of at least one response. With `streams`, the gRPC
    method takes a stream of requests, and responds to each.
    """

    service: str
    name: str
    json: tuple[str, ...]
    request: type[Message]
    handler: UnaryHandler | None
    effect: Effect = "read"
    access: Access = "nobody"
    streams: bool = False
    plan: Planner | None = None
    responses: Responses | None = None
    keeps_history: bool = False  # Its callers expect the history to last until they compact it.

    @property
    def response(self) -> type[Message]:
        kind: type[Message] = getattr(pb, self.request.__name__.replace("Request", "Response"))
        return kind

    @property
    def takes_key(self) -> bool:
        """Whether it is a write that can be retried under an idempotency key."""
        return self.effect == "write" and self.service not in (AUTH, CLUSTER, MAINTENANCE)

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.name}"


# Each row has a method's name, its paths in the gateway, its handler, its effect and its access rule.
_Row = tuple[str, str, UnaryHandler | None, Effect, Access]

_ROWS: Final[dict[str, tuple[_Row, ...]]] = {
    KV: (
        ("Range", "/kv/range", ranges.read_range, "read", "operations"),
        ("RangeStream", "", None, "read", "operations"),
        ("Put", "/kv/put", keys.put_keeping, "write", "operations"),
        ("DeleteRange", "/kv/deleterange", keys.delete_range, "write", "operations"),
        ("Txn", "/kv/txn", None, "write", "operations"),
        ("Compact", "/kv/compaction", keys.compact, "write", "cluster"),
    ),
    LEASE: (
        ("LeaseGrant", "/lease/grant", leases.grant, "write", "operations"),
        ("LeaseRevoke", "/lease/revoke /kv/lease/revoke", leases.revoke, "write", "operations"),
        ("LeaseKeepAlive", "/lease/keepalive", None, "read", "operations"),
        ("LeaseTimeToLive", "/lease/timetolive /kv/lease/timetolive", leases.time_to_live, "read", "token"),
        ("LeaseLeases", "/lease/leases /kv/lease/leases", leases.list_leases, "read", "token"),
    ),
    LOCK: (
        ("Lock", "/lock/lock", locks.lock, "write", "operations"),
        ("Unlock", "/lock/unlock", locks.unlock, "write", "operations"),
    ),
    ELECTION: (
        ("Campaign", "/election/campaign", locks.campaign, "write", "operations"),
        ("Proclaim", "/election/proclaim", locks.proclaim, "write", "operations"),
        ("Leader", "/election/leader", locks.leader, "read", "operations"),
        ("Resign", "/election/resign", locks.resign, "write", "operations"),
    ),
    CLUSTER: (
        ("MemberList", "/cluster/member/list", members.list_members, "read", "token"),
        ("MemberAdd", "/cluster/member/add", members.add, "write", "operator"),
        ("MemberUpdate", "/cluster/member/update", members.update, "write", "operator"),
        ("MemberRemove", "/cluster/member/remove", members.remove, "write", "operator"),
        ("MemberPromote", "/cluster/member/promote", members.promote, "write", "operator"),
    ),
    MAINTENANCE: (
        ("Status", "/maintenance/status", cluster.status, "node", "token"),
        ("Defragment", "/maintenance/defragment", cluster.defragment, "node", "operator"),
        ("Hash", "/maintenance/hash", cluster.hash_store, "node", "operator"),
        ("HashKV", "/maintenance/hashkv", cluster.hash_keys, "node", "operator"),
        ("Snapshot", "/maintenance/snapshot", None, "node", "cluster"),
        ("MoveLeader", "/maintenance/transfer-leadership", members.move_leader, "write", "operator"),
    ),
    AUTH: (
        ("Authenticate", "/auth/authenticate", auth.authenticate, "node", "open"),
        ("AuthStatus", "/auth/status", auth.status, "node", "open"),
        ("AuthEnable", "/auth/enable", auth.enable, "write", "cluster"),
        ("AuthDisable", "/auth/disable", auth.disable, "write", "cluster"),
        ("UserAdd", "/auth/user/add", auth.add_user, "write", "cluster"),
        ("UserGet", "/auth/user/get", auth.get_user, "read", "token"),
        ("UserList", "/auth/user/list", auth.list_users, "read", "cluster"),
        ("UserDelete", "/auth/user/delete", auth.delete_user, "write", "cluster"),
        ("UserChangePassword", "/auth/user/changepw", auth.change_password, "write", "cluster"),
        ("UserGrantRole", "/auth/user/grant", auth.grant_role, "write", "cluster"),
        ("UserRevokeRole", "/auth/user/revoke", auth.revoke_role, "write", "cluster"),
        ("RoleAdd", "/auth/role/add", auth.add_role, "write", "cluster"),
        ("RoleGet", "/auth/role/get", auth.get_role, "read", "token"),
        ("RoleList", "/auth/role/list", auth.list_roles, "read", "cluster"),
        ("RoleDelete", "/auth/role/delete", auth.delete_role, "write", "cluster"),
        ("RoleGrantPermission", "/auth/role/grant", auth.grant_permission, "write", "cluster"),
        ("RoleRevokePermission", "/auth/role/revoke", auth.revoke_permission, "write", "cluster"),
    ),
    HEALTH: (("Check", "", cluster.check_health, "node", "open"),),
}
_PLANS: Final[dict[str, Planner]] = {
    "Range": keys.plan_get,
    "Put": keys.plan_put,
    "DeleteRange": keys.plan_delete,
    "Txn": transactions.plan,
    "LeaseKeepAlive": leases.plan_keep_alive,
}
_STREAMED: Final[dict[str, Responses]] = {"RangeStream": ranges.range_stream, "Snapshot": snapshots.save}
# The request messages that are not named after their method.
_MESSAGES: Final = {"RangeStream": "Range", "Compact": "Compaction", "Check": "HealthCheck"}


def methods() -> tuple[Method, ...]:
    """Returns all methods except `Watch` and `Observe`. Each call creates a new table of alarms."""
    alarm = _method(MAINTENANCE, ("Alarm", "/maintenance/alarm", Alarms().alarm, "read", "token"))
    return (*(_method(service, row) for service, rows in _ROWS.items() for row in rows), alarm)


def _method(service: str, row: _Row) -> Method:
    name, paths, handler, effect, access = row
    message = f"Auth{name.removeprefix('Auth')}" if service == AUTH else _MESSAGES.get(name, name)
    return Method(
        service,
        name,
        tuple(paths.split()),
        getattr(pb, f"{message}Request"),
        handler,
        effect,
        access,
        streams=name == "LeaseKeepAlive",
        plan=_PLANS.get(name),
        responses=_STREAMED.get(name),
        keeps_history=effect == "write" and service == KV,
    )
