"""Turns the results of commands that changed nothing into errors. PURE.

The state machine never raises for a false condition or a missing lease. It returns a result, which can be
stored under an idempotency key. Here that result gets its error and its message, and `problems.py` then finds
the status.
"""

from __future__ import annotations

from raftkv import errors
from raftkv.errors import RaftkvError
from raftkv.kv.operations import fenced
from raftkv.kv.operations.append import ResultTooLarge
from raftkv.kv.operations.history import NotInHistory
from raftkv.kv.operations.increment import NotANumber
from raftkv.kv.operations.leases import LeaseRefused
from raftkv.kv.operations.operation import PreconditionFailed
from raftkv.kv.operations.tokens import RoleRefused, TokenRefused
from raftkv.kv.operations.transaction import TooMuchToRead
from raftkv.kv.operations.values import ReservationLost
from raftkv.kv.tokens import ROLES_MAX, TOKENS_MAX
from raftkv.model import Cold, IdempotencyExpired, IdempotencyMismatch, Result
from raftkv.wire.problems import (
    ConditionFailed,
    IdempotencyKeyExpired,
    IdempotencyKeyMismatch,
    ValueIsNotANumber,
)


def refusal(result: Result) -> RaftkvError | None:
    """Returns the error for a result, or None if the command succeeded.

    The error is *settled* if every attempt with the same idempotency key has this outcome. A result that is
    not `final` is not stored, so it settles nothing. Neither does a mismatch, which concerns another request.
    """
    error = _refusal(result)
    if error is not None:
        error.settled = result.final and not isinstance(error, IdempotencyKeyMismatch)
    return error


def _refusal(result: Result) -> RaftkvError | None:
    match result:
        case PreconditionFailed(current=current):
            state = f"its mod_revision is {current}" if current else "it is absent"
            return ConditionFailed(
                f"nothing was written: the condition on the key does not hold, {state}", current=current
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
                "nothing was done: the ranges that the transaction would scan or delete have more than "
                f"{limit:,} keys; use smaller ranges"
            )
        case TooMuchToRead(limit=limit):
            return errors.BadRequest(
                f"nothing was done: the transaction would return more than {limit:,} bytes of values; read "
                "less in one transaction"
            )
        case Cold():
            return errors.NotReady(
                "nothing was written: the value has just moved to the store; send the write again"
            )
        case ReservationLost():
            return errors.ReservationEnded()
        case IdempotencyMismatch():
            return idempotency_mismatch()
        case IdempotencyExpired(lowest=lowest):
            return IdempotencyKeyExpired(
                "the outcome for this idempotency key is no longer kept: the request may have been applied "
                f"long ago, so read before writing again. The lowest n accepted from this client is {lowest}"
            )
        case NotInHistory(revision=revision, oldest=oldest, newest=newest):
            if revision > newest:
                return errors.BadRequest(f"revision {revision} does not exist yet: the store is at {newest}")
            return errors.Compacted(revision, oldest_revision=oldest)
        case LeaseRefused(reason="missing"):
            return errors.NoSuchLease(
                "there is no such lease; if it expired or was revoked, its keys are deleted"
            )
        case LeaseRefused(reason="exists"):
            return errors.LeaseExists("a lease with this id already exists; choose another id, or omit it")
        case LeaseRefused():
            return errors.TooManyLeases(
                "the limit of leases, or of keys on this lease, is reached; revoke some"
            )
        case fenced.LockLost(holder=holder):
            state = f"the holder's is {holder}" if holder else "nobody holds it"
            return errors.LockLost(
                f"nothing was written: this token does not hold the lock, {state}", token=holder
            )
        case TokenRefused(reason="last_admin"):
            return errors.LastAdmin(
                "it is the last administrator of every key that neither expires nor ends with another "
                "token; create another one first"
            )
        case TokenRefused(reason="root"):
            return errors.LastAdmin("the user root and its role are needed until `etcdctl auth disable`")
        case TokenRefused(reason="missing"):
            return errors.NoSuchToken("there is no token with this id")
        case TokenRefused(reason="too_many"):
            return errors.TooManyTokens(f"there are {TOKENS_MAX} tokens already; revoke some first")
        case TokenRefused(reason="taken"):
            return errors.TokenExists("this identity already has a token: revoke it first")
        case TokenRefused():
            return errors.InternalErrorOnWrite("a token with this id exists; try again")
        case RoleRefused(reason="missing"):
            return errors.NoSuchRole("there is no such role")
        case RoleRefused():
            return errors.TooManyRoles(f"there are {ROLES_MAX} roles already; delete some first")
        case _:
            return None


def idempotency_mismatch() -> IdempotencyKeyMismatch:
    return IdempotencyKeyMismatch(
        "this idempotency key was already used for a different request; use a new key for a new request"
    )
