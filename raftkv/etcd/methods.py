"""The table of etcd's methods.

Over gRPC a method's path is `/SERVICE/NAME`. The JSON gateway has a path of its own for it, below `/v3`, and
for older clients below `/v3beta` and `/v3alpha`. Methods that the table does not name are not implemented.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from raftkv.api.request import Lookup, Request, Write
from raftkv.api.routes import Access, Effect
from raftkv.etcd import auth, cluster, keys, leases, locks, members, ranges, snapshots, transactions
from raftkv.etcd import messages_pb2 as messages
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
# These two stream their responses: see `watching.py` and `locks.observe`.
WATCH: Final = "/etcdserverpb.Watch/Watch"
OBSERVE: Final = f"/{ELECTION}/Observe"

UnaryHandler = Callable[[Request, Any], Awaitable[Message | bytes | LargeMessage]]
Planner = Callable[[Request, Any], Write | Lookup | None]
Responses = Callable[[Request, Any], AsyncGenerator[Message | bytes, None]]


@dataclass(frozen=True, slots=True)
class Method:
    """`json` has the method's paths in the gateway, below `/v3`. `effect` and `access` are as for a `Route`.

    `plan` decodes a request that is a single write or lookup, and returns None for any other. Those go to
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

    @property
    def response(self) -> type[Message]:
        kind: type[Message] = getattr(messages, self.request.__name__.replace("Request", "Response"))
        return kind

    @property
    def takes_key(self) -> bool:
        """Whether it is a write that can be retried under an idempotency key."""
        return self.effect == "write" and self.service not in (AUTH, CLUSTER, MAINTENANCE)

    @property
    def keeps_history(self) -> bool:
        """Whether its callers expect the history to last until they compact it."""
        return self.effect == "write" and self.service == KV

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.name}"


def methods() -> tuple[Method, ...]:
    """Returns all methods except `Watch` and `Observe`."""
    alarms = cluster.Alarms()
    return (
        Method(
            KV,
            "Range",
            ("/kv/range",),
            messages.RangeRequest,
            ranges.read_range,
            access="operations",
            plan=keys.plan_get,
        ),
        Method(
            KV,
            "RangeStream",
            (),
            messages.RangeRequest,
            None,
            access="operations",
            responses=ranges.range_stream,
        ),
        Method(
            KV,
            "Put",
            ("/kv/put",),
            messages.PutRequest,
            keys.put_keeping,
            "write",
            access="operations",
            plan=keys.plan_put,
        ),
        Method(
            KV,
            "DeleteRange",
            ("/kv/deleterange",),
            messages.DeleteRangeRequest,
            keys.delete_range,
            "write",
            access="operations",
            plan=keys.plan_delete,
        ),
        Method(
            KV,
            "Txn",
            ("/kv/txn",),
            messages.TxnRequest,
            transactions.transact,
            "write",
            access="operations",
            plan=transactions.plan,
        ),
        Method(
            KV, "Compact", ("/kv/compaction",), messages.CompactionRequest, keys.compact, "write", "cluster"
        ),
        Method(
            LEASE,
            "LeaseGrant",
            ("/lease/grant",),
            messages.LeaseGrantRequest,
            leases.grant,
            "write",
            access="operations",
        ),
        Method(
            LEASE,
            "LeaseRevoke",
            ("/lease/revoke", "/kv/lease/revoke"),
            messages.LeaseRevokeRequest,
            leases.revoke,
            "write",
            access="operations",
        ),
        Method(
            LEASE,
            "LeaseKeepAlive",
            ("/lease/keepalive",),
            messages.LeaseKeepAliveRequest,
            leases.keep_alive,
            streams=True,
            access="operations",
        ),
        Method(
            LEASE,
            "LeaseTimeToLive",
            ("/lease/timetolive", "/kv/lease/timetolive"),
            messages.LeaseTimeToLiveRequest,
            leases.time_to_live,
            access="token",
        ),
        Method(
            LEASE,
            "LeaseLeases",
            ("/lease/leases", "/kv/lease/leases"),
            messages.LeaseLeasesRequest,
            leases.list_leases,
            access="token",
        ),
        Method(LOCK, "Lock", ("/lock/lock",), messages.LockRequest, locks.lock, "write", access="operations"),
        Method(
            LOCK,
            "Unlock",
            ("/lock/unlock",),
            messages.UnlockRequest,
            locks.unlock,
            "write",
            access="operations",
        ),
        Method(
            ELECTION,
            "Campaign",
            ("/election/campaign",),
            messages.CampaignRequest,
            locks.campaign,
            "write",
            access="operations",
        ),
        Method(
            ELECTION,
            "Proclaim",
            ("/election/proclaim",),
            messages.ProclaimRequest,
            locks.proclaim,
            "write",
            access="operations",
        ),
        Method(
            ELECTION,
            "Leader",
            ("/election/leader",),
            messages.LeaderRequest,
            locks.leader,
            access="operations",
        ),
        Method(
            ELECTION,
            "Resign",
            ("/election/resign",),
            messages.ResignRequest,
            locks.resign,
            "write",
            access="operations",
        ),
        Method(
            CLUSTER,
            "MemberList",
            ("/cluster/member/list",),
            messages.MemberListRequest,
            members.list_members,
            access="token",
        ),
        Method(
            CLUSTER,
            "MemberAdd",
            ("/cluster/member/add",),
            messages.MemberAddRequest,
            members.add,
            "write",
            "operator",
        ),
        Method(
            CLUSTER,
            "MemberUpdate",
            ("/cluster/member/update",),
            messages.MemberUpdateRequest,
            members.update,
            "write",
            "operator",
        ),
        Method(
            CLUSTER,
            "MemberRemove",
            ("/cluster/member/remove",),
            messages.MemberRemoveRequest,
            members.remove,
            "write",
            "operator",
        ),
        Method(
            CLUSTER,
            "MemberPromote",
            ("/cluster/member/promote",),
            messages.MemberPromoteRequest,
            members.promote,
            "write",
            "operator",
        ),
        Method(
            MAINTENANCE,
            "Status",
            ("/maintenance/status",),
            messages.StatusRequest,
            cluster.status,
            "node",
            "token",
        ),
        Method(
            MAINTENANCE,
            "Alarm",
            ("/maintenance/alarm",),
            messages.AlarmRequest,
            alarms.alarm,
            access="token",
        ),
        Method(
            MAINTENANCE,
            "Defragment",
            ("/maintenance/defragment",),
            messages.DefragmentRequest,
            cluster.defragment,
            "node",
            "operator",
        ),
        Method(
            MAINTENANCE,
            "Hash",
            ("/maintenance/hash",),
            messages.HashRequest,
            cluster.hash_store,
            "node",
            "operator",
        ),
        Method(
            MAINTENANCE,
            "HashKV",
            ("/maintenance/hashkv",),
            messages.HashKVRequest,
            cluster.hash_keys,
            "node",
            "operator",
        ),
        Method(
            MAINTENANCE,
            "Snapshot",
            ("/maintenance/snapshot",),
            messages.SnapshotRequest,
            None,
            "node",
            "cluster",
            responses=snapshots.save,
        ),
        Method(
            MAINTENANCE,
            "MoveLeader",
            ("/maintenance/transfer-leadership",),
            messages.MoveLeaderRequest,
            members.move_leader,
            "write",
            "operator",
        ),
        *_auth_methods(),
        Method(HEALTH, "Check", (), messages.HealthCheckRequest, cluster.check_health, "node", "open"),
    )


def _auth_methods() -> Iterator[Method]:
    table: tuple[tuple[str, str, UnaryHandler, Effect, Access], ...] = (
        ("Authenticate", "authenticate", auth.authenticate, "node", "open"),
        ("AuthStatus", "status", auth.status, "node", "open"),
        ("AuthEnable", "enable", auth.enable, "write", "cluster"),
        ("AuthDisable", "disable", auth.disable, "write", "cluster"),
        ("UserAdd", "user/add", auth.add_user, "write", "cluster"),
        ("UserGet", "user/get", auth.get_user, "read", "token"),
        ("UserList", "user/list", auth.list_users, "read", "cluster"),
        ("UserDelete", "user/delete", auth.delete_user, "write", "cluster"),
        ("UserChangePassword", "user/changepw", auth.change_password, "write", "cluster"),
        ("UserGrantRole", "user/grant", auth.grant_role, "write", "cluster"),
        ("UserRevokeRole", "user/revoke", auth.revoke_role, "write", "cluster"),
        ("RoleAdd", "role/add", auth.add_role, "write", "cluster"),
        ("RoleGet", "role/get", auth.get_role, "read", "token"),
        ("RoleList", "role/list", auth.list_roles, "read", "cluster"),
        ("RoleDelete", "role/delete", auth.delete_role, "write", "cluster"),
        ("RoleGrantPermission", "role/grant", auth.grant_permission, "write", "cluster"),
        ("RoleRevokePermission", "role/revoke", auth.revoke_permission, "write", "cluster"),
    )
    for name, path, handler, effect, access in table:
        request = getattr(messages, f"Auth{name.removeprefix('Auth')}Request")
        yield Method(AUTH, name, (f"/auth/{path}",), request, handler, effect, access)
