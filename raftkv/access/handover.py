"""Plans the handover of the tokens that one administrator has created to another, its *heir*.

A handover changes no token's effective permissions or expiry. Losing any would be the outage that it is meant
to avoid, and gaining any would undo a restriction. A token is limited by its maker as well as by its own
record, so the plan writes the old maker's limits into the record. It then compares each token's permissions
before and after, and rejects the handover if they still differ.

Nobody may save a token from their own revocation by handing it to a peer.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from raftkv.access.caller import NEVER, Caller
from raftkv.access.token_cache import TokenCache
from raftkv.errors import BadRequest, Forbidden
from raftkv.kv.operations.tokens import CIRCULAR_HANDOVER, Transfer
from raftkv.kv.tokens import REVOKED_WITH_CREATOR, Grant, Permission, Role, Token, TokenTable


@dataclass(frozen=True, slots=True)
class Move:
    """One token that gets a new maker."""

    transfer: Transfer
    before: Caller
    after: Caller


def may_succeed(tokens: TokenTable, caller: Caller, maker: Token) -> bool:
    """Whether the caller may take over from `maker`. Unlike `Caller.administers`, this expands roles: a later
    change of the maker's role no longer affects the tokens that have left it."""
    if caller.administers(maker):
        return True
    current = TokenCache(lambda: tokens).by_id(maker.id)
    if current is None or not current.admins:
        return False
    return all(caller.may_grant(grant) or grant in caller.grants for grant in current.grants)


def plan_handover(tokens: TokenTable, caller: Caller, maker: Token, heir: Token, now_s: float) -> list[Move]:
    """Raises Forbidden if the caller may not do this, and BadRequest if the heir is unsuitable."""
    _authorize(tokens, caller, maker, heir)
    callers, roles, dependents = TokenCache(lambda: tokens), tokens.roles, tokens.dependents_of(maker.id)
    predecessor, successor = callers.by_id(maker.id), callers.by_id(heir.id)
    if successor is None or not successor.admins:
        raise BadRequest(f"token {heir.id}:{heir.name} is not an administrator, so it can't take over tokens")
    if heir in (maker, *dependents):
        raise BadRequest(CIRCULAR_HANDOVER)
    moves = []
    for token in (each for each in dependents if each.ends_with == maker.id):
        before = callers.by_id(token.id)
        if before is None or predecessor is None:
            raise BadRequest(
                f"token {maker.id}:{maker.name} has already expired or been revoked along with its own "
                "creator"
            )
        transfer = _transfer(before, predecessor, heir, roles)
        record = transfer.applied_to(token)
        if not record.grants:
            continue  # It has nothing to preserve, and without a grant it would belong to every team.
        after = Caller(record, roles, maker=successor if record.ends_with else None)
        if before.expires_s > now_s:  # If it is unchanged, then so are the tokens that it has created.
            _check_unchanged(before, after, successor)
        moves.append(Move(transfer, before, after))
    return moves


def only_changes_makers(tokens: TokenTable, moves: list[Move], maker: Token, heir: Token) -> bool:
    """Whether `HandOverTokens`, which members before level 10 know, has the same effect as the plan."""
    created = (token for token in tokens.dependents_of(maker.id) if token.ends_with == maker.id)
    return [move.after.token for move in moves] == [
        replace(token, created_by=heir.as_creator) for token in created
    ]


def _authorize(tokens: TokenTable, caller: Caller, maker: Token, heir: Token) -> None:
    if not may_succeed(tokens, caller, maker):
        caller.check_token(maker)  # raises, and names what the caller may administer
    if not (caller.token.is_root or heir.id == caller.id or heir in tokens.dependents_of(caller.id)):
        raise Forbidden(
            f"token {caller.who} may transfer tokens only to itself or to a token that it has created: send "
            "this request as the new administrator, or as a permanent one"
        )


def _transfer(before: Caller, maker: Caller, heir: Token, roles: Mapping[str, Role]) -> Transfer:
    token = before.token
    withdrawn = tuple(
        at
        for at, grant in enumerate(token.grants)
        if not maker.may_grant(grant)
        and not _permissions(Caller(replace(token, grants=(grant,)), roles, maker=maker))
    )
    expires_ms = 0 if before.expires_s is NEVER else round(before.expires_s * 1000)
    transfer = Transfer(token.id, heir.as_creator, expires_ms, withdrawn)
    if transfer.applied_to(token).is_root:  # Only an explicit `token create` makes a permanent administrator.
        return replace(transfer, created_by=heir.id + REVOKED_WITH_CREATOR)
    return transfer


def _permissions(caller: Caller) -> set[Grant | Permission]:
    return {*caller.grants, *caller.ranges.permissions}


def _check_unchanged(before: Caller, after: Caller, heir: Caller) -> None:
    if _permissions(before) - _permissions(after):
        raise BadRequest(
            f"token {heir.who} does not administer everything that {before.who} can access; choose an "
            "administrator who does, or revoke that token first"
        )
    if _permissions(after) - _permissions(before):
        raise BadRequest(
            f"token {before.who} would regain the part of its role that its creator has lost; choose an "
            "administrator with the creator's prefixes, or replace that token first"
        )
    if after.expires_s < before.expires_s:
        raise BadRequest(
            f"token {heir.who} expires before {before.who}, which would expire with it; choose an "
            "administrator whose token expires later"
        )
