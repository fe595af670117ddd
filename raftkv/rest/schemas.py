"""The schema and an example of each body, for the OpenAPI document. PURE.

Schemas are derived from types where there is one. A test validates the examples and the responses of live
nodes against them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from raftkv.api.routes import POSTED
from raftkv.api.telemetry.alarms import Alarm
from raftkv.model import Result
from raftkv.raft.quorum import Quorum
from raftkv.raft.status import NodeStatus, PeerStatus
from raftkv.rest.bodies import LINE_BODIES, TransactionBody
from raftkv.rest.leases import LeaseBody, LockBody
from raftkv.rest.members import MemberBody, TransferBody
from raftkv.rest.roles import RoleBody
from raftkv.rest.tokens import CreateBody

Json = dict[str, Any]

TEXT: Json = {"type": "string"}
BASE64: Json = {"type": "string", "contentEncoding": "base64"}
WHOLE: Json = {"type": "integer", "format": "int64", "minimum": 0}
NUMBER: Json = {"type": "integer", "format": "int64"}
YES_OR_NO: Json = {"type": "boolean"}


def ref(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}


def listed(items: Json) -> Json:
    return {"type": "array", "items": items}


def nullable(schema: Json) -> Json:
    return {"anyOf": [schema, {"type": "null"}]}


def record(required: Mapping[str, Json], optional: Mapping[str, Json] | None = None) -> Json:
    return {"type": "object", "required": list(required), "properties": {**required, **(optional or {})}}


def _of_types(*types: type) -> dict[str, Json]:
    _, made = msgspec.json.schema_components(types, ref_template="#/components/schemas/{name}")
    return made


def _of_result(kind: type[Result]) -> Json:
    return record({each.name: msgspec.json.schema(each.type) for each in msgspec.structs.fields(kind)})


REVISION = {"revision": WHOLE}
PREVIOUS = {"prev": {**nullable(ref("Item")), "description": "Where ?prev=true asked for it; null: absent."}}
SNAPSHOT = {
    "id": TEXT,
    "index": WHOLE,
    "term": WHOLE,
    "revision": WHOLE,
    "time": {"type": "string", "format": "date-time"},
    "bytes": {**WHOLE, "description": "As it is stored."},
    "keys": WHOLE,
    "sha256": TEXT,
    "state_hash": TEXT,
}

TIME: Json = {"type": "string", "format": "date-time"}
GRANTS = listed(
    record(
        {"role": {**TEXT, "description": "read, write, admin, operator, or a role that was defined."}},
        {
            "prefix": {**TEXT, "description": "With read, write and admin."},
            "key": {**TEXT, "description": "In place of a prefix: one key, granted through etcd's API."},
            "start": {**TEXT, "description": "In place of a prefix: a range, granted through etcd's API."},
            "end": {**TEXT, "description": "The first key after that range, if it has an end."},
            **{f"{name}_base64": TEXT for name in ("prefix", "key", "start", "end")},
        },
    )
)
ROLE = {"name": TEXT, "grants": GRANTS}
TOKEN = {
    "id": TEXT,
    "name": TEXT,
    "grants": GRANTS,
    "rate": {**WHOLE, "description": "Operations a second on each node; 0: no limit."},
    "created": TIME,
    "created_by": {**nullable(TEXT), "description": "The id of the token that asked for it."},
    "expires": nullable(TIME),
    "expired": YES_OR_NO,
    "identity": {
        **nullable(record({"issuer": TEXT, "subject": TEXT})),
        "description": "Who has it, if it has no secret.",
    },
}

CHANGE_TYPE: Json = {"enum": ["put", "delete"]}
KEY: dict[str, Json] = {
    "key": {**TEXT, "description": "Where it is UTF-8."},
    "key_base64": {**BASE64, "description": "Where it is not."},
}
CHANGE: dict[str, Json] = {  # all fields but the type
    **KEY,
    "cause": {"enum": ["deleted", "expired"], "description": "Of a delete."},
    "value": {"type": "string", "description": "Of a put, where it is UTF-8; else base64."},
    "base64": TEXT,
    "content_type": TEXT,
    "create_revision": WHOLE,
    "mod_revision": WHOLE,
    "version": WHOLE,
    "lease": TEXT,
    "expires_in_ms": WHOLE,
    "previous": {**nullable(ref("Item")), "description": "With ?previous=true; null: absent."},
}

LEASE = {
    "id": TEXT,
    "ttl_ms": {**WHOLE, "description": "How long it lasts unless it is kept."},
    "expires_in_ms": {**WHOLE, "description": "How much of that is left."},
    "keys_total": {**WHOLE, "description": "Keys that hang on it."},
}
CLAIM = {"token": nullable(WHOLE), "value": nullable(TEXT), "lease": nullable(TEXT)}

SCHEMAS: dict[str, Json] = {
    "Lease": record(LEASE),
    "Item": record(
        {
            "content_type": TEXT,
            "create_revision": WHOLE,
            "mod_revision": WHOLE,
            "version": WHOLE,
        },
        {
            **KEY,
            "value": {"type": "string", "description": "Where it is UTF-8."},
            "base64": {"type": "string", "description": "Where it is not."},
            "lease": {"type": "string", "description": "Where the key hangs on one."},
            "expires_in_ms": {**WHOLE, "description": "How much is left of that, where this node knows."},
        },
    ),
    "PastChange": record({**REVISION, "time": TIME, "type": CHANGE_TYPE}, CHANGE),
    **{kind.result_type.__name__: _of_result(kind.result_type) for kind in POSTED.values()},
    # These come later to override the derived schemas: `touch` responds like a put, without internal fields.
    "Written": record(
        REVISION,
        {
            **PREVIOUS,
            "size": {**WHOLE, "description": "The length of a large value, in bytes."},
            "sha256": {**TEXT, "description": "The digest of a large value, in hexadecimal."},
        },
    ),
    "Deleted": record({**REVISION, "deleted": WHOLE}, PREVIOUS),
    "Snapshot": record(SNAPSHOT, {"damage": {**TEXT, "description": "Why it can't be read."}}),
    "Token": record(
        TOKEN, {"user": {**record({"roles": listed(TEXT)}), "description": "Only for a user of etcd's API."}}
    ),
    "Role": record(ROLE),
    "Operation": record(
        {
            "id": TEXT,
            "kind": TEXT,
            "state": {"type": "string", "enum": ["running", "done", "failed"]},
            "progress": {"type": "number", "minimum": 0, "maximum": 1},
            "result": {"description": "null until it is done."},
            "detail": {"type": "string", "description": "Why it failed."},
        }
    ),
    "Security": record(
        {
            "tls": {**YES_OR_NO, "description": "On the API's port."},
            "peer_tls": {**YES_OR_NO, "description": "Between members."},
            "auth": TEXT,
            "certificates": listed(
                record({"use": TEXT, "names": listed(TEXT), "not_after": TEXT, "seconds_left": NUMBER})
            ),
            "reload_problems": listed(TEXT),
        }
    ),
    "Health": record(
        {"status": {"const": "ok"}},
        {"checks": listed(record({"name": TEXT, "ok": YES_OR_NO, "detail": TEXT}))},
    ),
    **_of_types(NodeStatus, PeerStatus, Alarm, TransactionBody, *LINE_BODIES.values()),
    "LineBody": {"anyOf": [ref(each.__name__) for each in LINE_BODIES.values()]},
    **_of_types(TransferBody, MemberBody, Quorum, CreateBody, RoleBody, LeaseBody, LockBody),
    "MembershipChange": record({"dry_run": YES_OR_NO, "before": ref("Quorum"), "after": ref("Quorum")}),
}


ITEM: Json = {
    "key": "hello",
    "value": "world",
    "content_type": "text/plain",
    "create_revision": 57,
    "mod_revision": 57,
    "version": 1,
}
PAST_CHANGES: list[Json] = [
    {
        "revision": 58,
        "time": "2026-11-23T17:58:23.117Z",
        "type": "delete",
        "key": "hello",
        "cause": "deleted",
    },
    {"revision": 57, "time": "2026-11-23T17:58:22.430Z", "type": "put", **ITEM},
]
LEASE_EXAMPLE: Json = {"id": "6d2f10000", "ttl_ms": 30000, "expires_in_ms": 21400, "keys_total": 1}
TOKEN_EXAMPLE: Json = {
    "id": "5f0d4c7a91b2e836",
    "name": "ci",
    "grants": [{"role": "write", "prefix": "builds/"}],
    "rate": 100,
    "created": "2026-11-23T17:58:22Z",
    "created_by": "9b1f0c2a77e4d653",
    "expires": None,
    "expired": False,
    "identity": None,
}
ROLE_EXAMPLE: Json = {
    "name": "on-call",
    "grants": [{"role": "operator"}, {"role": "read", "prefix": "config/"}],
}
SNAPSHOT_EXAMPLE: Json = {
    "id": "0000000000000637-00000001-r63666-20261123T175822.430Z-2f5d1edc",
    "index": 637,
    "term": 1,
    "revision": 63666,
    "time": "2026-11-23T17:58:22.430Z",
    "bytes": 13710546,
    "keys": 63666,
    "sha256": "34604461c843fdcb753f8c65cfc5e2d71d2005bd95dd3a914c2ae4e6127a5782",
    "state_hash": "f869b5f214d53aee65dede48bbfb90de",
}
OPERATION_EXAMPLE: Json = {
    "id": "snapshot-1",
    "kind": "snapshot",
    "state": "running",
    "progress": 0.0,
    "result": None,
    "detail": "",
}
STANDING: Json = {"voters": ["n1", "n2", "n3"], "learners": [], "quorum": 2, "reachable": 3, "tolerance": 1}
MEMBERSHIP_CHANGE_EXAMPLE: Json = {
    "dry_run": False,
    "before": STANDING,
    "after": STANDING | {"learners": ["n4"]},
}
MEMBER: Json = {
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
}
ROOM = record(
    {
        "refusing": {
            **listed({"enum": ["quota", "disk", "memory"]}),
            "description": "What there is too little of for writes that grow.",
        },
        "quota_bytes": {**WHOLE, "description": "What `bytes` may come to; 0: anything."},
        "disk_free_bytes": nullable(WHOLE),
        "disk_free_bytes_min": WHOLE,
        "memory_available_bytes": nullable(WHOLE),
        "memory_available_bytes_min": WHOLE,
        "memory_resident_bytes": nullable(WHOLE),
    }
)
STATUS: Json = {
    "name": "n1",
    "cluster_id": "a39f7368beda347861f1e7c072913d45",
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
        "id": "0000000000000637-00000001-r63666-20261123T175822.430Z-2f5d1edc",
        "index": 637,
        "term": 1,
        "bytes": 13710546,
        "state": "idle",
        "store": "/var/lib/raftkv/snapshots",
    },
    "peers": [MEMBER],
    "quorum": STANDING,
    "ready": True,
    "ready_reason": "",
    "started": True,
    "draining": False,
    "workers": 0,
    "protocol_level": 1,
    "cluster_secrets": 1,
    "disk_key": None,
    "time": 1763920702.4,
    "alarms": [],
    "room": {
        "refusing": [],
        "quota_bytes": 0,
        "disk_free_bytes": 64424509440,
        "disk_free_bytes_min": 67108864,
        "memory_available_bytes": 8589934592,
        "memory_available_bytes_min": 67108864,
        "memory_resident_bytes": 157286400,
    },
    "security": {"tls": False, "peer_tls": False, "auth": "off", "certificates": [], "reload_problems": []},
    "revision": 64235,
    "keys": 63666,
    "bytes": 52000000,
    "version": "1.2.3",
    "acknowledged_means": "fsynced on a majority of the members, the leader among them",
}


@dataclass(frozen=True, slots=True)
class Shape:
    """A JSON body, or text if `schema` is `TEXT`."""

    schema: Json
    example: Any


# The bodies of 2xx responses, by route name. For a route that streams lines, this is one line.
ANSWERS: dict[str, Shape] = {
    "get_key": Shape(ref("Item"), ITEM),
    "put_key": Shape(ref("Written"), {"revision": 57}),
    "delete_key": Shape(ref("Deleted"), {"revision": 58, "deleted": 1}),
    "change_key": Shape(
        {"anyOf": [ref(kind.result_type.__name__) for kind in POSTED.values()]},
        {"revision": 59, "value": 42},
    ),
    "list_keys": Shape(
        record(
            {
                **REVISION,
                "items": listed(ref("Item")),
                "next_cursor": {
                    **nullable(TEXT),
                    "description": "For the next page; null: this is the last.",
                },
            },
            {
                "prefixes": {**listed(TEXT), "description": "With ?delimiter=."},
                "prefixes_base64": {**listed(BASE64), "description": "Those that are not UTF-8."},
            },
        ),
        {"revision": 57, "items": [ITEM], "next_cursor": None},
    ),
    "delete_prefix": Shape(
        record({**REVISION, "deleted": WHOLE, "more": YES_OR_NO}),
        {"revision": 60, "deleted": 12, "more": False},
    ),
    "transact": Shape(
        record(
            {
                "succeeded": {**YES_OR_NO, "description": "Whether every comparison held."},
                **REVISION,
                "responses": {
                    **listed(nullable({"type": "object"})),
                    "description": "As single calls answer, in order; null: a get of an absent key.",
                },
            }
        ),
        {"succeeded": True, "revision": 61, "responses": [{"revision": 61}, {"revision": 61, "deleted": 1}]},
    ),
    "grant_lease": Shape(record({"id": TEXT, "ttl_ms": WHOLE}), {"id": "6d2f10000", "ttl_ms": 30000}),
    "list_leases": Shape(
        record({"leases": listed(ref("Lease")), "next_cursor": nullable(TEXT)}),
        {"leases": [LEASE_EXAMPLE], "next_cursor": None},
    ),
    "get_lease": Shape(
        record(
            {**LEASE, "keys": listed(TEXT)},
            {"keys_base64": {**listed(BASE64), "description": "Those that are not UTF-8."}},
        ),
        {**LEASE_EXAMPLE, "keys": ["jobs/6d2f10000"]},
    ),
    "end_lease": Shape(record({**REVISION, "deleted": WHOLE}), {"revision": 58, "deleted": 1}),
    "keep_lease": Shape(record({"ttl_ms": WHOLE}), {"ttl_ms": 30000}),
    **{
        name: Shape(
            record({"token": WHOLE, "lease": TEXT, "ttl_ms": WHOLE}),
            {"token": 57, "lease": "6d2f10000", "ttl_ms": 10000},
        )
        for name in ("take_lock", "campaign")
    },
    **{
        name: Shape(
            record({**CLAIM, "waiting": listed(record(CLAIM))}),
            {"token": 57, "value": "who I am", "lease": "6d2f10000", "waiting": []},
        )
        for name in ("get_lock", "get_election")
    },
    **{
        name: Shape(record({**REVISION, "released": YES_OR_NO}), {"revision": 58, "released": True})
        for name in ("release_lock", "resign")
    },
    "get_history": Shape(
        record({**REVISION, "oldest_revision": WHOLE, "changes": listed(ref("PastChange"))}),
        {"revision": 58, "oldest_revision": 1, "changes": PAST_CHANGES},
    ),
    "compact_history": Shape(record({"oldest_revision": WHOLE}), {"oldest_revision": 57}),
    "status": Shape(
        {
            "allOf": [
                ref("NodeStatus"),
                record(
                    {
                        "time": {"type": "number", "description": "This node's clock, in Unix seconds."},
                        "alarms": listed(ref("Alarm")),
                        "room": ROOM,
                        "security": ref("Security"),
                        "revision": WHOLE,
                        "keys": WHOLE,
                        "bytes": WHOLE,
                        "version": TEXT,
                        "workers": {
                            "type": "integer",
                            "description": "Other processes that serve its clients.",
                        },
                        "acknowledged_means": TEXT,
                    }
                ),
            ]
        },
        STATUS,
    ),
    "limits": Shape(
        record(
            {
                "limits": listed(
                    record(
                        {
                            "name": TEXT,
                            "value": NUMBER,
                            "default": NUMBER,
                            "unit": TEXT,
                            "flag": TEXT,
                            "help": TEXT,
                        }
                    )
                )
            }
        ),
        {
            "limits": [
                {
                    "name": "value_bytes_max",
                    "value": 1048576,
                    "default": 1048576,
                    "unit": "bytes",
                    "flag": "--value-bytes-max",
                    "help": "Bytes of a value; more belongs in an object store.",
                }
            ]
        },
    ),
    "cluster": Shape(
        record(
            {
                "cluster_id": TEXT,
                "term": WHOLE,
                "leader": nullable(TEXT),
                "quorum": WHOLE,
                "voters": WHOLE,
                "reachable": WHOLE,
                "failures_tolerated": {**WHOLE, "description": "Members that may still go, as things are."},
                "members": listed(ref("PeerStatus")),
            }
        ),
        {
            "cluster_id": "a39f7368beda347861f1e7c072913d45",
            "term": 3,
            "leader": "n1",
            "quorum": 2,
            "voters": 3,
            "reachable": 3,
            "failures_tolerated": 1,
            "members": [MEMBER],
        },
    ),
    "add_member": Shape(ref("MembershipChange"), MEMBERSHIP_CHANGE_EXAMPLE),
    "remove_member": Shape(ref("MembershipChange"), MEMBERSHIP_CHANGE_EXAMPLE),
    "promote_member": Shape(ref("MembershipChange"), MEMBERSHIP_CHANGE_EXAMPLE),
    "transfer_leadership": Shape(
        record({"leader": nullable(TEXT), "term": WHOLE}),
        {"leader": "n2", "term": 4},
    ),
    "list_tokens": Shape(
        record({**REVISION, "tokens": listed(ref("Token"))}), {"revision": 57, "tokens": [TOKEN_EXAMPLE]}
    ),
    "get_own_token": Shape(ref("Token"), TOKEN_EXAMPLE),
    "create_token": Shape(
        record({**TOKEN, **REVISION}, {"token": {**TEXT, "description": "Here and nowhere else."}}),
        {
            **TOKEN_EXAMPLE,
            "token": f"rkv_{TOKEN_EXAMPLE['id']}_" + "0123456789abcdef" * 4,
            "revision": 57,
        },
    ),
    "revoke_token": Shape(
        record({**REVISION, "revoked": TEXT}), {"revision": 58, "revoked": TOKEN_EXAMPLE["id"]}
    ),
    "list_roles": Shape(
        record({**REVISION, "roles": listed(ref("Role"))}), {"revision": 57, "roles": [ROLE_EXAMPLE]}
    ),
    "set_role": Shape(record({**ROLE, **REVISION}), {**ROLE_EXAMPLE, "revision": 58}),
    "delete_role": Shape(record({**REVISION, "deleted": TEXT}), {"revision": 59, "deleted": "on-call"}),
    "list_snapshots": Shape(
        record({"snapshots": listed(ref("Snapshot"))}), {"snapshots": [SNAPSHOT_EXAMPLE]}
    ),
    "create_snapshot": Shape(ref("Operation"), OPERATION_EXAMPLE),
    "get_snapshot": Shape(
        record(
            {
                **SNAPSHOT,
                "cluster": TEXT,
                "members": listed(TEXT),
                "data_bytes": WHOLE,
                "raw_bytes": WHOLE,
                "idempotency_records": WHOLE,
                "chunks": WHOLE,
            }
        ),
        {
            **SNAPSHOT_EXAMPLE,
            "cluster": "2f5d1edc0f5be9a6f8b7b0ce59a1dc6e",
            "members": ["n1", "n2", "n3"],
            "data_bytes": 50163761,
            "raw_bytes": 53902112,
            "idempotency_records": 0,
            "chunks": 7,
        },
    ),
    "delete_snapshot": Shape(record({"deleted": TEXT}), {"deleted": SNAPSHOT_EXAMPLE["id"]}),
    "verify_snapshot": Shape(
        ref("Operation"),
        OPERATION_EXAMPLE | {"id": "verify-" + SNAPSHOT_EXAMPLE["id"] + "-2", "kind": "verify"},
    ),
    "get_operation": Shape(
        ref("Operation"), OPERATION_EXAMPLE | {"state": "done", "progress": 1.0, "result": SNAPSHOT_EXAMPLE}
    ),
    "livez": Shape(ref("Health"), {"status": "ok"}),
    "readyz": Shape(
        ref("Health"),
        {"status": "ok", "checks": [{"name": "linearizable_read", "ok": True, "detail": "it succeeded"}]},
    ),
    "startupz": Shape(ref("Health"), {"status": "ok"}),
    "openapi": Shape({"type": "object"}, {"openapi": "3.1.0"}),
}

CHANGED = (
    '{"revision":58,"changes":[{"type":"put","key":"hello","value":"world","content_type":"text/plain",'
    '"create_revision":58,"mod_revision":58,"version":1}]}'
)
EVENT = f"id: 58\nevent: change\ndata: {CHANGED}\n\n"
LINES: dict[str, str] = {
    "watch": CHANGED + '\n{"revision":91}\n',
    "list_keys": msgspec.json.encode(ITEM).decode() + "\n",
    "batch": '{"status":201,"revision":57}\n{"status":200,"revision":58,"value":42}\n'
    '{"status":412,"code":"precondition_failed","outcome":"not_applied","retryable":false,'
    '"detail":"nothing was written: the condition on the key does not hold, '
    'its mod_revision is 57","settled":true,"current":57}\n',
    "export": msgspec.json.encode(ITEM).decode() + '\n{"_end":true,"count":1,"revision":57,"sha256":'
    '"018c4fd58dd197d3f54cfd3c30970608cb3762047231bbc0ef926a50223ab782"}\n',
}

# Request bodies, by the route's name.
BODIES: dict[str, Shape] = {
    "grant_lease": Shape(ref("LeaseBody"), {"ttl": "30s"}),
    **{
        name: Shape(ref("LockBody"), {"ttl": "10s", "wait": "30s", "value": "who I am"})
        for name in ("take_lock", "campaign")
    },
    "put_key": Shape(TEXT, "world"),
    "change_key": Shape(TEXT, "a line\n"),
    "transact": Shape(
        ref("TransactionBody"),
        {
            "compare": [{"key": "lock", "target": "value", "op": "==", "value": "me"}],
            "success": [{"put": {"key": "job/1", "value": "done"}}, {"delete": {"key": "lock"}}],
            "failure": [{"get": {"key": "lock"}}],
        },
    ),
    "batch": Shape(
        ref("LineBody"),
        '{"op":"put","key":"hello","value":"world"}\n{"op":"incr","key":"visits","by":1}\n'
        '{"op":"put","key":"hello","value":"moon","if_revision":56}\n',
    ),
    "add_member": Shape(
        ref("MemberBody"),
        {
            "name": "n4",
            "peer": "10.0.0.4:8401",
            "client_url": "http://10.0.0.4:8400",
            "auto_promote": True,
        },
    ),
    "transfer_leadership": Shape(ref("TransferBody"), {"to": "n2"}),
    "create_token": Shape(
        ref("CreateBody"),
        {"name": "ci", "grants": [{"role": "write", "prefix": "builds/"}], "rate": 100},
    ),
    "set_role": Shape(ref("RoleBody"), {"grants": ROLE_EXAMPLE["grants"]}),
}

# Example details by problem code, taken from real nodes. A code without one shows its title.
PROBLEM_DETAILS: dict[str, str] = {
    "bad_request": "query parameter consistency: 'sometimes' is not allowed; allowed is linearizable or "
    "stale",
    "body_too_large": "body: it has 5242880 bytes; at most 4194304 are allowed (--body-bytes-max)",
    "draining": "this node is shutting down and takes no more writes; try another node",
    "forbidden": "token 5f0d4c7a91b2e836:ci has no read for the key or prefix 'secrets/db'; it has read for "
    "the prefixes nothing",
    "foreign_origin": "a web page of http://example.com sent this request; allowed are pages of this node's "
    "own origin, and of those given with --allow-origin. Behind a proxy that changes the Host header, give "
    "its name with --allow-host",
    "headers_too_large": "the headers have more than 32768 bytes (--header-bytes-max)",
    "http_version": "HTTP/0.9 is not supported; allowed: HTTP/1.1, HTTP/1.0",
    "idempotency_expired": "the outcome under this idempotency key is no longer kept: the request may have "
    "been done long ago, so read before writing again. The lowest n accepted from this client is 3977",
    "idempotency_mismatch": "this idempotency key came before with a different request; use a new key for a "
    "new request",
    "in_flight": "the first request under this idempotency key is still on its way; ask again for its "
    "outcome",
    "key_not_found": "no key 'hello' at revision 57",
    "key_too_large": "path: key: the key has 4097 bytes; at most 4096 are allowed (--key-bytes-max)",
    "method_not_allowed": "/v1/kv/{key} does not take PATCH; allowed: DELETE, GET, HEAD, POST, PUT",
    "change_in_flight": "the last change of membership is not committed yet; one at a time, so try again "
    "shortly",
    "member_exists": "n2 is a member of this cluster already. If its disk is lost, remove it and add it "
    "again",
    "quorum_at_risk": "n1 is the only voter: without it there is no cluster",
    "last_admin": "it is the last administrator of every key that neither expires nor ends with another "
    "token; make another one first",
    "no_leader": "no leader is known to this node; nothing was written, try again shortly",
    "no_such_member": "the cluster has no member n9; it has n1, n2, n3",
    "no_such_operation": "no operation 'snapshot-9' on this node; the last 100 are kept",
    "no_such_route": "there is nothing at '/v2'; keys are at /v1/kv/KEY, and /openapi.json and /docs say "
    "what else there is",
    "not_implemented": "method 'PROPFIND' is not implemented; allowed: DELETE, GET, HEAD, POST, PUT",
    "precondition_failed": "nothing was written: the condition on the key does not hold, its mod_revision is "
    "57",
    "quota_exceeded": "keys and values have 104857588 bytes; with this write they would have more than the "
    "quota of 104857600 (--quota-bytes): delete keys, which always passes, or raise it",
    "range_not_satisfiable": "the range is outside of the value, which has 5 bytes",
    "rate_limited": "this token may do 100 operations a second on a node; try again in 0.010 s",
    "role_not_found": "there is no such role",
    "token_exists": "this identity has a token already: revoke that first",
    "token_not_found": "there is no token with the id '5f0d4c7a91b2e836'",
    "unauthenticated": "this cluster wants a token: send `Authorization: Bearer TOKEN`",
    "unsupported_media_type": "header Content-Encoding: 'gzip' is not supported; allowed is identity, or "
    "none",
    "wrong_host": "browsers may not reach this node as 'example.com'; add the name with --allow-host",
    "value_too_large": "body: the value has 2097152 bytes; at most 1048576 are allowed (--value-bytes-max)",
}
