"""Calls of etcd's API, over gRPC and through the JSON gateway. Every field and error message counts."""

from __future__ import annotations

import json
from itertools import islice
from typing import Any

import grpc
from google.protobuf import text_format
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from raftkv.api.etcd import messages_pb2 as pb
from tests.releases.history import MixedCluster
from tests.releases.workload.observing import describe, steps
from tests.releases.workload.rest import fetch
from tests.support.waiting import HANG_S

# Each service, and its methods with their paths in the gateway.
SERVICES = {
    "etcdserverpb.KV": "Range kv/range Put kv/put DeleteRange kv/deleterange Txn kv/txn "
    "Compact kv/compaction",
    "etcdserverpb.Watch": "Watch watch",
    "etcdserverpb.Lease": "LeaseGrant lease/grant LeaseRevoke lease/revoke LeaseKeepAlive lease/keepalive "
    "LeaseTimeToLive lease/timetolive LeaseLeases lease/leases",
    "v3lockpb.Lock": "Lock lock/lock Unlock lock/unlock",
    "v3electionpb.Election": "Campaign election/campaign Proclaim election/proclaim Leader election/leader "
    "Observe election/observe Resign election/resign",
    "etcdserverpb.Cluster": "MemberList cluster/member/list MemberRemove cluster/member/remove "
    "MemberPromote cluster/member/promote",
    "etcdserverpb.Maintenance": "Status maintenance/status Alarm maintenance/alarm HashKV maintenance/hashkv "
    "Defragment maintenance/defragment MoveLeader maintenance/transfer-leadership",
    "etcdserverpb.Auth": "AuthStatus auth/status AuthEnable auth/enable Authenticate auth/authenticate "
    "UserAdd auth/user/add UserGet auth/user/get UserList auth/user/list UserDelete auth/user/delete "
    "UserChangePassword auth/user/changepw UserGrantRole auth/user/grant UserRevokeRole auth/user/revoke "
    "RoleAdd auth/role/add RoleGet auth/role/get RoleList auth/role/list RoleDelete auth/role/delete "
    "RoleGrantPermission auth/role/grant RoleRevokePermission auth/role/revoke",
}
METHODS = {
    name: (f"/{service}/{name}", f"/v3/{path}")
    for service, table in SERVICES.items()
    for name, path in zip(table.split()[::2], table.split()[1::2], strict=True)
}
MESSAGES = {"Compact": "Compaction", "Observe": "Leader"}  # those that are not named after their method

# A method, how many responses to read of an endless stream, and the request in protobuf's text format.
# {START} is the revision before the first step, {NOW} the current one, and {LEADER} the last campaign's key.
STEPS = """
Put key: "e/1" value: "one"
Put key: "e/1" value: "two" prev_kv: true
Put key: "e/2" value: "\\377"
Put key: "e/3"
Put key: "e/1" ignore_value: true
Put key: "e/none" ignore_value: true
Put value: "no key"
Put key: "e/4" lease: 99
Range key: "e/1"
Range key: "e/none"
Range key: "e/" range_end: "e0" limit: 2
Range key: "e/" range_end: "e0" keys_only: true sort_order: DESCEND sort_target: MOD
Range key: "e/" range_end: "e0" count_only: true serializable: true
Range key: "e/" range_end: "e0" min_mod_revision: {NOW}
Range key: "e/" range_end: "e0" revision: {START}
Range key: "e/1" revision: 99999
Txn compare { key: "e/1" target: VERSION version: 3 } success { request_put { key: "e/5" prev_kv: true } }
  success { request_range { key: "e/1" } } success { request_delete_range { key: "e/3" prev_kv: true } }
  success { request_txn { success { request_range { key: "e/2" } } } }
Txn compare { key: "e/1" target: VALUE value: "no" } failure { request_range { key: "e/1" } }
Txn success { request_put { key: "e/1" } } success { request_put { key: "e/1" } }
Txn
Watch 2 create_request { key: "e/3" start_revision: {NOW} prev_kv: true }
Watch 2 create_request { key: "e/" range_end: "e0" start_revision: {NOW} filters: NODELETE watch_id: 5 }
Range key: "e/" range_end: "e0" sort_order: ASCEND sort_target: VALUE limit: 2
Range key: "e/" range_end: "e0" sort_order: DESCEND sort_target: VERSION limit: 1
Range key: "e/" range_end: "e0" sort_order: DESCEND sort_target: CREATE limit: 1
Range key: "e/" range_end: "e0" min_create_revision: {NOW}
Range key: "e/" range_end: "e0" max_create_revision: {START}
Range key: "e/" range_end: "e0" max_mod_revision: {START}
Range key: "e/2" range_end: "\\000" limit: 1 keys_only: true
Range key: "e/2" range_end: "e/1"
Range
Txn compare { key: "e/" range_end: "e0" target: MOD result: GREATER mod_revision: {START} }
Txn compare { key: "e/none" target: CREATE create_revision: 0 } compare { key: "e/1" target: LEASE lease: 0 }
Txn compare { key: "e/none" target: VALUE result: NOT_EQUAL value: "v" }
Txn compare { key: "e/1" target: VERSION result: LESS version: 3 }
Watch 2 create_request { key: "e/" range_end: "e0" start_revision: {NOW} filters: NOPUT }
Watch 1 create_request { key: "e/2" range_end: "e/1" }
Put key: "e/1" value: "no" ignore_value: true
Put key: "e/1" lease: 99 ignore_lease: true
DeleteRange
HashKV
Compact revision: {NOW}
Compact revision: {START}
Compact revision: 99999
Range key: "e/1" revision: {START}
Watch 2 create_request { key: "e/1" start_revision: {START} }

LeaseGrant ID: 7 TTL: 86400
LeaseGrant ID: 7 TTL: 86400
LeaseGrant ID: 8 TTL: 9000000001
LeaseGrant ID: 8 TTL: 86300
Put key: "e/6" lease: 7
Put key: "e/6" value: "v" ignore_lease: true
Range key: "e/6"
Pause
LeaseTimeToLive ID: 7
LeaseTimeToLive ID: 7 keys: true
LeaseTimeToLive ID: 99
LeaseKeepAlive ID: 7
LeaseKeepAlive ID: 99
LeaseLeases
Lock name: "e/lock" lease: 7
Lock name: "e/lock" lease: 99
Unlock key: "e/lock/7"
Leader name: "e/db"
Campaign name: "e/db" lease: 8 value: "me"
Proclaim leader { {LEADER} } value: "still me"
Leader name: "e/db"
Observe 1 name: "e/db"
Resign leader { {LEADER} }
Proclaim leader { {LEADER} } value: "no"
LeaseRevoke ID: 7
LeaseRevoke ID: 8
LeaseRevoke ID: 8
DeleteRange key: "e/none"
DeleteRange key: "e/" range_end: "e0" prev_kv: true

MemberList
MemberRemove ID: 1
MemberPromote ID: 1
MoveLeader targetID: 1
Status
Alarm
Defragment

AuthStatus
AuthEnable
UserAdd name: "ann" password: "one"
UserAdd name: "ann" options { no_password: true }
RoleAdd name: "team"
RoleAdd name: "team"
RoleGrantPermission name: "team" perm { permType: READWRITE key: "e/" range_end: "e0" }
UserGrantRole user: "ann" role: "team"
UserGrantRole user: "ann" role: "none"
UserChangePassword name: "ann" password: "two"
Authenticate name: "ann" password: "one"
UserGet name: "ann"
UserGet name: "none"
UserList
UserDelete name: "none"
UserRevokeRole name: "ann" role: "none"
RoleGet role: "none"
RoleDelete role: "none"
RoleGet role: "team"
RoleList
RoleRevokePermission role: "team" key: "e/" range_end: "e0"
RoleRevokePermission role: "team" key: "e/" range_end: "e0"
UserRevokeRole name: "ann" role: "team"
RoleDelete role: "team"
UserDelete name: "ann"
"""


def observe(cluster: MixedCluster) -> dict[str, Any]:
    with grpc.insecure_channel(f"127.0.0.1:{cluster.api_port('n1')}") as channel:
        return {"gRPC": _run(cluster, channel), "JSON": _run(cluster, None)}


def _run(cluster: MixedCluster, channel: grpc.Channel | None) -> dict[str, Any]:
    start = now = cluster.status("n1")["revision"]
    observed, leader = {}, ""
    for name, line in steps(STEPS):
        if line == "Pause":  # A second must pass, so that a lease's remaining time differs from its TTL.
            fetch(cluster.api_port("n1"), f"GET /v1/kv/a?after={now}&timeout=1.1", None, _headers(cluster))
            continue
        method, _, text = line.partition(" ")
        count, text = (int(text[0]), text[1:]) if text[:1].isdigit() else (None, text)
        for variable, value in (("START", start), ("NOW", now), ("LEADER", leader)):
            text = text.replace(f"{{{variable}}}", str(value))
        request = text_format.Parse(text, _message(method, "Request")())
        if channel:
            responses = _over_grpc(channel, cluster.token, method, request, count)
        else:
            responses = _in_json(cluster, method, request, count)
        now = int(responses[-1].get("header", {}).get("revision", now))
        if method == "Campaign":
            leader = f'name: "e/db" key: "e/db/8" lease: 8 rev: {now}'
        observed[name] = describe([_steady(method, response) for response in responses])
    return observed


def _message(method: str, suffix: str) -> type[Message]:
    name = MESSAGES.get(method, method) + suffix
    return getattr(pb, f"Auth{name}" if method.startswith(("User", "Role")) else name)


def _headers(cluster: MixedCluster) -> dict[str, str]:
    return {"Authorization": f"Bearer {cluster.token}"}


def _over_grpc(channel: grpc.Channel, token: str, method: str, request: Message, count: int | None) -> list:
    call = channel.stream_stream(METHODS[method][0])(
        iter([request.SerializeToString()]), metadata=[("token", token)], timeout=HANG_S
    )
    try:
        responses = map(_message(method, "Response").FromString, islice(call, count))
        return [MessageToDict(response, preserving_proto_field_name=True) for response in responses]
    except grpc.RpcError as error:
        return [{"code": error.code().name, "message": error.details()}]
    finally:
        call.cancel()


def _in_json(cluster: MixedCluster, method: str, request: Message, count: int | None) -> list:
    body = json.dumps(MessageToDict(request, preserving_proto_field_name=True)).encode()
    port, path = cluster.api_port("n1"), METHODS[method][1]
    response, text = fetch(port, f"POST {path}", body, _headers(cluster), count)
    outside = {"HTTP status": response.status, "Content-Type": response.getheader("Content-Type")}
    return [json.loads(line) | outside for line in text.splitlines()]


def _steady(method: str, response: dict[str, Any]) -> dict[str, Any]:
    """Replaces what differs from run to run by what a client concludes from it."""
    own_id = response.get("header", {}).get("member_id")
    if "grantedTTL" in response and 0 <= int(response["grantedTTL"]) - int(response["TTL"]) < HANG_S:
        response["TTL"] = "a little less"
    if method == "LeaseLeases":  # The others have random ids.
        ids = [lease["ID"] for lease in response["leases"]]
        response["leases"] = sorted(each if len(each) == 1 else "random" for each in ids)
    if method == "Status":
        response["leader"] = response["leader"] == own_id
    if method == "MemberList":
        members = response["members"]
        response["members"] = {each["name"]: {**each, "ID": each["ID"] == own_id} for each in members}
    return response
