"""The types and examples of each route's bodies, for the OpenAPI document. No I/O.

Tests validate the examples, and the responses of live nodes, against the schemas of these types.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgspec

from raftkv.api.pipeline.routes import POSTED
from raftkv.api.rest.admin.access import CreateBody, HandoverBody, RoleBody
from raftkv.api.rest.admin.members import MemberBody, ReplaceBody, TransferBody
from raftkv.api.rest.admin.quotas import PrefixQuotaBody, TokenQuotaBody
from raftkv.api.rest.admin.values import ValuesBody
from raftkv.api.rest.keyspace.batch_lines import LINE_BODIES
from raftkv.api.rest.keyspace.leases import LeaseBody
from raftkv.api.rest.keyspace.locks import LockBody
from raftkv.api.rest.keyspace.multiplex import MultiplexBody
from raftkv.api.rest.keyspace.queues import ClaimJobBody, FailJobBody, NextJobBody, ReleaseJobBody
from raftkv.api.rest.keyspace.transaction_body import TransactionBody
from raftkv.api.rest.schemas import access, keys, leases, node, queues, quotas, snapshots
from raftkv.api.wire.problems import rejection
from raftkv.kv.operations.operation import PreconditionFailed
from raftkv.kv.operations.tokens import TokenRefused
from raftkv.model import IdempotencyExpired
from raftkv.raft.core.quorum import Quorum
from raftkv.raft.health.verdict import ClusterHealth
from raftkv.raft.status import NodeStatus, PeerStatus


class AllOf(tuple[Any, ...]):
    """A body that has the fields of all these types."""


class AnyOf(tuple[Any, ...]):
    """A body of one of these types. msgspec itself supports only tagged unions of objects."""


class RequestBody(NamedTuple):
    type: Any  # For NDJSON, this is the type of one line.
    example: object


def _result_schema(kind: type[msgspec.Struct]) -> Any:
    """Returns the type that `wire.responses.result_body` renders an operation's result as."""
    name = kind.__name__
    return getattr(keys, name, None) or msgspec.defstruct(
        name, [(field.name, field.type) for field in msgspec.structs.fields(kind)]
    )


# The JSON bodies of 2xx responses, by route name.
RESPONSES: Final[dict[str, Any]] = {
    "get_key": keys.Item,
    "put_key": keys.Written,
    "delete_key": keys.Deleted,
    "change_key": AnyOf(_result_schema(kind.result_type) for kind in POSTED.values()),
    "list_keys": keys.KeyPage,
    "delete_prefix": keys.RangeDeleted,
    "transact": keys.TransactionResult,
    "get_history": keys.History,
    "compact_history": keys.Compacted,
    "grant_lease": leases.LeaseGranted,
    "list_leases": leases.LeasePage,
    "get_lease": leases.LeaseWithKeys,
    "end_lease": leases.LeaseRevoked,
    "keep_lease": leases.LeaseRenewed,
    **dict.fromkeys(("list_locks", "list_elections"), leases.LockPage),
    **dict.fromkeys(("take_lock", "campaign"), leases.LockAcquired),
    **dict.fromkeys(("get_lock", "get_election"), leases.Lock),
    **dict.fromkeys(("release_lock", "resign"), leases.LockReleased),
    "add_job": queues.JobAdded,
    "claim_job": queues.JobClaim,
    "next_job": queues.NextJob,
    "get_queue_stats": queues.QueueStats,
    **dict.fromkeys(("complete_job", "fail_job", "release_job"), queues.JobFinished),
    "status": AllOf((NodeStatus, node.ServiceStatus)),
    "limits": node.LimitList,
    "cluster": node.Cluster,
    **dict.fromkeys(("add_member", "remove_member", "promote_member"), node.MembershipChange),
    **dict.fromkeys(("demote_member", "replace_member"), node.MembershipChange),
    "transfer_leadership": node.Leadership,
    **dict.fromkeys(("get_values", "set_values"), node.Values),
    "list_tokens": access.TokenList,
    "get_own_token": access.Token,
    "create_token": access.TokenCreated,
    "revoke_token": access.TokenRevoked,
    "hand_over_tokens": access.TokensHandedOver,
    "list_roles": access.RoleList,
    "set_role": access.RoleSet,
    "delete_role": access.RoleDeleted,
    "get_usage": quotas.Usage,
    "get_client_usage": quotas.ClientUsageList,
    "list_quotas": quotas.QuotaList,
    **dict.fromkeys(("set_prefix_quota", "delete_prefix_quota"), quotas.QuotaChanged),
    **dict.fromkeys(("set_token_quota", "delete_token_quota"), quotas.QuotaChanged),
    "list_backups": snapshots.BackupList,
    "list_snapshots": snapshots.SnapshotList,
    "get_snapshot": snapshots.SnapshotDetails,
    "delete_snapshot": snapshots.SnapshotDeleted,
    **dict.fromkeys(("create_snapshot", "verify_snapshot", "get_operation"), snapshots.Operation),
    **dict.fromkeys(("livez", "readyz", "startupz"), node.Health),
    "openapi": dict[str, Any],
}

_QUORUM: Final = {"voters": ["n1", "n2", "n3"], "learners": [], "quorum": 2, "reachable": 3, "tolerance": 1}
_PEER: Final = {
    "name": "n2",
    "peer": "10.0.0.2:8401",
    "client_url": "http://10.0.0.2:8400",
    "role": "follower",
    "match_index": 1206,
    "lag": 0,
    "reachable": True,
    "last_contact_ms": 41,
    "old_secret": False,
    "client_url_error": "",
    "unfit": [],
}
# Examples of the types that are defined outside of `api/rest/schemas/`, whose fields have none.
EXAMPLES: Final[dict[type, Any]] = {
    Quorum: _QUORUM,
    PeerStatus: _PEER,
    ClusterHealth: {
        "state": "healthy",
        "summary": "3 of 3 voters respond, n1 leads in term 3, tolerates 1 failure",
        "problems": [],
        "leader": "n1",
        "term": 3,
        "voters": 3,
        "quorum": 2,
        "reachable": 3,
        "failures_tolerated": 1,
    },
    NodeStatus: {
        "name": "n1",
        "cluster_id": "2f5d1edc0f5be9a6f8b7b0ce59a1dc6e",
        "role": "leader",
        "term": 3,
        "leader": "n1",
        "leader_url": "http://10.0.0.1:8400",
        "commit_index": 1206,
        "applied_index": 1206,
        "journal": {
            "first_index": 638,
            "last_index": 1206,
            "last_term": 3,
            "durable_index": 1206,
            "bytes": 16777216,
            "segments": 1,
            "sync_ms_last": 0.4,
        },
        "snapshot": {
            "id": "0000000000000637-00000001-r57-20261123T175822.430Z-2f5d1edc",
            "index": 637,
            "term": 1,
            "bytes": 13710,
            "state": "idle",
            "store": "/var/lib/raftkv/snapshots",
        },
        "peers": [_PEER],
        "quorum": _QUORUM,
        "ready": True,
        "ready_reason": "",
        "started": True,
        "draining": False,
        "protocol_level": 13,
        "unfit": [],
        "cluster_secrets": 1,
        "disk_key": None,
        "encrypted": False,
    },
}

# Examples of streamed responses, by route name.
_ITEM: Final = (
    '"key":"hello","value":"world","content_type":"text/plain",'
    '"create_revision":57,"mod_revision":57,"version":1'
)
_CHANGES: Final = '{"revision":57,"changes":[{"type":"put",' + _ITEM + "}]}"
EVENT: Final = f"id: 57\nevent: change\ndata: {_CHANGES}\n\n"
LINES: dict[str, str] = {
    "watch": _CHANGES + '\n{"revision":91}\n',
    "list_keys": "{" + _ITEM + "}\n",
    "batch": (
        '{"status":201,"revision":57}\n{"status":200,"revision":58,"value":42}\n'
        '{"status":412,"code":"precondition_failed","outcome":"not_applied","retryable":false,'
        '"detail":"nothing was written: the condition is not met, because the key\'s '
        'mod_revision is 57","settled":true,"current":57}\n'
    ),
    "multiplex": '{"index":0,"status":200,"headers":"ETag: \\"57\\"\\r\\n","body":"d29ybGQ="}\n',
    "export": "{" + _ITEM + '}\n{"_end":true,"count":1,"revision":57,"sha256":'
    '"018c4fd58dd197d3f54cfd3c30970608cb3762047231bbc0ef926a50223ab782"}\n',
}

# The bodies of requests, by route name.
REQUESTS: Final[dict[str, RequestBody]] = {
    "grant_lease": RequestBody(LeaseBody, {"ttl": "30s"}),
    **{
        name: RequestBody(LockBody, {"ttl": "10s", "wait": "30s", "value": "worker-7"})
        for name in ("take_lock", "campaign")
    },
    "add_job": RequestBody(str, "a letter"),
    "claim_job": RequestBody(ClaimJobBody, {"ttl": "10s", "wait": "30s"}),
    "next_job": RequestBody(NextJobBody, {"ttl": "10s"}),
    "fail_job": RequestBody(FailJobBody, {"error": "no such address"}),
    "release_job": RequestBody(ReleaseJobBody, {"error": ""}),
    "put_key": RequestBody(str, "world"),
    "change_key": RequestBody(str, "a line\n"),
    "transact": RequestBody(
        TransactionBody,
        {
            "compare": [{"key": "lock", "target": "value", "op": "==", "value": "me"}],
            "success": [{"put": {"key": "job/1", "value": "done"}}, {"delete": {"key": "lock"}}],
            "failure": [{"get": {"key": "lock"}}],
        },
    ),
    "batch": RequestBody(
        AnyOf(LINE_BODIES.values()),
        '{"op":"put","key":"hello","value":"world"}\n{"op":"incr","key":"visits","by":1}\n'
        '{"op":"put","key":"hello","value":"moon","if_revision":56}\n',
    ),
    "multiplex": RequestBody(MultiplexBody, {"requests": [{"method": "GET", "target": "/v1/kv/hello"}]}),
    "add_member": RequestBody(
        MemberBody,
        {"name": "n4", "peer": "10.0.0.4:8401", "client_url": "http://10.0.0.4:8400", "auto_promote": True},
    ),
    "replace_member": RequestBody(ReplaceBody, {"by": "n4"}),
    "transfer_leadership": RequestBody(TransferBody, {"to": "n2"}),
    "set_values": RequestBody(ValuesBody, {"in_store": False}),
    "create_token": RequestBody(
        CreateBody,
        {"name": "ci", "grants": [{"role": "write", "prefix": "builds/"}], "rate": 100},
    ),
    "hand_over_tokens": RequestBody(HandoverBody, {"to": "bob"}),
    "set_prefix_quota": RequestBody(PrefixQuotaBody, {"bytes_max": 1 << 30, "keys_max": 100_000}),
    "set_token_quota": RequestBody(TokenQuotaBody, {"leases_max": 1_000, "watches_max": 1_000}),
    "set_role": RequestBody(RoleBody, {"grants": [{"role": "write", "prefix": "builds/"}]}),
}

# Example details by problem code, taken from real nodes. A code without one shows its title.
PROBLEM_DETAILS: dict[str, str] = {
    "bad_request": "query parameter consistency: must be linearizable or stale, not 'sometimes'",
    "body_too_large": "body: the request body has 5242880 bytes; at most 4194304 are allowed "
    "(--body-bytes-max)",
    "draining": "this node is shutting down and accepts no more writes; try another node",
    "forbidden": (
        "token 5f0d4c7a91b2e836:ci may not read 'secrets/db': it may read only under 'builds/'. Use "
        "another token, or ask an administrator"
    ),
    "foreign_origin": "a web page from http://example.com sent this request; only this node's own origin "
    "and those given with --allow-origin are allowed. Behind a proxy that changes the Host header, "
    "add its name with --allow-host",
    "headers_too_large": "the header lines have more than 32768 bytes; at most 32768 are allowed "
    "(--header-bytes-max)",
    "http_version": "HTTP/0.9 is not supported; use HTTP/1.1 or HTTP/1.0",
    "idempotency_expired": str(rejection(IdempotencyExpired(lowest=3977))),
    "idempotency_mismatch": "this idempotency key was already used for a different request; use a new key "
    "for a new request",
    "in_flight": "the first request with this idempotency key is still in progress; retry to get its outcome",
    "key_not_found": "no key 'hello' at revision 57",
    "key_too_large": "path: the key has 4097 bytes; at most 4096 are allowed (--key-bytes-max)",
    "method_not_allowed": "/v1/kv/{key} does not take PATCH; allowed: DELETE, GET, HEAD, POST, PUT",
    "change_in_flight": (
        "the last change of membership is not committed yet, and changes are made one at a time; try again "
        "shortly"
    ),
    "member_exists": "n2 is a member of this cluster already. If its disk is lost, run "
    "`raftkv member replace n2`",
    "quorum_at_risk": "n1 is the only voter: it cannot be removed",
    "last_admin": str(rejection(TokenRefused("last_admin"))),
    "no_leader": "no leader is known to this node. The request was not applied; try again shortly",
    "no_such_member": "the cluster has no member n9; it has n1, n2, n3",
    "no_such_operation": "no operation 'snapshot-9' on this node; the last 100 are kept",
    "no_such_route": "no route matches '/v2'; keys are at /v1/kv/KEY, and /openapi.json and /docs list the "
    "other routes",
    "not_implemented": "method 'PROPFIND' is not implemented; allowed: DELETE, GET, HEAD, POST, PUT",
    "over_quota": "the prefix 'shop/' would have 100001 keys, and its quota is 100000: delete keys, or ask "
    "an administrator to raise it with `raftkv quota set`",
    "precondition_failed": str(rejection(PreconditionFailed(current=57))),
    "quota_exceeded": "keys and values use 104857588 bytes, and this write would exceed the "
    "quota of 104857600 (--quota-bytes): delete keys, which is always allowed, or raise it",
    "range_not_satisfiable": "the range is outside of the value, which has 5 bytes",
    "rate_limited": "this token is limited to 100 operations per second on each node; try again in 0.010 s",
    "role_not_found": "there is no such role; see `raftkv role list`",
    "token_exists": "this identity already has a token: revoke it first",
    "token_not_found": "there is no token with the id or name 'ci'; see `raftkv token list`",
    "unauthenticated": "this cluster requires a token: send `Authorization: Bearer TOKEN`",
    "unsupported_media_type": "header Content-Encoding: 'gzip' is not supported; use identity, or omit the "
    "header",
    "wrong_host": "browsers may not reach this node as 'example.com'; add the name with --allow-host",
    "value_too_large": "body: the value has 2097152 bytes; at most 1048576 are allowed (--value-bytes-max)",
}
