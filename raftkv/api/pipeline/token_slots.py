"""Frees the slots of tokens that nobody can use any more, when a new token or user needs one.

A cluster has `TOKENS_MAX` *slots*, and each token or user takes one. While many are free, an expired token
stays in the list, so that its owner can see why it stopped working. Expiry is judged by a node's clock, which
the state machine must not read. So the leader revokes such tokens with ordinary commands.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import Final

from raftkv.api.pipeline.request import Request
from raftkv.kv.operations import RevokeToken
from raftkv.kv.tokens import TOKENS_MAX, Token, TokenTable

# This many of the last slots are reserved. Half are for administrators of a prefix (*teams*) that have few
# tokens, and half for cluster-wide administrators.
TOKENS_RESERVED: Final = TOKENS_MAX // 4
REMOVED_MAX: Final = 32  # the limit per request, which keeps the request short


async def free_expired_slots(request: Request) -> int:
    """Revokes expired tokens if few slots are left. Call this before a token or a user is added. Returns how
    many tokens and users still need a slot. Raises NotLeader."""
    tokens = request.service.machine.tokens
    if tokens.count < TOKENS_MAX - TOKENS_RESERVED:
        return tokens.count
    request.service.check_leads()
    ended = [token for token in tokens if _has_ended(token, tokens)]
    count = tokens.count - len(ended)
    await remove_unusable(request, sorted(ended, key=lambda token: token.expires_ms)[:REMOVED_MAX])
    return count


def slots_of_team(request: Request) -> int:
    """Returns how many valid tokens the caller administers."""
    tokens = request.service.machine.tokens
    return sum(request.caller.administers(token) and not _has_ended(token, tokens) for token in tokens)


async def free_identity(request: Request, issuer: str, subject: str) -> None:
    """Removes the token of an OpenID Connect or certificate identity if it is no longer valid. An identity
    can have only one token, so this must precede the creation of a new one."""
    tokens = request.service.machine.tokens
    token = tokens.of_identity(issuer, subject)
    if token is not None and _has_ended(token, tokens):
        await remove_unusable(request, [token])


def _has_ended(token: Token, tokens: TokenTable) -> bool:
    """Whether it has expired, or the token or user that it depends on (`ends_with`) has been revoked."""
    is_orphan = bool(token.ends_with) and tokens.get(token.ends_with) is None
    return is_orphan or 0 < token.expires_ms <= time.time() * 1000


async def remove_unusable(request: Request, tokens: Iterable[Token]) -> None:
    """Errors are ignored: the tokens are unusable already, and only the outcome of the request's own write
    concerns the client."""
    await asyncio.gather(
        *(request.service.write(RevokeToken(token.id), deadline=request.deadline) for token in tokens),
        return_exceptions=True,
    )
