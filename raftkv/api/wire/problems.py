"""The only table from errors to HTTP statuses, and the problem documents (RFC 9457) made from it. PURE (no
I/O).

Every error that reaches a client is a `RaftkvError`: one from `raftkv/errors.py`, or one below that only
HTTP needs. No handler chooses a status for an error.

The state machine never raises for a false condition or a missing lease. It returns a result, which can be
stored under an idempotency key. `rejection` gives such a result its error and its message.
"""

from __future__ import annotations

from dataclasses import dataclass
from http import HTTPStatus

import msgspec

from raftkv import errors
from raftkv.errors import LimitExceeded, Outcome, RaftkvError
from raftkv.kv.idempotency import WINDOW
from raftkv.kv.operations import fenced
from raftkv.kv.operations.append import ResultTooLarge
from raftkv.kv.operations.history import NotInHistory
from raftkv.kv.operations.increment import NotANumber
from raftkv.kv.operations.leases import LeaseRefused
from raftkv.kv.operations.operation import PreconditionFailed
from raftkv.kv.operations.queues import ClaimLost
from raftkv.kv.operations.quotas import QuotaRefused
from raftkv.kv.operations.tokens import CIRCULAR_HANDOVER, RoleRefused, TokenRefused
from raftkv.kv.operations.transaction import TooMuchToRead
from raftkv.kv.operations.values import ReservationLost
from raftkv.kv.quotas import PREFIX_QUOTAS_MAX, BeyondQuota
from raftkv.kv.tokens import ROLES_MAX, TOKENS_MAX
from raftkv.model import Cold, IdempotencyExpired, IdempotencyMismatch, Result

PROBLEM = "application/problem+json"


class StreamEnded(ConnectionError):
    """An HTTP/2 stream was reset, or its connection is lost. Nobody is left to tell."""


class KeyNotFound(RaftkvError):
    code = "key_not_found"


class NoSuchRoute(RaftkvError):
    code = "no_such_route"


class NoSuchOperation(RaftkvError):
    code = "no_such_operation"


class MethodNotAllowed(RaftkvError):
    code = "method_not_allowed"

    def __init__(self, message: str, *, allow: tuple[str, ...]) -> None:
        super().__init__(message)
        self.allow = allow


class RequestTimeout(RaftkvError):
    """The request arrived too slowly. It never reached the store."""

    code = "request_timeout"
    retryable = True


class RequestLineTooLarge(LimitExceeded):
    """Shares the code of an oversized key, since only a key can make a request line this long."""

    code = "key_too_large"


class HeadersTooLarge(LimitExceeded):
    code = "headers_too_large"


class UnsupportedMediaType(RaftkvError):
    code = "unsupported_media_type"


class ForeignOrigin(RaftkvError):
    """A web page of another site sent the request."""

    code = "foreign_origin"


class WrongHost(RaftkvError):
    """The Host header is not one of this node's names."""

    code = "wrong_host"


class NotImplementedHere(RaftkvError):
    code = "not_implemented"


class HttpVersionNotSupported(RaftkvError):
    code = "http_version"


class ConditionFailed(RaftkvError):
    """`current` is the key's mod_revision, 0 if the key is absent."""

    code = "precondition_failed"

    def __init__(self, message: str, *, current: int) -> None:
        super().__init__(message)
        self.current = current


class RangeNotSatisfiable(RaftkvError):
    """`size` is the length of the whole value."""

    code = "range_not_satisfiable"

    def __init__(self, message: str, *, size: int) -> None:
        super().__init__(message)
        self.size = size


class ValueIsNotANumber(RaftkvError):
    code = "not_a_number"


class IdempotencyKeyMismatch(RaftkvError):
    code = "idempotency_mismatch"


class IdempotencyKeyExpired(RaftkvError):
    """The outcome under this key has expired. The request may have been executed long ago."""

    code = "idempotency_expired"
    outcome = "unknown"


@dataclass(frozen=True, slots=True)
class Status:
    """The response to one type of error. `retry_after_seconds` becomes Retry-After."""

    status: int
    title: str
    retry_after_seconds: int | None = None


TABLE: dict[type[RaftkvError], Status] = {
    errors.BadRequest: Status(400, "The request is malformed"),
    errors.Unauthenticated: Status(401, "A token is required"),
    errors.Forbidden: Status(403, "The token does not permit this"),
    ForeignOrigin: Status(403, "Cross-origin requests are not allowed"),
    KeyNotFound: Status(404, "No such key"),
    NoSuchRoute: Status(404, "No such route"),
    NoSuchOperation: Status(404, "No such operation"),
    errors.NoSuchMember: Status(404, "No such member"),
    errors.NoSuchToken: Status(404, "No such token"),
    errors.NoSuchRole: Status(404, "No such role"),
    errors.NoSuchQuota: Status(404, "No such quota"),
    errors.NoSuchLease: Status(404, "No such lease"),
    errors.SnapshotMissing: Status(404, "No such snapshot"),
    MethodNotAllowed: Status(405, "The method is not allowed here"),
    RequestTimeout: Status(408, "The request timed out"),
    ValueIsNotANumber: Status(409, "The value is not a number"),
    errors.ValueNotInline: Status(409, "The value is too large for this response"),
    errors.InFlight: Status(409, "The first request with this idempotency key is still in progress", 1),
    errors.ChangeInFlight: Status(409, "Another membership change is in progress", 1),
    errors.QuorumAtRisk: Status(409, "The change would cause a loss of quorum"),
    errors.NotCaughtUp: Status(409, "The learner has not caught up", 1),
    errors.MemberExists: Status(409, "The member already exists"),
    errors.TransferFailed: Status(409, "The leadership transfer failed"),
    errors.LastAdmin: Status(409, "This is the last administrator"),
    errors.LeaseExists: Status(409, "The lease already exists"),
    errors.TooManyLeases: Status(409, "The lease limit or the limit on keys per lease has been reached"),
    errors.LockHeld: Status(409, "Another client holds the lock"),
    errors.TokenExists: Status(409, "The identity already has a token"),
    errors.TooManyTokens: Status(409, "The token limit has been reached"),
    errors.TooManyRoles: Status(409, "The role limit has been reached"),
    errors.TooManyQuotas: Status(409, "The maximum number of quotas has been reached"),
    errors.OverQuota: Status(409, "A prefix or token quota has been reached"),
    errors.Compacted: Status(410, "This revision is not in the history"),
    errors.LockLost: Status(412, "The lock is lost"),
    ConditionFailed: Status(412, "The condition is not met"),
    errors.ValueTooLarge: Status(413, "The value is too large"),
    errors.BodyTooLarge: Status(413, "The body is too large"),
    errors.KeyTooLarge: Status(414, "The key is too large"),
    RequestLineTooLarge: Status(414, "The request line is too large"),
    UnsupportedMediaType: Status(415, "The media type is not supported"),
    RangeNotSatisfiable: Status(416, "The range is outside of the value"),
    WrongHost: Status(421, "The host name is not allowed"),
    IdempotencyKeyMismatch: Status(422, "The idempotency key was used for a different request"),
    IdempotencyKeyExpired: Status(422, "The outcome for this idempotency key is no longer kept"),
    errors.Overloaded: Status(429, "The node is overloaded", 1),
    errors.RateLimited: Status(429, "The token is over its rate limit", 1),
    HeadersTooLarge: Status(431, "The headers are too large"),
    NotImplementedHere: Status(501, "Not implemented"),
    errors.NoLeader: Status(503, "No leader is known", 1),
    errors.NotLeader: Status(503, "Another node leads", 1),
    errors.NotReady: Status(503, "The node is not ready", 1),
    errors.NotAudited: Status(503, "The audit log can't be written", 1),
    errors.Draining: Status(503, "The node is shutting down", 1),
    errors.StoreUnavailable: Status(503, "The backup store is unavailable", 5),
    errors.StoreFenced: Status(503, "A newer leader is publishing snapshots", 1),
    errors.TooStale: Status(503, "The node's state is too old for this read", 1),
    errors.CommitTimeout: Status(504, "The write was not committed in time"),
    errors.LeaderChanged: Status(504, "Leadership changed during the write"),
    errors.ResultUnavailable: Status(504, "The write was committed, but its result can't be read"),
    HttpVersionNotSupported: Status(505, "The HTTP version is not supported"),
    errors.QuotaExceeded: Status(507, "The quota is exceeded"),
    errors.DiskSpaceLow: Status(507, "The leader's disk is nearly full"),
    errors.MemoryLow: Status(507, "The leader is nearly out of memory"),
    errors.SnapshotDamaged: Status(500, "The snapshot is damaged"),
    errors.ValueLost: Status(500, "The value is missing from the backup store, or damaged"),
    errors.InternalErrorOnWrite: Status(500, "Internal error"),
    errors.InternalError: Status(500, "Internal error"),
}


def status_of(error: RaftkvError) -> Status:
    """Returns the row for the error's type, or for its nearest base class."""
    for kind in type(error).__mro__:
        row = TABLE.get(kind)
        if row is not None:
            return row
    return TABLE[errors.InternalError]


class Problem(msgspec.Struct, omit_defaults=True):
    """The body of every error (RFC 9457). Fields without a value are omitted.

    An `outcome` of unknown means that the write may have happened, or may still happen. `settled` means that
    the outcome holds for every attempt with the same Idempotency-Key. `current` is the key's mod_revision, or
    0 if it does not exist. `oldest_revision` is the oldest that can still be read. `token` is the fencing
    token of the lock's holder, or 0 if it is free, and `holder` is the holder's value. `quota` names the
    quota that the request would have exceeded. `cause` refines `code`: it is `response_too_large` if a
    transaction would return too much data, `value_unreadable` if the backup store serves other values,
    `idempotency_full` if there is no space for another idempotency key, `no_quorum` if too many voters are
    silent to elect a leader, and `upgrade_required` if a member is too old for the request.
    """

    type: str
    title: str
    status: int
    detail: str
    code: str
    request_id: str
    retryable: bool | None = None
    outcome: Outcome | None = None
    settled: bool | None = None
    leader: str | None = None
    limit: int | None = None
    size: int | None = None
    flag: str | None = None
    current: int | None = None
    oldest_revision: int | None = None
    token: int | None = None
    holder: str | None = None
    quota: str | None = None
    cause: str | None = None


def problem(error: RaftkvError, *, request_id: str, leader_url: str | None, write: bool) -> Problem:
    """Builds a problem document. If `write` is set, it always states the request's outcome."""
    row = status_of(error)
    states_outcome = write or row.status not in (404, 405)
    body = Problem(
        type=f"/docs#{error.code}",
        title=row.title,
        status=row.status,
        detail=str(error),
        code=error.code,
        request_id=request_id,
        retryable=error.retryable,
        outcome=error.outcome if states_outcome else None,
        settled=error.settled or None,
        leader=leader_url,
        cause=error.cause,
    )
    if isinstance(error, LimitExceeded):
        body.limit, body.size, body.flag = error.limit, error.size, error.flag
    if isinstance(error, errors.OverQuota):
        body.limit, body.size, body.quota = error.limit, error.size, error.quota
    if isinstance(error, ConditionFailed):
        body.current = error.current
    if isinstance(error, errors.Compacted):
        body.oldest_revision = error.oldest_revision
    if isinstance(error, errors.LockHeld | errors.LockLost):
        body.token = error.token
    if isinstance(error, errors.LockHeld):
        body.holder = error.holder
    return body


def problem_headers(error: RaftkvError) -> tuple[tuple[str, str], ...]:
    """Returns the extra response headers for this error."""
    headers: list[tuple[str, str]] = []
    row = status_of(error)
    if isinstance(error, errors.RateLimited):
        headers.append(("Retry-After", str(error.retry_after_s)))
    elif row.retry_after_seconds is not None:
        headers.append(("Retry-After", str(row.retry_after_seconds)))
    if isinstance(error, errors.Unauthenticated):
        wrong = ', error="invalid_token"' if error.presented else ""  # RFC 6750 §3
        headers.append(("WWW-Authenticate", f'Bearer realm="raftkv"{wrong}'))
    if isinstance(error, MethodNotAllowed):
        headers.append(("Allow", ", ".join(error.allow)))
    if isinstance(error, ConditionFailed) and error.current:
        headers.append(("ETag", f'"{error.current}"'))
    if isinstance(error, RangeNotSatisfiable):
        headers.append(("Content-Range", f"bytes */{error.size}"))
    return tuple(headers)


def reason(status: int) -> str:
    """Returns the reason phrase for a status line."""
    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return "Unknown"


def rejection(result: Result, *, is_replayed: bool = False) -> RaftkvError | None:
    """Returns the error for a result, or None if the command succeeded.

    The error is *settled* if every attempt with the same idempotency key has this outcome. A result that is
    not `final` is not stored under the key, so a retry may get a different one. IdempotencyKeyMismatch is not
    settled either, because the stored outcome belongs to another request.
    """
    error = _rejection(result)
    if error is not None:
        error.settled = result.final and not isinstance(error, IdempotencyKeyMismatch)
        if is_replayed and result.is_shortage:
            error.args = (
                f"{error}. This is a replay of the first response to this idempotency key, and there may be "
                "space by now. To try again, use a new idempotency key",
            )
    return error


def _rejection(result: Result) -> RaftkvError | None:
    match result:
        case PreconditionFailed(current=0):  # also the result of a `touch` without a condition
            return ConditionFailed("nothing was written: the key does not exist", current=0)
        case PreconditionFailed(current=current):
            return ConditionFailed(
                f"nothing was written: the condition is not met, because the key's mod_revision is {current}",
                current=current,
            )
        case NotANumber(detail=detail):
            return ValueIsNotANumber(detail)
        case ResultTooLarge(size=size, limit=limit):
            return errors.ValueTooLarge(
                f"the value would have {size} bytes after the append; at most {limit} are allowed "
                "(--value-bytes-max)",
                limit=limit,
                size=size,
                flag="--value-bytes-max",
            )
        case TooMuchToRead(what="keys", limit=limit):
            return errors.BadRequest(
                "nothing was applied: the ranges that the transaction would scan or delete have more than "
                f"{limit:,} keys; use smaller ranges"
            )
        case TooMuchToRead(limit=limit):
            return errors.ResponseTooLarge(
                f"nothing was applied: the transaction would return more than {limit:,} bytes of values; "
                "read less in one transaction"
            )
        # The command needed a value that is offloaded, and was proposed without it.
        case Cold():
            return errors.NotReady(
                "nothing was written: the value has just been offloaded to the backup store; send the write "
                "again"
            )
        # The space that an upload had reserved in the backup store is no longer reserved.
        case ReservationLost():
            return errors.ReservationEnded()
        case IdempotencyMismatch():
            return idempotency_mismatch()
        case IdempotencyExpired(lowest=lowest, is_acknowledged=True):
            return IdempotencyKeyExpired(
                f"the client has acknowledged every number below {lowest} in this sequence of idempotency "
                "keys (Raftkv-Acknowledged), so the response was discarded and the request is not run again"
            )
        case IdempotencyExpired(lowest=lowest):
            return IdempotencyKeyExpired(
                f"only the highest {WINDOW:,} numbers of this sequence of idempotency keys are kept, and the "
                f"lowest is now {lowest}. The request may have been applied long ago, so read before writing "
                "again"
            )
        case NotInHistory(revision=revision, oldest=oldest, newest=newest):
            if revision > newest:
                return errors.BadRequest(
                    f"revision {revision} does not exist yet: the current revision is {newest}"
                )
            return errors.Compacted(revision, oldest_revision=oldest)
        case LeaseRefused(reason="missing"):
            return errors.NoSuchLease(
                "there is no such lease; if it expired or was revoked, its keys are deleted"
            )
        case LeaseRefused(reason="exists"):
            return errors.LeaseExists("a lease with this id already exists; choose another id, or omit it")
        case LeaseRefused():
            return errors.TooManyLeases(
                "the lease limit or the limit on keys per lease has been reached; revoke some leases, or "
                "delete keys with a TTL, each of which has a lease. `raftkv usage --leased` finds them"
            )
        case fenced.LockLost(holder=holder):
            state = f"the holder's token is {holder}" if holder else "nobody holds it"
            return errors.LockLost(
                f"nothing was written: this fencing token does not hold the lock; {state}", token=holder
            )
        case ClaimLost():
            return errors.LockLost(
                "nothing was written: this lease and token do not hold a job of the queue. The claim has "
                "expired or already ended, or the job was deleted",
                token=0,
            )
        case TokenRefused(reason="last_admin"):
            return errors.LastAdmin(
                "this is the last cluster-wide administrator with a permanent token. First create another "
                "one that neither expires nor is revoked with its creator"
            )
        case TokenRefused(reason="root"):
            return errors.LastAdmin("the user root and its role are needed until `etcdctl auth disable`")
        case TokenRefused(reason="missing"):
            return errors.NoSuchToken("there is no token with this id")
        case TokenRefused(reason="circular"):
            return errors.BadRequest(CIRCULAR_HANDOVER)
        case TokenRefused(reason="too_many"):
            return errors.TooManyTokens(f"there are {TOKENS_MAX} tokens already; revoke some first")
        case TokenRefused(reason="taken"):
            return errors.TokenExists("this identity already has a token: revoke it first")
        case TokenRefused():
            return errors.InternalErrorOnWrite("a token with this id exists; try again")
        case RoleRefused(reason="missing"):
            return errors.NoSuchRole("there is no such role; see `raftkv role list`")
        case RoleRefused():
            return errors.TooManyRoles(f"there are {ROLES_MAX} roles already; delete some first")
        case BeyondQuota():
            return result.error()
        case QuotaRefused(reason="missing"):
            return errors.NoSuchQuota("there is no such quota; see `raftkv quota list`")
        case QuotaRefused():
            return errors.TooManyQuotas(
                f"{PREFIX_QUOTAS_MAX} prefixes have quotas already; delete some first"
            )
        case _:
            return None


def idempotency_mismatch() -> IdempotencyKeyMismatch:
    return IdempotencyKeyMismatch(
        "this idempotency key was already used for a different request; use a new key for a new request"
    )
