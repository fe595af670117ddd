"""etcd's Auth service, on top of raftkv's tokens and roles.

A user is a token with a password (`kv/tokens.py`), and both APIs share one set of roles. The rules are in
`kv/operations/users.py`; this module validates requests, hashes passwords, and words the errors.

Signing in returns a token, which the client sends with its later calls. A user that was restored from etcd
has only a bcrypt hash, from which no token can be derived. The user's first sign-in supplies the password,
from which the node derives and stores the hash that tokens are checked against (`users.CompletePassword`).

`request.access_control.guard` is None while authentication is off. `request.access_control.required` means
that `auth disable` cannot turn it off.
"""

from __future__ import annotations

import base64
import time
from contextlib import suppress
from typing import Final
from urllib.parse import quote

import msgspec

from raftkv.access.caller import ANYONE, roles_of
from raftkv.access.guard import unknown_token
from raftkv.access.secret import TOKEN, new_token, with_bcrypt, with_password, without_password
from raftkv.api.etcd import errors
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.conversions import header
from raftkv.api.etcd.errors import EtcdError
from raftkv.api.etcd.services.ranges import NO_END, is_empty
from raftkv.api.etcd.snapshot.stored_auth import PERMISSION_TYPES, role_permissions
from raftkv.api.pipeline import token_slots
from raftkv.api.pipeline.authorization import audit_denial
from raftkv.api.pipeline.reads import linearizable_read
from raftkv.api.pipeline.request import Request
from raftkv.api.pipeline.writes import write
from raftkv.api.wire.parsing import check_key
from raftkv.errors import BadRequest, RaftkvError, TooManyRoles, TooManyTokens, Unauthenticated
from raftkv.kv.operations import users
from raftkv.kv.tokens import PERMISSIONS_MAX, ROLES_MAX, ROOT, TOKENS_MAX, Permission, User
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.service.writes.dispatch import NODE_OWNER

NAME_CHARACTERS_MAX: Final = 255
PASSWORD_BYTES_MAX: Final = 1024  # a sign-in request must fit `gateway.ANONYMOUS_BODY_BYTES_MAX`

_MESSAGES: Final[dict[users.Reason, str]] = {
    "anonymous": errors.NO_USER,
    "no_root_user": errors.NO_ROOT_USER,
    "no_root_role": errors.NO_ROOT_ROLE,
    "root_is_needed": errors.INVALID_AUTH_MANAGEMENT,
    "user_exists": errors.USER_EXISTS,
    "no_user": errors.USER_NOT_FOUND,
    "role_exists": errors.ROLE_EXISTS,
    "no_role": errors.ROLE_NOT_FOUND,
    "role_not_granted": errors.ROLE_NOT_GRANTED,
    "permission_not_granted": errors.PERMISSION_NOT_GRANTED,
    "too_many_permissions": f"a role may have at most {PERMISSIONS_MAX} permissions; add another role",
}


async def authenticate(request: Request, message: pb.AuthenticateRequest) -> pb.AuthenticateResponse:
    """Accepts a user's name and password, or a token's id and secret. Returns a token for both APIs."""
    token = await _sign_in_as_token(request, message) or await _sign_in_as_user(request, message)
    if token is None:
        audit_denial(request, unknown_token())
        raise EtcdError(errors.WRONG_PASSWORD)
    return pb.AuthenticateResponse(header=header(request.service), token=token)


async def _sign_in_as_token(request: Request, message: pb.AuthenticateRequest) -> str | None:
    """Returns the token whose id and secret were sent, or None. Needs no leader if this node knows it."""
    if request.access_control.guard is None:  # This node may not have applied `auth enable` yet.
        await request.read_barrier(LINEARIZABLE)
    guard = request.access_control.guard
    if guard is None:
        raise EtcdError(errors.NO_AUTH)
    token = f"rkv_{message.name}_{message.password}"
    if TOKEN.fullmatch(token):
        with suppress(Unauthenticated):
            await guard.identify(token, deadline=request.deadline, address=request.connection.who)
            return token
    return None


async def _sign_in_as_user(request: Request, message: pb.AuthenticateRequest) -> str | None:
    """Returns a token for the user, or None if the name or the password is wrong."""
    await request.read_barrier(LINEARIZABLE)
    guard = request.access_control.guard
    if guard is None:
        raise EtcdError(errors.NO_AUTH)
    user = guard.user(message.name)
    if user is None:
        return None
    if user.no_password:
        audit_denial(request, unknown_token())
        raise EtcdError(errors.NO_PASSWORD_USER)
    caller = f"{request.connection.who} {user.id}"
    if user.bcrypt and not user.hash:  # the first sign-in of a user from etcd
        source = await guard.hasher.complete(user, message.password, caller)
        if source is None:
            return None
        command = users.CompletePassword(anonymous=False, source=source)
        await request.service.write(command, deadline=request.deadline, owner=NODE_OWNER, forward=True)
        user = guard.user(message.name)
        if user is None:  # deleted meanwhile
            return None
    # This token is derived from the password, and stays valid until that changes.
    permanent = await guard.hasher.sign_in(user, message.password, caller)
    if permanent is None:
        return None
    return guard.expiring_token(user) or permanent


async def status(request: Request, message: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
    if not request.access_control.required:
        await request.read_barrier(LINEARIZABLE)
    return pb.AuthStatusResponse(
        header=header(request.service),
        enabled=request.access_control.guard is not None,
        authRevision=request.service.machine.tokens.state.revision,
    )


async def enable(request: Request, message: pb.AuthEnableRequest) -> pb.AuthEnableResponse:
    command = users.SwitchAuth(_anonymous(request), enabled=True)
    return pb.AuthEnableResponse(header=await _change(request, command))


async def disable(request: Request, message: pb.AuthDisableRequest) -> pb.AuthDisableResponse:
    if request.access_control.required:
        raise EtcdError(errors.AUTH_REQUIRED)
    command = users.SwitchAuth(_anonymous(request), enabled=False)
    return pb.AuthDisableResponse(header=await _change(request, command))


async def add_user(request: Request, message: pb.AuthUserAddRequest) -> pb.AuthUserAddResponse:
    _check_name(message.name, errors.NO_USER)
    user = _new_user(request, message.name, no_password=message.options.no_password)
    if not user.no_password:
        user = await _with_password(request, user, message.password)
    await token_slots.free_expired_slots(request)
    return pb.AuthUserAddResponse(
        header=await _change(request, users.AddUser(_anonymous(request), user), user.name)
    )


async def change_password(
    request: Request, message: pb.AuthUserChangePasswordRequest
) -> pb.AuthUserChangePasswordResponse:
    """As in etcd, an empty password locks the user out."""
    source = _new_user(request, message.name)
    if message.password:
        source = await _with_password(request, source, message.password)
    elif message.hashedPassword:
        try:
            source = with_bcrypt(source, base64.b64decode(message.hashedPassword, validate=True))
        except ValueError as error:
            raise BadRequest(f"hashedPassword must be a bcrypt hash in base64: {error}") from error
    command = users.SetPassword(_anonymous(request), source)
    return pb.AuthUserChangePasswordResponse(header=await _change(request, command, message.name))


async def delete_user(request: Request, message: pb.AuthUserDeleteRequest) -> pb.AuthUserDeleteResponse:
    command = users.DeleteUser(_anonymous(request), message.name)
    return pb.AuthUserDeleteResponse(header=await _change(request, command, message.name))


async def grant_role(request: Request, message: pb.AuthUserGrantRoleRequest) -> pb.AuthUserGrantRoleResponse:
    command = users.GrantRole(_anonymous(request), message.user, message.role)
    return pb.AuthUserGrantRoleResponse(header=await _change(request, command, message.user, message.role))


async def revoke_role(
    request: Request, message: pb.AuthUserRevokeRoleRequest
) -> pb.AuthUserRevokeRoleResponse:
    command = users.RevokeRole(_anonymous(request), message.name, message.role)
    return pb.AuthUserRevokeRoleResponse(header=await _change(request, command, message.name, message.role))


async def get_user(request: Request, message: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
    """Users may look themselves up."""
    tokens = (await linearizable_read(request)).tokens
    own_token = request.caller.token
    if not (isinstance(own_token, User) and own_token.name == message.name):
        request.caller.check_cluster()
    user = tokens.user(message.name)
    if user is None:
        raise EtcdError(errors.USER_NOT_FOUND)
    return pb.AuthUserGetResponse(header=header(request.service), roles=user.roles)


async def list_users(request: Request, message: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
    tokens = (await linearizable_read(request)).tokens
    return pb.AuthUserListResponse(header=header(request.service), users=sorted(tokens.users))


def _new_user(request: Request, name: str, *, no_password: bool = False) -> User:
    user = without_password(new_token().id, name, created_ms=int(time.time() * 1000))
    return msgspec.structs.replace(user, created_by=request.caller.id, no_password=no_password)


async def _with_password(request: Request, user: User, password: str) -> User:
    if len(password.encode()) > PASSWORD_BYTES_MAX:
        raise BadRequest(f"a password may have {PASSWORD_BYTES_MAX} bytes at most")
    request.service.check_leads()  # don't waste a hash on a follower
    return await request.access_control.hasher.run(lambda: with_password(user, password), request.client)


async def add_role(request: Request, message: pb.AuthRoleAddRequest) -> pb.AuthRoleAddResponse:
    _check_name(message.name, errors.ROLE_EMPTY)
    command = users.AddRole(_anonymous(request), message.name)
    return pb.AuthRoleAddResponse(header=await _change(request, command, message.name))


async def delete_role(request: Request, message: pb.AuthRoleDeleteRequest) -> pb.AuthRoleDeleteResponse:
    command = users.RemoveRole(_anonymous(request), message.role)
    return pb.AuthRoleDeleteResponse(header=await _change(request, command, message.role))


async def grant_permission(
    request: Request, message: pb.AuthRoleGrantPermissionRequest
) -> pb.AuthRoleGrantPermissionResponse:
    if not message.HasField("perm"):
        raise EtcdError(errors.PERMISSION_NOT_GIVEN)
    key, range_end, kind = message.perm.key, message.perm.range_end, message.perm.permType
    if not key or kind not in PERMISSION_TYPES or is_empty(key, range_end):
        raise EtcdError(errors.INVALID_AUTH_MANAGEMENT)
    check_key(key, "perm.key", request.limits)
    check_key(range_end or key, "perm.range_end", request.limits)
    command = users.GrantPermission(
        _anonymous(request), message.name, Permission(key, range_end, *PERMISSION_TYPES[kind])
    )
    return pb.AuthRoleGrantPermissionResponse(header=await _change(request, command, message.name))


async def revoke_permission(
    request: Request, message: pb.AuthRoleRevokePermissionRequest
) -> pb.AuthRoleRevokePermissionResponse:
    command = users.RevokePermission(_anonymous(request), message.role, message.key, message.range_end)
    return pb.AuthRoleRevokePermissionResponse(header=await _change(request, command, message.role))


async def get_role(request: Request, message: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
    """Callers may look up their own roles. A grant for a prefix is shown as its range."""
    roles = (await linearizable_read(request)).tokens.roles
    role = roles.get(message.role)
    if role not in roles_of(request.caller.token, roles):
        request.caller.check_cluster()
    if role is None:
        raise EtcdError(errors.ROLE_NOT_FOUND)
    all_keys = pb.Permission(permType=pb.Permission.READWRITE, range_end=NO_END)
    permissions = [all_keys] if role.name == ROOT else role_permissions(role)
    return pb.AuthRoleGetResponse(header=header(request.service), perm=permissions)


async def list_roles(request: Request, message: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
    tokens = (await linearizable_read(request)).tokens
    return pb.AuthRoleListResponse(header=header(request.service), roles=list(tokens.roles))


def _check_name(name: str, if_empty: str) -> None:
    if not name:
        raise EtcdError(if_empty)
    if len(name) > NAME_CHARACTERS_MAX or not name.isprintable():
        raise BadRequest(f"a name must consist of at most {NAME_CHARACTERS_MAX} printable characters")


def _anonymous(request: Request) -> bool:
    """Whether the request was admitted without a token. The command carries this flag, so that it is rejected
    if `auth enable` gets into the log first."""
    return request.caller is ANYONE


async def _change(request: Request, command: users.UserCommand, *names: str) -> pb.ResponseHeader:
    """Runs the command, and returns the header of its response. `names` go into the audit log."""
    request.audit_target = "/".join(quote(name[:NAME_CHARACTERS_MAX], safe="@") for name in names)
    result = await write(request, command)
    if isinstance(result, users.AuthRefused):
        raise _error(result.reason)
    return header(request.service)


def _error(reason: users.Reason) -> RaftkvError:
    if reason == "too_many_users":
        return TooManyTokens(f"there are {TOKENS_MAX} users and tokens already; delete some first")
    if reason == "too_many_roles":
        return TooManyRoles(f"there are {ROLES_MAX} roles already; delete some first")
    return EtcdError(_MESSAGES[reason])
