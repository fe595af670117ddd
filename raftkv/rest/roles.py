"""Defines and deletes roles, and parses the grants in requests.

A *grant* is a built-in role on a prefix, such as write on `builds/`, or a role without one, such as operator.
A custom role is a named list of grants. It can contain only built-in roles, so roles never nest.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import cast

import msgspec

from raftkv.access.caller import FIRST_KEY
from raftkv.api.reads import linearizable_read
from raftkv.api.request import Request, no_body, path_parameter, read_body
from raftkv.api.writes import write
from raftkv.errors import BadRequest
from raftkv.kv.operations import DeleteRole, SetRole
from raftkv.kv.operations.tokens import RoleChanged
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.tokens import BUILT_IN, GRANTS_MAX, PREFIX_ROLES, Grant, Permission, Role
from raftkv.model import key_fields
from raftkv.rest.schemas import access as schemas
from raftkv.wire.parsing import quoted
from raftkv.wire.responses import Response, json_response

NAME = re.compile(r"[a-z][a-z0-9_.-]{0,62}", re.ASCII)
_ALLOWED = '{"grants": [{"role": "read|write|admin", "prefix": PREFIX}, {"role": "operator"}, …]}'


class GrantBody(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """`read`, `write` and `admin` need a prefix: a grant for every key must say so. Other roles take none."""

    role: str
    prefix: str | None = None


class RoleBody(msgspec.Struct, forbid_unknown_fields=True):
    grants: list[GrantBody]


async def list_roles(request: Request) -> Response:
    await no_body(request)
    machine = await linearizable_read(request)
    roles = [_described(role) for role in machine.tokens.roles.values()]
    return json_response(200, schemas.RoleList(revision=machine.revision, roles=roles))


async def set_role(request: Request) -> Response:
    name = path_parameter(request, "name")
    if name in BUILT_IN or not NAME.fullmatch(name):
        raise BadRequest(
            f"path: {quoted(name)} is not a valid role name; use 1 to 63 of a-z 0-9 _ . -, starting with a "
            f"letter, other than {', '.join(BUILT_IN)}"
        )
    body = await read_body(request, RoleBody, _ALLOWED)
    role = Role(name, grants_of(body.grants, request))
    for grant in role.grants:
        if grant.role not in BUILT_IN:
            raise BadRequest(f"body.grants: {quoted(grant.role)} is not one of {', '.join(BUILT_IN)}")
    result = await write(request, SetRole(role))
    assert isinstance(result, RoleChanged)
    return json_response(200, schemas.RoleSet(**_described(role), revision=result.revision))


async def delete_role(request: Request) -> Response:
    name = path_parameter(request, "name")
    await no_body(request)
    result = await write(request, DeleteRole(name))
    assert isinstance(result, RoleChanged)
    return json_response(200, schemas.RoleDeleted(revision=result.revision, deleted=name))


def grants_of(bodies: Sequence[GrantBody], request: Request) -> tuple[Grant, ...]:
    """Checks the form of the grants, but not that their roles exist (`check_roles`). Raises BadRequest."""
    if not 1 <= len(bodies) <= GRANTS_MAX:
        raise BadRequest(f"body.grants: must have 1 to {GRANTS_MAX} grants, not {len(bodies)}")
    return tuple(_grant(grant, f"body.grants[{number}]", request) for number, grant in enumerate(bodies))


def _grant(body: GrantBody, where: str, request: Request) -> Grant:
    if (body.role in PREFIX_ROLES) != (body.prefix is not None):
        raise BadRequest(f"{where}: {', '.join(PREFIX_ROLES)} need a prefix, and other roles take none")
    if body.prefix is None:
        return Grant(body.role)
    prefix = body.prefix.encode()
    if len(prefix) > request.limits.key_bytes_max:
        raise BadRequest(
            f"{where}.prefix: it has {len(prefix)} bytes, and the limit is {request.limits.key_bytes_max}"
        )
    return Grant(body.role, prefix)


async def check_roles(request: Request, grants: Iterable[Grant]) -> None:
    """Raises BadRequest if a role doesn't exist. Call it on the leader."""
    names = [grant.role for grant in grants if grant.role not in BUILT_IN]
    if not names:
        return
    defined = (await linearizable_read(request)).tokens.roles
    for name in names:
        if name not in defined:
            raise BadRequest(f"body.grants: there is no role {quoted(name)}; see `raftkv role list`")


def described_grants(grants: Iterable[Grant]) -> list[schemas.Grant]:
    return [
        {"role": grant.role, "prefix": grant.prefix.decode()}
        if grant.role in PREFIX_ROLES
        else {"role": grant.role}
        for grant in grants
    ]


def described_ranges(permissions: Iterable[Permission]) -> list[schemas.Grant]:
    """Returns etcd's permissions as grants, each with a key, a prefix, or a start and perhaps an end."""
    return [
        cast(schemas.Grant, {"role": role, **_key_fields(permission)})
        for permission in permissions
        for role, is_granted in (("read", permission.reads), ("write", permission.writes))
        if is_granted
    ]


def _key_fields(permission: Permission) -> Mapping[str, str]:
    key, end = permission.key, permission.end
    if not permission.range_end:
        return key_fields(key)
    if (key, end) == (FIRST_KEY, None):
        return {"prefix": ""}
    if end == prefix_end(key):
        return key_fields(key, "prefix")
    return {**key_fields(key, "start"), **({} if end is None else key_fields(end, "end"))}


def _described(role: Role) -> schemas.Role:
    return {"name": role.name, "grants": described_grants(role.grants) + described_ranges(role.permissions)}
