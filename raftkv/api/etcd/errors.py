"""Maps raftkv's errors to etcd's codes and messages. Clients compare these strings exactly.

`EtcdError` is for errors that only the etcd API has. All others arrive as problem documents, from this node
or from the leader, and are mapped by their code.

The conversion starts from a response and not from an exception, because the error of a call that a follower
has relayed was raised on the leader.
"""

from __future__ import annotations

from enum import IntEnum
from http import HTTPStatus
from typing import Final, NamedTuple

import msgspec

from raftkv.api.pipeline.request import Request
from raftkv.api.wire.problems import PROBLEM
from raftkv.api.wire.responses import JSON, Response, encode_json
from raftkv.errors import BadRequest, Forbidden

NO_KEY: Final = "etcdserver: key is not provided"
KEY_NOT_FOUND: Final = "etcdserver: key not found"
VALUE_PROVIDED: Final = "etcdserver: value is provided"
LEASE_PROVIDED: Final = "etcdserver: lease is provided"
TOO_MANY_OPERATIONS: Final = "etcdserver: too many operations in txn request"
DUPLICATE_KEY: Final = "etcdserver: duplicate key given in txn request"
INVALID_SORT: Final = "etcdserver: invalid sort option"
FUTURE_REVISION: Final = "etcdserver: mvcc: required revision is a future revision"
COMPACTED: Final = "etcdserver: mvcc: required revision has been compacted"
BAD_PEER_URLS: Final = "etcdserver: given member URLs are invalid"
PEER_URL_EXISTS: Final = "etcdserver: Peer URLs already exists"
NOT_A_LEARNER: Final = "etcdserver: can only promote a learner member"
LEARNER_NOT_READY: Final = "etcdserver: can only promote a learner member which is in sync with leader"
TOO_FEW_STARTED: Final = "etcdserver: re-configuration failed due to not enough started members"
UNHEALTHY: Final = "etcdserver: unhealthy cluster"
NO_LEADER: Final = "etcdserver: no leader"
NO_MEMBER: Final = "etcdserver: member not found"
BAD_TRANSFEREE: Final = "etcdserver: bad leader transferee"
NO_SERVICE: Final = "unknown service"
NO_AUTH: Final = "etcdserver: authentication is not enabled"
WRONG_PASSWORD: Final = "etcdserver: authentication failed, invalid user ID or password"
NO_USER: Final = "etcdserver: user name is empty"
NO_PASSWORD_USER: Final = "auth: authentication failed, password was given for no password user"
NO_ROOT_USER: Final = "etcdserver: root user does not exist"
NO_ROOT_ROLE: Final = "etcdserver: root user does not have root role"
USER_EXISTS: Final = "etcdserver: user name already exists"
USER_NOT_FOUND: Final = "etcdserver: user name not found"
ROLE_EMPTY: Final = "etcdserver: role name is empty"
ROLE_EXISTS: Final = "etcdserver: role name already exists"
ROLE_NOT_FOUND: Final = "etcdserver: role name not found"
ROLE_NOT_GRANTED: Final = "etcdserver: role is not granted to the user"
PERMISSION_NOT_GIVEN: Final = "etcdserver: permission not given"
PERMISSION_NOT_GRANTED: Final = "etcdserver: permission is not granted to the role"
INVALID_AUTH_MANAGEMENT: Final = "etcdserver: invalid auth management"
AUTH_REQUIRED: Final = "raftkv: a cluster with tokens can disable authentication only with --auth off"
EMPTY_WATCH: Final = "mvcc: watcher range is empty"
DUPLICATE_WATCH: Final = "mvcc: duplicate watch ID provided on the WatchStream"
STALE_MEMBER: Final = "raftkv: this member is cut off from the leader; retry on another member"
CREDENTIALS_CHANGED: Final = "raftkv: the password or the permissions have changed; open the stream again"
TTL_TOO_LARGE: Final = "etcdserver: too large lease TTL"
ELECTION_NOT_LEADER: Final = "election: not leader"
ELECTION_NO_LEADER: Final = "election: no leader"


class Code(IntEnum):
    """gRPC's status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


# The JSON gateway's HTTP status for each code.
HTTP_STATUS: Final[dict[Code, int]] = {
    Code.OK: 200,
    Code.CANCELLED: 408,
    Code.UNKNOWN: 500,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.DATA_LOSS: 500,
    Code.UNAUTHENTICATED: 401,
}


class Status(NamedTuple):
    code: Code
    message: str


# The code for each message of `EtcdError`. Any message that is not listed has INVALID_ARGUMENT.
_CODE_BY_MESSAGE: Final[dict[str, Code]] = {
    FUTURE_REVISION: Code.OUT_OF_RANGE,
    COMPACTED: Code.OUT_OF_RANGE,
    TTL_TOO_LARGE: Code.OUT_OF_RANGE,
    UNHEALTHY: Code.UNAVAILABLE,
    STALE_MEMBER: Code.UNAVAILABLE,
    CREDENTIALS_CHANGED: Code.UNAVAILABLE,
    NO_MEMBER: Code.NOT_FOUND,
    PEER_URL_EXISTS: Code.FAILED_PRECONDITION,
    NOT_A_LEARNER: Code.FAILED_PRECONDITION,
    LEARNER_NOT_READY: Code.FAILED_PRECONDITION,
    TOO_FEW_STARTED: Code.FAILED_PRECONDITION,
    NO_SERVICE: Code.NOT_FOUND,
    NO_AUTH: Code.FAILED_PRECONDITION,
    NO_PASSWORD_USER: Code.UNKNOWN,
    NO_ROOT_USER: Code.FAILED_PRECONDITION,
    NO_ROOT_ROLE: Code.FAILED_PRECONDITION,
    USER_EXISTS: Code.FAILED_PRECONDITION,
    USER_NOT_FOUND: Code.FAILED_PRECONDITION,
    ROLE_EXISTS: Code.FAILED_PRECONDITION,
    ROLE_NOT_FOUND: Code.FAILED_PRECONDITION,
    ROLE_NOT_GRANTED: Code.FAILED_PRECONDITION,
    PERMISSION_NOT_GRANTED: Code.FAILED_PRECONDITION,
    AUTH_REQUIRED: Code.FAILED_PRECONDITION,
    BAD_TRANSFEREE: Code.FAILED_PRECONDITION,
    ELECTION_NOT_LEADER: Code.UNKNOWN,
    ELECTION_NO_LEADER: Code.UNKNOWN,
}


class EtcdError(BadRequest):
    """A rejection whose message is one of the strings above."""


# Problems that etcd has a message for, by their code.
_BY_PROBLEM: Final[dict[str, Status]] = {
    "compacted": Status(Code.OUT_OF_RANGE, COMPACTED),
    # A put with `ignore_value` or `ignore_lease` has found no key.
    "precondition_failed": Status(Code.INVALID_ARGUMENT, KEY_NOT_FOUND),
    "lease_not_found": Status(Code.NOT_FOUND, "etcdserver: requested lease not found"),
    "lease_exists": Status(Code.FAILED_PRECONDITION, "etcdserver: lease already exists"),
    "unauthenticated": Status(Code.UNAUTHENTICATED, "etcdserver: invalid auth token"),
    "forbidden": Status(Code.PERMISSION_DENIED, "etcdserver: permission denied"),
    "no_such_member": Status(Code.NOT_FOUND, NO_MEMBER),
    "no_leader": Status(Code.UNAVAILABLE, NO_LEADER),
    "not_leader": Status(Code.UNAVAILABLE, NO_LEADER),
    "draining": Status(Code.UNAVAILABLE, "etcdserver: server stopped"),
    "not_ready": Status(Code.UNAVAILABLE, "etcdserver: request timed out"),
    "request_timeout": Status(Code.UNAVAILABLE, "etcdserver: request timed out"),
    "commit_timeout": Status(Code.UNAVAILABLE, "etcdserver: request timed out"),
    "in_flight": Status(Code.UNAVAILABLE, "etcdserver: request timed out"),
    "leader_changed": Status(Code.UNAVAILABLE, "etcdserver: leader changed"),
    "overloaded": Status(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"),
    "rate_limited": Status(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"),
    "quota_exceeded": Status(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
    "disk_space_low": Status(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
    "memory_low": Status(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
    "value_too_large": Status(Code.INVALID_ARGUMENT, "etcdserver: request is too large"),
    "body_too_large": Status(Code.INVALID_ARGUMENT, "etcdserver: request is too large"),
}

# Problems that etcd has no message for. Their own detail is used instead.
_CODES: Final[dict[str, Code]] = {
    "bad_request": Code.INVALID_ARGUMENT,
    "key_too_large": Code.INVALID_ARGUMENT,
    "headers_too_large": Code.INVALID_ARGUMENT,
    "unsupported_media_type": Code.INVALID_ARGUMENT,
    "idempotency_mismatch": Code.INVALID_ARGUMENT,
    "foreign_origin": Code.PERMISSION_DENIED,
    "wrong_host": Code.PERMISSION_DENIED,
    "too_many_leases": Code.RESOURCE_EXHAUSTED,
    "too_many_tokens": Code.RESOURCE_EXHAUSTED,
    "too_many_roles": Code.RESOURCE_EXHAUSTED,
    # etcd's "database space exceeded" would send the operator looking for the cluster's alarm NOSPACE.
    "over_quota": Code.RESOURCE_EXHAUSTED,
    "lock_held": Code.DEADLINE_EXCEEDED,
    "not_implemented": Code.UNIMPLEMENTED,
    "no_such_route": Code.UNIMPLEMENTED,
    "not_audited": Code.UNAVAILABLE,
    "store_unavailable": Code.UNAVAILABLE,
    "result_unavailable": Code.UNAVAILABLE,
    "value_lost": Code.DATA_LOSS,
    "value_not_inline": Code.FAILED_PRECONDITION,
    "change_in_flight": Code.FAILED_PRECONDITION,
    "quorum_at_risk": Code.FAILED_PRECONDITION,
    "not_caught_up": Code.FAILED_PRECONDITION,
    "transfer_failed": Code.FAILED_PRECONDITION,
    "internal": Code.INTERNAL,
}


def grpc_status(code: str, detail: str) -> Status:
    """Returns etcd's status for a problem's `code` and `detail`."""
    if code == BadRequest.code and detail in _CODE_BY_MESSAGE:
        return Status(_CODE_BY_MESSAGE[detail], detail)
    return _BY_PROBLEM.get(code) or Status(_CODES.get(code, Code.UNKNOWN), detail)


def response_status(request: Request, response: Response) -> Status:
    """Converts an error response to etcd's status."""
    if response.content_type != PROBLEM:  # from a proxy in front of the leader
        return Status(Code.UNAVAILABLE, f"the leader's address responded with HTTP status {response.status}")
    problem = msgspec.json.decode(response.body)
    if problem["code"] == "unauthenticated" and "Authorization" not in request.headers:
        certificate = request.connection.certificate
        # Over gRPC, etcd treats any certificate's common name as a user, so the error is "permission denied".
        # `etcdctl endpoint health` relies on that.
        if certificate is not None and certificate.common_name and JSON not in request.route.produces:
            return grpc_status(Forbidden.code, problem["detail"])
        return Status(Code.INVALID_ARGUMENT, NO_USER)
    return grpc_status(problem["code"], problem["detail"])


def is_not_applied(response: Response) -> bool:
    """Whether an error response promises that its write had no effect. A proxy's promises nothing."""
    return (
        response.content_type == PROBLEM
        and msgspec.json.decode(response.body).get("outcome") == "not_applied"
    )


def render_etcd_error(request: Request, response: Response) -> Response:
    """Converts an error to the format of etcd's JSON gateway. If a follower has relayed the request, the
    error is returned unchanged, because the follower needs it to decide on a retry."""
    if (
        response.content_type != PROBLEM
        or JSON not in request.route.produces
        or "Raftkv-Forwarded-By" in request.headers
    ):
        return response
    code, message = response_status(request, response)
    body = {"error": message, "code": int(code), "message": message}
    # No gRPC code stands for a wrong host name, which has the same status in both APIs.
    status = response.status if response.status == HTTPStatus.MISDIRECTED_REQUEST else HTTP_STATUS[code]
    return Response(status, encode_json(body), JSON, response.headers, response.close)
