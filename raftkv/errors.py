"""The errors that a node's layers share, and whether the write may have happened.

Errors that concern only one protocol derive from `RaftkvError` too, but live with it, as in
`api/wire/problems.py`.

Normal results of a command, such as a false condition or a missing key, are values in `model.py`. An error
here means that something was rejected or interrupted, or that the process must stop. Its `outcome` tells the
client:

- `not_applied`: the write did not happen and never will. Repeating it is safe.
- `unknown`: it may have happened, or may still happen. Repeating it is safe only under an idempotency key.

Callers mostly catch a family:

    Unavailable      this node can't serve the request now; a retry, or another node, may
    LimitExceeded    the request is larger than a flag allows
    OutOfSpace       the quota, the disk or the memory is full, but deletes still work
    Fatal            the node must stop

The client has errors of its own (`client/responses.py`), and tells these apart by their `code`.
`api/wire/problems.py` has the only table from these types to HTTP statuses.
"""

from __future__ import annotations

import re
from typing import ClassVar, Literal, Self

Outcome = Literal["not_applied", "unknown"]
# A cause tells apart errors that were released with the same code. `api/wire/problems.py` describes each.
Cause = Literal[
    "idempotency_full",
    "no_quorum",
    "response_too_large",
    "upgrade_required",
    "value_unreadable",
]

# What to do about a member whose data can't be used. Emptying its directory is not enough, because the other
# members would reject it.
READMIT = (
    "re-admit the node: move its data directory aside, run `raftkv member replace` with its name, and start "
    "it with --join"
)


class RaftkvError(Exception):
    """The base of all errors. `code` is a stable name for programs, and `retryable` says if a retry can help.

    `settled` means that the state machine produced the error, so it holds for every attempt with the same
    idempotency key. Any other rejection applies only to its own attempt.
    """

    code: ClassVar[str] = "internal"
    cause: Cause | None = None
    outcome: ClassVar[Outcome] = "not_applied"
    retryable: ClassVar[bool] = False
    settled = False

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_error(self)

    def with_cause(self, cause: Cause | None) -> Self:
        if cause is not None:
            self.cause = cause
        return self

    def bare(self) -> Self:
        """Drops the traceback and chained exceptions. Call this before storing the error, or a reference
        cycle keeps its frames and their locals alive until the garbage collector runs.
        """
        if isinstance(self.__context__, RaftkvError):  # Its frames lead to the same locals.
            self.__context__.bare()
        self.__traceback__ = self.__cause__ = self.__context__ = None
        return self


class BadRequest(RaftkvError):
    """The request is malformed. The message says which part, which value, and what is allowed."""

    code = "bad_request"


class ResponseTooLarge(BadRequest):
    """A transaction would return too much. Its client can split it."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.cause = "response_too_large"  # A follower rebuilds an error from its code and instance fields.


class LimitExceeded(RaftkvError):
    """A size limit was exceeded. The error names the limit, the size and the flag that sets it."""

    def __init__(self, message: str, *, limit: int, size: int | None, flag: str) -> None:
        super().__init__(message)
        self.limit = limit
        self.size = size
        self.flag = flag


class ValueTooLarge(LimitExceeded):
    code = "value_too_large"


class KeyTooLarge(LimitExceeded):
    code = "key_too_large"


class BodyTooLarge(LimitExceeded):
    code = "body_too_large"


class Compacted(RaftkvError):
    """The history does not have this revision. `oldest_revision` can still be read. If the revision is too
    new, `newest_revision` says where the history ends."""

    code = "compacted"

    def __init__(self, revision: int, *, oldest_revision: int, newest_revision: int | None = None) -> None:
        end = f"begins at {oldest_revision}" if newest_revision is None else f"ends at {newest_revision}"
        if newest_revision is None and revision > oldest_revision:
            end = "a restore has rolled back"
        super().__init__(
            f"revision {revision} is not in the history, which {end}: read the current state, and continue "
            "from its revision"
        )
        self.oldest_revision = oldest_revision


class NoSuchLease(RaftkvError):
    """The lease has ended, or never existed."""

    code = "lease_not_found"


class LeaseExists(RaftkvError):
    """The client chose a lease's id, and that id is in use."""

    code = "lease_exists"


class TooManyLeases(RaftkvError):
    """The cluster has its maximum of leases, or one lease has its maximum of keys."""

    code = "too_many_leases"


class LockHeld(RaftkvError):
    """The lock was still held at the timeout. `token` and `holder` identify its current holder."""

    code = "lock_held"

    def __init__(self, message: str, *, token: int, holder: str) -> None:
        super().__init__(message)
        self.token = token
        self.holder = holder


class LockLost(RaftkvError):
    """A fenced write's token no longer holds the lock. `token` is the current holder's, or 0."""

    code = "lock_lost"

    def __init__(self, message: str, *, token: int) -> None:
        super().__init__(message)
        self.token = token


class Unavailable(RaftkvError):
    """This node can't serve the request now, and did not start it. Retry, perhaps on another node."""

    retryable = True


class NoLeader(Unavailable):
    """No leader is known. A request may first have waited for an election that was under way."""

    code = "no_leader"


class NotLeader(Unavailable):
    """Another node is the leader. `leader_url` is its advertised client URL."""

    code = "not_leader"

    def __init__(self, message: str, *, leader: str, leader_url: str) -> None:
        super().__init__(message)
        self.leader = leader
        self.leader_url = leader_url


class NotReady(Unavailable):
    """The node is starting, forming its cluster, or can't confirm a read in time."""

    code = "not_ready"


class ReservationEnded(NotReady):
    """The object that was reserved in the backup store for a large value can no longer be used. A retry gets
    another one."""

    def __init__(self, message: str = "") -> None:
        super().__init__(
            message or "the upload's reservation has expired, or tiered storage was disabled; try again"
        )


class NotAudited(Unavailable):
    """The request must be in the audit log, which can't be written."""

    code = "not_audited"


class Draining(Unavailable):
    """The node is stopping and accepts nothing new."""

    code = "draining"


class TooStale(Unavailable):
    """The node's data may be older than the read's `max_staleness_ms`."""

    code = "too_stale"


class Overloaded(Unavailable):
    """A queue is full. The request was not started."""

    code = "overloaded"


class RateLimited(Unavailable):
    """The token has exceeded its limit of operations per second."""

    code = "rate_limited"

    def __init__(self, message: str, *, retry_after_s: int) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


class OutOfSpace(RaftkvError):
    """There is no space for a write that makes the data grow. It works again once there is space."""


class QuotaExceeded(OutOfSpace, LimitExceeded):
    """The write would take the data beyond `--quota-bytes`."""

    code = "quota_exceeded"


class DiskSpaceLow(OutOfSpace):
    """The disk of the leader, or of a follower that it needs for a majority, is nearly full."""

    code = "disk_space_low"


class MemoryLow(OutOfSpace):
    """The node has too little memory left for more data."""

    code = "memory_low"


class Unauthenticated(RaftkvError):
    """The request has no valid token. `presented` says whether it carried an invalid one, and
    `is_unknown` whether the cluster does not recognize that one at all."""

    code = "unauthenticated"

    def __init__(self, message: str, *, presented: bool, is_unknown: bool = False) -> None:
        super().__init__(message)
        self.presented, self.is_unknown = presented, is_unknown


class Forbidden(RaftkvError):
    """The token is valid, but does not permit the request."""

    code = "forbidden"


class NoSuchToken(RaftkvError):
    code = "token_not_found"


class LastAdmin(RaftkvError):
    """The change would leave the cluster without a token that can create tokens."""

    code = "last_admin"


class TokenExists(RaftkvError):
    code = "token_exists"


class TooManyTokens(RaftkvError):
    code = "too_many_tokens"


class NoSuchRole(RaftkvError):
    code = "role_not_found"


class TooManyRoles(RaftkvError):
    code = "too_many_roles"


class OverQuota(RaftkvError):
    """The request would take a prefix or a token beyond its quota. `quota` says which one.

    It is not QuotaExceeded, which concerns the whole cluster. Other clients are not affected, so a proxy or
    an alert must not take it for a failure of the node."""

    code = "over_quota"

    def __init__(self, message: str, *, quota: str, limit: int, size: int) -> None:
        super().__init__(message)
        self.quota = quota
        self.limit = limit
        self.size = size


class NoSuchQuota(RaftkvError):
    code = "quota_not_found"


class TooManyQuotas(RaftkvError):
    code = "too_many_quotas"


class ChangeInFlight(Unavailable):
    """The last change of membership is not committed yet, and only one may be in progress."""

    code = "change_in_flight"


class QuorumAtRisk(RaftkvError):
    """After this change, too few voters would be reachable to form a quorum."""

    code = "quorum_at_risk"


class NotCaughtUp(RaftkvError):
    """The learner is too far behind to become a voter."""

    code = "not_caught_up"
    retryable = True


class NoSuchMember(RaftkvError):
    code = "no_such_member"


class MemberExists(RaftkvError):
    code = "member_exists"


class TransferFailed(RaftkvError):
    """No other member took over. The leader stays the same."""

    code = "transfer_failed"


class StoreUnavailable(Unavailable):
    """The backup store is unreachable, slow or full, or rejected the request. `reason` is a code for
    programs. After `timed_out`, the operation may have happened, or may still happen. `cause` is
    `value_unreadable` if the store works, but can't deliver one value that may still be intact.
    """

    code = "store_unavailable"

    def __init__(self, message: str, *, reason: str, cause: Cause | None = None) -> None:
        super().__init__(message)
        self.cause = cause
        self.reason = reason


class ValueLost(RaftkvError):
    """The store responded, but can't deliver a value. Unlike StoreUnavailable, waiting does not help.

    `number` identifies the object that holds the value. `reason` is "missing", "damaged", or "other_key" if
    the object is encrypted with a key that this node lacks. Inside a node, it is "blocked" if requests for
    the object get no response. `part` is the part of the object that has the `problem`, such as "is missing".
    """

    code = "value_lost"

    def __init__(
        self, message: str, *, reason: str, number: int = 0, part: int = 0, problem: str = ""
    ) -> None:
        super().__init__(message)
        self.number = number
        self.part = part
        self.problem = problem
        self.reason = reason


class ValueNotInline(RaftkvError):
    """The value is large, so only `GET /v1/kv/{key}` can return it."""

    code = "value_not_inline"


class SnapshotDamaged(RaftkvError):
    """A snapshot's bytes don't match its manifest, or its manifest can't be read."""

    code = "snapshot_damaged"


class SnapshotTooNew(SnapshotDamaged):
    """The snapshot is intact, but was written by a newer release."""


class SnapshotMissing(RaftkvError):
    """There is no snapshot with this id."""

    code = "snapshot_missing"


class StoreFenced(RaftkvError):
    """A newer leader has taken over the backup store. This node's unfinished uploads no longer count."""

    code = "store_fenced"


class InFlight(RaftkvError):
    """The first request under this idempotency key is still in progress. Its outcome is not known yet."""

    code = "in_flight"
    outcome = "unknown"
    retryable = True


class CommitTimeout(RaftkvError):
    """The write was not committed before its deadline. It may still be committed later."""

    code = "commit_timeout"
    outcome = "unknown"
    retryable = True


class LeaderChanged(RaftkvError):
    """Leadership changed during the write, and this node can't determine its outcome."""

    code = "leader_changed"
    outcome = "unknown"
    retryable = True


class ResultUnavailable(RaftkvError):
    """The write was committed, but its result includes a value that could not be read from the backup
    store."""

    code = "result_unavailable"
    outcome = "unknown"
    retryable = True


class InternalError(RaftkvError):
    """A bug was hit during a read, so nothing was applied."""

    code = "internal"


class InternalErrorOnWrite(InternalError):
    """A bug was hit during a write, perhaps after the write was proposed."""

    outcome = "unknown"


class Fatal(RaftkvError):
    """The node must stop, usually because it can't trust its data or its identity. The process logs this
    message, and exits with the code that `server/main.py` chooses."""


class ConfigError(Fatal):
    """The configuration is invalid. The message names the setting, its value, and what is allowed."""

    code = "config"


class MissingDriver(ConfigError):
    """The URL of a backup store is valid, but this machine lacks the package that opens it."""


class JournalDamaged(Fatal):
    """The journal is damaged where acknowledged data may be. Names the file, the offset and what to do."""

    code = "journal_damaged"


class JournalLocked(Fatal):
    """Another process has locked the journal's directory."""

    code = "journal_locked"


class JournalFailed(Fatal):
    """A journal write or sync failed. It is never retried: the kernel may have dropped the pages."""

    code = "journal_failed"


class DiskFull(JournalFailed):
    """There is no space, inode or descriptor for the journal. Names the directory and what is needed."""

    code = "disk_full"


class ReleaseTooOld(Fatal):
    """This node's data needs a newer release."""

    code = "release_too_old"


class IdentityRefused(Fatal):
    """The peers reject this node: wrong cluster, unknown name, or an empty disk under a known name."""

    code = "identity_refused"


class DiskLost(IdentityRefused):
    """This node's disk is empty, but the cluster knows the member with another disk."""


class ClusterReplaced(IdentityRefused):
    """A cluster that was recovered or restored from this node's has taken its place."""

    code = "cluster_replaced"


class NotAMember(IdentityRefused):
    """This node's disk is empty, and the cluster has no member with its name."""


def abandoned_history(name: str, majority: list[str]) -> JournalDamaged:
    """Returns the error for a member whose log has another history than that of the voters in `majority`."""
    return JournalDamaged(
        f"{name} has another history than {', '.join(majority)}, and must stop: some members have continued "
        "from older copies of their data directories, so each history may have writes that the other is "
        f"missing. To keep the cluster's data, {READMIT}. To keep this node's data instead, stop all other "
        "members, and run `raftkv cluster recover` with this directory"
    )


def older_copy(name: str, last_index: int, lost_index: int) -> JournalDamaged:
    """Returns the error for a journal that lacks an entry which its member has acknowledged.

    The member must not simply catch up. Its acknowledgement may have been part of the majority that committed
    the entry, and a disk that has lost entries may have lost votes too.
    """
    return JournalDamaged(
        f"the journal of {name} ends at index {last_index} and is missing entry {lost_index}, which it had "
        f"acknowledged: the data directory is an older copy, or the disk lost synced writes. If {name} is "
        "running elsewhere, this is a clone: delete it, and change nothing else. Otherwise restore the "
        f"directory's latest state, or {READMIT}. If the other members have no quorum without it, see raftkv "
        "cluster recover --help"
    )


def reduce_error(error: BaseException) -> tuple[object, ...]:
    """Lets `pickle` and `copy` rebuild an error without its constructor. By default they pass it the message,
    which fails for a constructor with other parameters, and hangs a `multiprocessing.Pool`."""
    return _rebuild_error, (type(error), error.args), vars(error)


def _rebuild_error(kind: type[BaseException], args: tuple[object, ...]) -> BaseException:
    error = kind.__new__(kind)
    error.args = args
    return error


_CREDENTIALS = re.compile(
    r"""://
    # The name of a Ceph pool may contain an @.
    (?! (?<=rados://) [^\s":]* @ )
    # A password with an unescaped / ? or # makes a URL invalid, so an error quotes it. Digits are a port.
    (?: [\w.%+~-]+ : (?!\d+\b) [^\s"@]{0,256} @ )?
    # Otherwise the credentials end at the last @ before the path.
    (?: [^\s"/?#]* @ )?
    (?<=@)
    """,
    re.VERBOSE,
)


def without_credentials(text: str, placeholder: str = "") -> str:
    """Removes the credentials from each `scheme://user:password@host` in a text that is printed or logged.
    White space or a double quote ends a URL.

    The user name goes too, because some proxies take a token in its place. Don't pass stored keys or values,
    which are the user's data."""
    return _CREDENTIALS.sub(f"://{placeholder}@" if placeholder else "://", text) if "@" in text else text
