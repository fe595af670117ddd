"""Converts users and roles to and from the buckets of etcd's snapshot file.

auth        "authEnabled" -> 0 or 1, in one byte;  "authRevision" -> u64, big endian
authUsers   name -> StoredUser, with the bcrypt hash of the password
authRoles   name -> StoredRole
"""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec

from raftkv.access.secret import with_bcrypt, without_password
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.services.ranges import is_empty
from raftkv.api.etcd.snapshot import bbolt
from raftkv.kv.operations.users import as_permission, new_role
from raftkv.kv.tokens import (
    PERMISSIONS_MAX,
    ROLES_MAX,
    ROOT,
    TOKENS_MAX,
    AuthState,
    Permission,
    Role,
    TokenTable,
    User,
)

PERMISSION_TYPES: Final = {  # whether each permits reads, and writes
    pb.Permission.READ: (True, False),
    pb.Permission.WRITE: (False, True),
    pb.Permission.READWRITE: (True, True),
}
_TYPE_BY_ACCESS: Final = {access: kind for kind, access in PERMISSION_TYPES.items()}
_STATE, _USERS, _ROLES = b"auth", b"authUsers", b"authRoles"
_ENABLED, _REVISION = b"authEnabled", b"authRevision"


def role_permissions(role: Role) -> list[pb.Permission]:
    """Returns the role's key ranges, sorted by key. A grant for a prefix becomes its range."""
    permissions = [*filter(None, map(as_permission, role.grants)), *role.permissions]
    return [
        pb.Permission(
            permType=_TYPE_BY_ACCESS[permission.reads, permission.writes],
            key=permission.key,
            range_end=permission.range_end,
        )
        for permission in sorted(permissions, key=lambda permission: permission.key)
    ]


def buckets(tokens: TokenTable, *, protected: bool) -> dict[bytes, list[bbolt.Pair]]:
    """Returns etcd's buckets. Tokens that are not users have no equivalent there.

    `protected` means that this cluster requires authentication, so the file enables it too. etcd then
    requires a user `root` with the role `root`. If there is no such user, one without a password is written,
    and replaces any user `root` that is missing the role. Only a client certificate for that name can
    authenticate as it."""
    users = {
        name: pb.StoredUser(
            name=name,
            password=user.bcrypt,
            roles=user.roles,
            options=pb.UserAddOptions(no_password=user.no_password),
        )
        for name, user in tokens.users.items()
    }
    has_root = ROOT in users and ROOT in users[ROOT].roles
    if protected and not has_root:
        users[ROOT] = pb.StoredUser(name=ROOT, roles=[ROOT])
    roles = (
        pb.StoredRole(name=name, permissions=role_permissions(role)) for name, role in tokens.roles.items()
    )
    return {
        _STATE: [(_ENABLED, bytes([protected])), (_REVISION, tokens.state.revision.to_bytes(8, "big"))],
        _USERS: sorted((name.encode(), user.SerializeToString()) for name, user in users.items()),
        _ROLES: sorted((role.name.encode(), role.SerializeToString()) for role in roles),
    }


def is_enabled(database: bbolt.Reader) -> bool:
    return dict(database.items(_STATE)).get(_ENABLED) == b"\x01"


def load(database: bbolt.Reader) -> TokenTable:
    """Returns the file's users and roles. Equal files give equal tables. Raises ValueError or DecodeError."""
    users = [_user(record) for _, record in database.items(_USERS)]
    roles = [_role(record) for _, record in database.items(_ROLES)]
    _check_count("it has", len(users), "users", TOKENS_MAX)
    _check_count("it has", len(roles), "roles", ROLES_MAX)
    tokens = TokenTable()
    for user in users:
        tokens.set(user)
    for role in roles:
        tokens.set_role(role)
    revision = int.from_bytes(dict(database.items(_STATE)).get(_REVISION, b"")[:8], "big")
    state = AuthState(enabled=is_enabled(database), revision=max(revision, 1))
    if state != tokens.state:
        tokens.set_state(state)
    return tokens


def _user(record: bytes) -> User:
    stored = pb.StoredUser.FromString(record)
    token_id = hashlib.sha256(record).hexdigest()[:16]  # not random, since each member loads the file itself
    no_password = stored.options.no_password
    user = without_password(token_id, stored.name, created_ms=0)
    user = msgspec.structs.replace(user, roles=tuple(sorted(stored.roles)), no_password=no_password)
    try:
        return with_bcrypt(user, stored.password) if stored.password and not no_password else user
    except ValueError as error:
        raise ValueError(f"change the password of the user {stored.name!r} in etcd: {error}") from error


def _role(record: bytes) -> Role:
    """Leaves out the empty ranges and unknown types that older releases of etcd accepted."""
    stored = pb.StoredRole.FromString(record)
    permissions = [
        Permission(permission.key, permission.range_end, *PERMISSION_TYPES[permission.permType])
        for permission in stored.permissions
        if permission.permType in PERMISSION_TYPES and not is_empty(permission.key, permission.range_end)
    ]
    _check_count(f"the role {stored.name!r} has", len(permissions), "permissions", PERMISSIONS_MAX)
    return new_role(stored.name, tuple(sorted(permissions, key=lambda permission: permission.key)))


def _check_count(subject: str, count: int, noun: str, limit: int) -> None:
    if count > limit:
        raise ValueError(f"{subject} {count} {noun}, and raftkv allows {limit}; delete some in etcd first")
