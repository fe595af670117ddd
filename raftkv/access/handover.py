"""Decides whether the tokens that one administrator has created may pass to another, its *heir*.

Two things must not happen. A token must not lose rights or lifetime, which would be the outage that a
handover is meant to avoid. And nobody may save a token from their own revocation, by handing it to a peer.
"""

from __future__ import annotations

from raftkv.access.caller import Caller
from raftkv.access.token_cache import TokenCache
from raftkv.errors import BadRequest, Forbidden
from raftkv.kv.tokens import Token, TokenTable


def check_handover(tokens: TokenTable, caller: Caller, maker: Token, heir: Token, now_s: float) -> None:
    """Raises Forbidden if the caller may not do this, and BadRequest if the heir is not fit."""
    caller.check_token(maker)
    if not (caller.token.is_root or heir.id == caller.id or heir in tokens.made_from(caller.id)):
        raise Forbidden(
            f"token {caller.who} may hand tokens only to itself, or to one that it has created: send this "
            "request as the new administrator, or as a permanent one"
        )
    callers = TokenCache(lambda: tokens)
    successor = callers.by_id(heir.id)
    if successor is None or not successor.admins:
        raise BadRequest(f"token {heir.id}:{heir.name} is not an administrator, so it can't take over tokens")
    for token in tokens.made_from(maker.id):
        dependent = callers.by_id(token.id)
        if dependent is None:
            raise BadRequest(f"token {maker.id}:{maker.name} has already ended with its own creator")
        if dependent.expires_s <= now_s:
            continue
        if not successor.administers(token):
            raise BadRequest(
                f"token {successor.who} does not administer all that {dependent.who} may do; choose an "
                "administrator who does, or revoke that token first"
            )
        if successor.expires_s < dependent.expires_s:
            raise BadRequest(
                f"token {successor.who} expires before {dependent.who}, which would end with it; choose an "
                "administrator who lasts longer"
            )
