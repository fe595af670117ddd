"""Tokens, users and roles in the replicated state. Only hashes of secrets are stored.

    id, ASCII                  -> msgpack of `Token`, `IdentityToken` or `User`: an array of its fields
    "~" and a role's name      -> msgpack of `Role` or `RangeRole`, the same
    0x7f                       -> msgpack of `AuthState`, the same
    0x7f 0x7f                  -> msgpack of `Revoked`, the same

The node that creates a token hashes its secret with scrypt before it proposes the record. A later release may
append fields; missing ones get their defaults.

A token permits what any of its grants permits. `read` and `write` are separate. `admin` includes both for its
prefix, and more if the prefix is empty; see `access/caller.py`. Any other role has no prefix: it is
`operator`, or one that an administrator has defined. Deleting a role removes it from its tokens.

A *permanent administrator* (`is_root`) administers all keys, never expires, and depends on no other token. A
token that any other administrator creates *ends with* its creator: revoking the creator revokes it too. An
*identity* is an OpenID Connect subject, or a name in a client certificate.

A table that has had a token is never empty again, because a revocation leaves `Revoked` behind. An empty
table would open a node without `--auth`, and make the leader register its bootstrap token a second time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final, cast

import msgspec

from raftkv.kv.table import Table
from raftkv.levels import WITH_LASTING_TOKENS

PREFIX_ROLES: Final = ("read", "write", "admin")
OPERATOR: Final = "operator"
BUILT_IN: Final = (*PREFIX_ROLES, OPERATOR)

REVOKED_WITH_CREATOR: Final = "+"  # a suffix of `created_by`
TOKENS_MAX: Final = 1_000  # a constant, because all replicas must enforce the same limit
ROLES_MAX: Final = 100
RECORDS_MAX: Final = TOKENS_MAX + ROLES_MAX + 2  # The last two are `AuthState` and `Revoked`.
GRANTS_MAX: Final = 32
PERMISSIONS_MAX: Final = 256  # per role
ROOT: Final = "root"  # the user that `auth enable` needs, and the role that makes a user an administrator
CERTIFICATE: Final = "certificate"  # the `issuer` of an identity that comes from a client certificate
_ROLES: Final = b"~"  # sorts after every id
_STATE: Final = b"\x7f"  # sorts after every role
_REVOKED: Final = b"\x7f\x7f"


class Grant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A role on the keys with `prefix`, which is empty for all keys and for roles without a prefix."""

    role: str
    prefix: bytes = b""


class Role(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A named set of grants, which may refer only to built-in roles."""

    name: str
    grants: tuple[Grant, ...]

    @property
    def permissions(self) -> tuple[Permission, ...]:
        """Only a `RangeRole` has any."""
        return ()


class Permission(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Access to keys, in etcd's notation: an empty `range_end` means `key` alone, and a zero byte no end."""

    key: bytes
    range_end: bytes
    reads: bool
    writes: bool

    @property
    def end(self) -> bytes | None:
        """The first key after the range, or None if it has no end."""
        if not self.range_end:
            return self.key + b"\0"
        return None if self.range_end == b"\0" else self.range_end


class RangeRole(Role, frozen=True, array_like=True, gc=False):
    """A role that was created or changed through the etcd API. Its permissions are sorted by key."""

    ranges: tuple[Permission, ...] = ()

    @property
    def permissions(self) -> tuple[Permission, ...]:
        return self.ranges


class AuthState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """If `enabled`, every request needs a token, even on nodes without `--auth tokens`. `revision` is etcd's
    auth revision. `switches` counts how often `enabled` has changed.
    """

    enabled: bool = False
    revision: int = 1
    switches: int = 0


class Revoked(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What remains of all revoked tokens. Only a permanent administrator can have been a bootstrap token."""

    had_root: bool


class Token(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """`hash` is the scrypt hash of the secret, with `salt` and the `cost` (n, r, p).

    Times are Unix milliseconds on the clock of the node that took the request. `rate` is in operations per
    second on each node. An `expires_ms` or `rate` of 0 means no limit. `created_by` is the id of the creating
    token, or empty for a bootstrap token. It also records whether this token is revoked with its creator.
    """

    id: str
    name: str
    grants: tuple[Grant, ...]
    salt: bytes
    hash: bytes
    cost: tuple[int, int, int]
    created_ms: int
    expires_ms: int = 0
    rate: int = 0
    created_by: str = ""

    @property
    def creator(self) -> str:
        """The id of the token that created this one."""
        return self.created_by.removesuffix(REVOKED_WITH_CREATOR)

    @property
    def ends_with(self) -> str:
        """The id of the token whose revocation also revokes this one, or ""."""
        return self.creator if self.created_by.endswith(REVOKED_WITH_CREATOR) else ""

    @property
    def lasts(self) -> bool:
        """Whether it administers all keys and never expires. It may still be revoked with its creator."""
        return not self.expires_ms and any(
            grant.role == "admin" and not grant.prefix for grant in self.grants
        )

    @property
    def is_root(self) -> bool:
        """Whether it `lasts` and depends on no other token. One such token must always exist."""
        return self.lasts and not self.ends_with

    @property
    def as_creator(self) -> str:
        """The `created_by` of the tokens that it creates. They are revoked with it, unless it `is_root`."""
        return self.id if self.is_root else self.id + REVOKED_WITH_CREATOR


class IdentityToken(Token, frozen=True, array_like=True, gc=False):
    """A token without a secret, so `hash` is empty. It belongs to the client that `issuer` identifies as
    `subject`, or whose certificate has that name (`CERTIFICATE`). Each identity has at most one.
    """

    issuer: str = ""
    subject: str = ""

    @property
    def identity(self) -> tuple[str, str]:
        return self.issuer, self.subject

    @property
    def lasts(self) -> bool:
        """Always False: the external issuer could become unavailable, so this can't be the last
        administrator.
        """
        return False


class User(Token, frozen=True, array_like=True, gc=False):
    """A token whose secret is derived from a password (`access/secret.py`). Its name is unique among users.

    A user who was imported from etcd has only `bcrypt`, and gets a `hash` at the first sign-in. If both are
    empty, no password is accepted.
    """

    # The sorted names of the roles. They take the place of `grants`, because etcd clients may call a role
    # "admin" or "read", and that must not mean the built-in one.
    roles: tuple[str, ...] = ()
    password_cost: tuple[int, int, int] = (0, 0, 0)  # scrypt's (n, r, p) for deriving the secret
    no_password: bool = False  # The user can never be given a password.
    bcrypt: bytes = b""  # etcd's hash of the password

    def with_password_of(self, other: User) -> User:
        names = ("salt", "hash", "cost", "password_cost", "bcrypt")
        return msgspec.structs.replace(self, **{name: getattr(other, name) for name in names})

    def without(self, role: str) -> User:
        return msgspec.structs.replace(self, roles=tuple(other for other in self.roles if other != role))


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Token).decode
_decode_by_length: Final[dict[int, Callable[[bytes], Token]]] = {
    len(kind.__struct_fields__): msgspec.msgpack.Decoder(kind).decode for kind in (IdentityToken, User)
}
_decode_role = msgspec.msgpack.Decoder(Role).decode
_decode_range_role = msgspec.msgpack.Decoder(RangeRole).decode
_decode_state = msgspec.msgpack.Decoder(AuthState).decode
_decode_revoked = msgspec.msgpack.Decoder(Revoked).decode


def _field_count(record: bytes) -> int:
    """Records have no tag, so the number of fields tells their type. msgpack has that number in the low four
    bits of a short array's first byte."""
    return record[0] & 0x0F


def _token(record: bytes) -> Token:
    decode = _decode_by_length.get(_field_count(record), _decode)
    return decode(record)


def _role(record: bytes) -> Role:
    has_ranges = _field_count(record) > len(Role.__struct_fields__)
    return _decode_range_role(record) if has_ranges else _decode_role(record)


_IndexKey = tuple[str, ...]
_Ids = set[str]


def _index_keys(token: Token) -> Iterator[_IndexKey]:
    """Yields what the token can be looked up by, besides its id."""
    yield "creator", token.ends_with
    if isinstance(token, User):
        yield "user", token.name
    if isinstance(token, IdentityToken):
        yield "identity", *token.identity


class TokenTable:
    """All tokens, users and roles, and whether authentication is on.

    `version` grows with every change, so that caches can tell that they are stale. It is not replicated.

    Only `__iter__`, `users` and `roles` decode many records. Everything else costs the same however many
    tokens there are.
    """

    __slots__ = ("_index", "enabled", "has_tokens", "table", "version")

    def __init__(self, changes: list[bytes] | None = None) -> None:
        self.table = Table(changes)
        self.version = 0
        self.enabled = False  # equals `state.enabled`, which is too slow for every request to decode
        self.has_tokens = False  # whether there is a token other than a user, or has been one
        self._index: defaultdict[_IndexKey, _Ids] | None = None  # built when it is first needed

    @property
    def state(self) -> AuthState:
        stored = self.table.get(_STATE)
        return AuthState() if stored is None else _decode_state(stored)

    def copy_derived(self, other: TokenTable) -> None:
        """Takes the cached fields from `other`, whose `table` must have been copied already."""
        self.version, self.enabled, self.has_tokens = other.version, other.enabled, other.has_tokens

    def set_state(self, state: AuthState) -> None:
        self.table.set(_STATE, _encode(state))
        self.enabled = state.enabled
        self.version += 1

    @property
    def users(self) -> dict[str, User]:
        return {token.name: token for token in self if isinstance(token, User)}

    @property
    def closes_cluster(self) -> bool:
        """Whether only the existence of tokens makes a node without `--auth` require one."""
        return self.has_tokens and not self.enabled

    @property
    def auth_changes(self) -> int:
        """Grows whenever a node may begin or cease to require tokens."""
        return self.state.switches + self.has_tokens

    @property
    def accepts_bootstrap_token(self) -> bool:
        """Whether there are only users, and none of the revoked tokens can have been the bootstrap token."""
        return self._has_only_users and not self._has_had_root

    @property
    def _has_had_root(self) -> bool:
        return self._revoked == Revoked(had_root=True) or any(token.is_root for token in self)

    @property
    def _has_only_users(self) -> bool:
        return all(isinstance(token, User) for token in self)

    @property
    def _revoked(self) -> Revoked | None:
        stored = self.table.get(_REVOKED)
        return None if stored is None else _decode_revoked(stored)

    def _derive(self) -> None:
        self.enabled = self.state.enabled
        self.has_tokens = self._revoked is not None or not self._has_only_users

    @property
    def count(self) -> int:
        """The number of tokens and users."""
        return self.table.count_within(b"", _ROLES)

    def _rows(self) -> dict[bytes, bytes]:
        keys, records, _ = self.table.read(b"", None, RECORDS_MAX)
        return dict(zip(keys, records, strict=True))

    def get(self, token_id: str) -> Token | None:
        stored = self.table.get(token_id.encode()) if self.is_id(token_id) else None
        return None if stored is None else _token(stored)

    def __iter__(self) -> Iterator[Token]:
        """Yields the tokens in order of id."""
        records = self.table.read(b"", _ROLES, TOKENS_MAX).values
        return map(_token, records)

    @property
    def roles(self) -> dict[str, Role]:
        """The roles that administrators have defined, in order of name."""
        records = self.table.read(_ROLES, _STATE, ROLES_MAX).values
        return {role.name: role for role in map(_role, records)}

    def role(self, name: str) -> Role | None:
        stored = self.table.get(_ROLES + name.encode())
        return None if stored is None else _role(stored)

    def user(self, name: str) -> User | None:
        return cast(User | None, next(iter(self._find("user", name)), None))

    def of_identity(self, issuer: str, subject: str) -> Token | None:
        return next(iter(self._find("identity", issuer, subject)), None)

    def dependents_of(self, token_id: str) -> list[Token]:
        """Returns the tokens that are revoked with this one, directly or indirectly."""
        descendants = self._find("creator", token_id)
        for token in descendants:  # The list grows during the loop.
            if token.id != token_id:  # A log may hold any record, even one that is its own ancestor.
                descendants += self._find("creator", token.id)
        return descendants

    def _find(self, *key: str) -> list[Token]:
        """Returns the tokens that have this among their `_index_keys`, in order of id."""
        if self._index is None:
            self._index = defaultdict(_Ids)
            for token in self:
                for each in _index_keys(token):
                    self._index[each].add(token.id)
        return [cast(Token, self.get(token_id)) for token_id in sorted(self._index.get(key, ()))]

    def load(self) -> None:
        """Decodes every record, after the table was filled. Raises ValueError if one is invalid."""
        self._index = None
        try:
            keys = self.table.read(b"", _ROLES, TOKENS_MAX).keys
            for key, token in zip(keys, self, strict=True):
                if token.id.encode() != key:
                    raise ValueError(f"the record of token {key!r} is that of {token.id!r}")
            for stored in self.table.read(_ROLES, _STATE, ROLES_MAX).values:
                _role(stored)
            self._derive()
        except msgspec.MsgspecError as error:
            raise ValueError(f"a record of a token can't be read: {error}") from error

    def set(self, token: Token) -> None:
        self._reindex(token.id, token)
        self.table.set(token.id.encode(), _encode(token))
        self.has_tokens |= not isinstance(token, User)
        self.version += 1

    def revoke(self, token: Token, level: int) -> None:
        """Removes a token or a user, by the rules of the protocol `level`."""
        self._reindex(token.id, None)
        self.table.delete(token.id.encode())
        self.version += 1
        if isinstance(token, User):
            return
        if level >= WITH_LASTING_TOKENS:
            self.note_revoked(is_root=token.is_root)
        else:
            self._derive()

    def note_revoked(self, *, is_root: bool) -> None:
        """Records that the cluster has had a token which the table lacks."""
        self.table.set(_REVOKED, _encode(Revoked(is_root or self._revoked == Revoked(had_root=True))))
        self.has_tokens = True

    def _reindex(self, token_id: str, new: Token | None) -> None:
        """Call this before the record changes."""
        index = self._index
        if index is None:
            return
        old = self.get(token_id)
        for key in () if old is None else _index_keys(old):
            index[key].remove(token_id)
            if not index[key]:
                del index[key]
        for key in () if new is None else _index_keys(new):
            index[key].add(token_id)

    def replace(self, other: TokenTable) -> int:
        """Replaces the tokens and roles with those of `other`. Returns the number of tokens removed."""
        ids = {token.id for token in other}
        removed = sum(token.id not in ids for token in self)
        before, after = self._rows(), other._rows()
        # `other` may be from another history, or from a release that kept no record of revocations.
        forgets_root = self._has_had_root and not other._has_had_root
        forgets_tokens = self.has_tokens and not other.has_tokens
        for key in sorted(before.keys() - after.keys()):
            self.table.delete(key)
        for key, record in after.items():
            if before.get(key) != record:
                self.table.set(key, record)
        self._index = None
        if forgets_root or forgets_tokens:
            self.note_revoked(is_root=forgets_root)
        self._derive()
        self.version += 1
        return removed

    @staticmethod
    def is_id(name: str) -> bool:
        """Whether the name sorts before the keys of roles, as the hexadecimal ids that nodes generate do."""
        return name.encode() < _ROLES

    def set_role(self, role: Role) -> None:
        self.table.set(_ROLES + role.name.encode(), _encode(role))
        self.version += 1

    def delete_role(self, name: str, level: int) -> None:
        """Users and tokens lose the role, as in etcd."""
        self.table.delete(_ROLES + name.encode())
        for user in self.users.values():
            if name in user.roles:
                self.set(user.without(name))
        self.withdraw_role(name, level)
        self.version += 1

    def withdraw_role(self, name: str, level: int) -> None:
        """Removes a role that doesn't exist from the tokens that name it. Call this also before a role is
        created: a deletion at an older `level` has left its name behind, and so does a token's creation that
        races with a deletion."""
        # An etcd client may call a role "admin", but a token's grant of that name is the built-in one.
        if level < WITH_LASTING_TOKENS or name in BUILT_IN:
            return
        for token in list(self):
            grants = tuple(grant for grant in token.grants if grant.role != name)
            if grants != token.grants:
                self.set(msgspec.structs.replace(token, grants=grants))
