"""The table of etcd's methods.

Over gRPC a method's path is `/SERVICE/NAME`. The JSON gateway has a path of its own for it, below `/v3`, and
for older clients below `/v3beta` and `/v3alpha`. Four methods are not rows of the table: `Alarm`, which
`methods` adds, `Observe`, and both that are named `Watch`. Any other that it lacks is not implemented.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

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


@dataclass(frozen=True)
class Method:
    """One of etcd's methods, and the functions that serve it.

    A call goes to `plan` first, which describes a common request as one write, lookup or renewal for the fast
    path. If there is no `plan`, or it returns None, the call goes to `handler`. A method that streams its
    responses has `responses` instead, which must yield at least one.
    """

    service: str
    name: str
    json: str  # its paths in the gateway, below `/v3` and separated by spaces; "" if it is only for gRPC
    handler: UnaryHandler | None
    effect: Effect = "read"  # "read", "write", or "node" if it does neither to the keys
    access: Access = "nobody"
    streams: bool = False  # Over gRPC it takes a stream of requests, and responds to each.
    plan: Planner | None = None
    responses: Responses | None = None

    @cached_property
    def request(self) -> type[Message]:
        name = self.name
        message = f"Auth{name.removeprefix('Auth')}" if self.service == AUTH else _MESSAGES.get(name, name)
        kind: type[Message] = getattr(pb, f"{message}Request")
        return kind

    @property
    def response(self) -> type[Message]:
        kind: type[Message] = getattr(pb, self.request.__name__.replace("Request", "Response"))
        return kind

    @cached_property
    def keeps_history(self) -> bool:
        """Whether calling it switches the cluster to a longer history retention, since etcd clients expect
        revisions to remain until they compact them."""
        return self.effect == "write" and self.service == KV

    @property
    def takes_idempotency_key(self) -> bool:
        """Whether it is a write that can be retried under an idempotency key."""
        return self.effect == "write" and self.service not in (AUTH, CLUSTER, MAINTENANCE)

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.name}"


_METHODS: Final = (
    Method(KV, "Range", "/kv/range", ranges.read_range, "read", "operations", plan=keys.plan_get),
    Method(KV, "RangeStream", "", None, "read", "operations", responses=ranges.range_stream),
    Method(KV, "Put", "/kv/put", put_keeping, "write", "operations", plan=keys.plan_put),
    Method(
        KV, "DeleteRange", "/kv/deleterange", keys.delete_range, "write", "operations", plan=keys.plan_delete
    ),
    Method(KV, "Txn", "/kv/txn", None, "write", "operations", plan=transactions.plan),
    Method(KV, "Compact", "/kv/compaction", keys.compact, "write", "cluster"),
    Method(LEASE, "LeaseGrant", "/lease/grant", leases.grant, "write", "operations"),
    Method(LEASE, "LeaseRevoke", "/lease/revoke /kv/lease/revoke", leases.revoke, "write", "operations"),
    Method(
        LEASE,
        "LeaseKeepAlive",
        "/lease/keepalive",
        None,
        "read",
        "operations",
        plan=leases.plan_keep_alive,
        streams=True,
    ),
    Method(
        LEASE,
        "LeaseTimeToLive",
        "/lease/timetolive /kv/lease/timetolive",
        leases.time_to_live,
        "read",
        "token",
    ),
    Method(LEASE, "LeaseLeases", "/lease/leases /kv/lease/leases", leases.list_leases, "read", "token"),
    Method(LOCK, "Lock", "/lock/lock", locks.lock, "write", "operations"),
    Method(LOCK, "Unlock", "/lock/unlock", locks.unlock, "write", "operations"),
    Method(ELECTION, "Campaign", "/election/campaign", locks.campaign, "write", "operations"),
    Method(ELECTION, "Proclaim", "/election/proclaim", locks.proclaim, "write", "operations"),
    Method(ELECTION, "Leader", "/election/leader", locks.leader, "read", "operations"),
    Method(ELECTION, "Resign", "/election/resign", locks.resign, "write", "operations"),
    Method(CLUSTER, "MemberList", "/cluster/member/list", members.list_members, "read", "token"),
    Method(CLUSTER, "MemberAdd", "/cluster/member/add", members.add, "write", "operator"),
    Method(CLUSTER, "MemberUpdate", "/cluster/member/update", members.update, "write", "operator"),
    Method(CLUSTER, "MemberRemove", "/cluster/member/remove", members.remove, "write", "operator"),
    Method(CLUSTER, "MemberPromote", "/cluster/member/promote", members.promote, "write", "operator"),
    Method(MAINTENANCE, "Status", "/maintenance/status", maintenance.status, "node", "token"),
    Method(MAINTENANCE, "Defragment", "/maintenance/defragment", maintenance.defragment, "node", "operator"),
    Method(MAINTENANCE, "Hash", "/maintenance/hash", maintenance.hash_store, "node", "operator"),
    Method(MAINTENANCE, "HashKV", "/maintenance/hashkv", maintenance.hash_keys, "node", "operator"),
    Method(
        MAINTENANCE,
        "Snapshot",
        "/maintenance/snapshot",
        None,
        "node",
        "cluster",
        responses=maintenance.save_snapshot,
    ),
    Method(
        MAINTENANCE,
        "MoveLeader",
        "/maintenance/transfer-leadership",
        members.move_leader,
        "write",
        "operator",
    ),
    Method(AUTH, "Authenticate", "/auth/authenticate", auth.authenticate, "node", "open"),
    Method(AUTH, "AuthStatus", "/auth/status", auth.status, "node", "open"),
    Method(AUTH, "AuthEnable", "/auth/enable", auth.enable, "write", "cluster"),
    Method(AUTH, "AuthDisable", "/auth/disable", auth.disable, "write", "cluster"),
    Method(AUTH, "UserAdd", "/auth/user/add", auth.add_user, "write", "cluster"),
    Method(AUTH, "UserGet", "/auth/user/get", auth.get_user, "read", "token"),
    Method(AUTH, "UserList", "/auth/user/list", auth.list_users, "read", "cluster"),
    Method(AUTH, "UserDelete", "/auth/user/delete", auth.delete_user, "write", "cluster"),
    Method(AUTH, "UserChangePassword", "/auth/user/changepw", auth.change_password, "write", "cluster"),
    Method(AUTH, "UserGrantRole", "/auth/user/grant", auth.grant_role, "write", "cluster"),
    Method(AUTH, "UserRevokeRole", "/auth/user/revoke", auth.revoke_role, "write", "cluster"),
    Method(AUTH, "RoleAdd", "/auth/role/add", auth.add_role, "write", "cluster"),
    Method(AUTH, "RoleGet", "/auth/role/get", auth.get_role, "read", "token"),
    Method(AUTH, "RoleList", "/auth/role/list", auth.list_roles, "read", "cluster"),
    Method(AUTH, "RoleDelete", "/auth/role/delete", auth.delete_role, "write", "cluster"),
    Method(AUTH, "RoleGrantPermission", "/auth/role/grant", auth.grant_permission, "write", "cluster"),
    Method(AUTH, "RoleRevokePermission", "/auth/role/revoke", auth.revoke_permission, "write", "cluster"),
    Method(HEALTH, "Check", "", maintenance.check_health, "node", "open"),
)
# The request messages that are not named after their method.
_MESSAGES: Final = {"RangeStream": "Range", "Compact": "Compaction", "Check": "HealthCheck"}


def methods() -> tuple[Method, ...]:
    """Returns all methods except `Watch` and `Observe`. Each call creates a new table of alarms."""
    return (*_METHODS, Method(MAINTENANCE, "Alarm", "/maintenance/alarm", Alarms().alarm, "read", "token"))
