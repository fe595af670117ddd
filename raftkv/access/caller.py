"""Decides what a token permits, and at what rate. Each operation in `kv/operations/` asks here.

| action | requires |
|---|---|
| seeing a value: read, list, export, compare, a write's previous value, an increment's sum | `read` |
| writing or deleting a key, with any condition | `write` |
| a range | that role on a prefix of the range's own prefix, or on ranges that cover it |
| several operations | all that each of them requires, in both branches |
| a lease: attaching a key, renewing, revoking | `write` on every attached key |
| a lease: looking up its keys or their number | `read` or `write` on one of them, or being its owner |
| a fenced write, or a lock's claim | that write, and `read` or `write` on the lock's keys |
| tokens: create, list, revoke | `admin`; only tokens within its own prefixes, lifetime and rate |
| operations: members, leadership, taking and verifying snapshots | `operator`, or `admin` of every key |
| other cluster administration: roles, quotas, and the contents of snapshots | `admin` of every key |

`admin` of a prefix includes `read` and `write` on it. Everything else is denied. A custom role stands for its
grants and key ranges. A user has only roles, and `root` is `admin` of every key.

A write reveals the revision, whether the key existed, and the length after an append. It reveals no value, so
it needs no `read`. A failed revision condition (If-Match) reveals the current revision.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from copy import copy
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Literal, NamedTuple, NoReturn
from urllib.parse import quote

from raftkv.errors import Forbidden, RateLimited
from raftkv.kv.operations.operation import KeyRole
from raftkv.kv.operations.users import as_permission
from raftkv.kv.prefixes import beginning, prefix_end
from raftkv.kv.tokens import BUILT_IN, OPERATOR, ROOT, Grant, Permission, Role, Token, User

NEVER = math.inf  # the expiry of a token that has none
EVERY_KEY = b""  # the prefix that all keys have
FIRST_KEY = b"\0"  # no key is empty
QUOTED_BYTES_MAX = 80  # the longest prefix that an error message quotes, in characters


@dataclass(slots=True)
class Validity:
    """When a `Caller` was last known to be up to date. `token_cache.py` advances it for as long as the
    caller's token and permissions are unchanged. A caller shares this object with its copies."""

    # The caller is current while this is the cache's epoch, which changes whenever any token does.
    epoch: object
    switches: int  # how often authentication had been enabled or disabled when the caller was made
    # A marker that is passed on to the token's next `Caller` if clients need not authenticate again. That is
    # so after a change of roles, but not after a change of the password.
    credentials: object = field(default_factory=object)


_UNTRACKED = Validity(epoch=object(), switches=0)  # the validity of a caller that is not in any cache
_NO_ROLES: Mapping[str, Role] = {}


class Caller:
    """A token's permissions, precomputed for fast checks. When they change, the token gets a new caller.

    A token can be bound to the token that created it, its `creator`. It then expires no later than the
    creator, and its operations also count against the creator's rate limit.
    """

    __slots__ = (
        "_creator",
        "admins",
        "bucket",
        "expires_s",
        "grants",
        "id",
        "is_key_current",
        "is_sign_in",
        "name",
        "ranges",
        "reads",
        "token",
        "validity",
        "writes",
    )

    def __init__(
        self,
        token: Token,
        roles: Mapping[str, Role] = _NO_ROLES,
        *,
        creator: Caller | None = None,
        validity: Validity = _UNTRACKED,
    ) -> None:
        """`roles` are the cluster's custom roles by name, or at least those that the token names."""
        self.token = token
        self.id = token.id
        self.name = quote(token.name, safe="@") if isinstance(token, User) else token.name  # safe in logs
        self.validity = validity
        self._creator = creator

        self.grants = _expanded_grants(token, roles, creator)
        self.ranges = KeyRanges(_permitted_ranges(token, roles, self.grants, creator))
        # The prefixes for each role are tuples, so that one `startswith` checks all of them.
        self.admins = _prefixes(self.grants, ("admin",))
        self.reads = _prefixes(self.grants, ("read", "admin"))
        self.writes = _prefixes(self.grants, ("write", "admin"))

        self.expires_s = token.expires_ms / 1000 if token.expires_ms else NEVER
        self.is_sign_in = False  # If True, requests that have already begun continue after the expiry.
        self.is_key_current: Callable[[], bool] | None = None  # only for an identity provider's token
        self.bucket: TokenBucket | None = None  # the rate limit, if there is one
        if creator is not None:
            self.expires_s = min(self.expires_s, creator.expires_s)
            self.bucket = creator.bucket
        if token.rate:
            self.bucket = TokenBucket(token.rate, parent=self.bucket)

    @property
    def who(self) -> str:
        """The caller's name in logs and audit records."""
        return f"{self.id}:{self.name}" if self.id else self.name

    @property
    def rate(self) -> int:
        """The lowest rate limit of the token and its creators, or 0 if there is none."""
        rates = []
        caller: Caller | None = self
        while caller is not None:
            rates.append(caller.token.rate)
            caller = caller._creator
        return min(filter(None, rates), default=0)

    def until(self, expires_s: float, is_key_current: Callable[[], bool] | None = None) -> Caller:
        """Returns this caller with an expiry of at most `expires_s`, which also ends with the key that signed
        its token. Both share one rate limit."""
        if expires_s >= self.expires_s and is_key_current is None:
            return self
        caller = copy(self)
        caller.expires_s = min(expires_s, self.expires_s)
        caller.is_key_current = is_key_current
        return caller

    def signed_in_until(self, expires_s: float) -> Caller:
        """Like `until`, for the expiring token that a user has got by signing in."""
        caller = copy(self)
        caller.expires_s = min(expires_s, self.expires_s)
        caller.is_sign_in = True
        return caller

    def in_place_of(self, earlier: Caller) -> Caller:
        """Returns this caller, expiring no later than the certificate or sign-in that `earlier` presented."""
        if earlier.is_sign_in:
            return self.signed_in_until(earlier.expires_s)
        return self.until(earlier.expires_s, earlier.is_key_current)

    def is_equivalent(self, other: Caller) -> bool:
        """Whether both have the same record, creator and permissions."""
        return (
            self.token == other.token
            and self._creator is other._creator
            and self.grants == other.grants
            and self.ranges.permissions == other.ranges.permissions
        )

    def check_key(self, role: KeyRole, key: bytes) -> None:
        """Raises Forbidden."""
        if not self.may(role, key):
            self._deny(role, _quoted(key))

    def may(self, role: KeyRole, key: bytes) -> bool:
        prefixes = self.reads if role == "read" else self.writes
        return key.startswith(prefixes) or self.ranges.covers(role, key, key + b"\0")

    def may_all(self, role: KeyRole, prefix: bytes) -> bool:
        """Whether every key with this prefix is permitted."""
        return self._has_prefix(role, prefix) or self.ranges.covers(role, prefix, prefix_end(prefix))

    def check_range(self, role: KeyRole, prefix: bytes) -> None:
        """Raises Forbidden unless every key with this prefix is permitted."""
        if not self.may_all(role, prefix):
            self._deny(role, _keys_under(prefix))

    def check_between(self, role: KeyRole, start: bytes, end: bytes | None) -> None:
        """Raises Forbidden unless every key with `start <= key < end` is permitted."""
        if not self.may_between(role, start, end):
            self._deny(role, _keys_between(start, end))

    def may_between(self, role: KeyRole, start: bytes, end: bytes | None) -> bool:
        return self._has_prefix(role, beginning(start, end)) or self.ranges.covers(role, start, end)

    def may_write_each(self, first_key_from: Callable[[bytes], bytes | None]) -> bool:
        """Whether every key of a sorted set may be written. `first_key_from(start)` returns its first key at
        or above `start`, or None. Each step skips a whole grant, so the size of the set does not matter."""
        start: bytes | None = b""
        while start is not None and (key := first_key_from(start)) is not None:
            if not self.may("write", key):
                return False
            prefix = min(filter(key.startswith, self.writes), key=len, default=None)
            start = self.ranges.end_of("write", key) if prefix is None else prefix_end(prefix)
        return True

    def spans(self, role: KeyRole) -> set[tuple[bytes, bytes | None]]:
        """Returns the permitted keys as ranges `start <= key < end`, which may overlap but are not empty."""
        prefixes = self.reads if role == "read" else self.writes
        ranges = (span for span in self.ranges.spans[role] if span.end is None or span.start < span.end)
        return {*((prefix, prefix_end(prefix)) for prefix in prefixes), *ranges}

    def _has_prefix(self, role: KeyRole, prefix: bytes) -> bool:
        return prefix.startswith(self.reads if role == "read" else self.writes)

    def check_writes(self) -> None:
        """Raises Forbidden if the token can't write any key."""
        if not (self.writes or self.ranges.spans["write"]):
            self._deny("write", "any key")

    def check_admin(self) -> None:
        """Raises Forbidden."""
        if not self.admins:
            raise Forbidden(f"token {self.who} is not an administrator: it has no admin grant")

    def check_cluster(self) -> None:
        """Raises Forbidden. Changing members or reading snapshots gives access to every key."""
        if EVERY_KEY not in self.admins:
            raise Forbidden(
                f"token {self.who} is not an administrator of the whole keyspace, which requires the admin "
                "role with prefix ''"
            )

    @property
    def is_operator(self) -> bool:
        return EVERY_KEY in self.admins or any(grant.role == OPERATOR for grant in self.grants)

    def check_operator(self) -> None:
        """Raises Forbidden."""
        if not self.is_operator:
            raise Forbidden(
                f"token {self.who} may not operate the cluster: that needs the role operator, or admin with "
                "prefix ''"
            )

    def administers(self, token: Token) -> bool:
        """Whether this caller's admin grants cover everything that `token` permits. Users, and grants of a
        role without a prefix, need a cluster-wide administrator, because a role's permissions can change
        later."""
        if isinstance(token, User):
            return EVERY_KEY in self.admins
        if not token.grants and token.creator != self.id:  # It has lost its roles, and is not every team's.
            return EVERY_KEY in self.admins
        return bool(self.admins) and all(map(self.may_grant, token.grants))

    def may_grant(self, grant: Grant) -> bool:
        """Whether this caller's admin grants cover it."""
        return grant.prefix.startswith(self.admins)

    def check_token(self, token: Token) -> None:
        """Checks that this caller may create or revoke `token`. Raises Forbidden."""
        self.check_admin()
        if not self.administers(token):
            self._deny("admin", "a token with those grants")

    def _deny(self, role: Literal["read", "write", "admin"], what: str) -> NoReturn:
        prefixes = {"read": self.reads, "write": self.writes, "admin": self.admins}[role]
        verb = "administer" if role == "admin" else role
        places = [f"under {' and '.join(map(_quoted, prefixes))}"] if prefixes else []
        if role != "admin" and self.ranges.spans[role]:
            places.append("in the key ranges of its roles")
        scope = f"may {verb} only {', and '.join(places)}" if places else f"has no {role} permission"
        raise Forbidden(
            f"token {self.who} may not {verb} {what}: it {scope}. Use another token, or ask an administrator"
        )


class _Span(NamedTuple):
    """The keys with `start <= key < end`. An `end` of None is unbounded."""

    start: bytes
    end: bytes | None


_start = attrgetter("start")


class KeyRanges:
    """The keys that a set of permissions covers. Ranges that touch or overlap count as one, as in etcd, so
    `spans` has sorted, disjoint ranges for each role."""

    __slots__ = ("permissions", "spans")

    def __init__(self, permissions: tuple[Permission, ...] = ()) -> None:
        self.permissions = permissions
        self.spans: dict[KeyRole, list[_Span]] = {
            "read": _merged(permission for permission in permissions if permission.reads),
            "write": _merged(permission for permission in permissions if permission.writes),
        }

    def covers(self, role: KeyRole, start: bytes, end: bytes | None) -> bool:
        """Whether the role permits all of `start <= key < end`. Spans don't touch, so one must contain it."""
        spans, start = self.spans[role], start or FIRST_KEY
        at = bisect_right(spans, start, key=_start)
        if not at:
            return False
        limit = spans[at - 1].end
        return limit is None or (end is not None and start < limit and end <= limit)

    def end_of(self, role: KeyRole, key: bytes) -> bytes | None:
        """Returns the end of the span that has this key. There must be one."""
        spans = self.spans[role]
        return spans[bisect_right(spans, key, key=_start) - 1].end


class TokenBucket:
    """Limits a token to `rate` operations a second on this node, with a burst of one second. Operations also
    count against the bucket `parent`."""

    __slots__ = ("_capacity", "_level", "_parent", "_rate", "_refilled_at")

    def __init__(self, rate: int, parent: TokenBucket | None = None) -> None:
        self._parent = parent
        self._rate = rate
        self._capacity = self._level = float(max(rate, 1))
        self._refilled_at = -math.inf

    def take(self, now: float) -> None:
        """Counts one operation at `now`, in seconds of a monotonic clock. Raises RateLimited."""
        if now > self._refilled_at:
            self._level = min(self._capacity, self._level + (now - self._refilled_at) * self._rate)
            self._refilled_at = now
        if self._level < 1.0:
            wait_s = (1.0 - self._level) / self._rate
            raise RateLimited(
                f"this token is limited to {self._rate} operations per second on each node; try again in "
                f"{wait_s:.3f} s",
                retry_after_s=max(1, math.ceil(wait_s)),
            )
        if self._parent is not None:
            self._parent.take(now)
        self._level -= 1.0

    def give_back(self) -> None:
        """Undoes one `take`."""
        self._level = min(self._capacity, self._level + 1.0)
        if self._parent is not None:
            self._parent.give_back()


def _expanded_grants(token: Token, roles: Mapping[str, Role], creator: Caller | None) -> tuple[Grant, ...]:
    """Returns the token's grants, with its roles expanded. Grants that its `creator` could no longer give are
    dropped, since the creator's roles may have been narrowed."""
    grants: list[Grant] = []
    if isinstance(token, User):
        if ROOT in token.roles:
            return (Grant("admin"),)
        grants += (grant for role in roles_of(token, roles) for grant in role.grants)
    for entry in token.grants:
        role = None if entry.role in BUILT_IN else roles.get(entry.role)
        grants += (entry,) if role is None else role.grants
    return tuple(entry for entry in grants if creator is None or creator.may_grant(entry))


def _permitted_ranges(
    token: Token, roles: Mapping[str, Role], grants: tuple[Grant, ...], creator: Caller | None
) -> tuple[Permission, ...]:
    """Returns the key ranges of the token's roles. If there are any, `grants` are added as ranges too, so
    that one request may span both kinds.

    Only a cluster-wide administrator can give a role, so the result is empty if `creator` is not one.
    """
    if creator is not None and EVERY_KEY not in creator.admins:
        return ()
    permissions = [permission for role in roles_of(token, roles) for permission in role.permissions]
    if permissions:
        permissions += filter(None, map(as_permission, grants))
    return tuple(permissions)


def roles_of(token: Token, roles: Mapping[str, Role]) -> list[Role]:
    """Returns those of `roles` that the token has."""
    if isinstance(token, User):
        return [roles[name] for name in token.roles if name in roles]
    return [roles[grant.role] for grant in token.grants if grant.role in roles and grant.role not in BUILT_IN]


def _merged(permissions: Iterable[Permission]) -> list[_Span]:
    """Returns sorted, disjoint spans that cover the same keys."""
    spans = sorted((_Span(permission.key, permission.end) for permission in permissions), key=_start)
    merged = spans[:1]
    for span in spans[1:]:
        last = merged[-1]
        if last.end is None:
            break  # It covers all later ones.
        if span.start > last.end:
            merged.append(span)
        elif span.end is None or span.end > last.end:
            merged[-1] = _Span(last.start, span.end)
    return merged


def _prefixes(grants: Iterable[Grant], roles: tuple[str, ...]) -> tuple[bytes, ...]:
    return tuple(dict.fromkeys(grant.prefix for grant in grants if grant.role in roles))


def _keys_under(prefix: bytes) -> str:
    return f"all keys under {_quoted(prefix)}" if prefix else "all keys"


def _keys_between(start: bytes, end: bytes | None) -> str:
    if end == start + b"\0":
        return _quoted(start)
    if end == prefix_end(start):
        return _keys_under(start)
    return f"all keys from {_quoted(start)} " + ("on" if end is None else f"to {_quoted(end)}")


def _quoted(prefix: bytes) -> str:
    text = prefix.decode(errors="backslashreplace")
    return repr(text if len(text) <= QUOTED_BYTES_MAX else text[:QUOTED_BYTES_MAX] + "…")


# The caller of requests that need no token.
ANYONE = Caller(
    Token("", "anyone", (Grant("admin", EVERY_KEY),), salt=b"", hash=b"", cost=(0, 0, 0), created_ms=0)
)
