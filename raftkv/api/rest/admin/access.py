"""Creates, lists and revokes tokens, and defines and deletes roles.

A token appears only in the response that creates it. This node hashes it before proposing it, so the log and
the other nodes get only the hash. The request therefore takes no idempotency key, since no stored outcome
could return the token again. If the outcome is unknown, list the tokens and revoke any that nobody received.

A custom role is a named list of grants. It can contain only built-in roles, so roles never nest.
"""

from __future__ import annotations

import base64
import re
import secrets
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import cast

import msgspec

from raftkv.access.caller import FIRST_KEY, NEVER, Caller
from raftkv.access.handover import Move, may_take_over, plan_handover
from raftkv.access.secret import RANDOM_SECRET_COST, SALT_BYTES, new_token, split
from raftkv.api.pipeline.authorization import permit
from raftkv.api.pipeline.reads import leader_read, linearizable_read
from raftkv.api.pipeline.request import Request, no_body, path_parameter, read_body
from raftkv.api.pipeline.routes.access import TABLE
from raftkv.api.pipeline.token_slots import (
    TOKENS_RESERVED,
    free_expired_slots,
    free_identity,
    remove_unusable,
    slots_of_team,
)
from raftkv.api.pipeline.writes import write
from raftkv.api.rest.schemas import access as schemas
from raftkv.api.wire.parsing import quoted
from raftkv.api.wire.problems import rejection
from raftkv.api.wire.responses import Response, json_response
from raftkv.backup.reading.tokens import Download
from raftkv.errors import BadRequest, NoSuchToken, TooManyTokens
from raftkv.kv.operations import CreateIdentityToken, CreateToken, DeleteRole, RevokeToken, SetRole
from raftkv.kv.operations.parameter import INTEGER_MAX
from raftkv.kv.operations.tokens import (
    HandOverTokens,
    RoleChanged,
    TokenCreated,
    TokenRefused,
    TokenRevoked,
    TokensHandedOver,
    TransferTokens,
)
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.tokens import (
    BUILT_IN,
    GRANTS_MAX,
    PREFIX_ROLES,
    TOKENS_MAX,
    Grant,
    IdentityToken,
    Permission,
    Role,
    Token,
    User,
)
from raftkv.model import key_fields

TOKEN_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,63}", re.ASCII)
RATE_MAX = 1_000_000
EXPIRES_SECONDS_MAX = 100 * 366 * 86_400
IDENTITY_CHARACTERS_MAX = 255  # OpenID Connect Core 1.0, section 2
_TOKEN_BODY = (
    '{"name": NAME, "grants": [{"role": "read|write|admin", "prefix": PREFIX}, {"role": ROLE}, …], "rate": '
    'OPERATIONS PER SECOND, "expires_in_seconds": SECONDS, "identity": {"issuer": URL, "subject": NAME}}'
)

ROLE_NAME = re.compile(r"[a-z][a-z0-9_.-]{0,62}", re.ASCII)
_ROLE_BODY = '{"grants": [{"role": "read|write|admin", "prefix": PREFIX}, {"role": "operator"}, …]}'


class GrantBody(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    role: str
    """`read`, `write`, `admin`, `operator`, or a custom role."""
    prefix: str | None = None
    """Required for `read`, `write` and `admin`, and invalid for other roles. An empty prefix covers all
    keys."""


class IdentityBody(msgspec.Struct, forbid_unknown_fields=True):
    issuer: str
    """URL of the identity provider, or `certificate` for a TLS client certificate."""
    subject: str
    """The token's owner, as the issuer names it."""


class CreateBody(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    """Name of the token."""
    grants: list[GrantBody]
    """Its permissions."""
    rate: int = 0
    """Maximum operations per second on each node. 0 means unlimited."""
    expires_in_seconds: int = 0
    """Its lifetime, which cannot exceed that of its creator. With 0, it has no limit of its own."""
    identity: IdentityBody | None = None
    """An external identity that authenticates in place of a secret."""


class HandoverBody(msgspec.Struct, forbid_unknown_fields=True):
    to: str
    """ID or name of the new administrator's token."""
    dry_run: bool = False
    """Only report the effect."""


class RoleBody(msgspec.Struct, forbid_unknown_fields=True):
    grants: list[GrantBody]
    """Its permissions."""


async def create_token(request: Request) -> Response:
    if "Idempotency-Key" in request.headers:
        raise BadRequest(
            "header Idempotency-Key: not supported here, because a new token is returned only once; "
            "omit the header, and check the token list if the outcome is unknown"
        )
    body = await read_body(request, CreateBody, _TOKEN_BODY)
    token_id, text = new_token()
    token = _requested_token(body, token_id, request)
    if request.service.leads or "Authorization" not in request.headers:  # Else the leader may know the token.
        request.access_control.check_first_token()
    request.audit_target = token_id
    if body.identity is None:
        created = await _create_secret_token(text, token, request)
    else:
        created = await _create_identity_token(body.identity, token, request)
    if token.expires_ms != _requested_expiry_ms(body, token.created_ms):
        created["warning"] = _expiry_warning(token, request.caller)
    return json_response(201, created)


def _expiry_warning(token: Token, creator: Caller) -> str:
    proof = "sign-in" if creator.is_sign_in else "token or certificate"
    return (
        f"this token expires at {_time_text(token.expires_ms)}, with the {proof} that created it; for a "
        'longer-lived token, see "Create a token for the command line" in docs/deploy/oidc-and-etcd-users.md'
    )


async def _create_secret_token(text: str, token: Token, request: Request) -> schemas.TokenCreated:
    """`text` is what its owner will present. Only the hash of its secret part is stored."""
    permit(request, CreateToken(token))
    request.service.check_leads()
    _check_token_count(request, await free_expired_slots(request))
    await _check_roles(request, token.grants)
    parts = split(text)
    assert parts is not None
    _, secret = parts
    hashed = await request.access_control.hasher.hash(secret, token, request.client)
    token = msgspec.structs.replace(token, hash=hashed)
    result = await write(request, CreateToken(token))
    assert isinstance(result, TokenCreated)
    return cast(schemas.TokenCreated, {**_described_token(token), "token": text, "revision": result.revision})


def _requested_token(body: CreateBody, token_id: str, request: Request) -> Token:
    """Returns the requested token, still without its hash. Unless a root token creates it, it is revoked
    together with its creator."""
    if not TOKEN_NAME.fullmatch(body.name):
        raise BadRequest(
            "body.name: must be 1 to 64 of A-Z a-z 0-9 _ . @ -, starting with a letter or digit, not "
            f"{quoted(body.name)}"
        )
    for field, value, maximum in (
        ("rate", body.rate, RATE_MAX),
        ("expires_in_seconds", body.expires_in_seconds, EXPIRES_SECONDS_MAX),
    ):
        if not 0 <= value <= maximum:
            raise BadRequest(f"body.{field}: must be an integer from 0 to {maximum}, not {value}")
    now_ms = int(time.time() * 1000)
    caller = request.caller
    return Token(
        id=token_id,
        name=body.name,
        grants=_grants_of(body.grants, request),
        salt=secrets.token_bytes(SALT_BYTES),
        hash=b"",
        cost=RANDOM_SECRET_COST,
        created_ms=now_ms,
        expires_ms=_capped_expiry_ms(_requested_expiry_ms(body, now_ms), caller),
        rate=body.rate,
        created_by=caller.token.as_creator,
    )


def _requested_expiry_ms(body: CreateBody, now_ms: int) -> int:
    """Returns a Unix time, or 0 for never."""
    return now_ms + 1000 * body.expires_in_seconds if body.expires_in_seconds else 0


def _capped_expiry_ms(expires_ms: int, caller: Caller) -> int:
    """Returns the earlier of this expiry and the caller's, which may be that of a sign-in or a certificate.
    Otherwise whoever steals a token that is valid for five minutes could create a permanent one. 0 means
    never."""
    if caller.expires_s is NEVER:
        return expires_ms
    return min(expires_ms or INTEGER_MAX, round(caller.expires_s * 1000), INTEGER_MAX)


def _check_token_count(request: Request, count: int) -> None:
    """Raises TooManyTokens if only the last `TOKENS_RESERVED` slots for tokens are free, and the caller may
    not use one.

    Half of them are reserved for cluster-wide administrators. A team gets a slot from the other half only if
    it administers fewer tokens than that half has left.
    """
    administers_every_key = b"" in request.caller.admins
    if count < TOKENS_MAX - TOKENS_RESERVED or administers_every_key:
        return
    held, left_for_teams = slots_of_team(request), TOKENS_MAX - TOKENS_RESERVED // 2 - count
    if held >= left_for_teams:
        raise TooManyTokens(
            f"there are {count} tokens already, of which you administer {held}. The rest of the {TOKENS_MAX} "
            "are reserved for teams with fewer tokens and for cluster-wide administrators; revoke some first"
        )


async def _create_identity_token(
    identity: IdentityBody, token: Token, request: Request
) -> schemas.TokenCreated:
    """Creates a token without a secret, whose owner signs in at an identity provider."""
    for field, text in (("issuer", identity.issuer), ("subject", identity.subject)):
        if not (0 < len(text) <= IDENTITY_CHARACTERS_MAX and text.isascii() and text.isprintable()):
            raise BadRequest(
                f"body.identity.{field}: must be 1 to {IDENTITY_CHARACTERS_MAX} printable ASCII characters, "
                f"not {quoted(text)}"
            )
    fields = msgspec.structs.asdict(token)
    record = IdentityToken(**fields, issuer=identity.issuer, subject=identity.subject)
    record = msgspec.structs.replace(record, salt=b"", cost=(0, 0, 0))  # There is no secret to hash.
    permit(request, CreateIdentityToken(record))
    request.service.check_leads()
    await _check_roles(request, record.grants)
    await free_identity(request, *record.identity)
    await free_expired_slots(request)
    result = await write(request, CreateIdentityToken(record))
    assert isinstance(result, TokenCreated)
    return cast(schemas.TokenCreated, {**_described_token(record), "revision": result.revision})


async def list_tokens(request: Request) -> Response:
    await no_body(request)
    machine = await linearizable_read(request)
    visible = [_described_token(token) for token in machine.tokens if request.caller.administers(token)]
    body = schemas.TokenList(revision=machine.revision, tokens=visible)
    if request.query.get(TABLE.name):
        request.caller.check_cluster()  # as for a snapshot, which has the same hashes
        body["table"] = base64.b64encode(msgspec.msgpack.encode(Download.in_machine(machine))).decode()
    return json_response(200, body)


async def get_own_token(request: Request) -> Response:
    await no_body(request)
    caller = request.caller
    expires_ms = _capped_expiry_ms(caller.token.expires_ms, caller)
    body = _described_token(msgspec.structs.replace(caller.token, expires_ms=expires_ms))
    grants = body["grants"] = _described_grants(caller.grants)
    grants += [grant for grant in _described_ranges(caller.ranges.permissions) if grant not in grants]
    return json_response(200, body)


def token_id_of(request: Request, text: str, among: Callable[[Token], bool] | None = None) -> str:
    """Resolves `text`, a token's id or name, to its id. Names are looked up `among` some tokens, by default
    those that the caller administers. If nothing matches, `text` is returned unchanged. Call this once this
    node's state is up to date. Raises BadRequest if the name is ambiguous."""
    among = among or request.caller.administers
    tokens = request.service.machine.tokens
    if tokens.get(text) is not None:
        return text
    ids = [token.id for token in tokens if token.name == text and among(token)]
    if len(ids) > 1:
        raise BadRequest(f"several tokens are called {quoted(text)}; specify one of the ids {', '.join(ids)}")
    return ids[0] if ids else text


async def hand_over_tokens(request: Request) -> Response:
    body = await read_body(request, HandoverBody, '{"to": ID OR NAME, "dry_run": BOOLEAN}')
    tokens = (await leader_read(request)).tokens
    is_peer = partial(may_take_over, tokens, request.caller)
    creator, successor = (
        tokens.get(token_id_of(request, text)) or tokens.get(token_id_of(request, text, among=is_peer))
        for text in (path_parameter(request, "id"), body.to)
    )
    if creator is None or successor is None:
        raise NoSuchToken(
            f"{'path' if creator is None else 'body.to'}: there is no token with this id or name"
        )
    request.audit_target = f"{creator.id}>{successor.id}" + (":dry_run" if body.dry_run else "")
    moves = plan_handover(tokens, request.caller, creator, successor, time.time())
    # A retry under an idempotency key is recognized by `requested`, which omits the list of moves, because
    # that list may differ between attempts.
    requested = HandOverTokens(creator.id, successor.id)
    command = TransferTokens(creator.id, successor.id, tuple(move.transfer for move in moves))
    result = TokensHandedOver(request.service.machine.revision, len(moves))
    if not body.dry_run:
        result = cast(TokensHandedOver, await write(request, command, requested=requested))
    described = [_described_move(move) for move in moves]
    return json_response(
        200,
        schemas.TokensHandedOver(
            revision=result.revision, to=successor.id, count=result.count, tokens=described
        ),
    )


def _described_move(move: Move) -> schemas.TokenMove:
    token = move.after.token
    return {
        "id": token.id,
        "name": token.name,
        "ends_with": token.ends_with or None,
        "expires": _time_text(token.expires_ms) if token.expires_ms else None,
        "withdrawn": _described_grants(move.before.token.grants[at] for at in move.transfer.withdrawn),
        "rate": move.after.rate,
        "previous_rate": move.before.rate,
    }


async def revoke_token(request: Request) -> Response:
    given = path_parameter(request, "id")
    await no_body(request)
    tokens = (await leader_read(request)).tokens
    token_id = token_id_of(request, given)
    token = tokens.get(token_id)
    if token is not None:
        request.audit_target = token.id
        _check_revocable(request, token, tokens)
    # With an idempotency key, this may be the retry of a revocation that succeeded.
    elif "Idempotency-Key" not in request.headers:
        raise NoSuchToken(
            f"there is no token with the id or name {quoted(token_id)}; see `raftkv token list`"
        )
    result = await write(request, RevokeToken(token_id), requested=RevokeToken(given))
    assert isinstance(result, TokenRevoked)
    tokens = request.service.machine.tokens
    if tokens.get(token_id) is not None:  # This was a retry, and the name belongs to a new token by now.
        token_id = given
    derived = tokens.dependents_of(token_id)
    dependents = [_described_token(each) for each in derived if request.caller.administers(each)]
    await remove_unusable(request, derived)  # last, because the caller's own token may be among them
    return json_response(
        200, schemas.TokenRevoked(revision=result.revision, revoked=token_id, dependents=dependents)
    )


def _check_revocable(request: Request, token: Token, all_tokens: Iterable[Token]) -> None:
    """Raises Forbidden or LastAdmin."""
    if request.access_control.guard is not None:
        request.caller.check_token(token)
    if token.is_root and not any(other.is_root and other.id != token.id for other in all_tokens):
        rejected = rejection(TokenRefused("last_admin"))
        assert rejected is not None
        raise rejected


def _described_token(token: Token) -> schemas.Token:
    """Returns the public fields of a token, without its hash and salt."""
    body: schemas.Token = {
        "id": token.id,
        "name": token.name,
        "grants": _described_grants(token.grants),
        "rate": token.rate,
        "created": _time_text(token.created_ms),
        "created_by": token.creator or None,
        "ends_with": token.ends_with or None,
        "expires": _time_text(token.expires_ms) if token.expires_ms else None,
        "identity": None,
        "expired": bool(token.expires_ms) and time.time() * 1000 >= token.expires_ms,
    }
    if isinstance(token, IdentityToken):
        body["identity"] = {"issuer": token.issuer, "subject": token.subject}
    if isinstance(token, User):
        body["user"] = {"roles": list(token.roles)}
    return body


def _time_text(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


async def list_roles(request: Request) -> Response:
    await no_body(request)
    machine = await linearizable_read(request)
    roles = [_described_role(role) for role in machine.tokens.roles.values()]
    return json_response(200, schemas.RoleList(revision=machine.revision, roles=roles))


async def set_role(request: Request) -> Response:
    name = path_parameter(request, "name")
    if name in BUILT_IN or not ROLE_NAME.fullmatch(name):
        raise BadRequest(
            f"path: {quoted(name)} is not a valid role name; use 1 to 63 of a-z 0-9 _ . -, starting with a "
            f"letter, other than {', '.join(BUILT_IN)}"
        )
    body = await read_body(request, RoleBody, _ROLE_BODY)
    role = Role(name, _grants_of(body.grants, request))
    for grant in role.grants:
        if grant.role not in BUILT_IN:
            raise BadRequest(f"body.grants: {quoted(grant.role)} is not one of {', '.join(BUILT_IN)}")
    result = await write(request, SetRole(role))
    assert isinstance(result, RoleChanged)
    return json_response(200, schemas.RoleSet(**_described_role(role), revision=result.revision))


async def delete_role(request: Request) -> Response:
    name = path_parameter(request, "name")
    await no_body(request)
    result = await write(request, DeleteRole(name))
    assert isinstance(result, RoleChanged)
    return json_response(200, schemas.RoleDeleted(revision=result.revision, deleted=name))


def _grants_of(bodies: Sequence[GrantBody], request: Request) -> tuple[Grant, ...]:
    """Checks the form of the grants, but not that their roles exist (`_check_roles`). Raises BadRequest."""
    if not 1 <= len(bodies) <= GRANTS_MAX:
        raise BadRequest(f"body.grants: must have 1 to {GRANTS_MAX} grants, not {len(bodies)}")
    return tuple(_grant(grant, f"body.grants[{number}]", request) for number, grant in enumerate(bodies))


def _grant(body: GrantBody, where: str, request: Request) -> Grant:
    if (body.role in PREFIX_ROLES) != (body.prefix is not None):
        raise BadRequest(
            f"{where}: {', '.join(PREFIX_ROLES)} need a prefix, and other roles don't accept one"
        )
    if body.prefix is None:
        return Grant(body.role)
    prefix = body.prefix.encode()
    if len(prefix) > request.limits.key_bytes_max:
        raise BadRequest(
            f"{where}.prefix: it has {len(prefix)} bytes, and the limit is {request.limits.key_bytes_max}"
        )
    return Grant(body.role, prefix)


async def _check_roles(request: Request, grants: Iterable[Grant]) -> None:
    """Raises BadRequest if a role doesn't exist. Call it on the leader."""
    names = [grant.role for grant in grants if grant.role not in BUILT_IN]
    if not names:
        return
    defined = (await linearizable_read(request)).tokens.roles
    for name in names:
        if name not in defined:
            raise BadRequest(f"body.grants: there is no role {quoted(name)}; see `raftkv role list`")


def _described_grants(grants: Iterable[Grant]) -> list[schemas.Grant]:
    return [
        {"role": grant.role, "prefix": grant.prefix.decode()}
        if grant.role in PREFIX_ROLES
        else {"role": grant.role}
        for grant in grants
    ]


def _described_ranges(permissions: Iterable[Permission]) -> list[schemas.Grant]:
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


def _described_role(role: Role) -> schemas.Role:
    return {"name": role.name, "grants": _described_grants(role.grants) + _described_ranges(role.permissions)}
