"""Creates the first token of a cluster. Without it, nobody could create others.

An operator gives it to the nodes, and the leader proposes it if the cluster has no tokens, and has never had
an administrator. If a node has the token but its leader doesn't, it requests leadership; this happens when
authentication is enabled by a rolling restart. The state machine checks the same condition, so two successive
leaders create one token. Only its hash is replicated.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Awaitable, Callable

import msgspec

from raftkv.access.audit import Audit
from raftkv.access.hasher import Hasher
from raftkv.access.secret import COST, HASHED_TOKEN, HASHED_TOKEN_COST, SALT_BYTES, TOKEN, split
from raftkv.errors import RaftkvError
from raftkv.kv.machine import Machine
from raftkv.kv.operations import CreateToken
from raftkv.kv.operations.tokens import TokenCreated
from raftkv.kv.tokens import Grant, Token, TokenTable
from raftkv.model import Applied

log = logging.getLogger("raftkv.audit")

NAME = "bootstrap"
POLL_S = 0.25  # the polling interval, until the cluster has a token
POLLS_BEFORE_TRANSFER = 20  # This is 5 s. A leader that was given a token creates it within 1 s.

TOKENS_ARE_RESTORED = "The cluster was restored or recovered, and its tokens came with its data"
REMEDY = (
    "Give the node an administrator token that the cluster has. With Helm, apply the saved Secrets: see "
    '"Recover from a lost namespace" in docs/operate/recovery-kubernetes.md'
)


async def make_first_token(
    text: str,
    *,
    hasher: Hasher,
    machine: Callable[[], Machine],
    leads: Callable[[], bool],
    propose: Callable[[CreateToken], Awaitable[Applied]],
    request_leadership: Callable[[], Awaitable[None]],
    audit: Audit,
) -> None:
    """Returns once the cluster no longer accepts a first token. `text` is a token or a hashed token."""
    token: Token | None = None
    polls = 0
    while machine().tokens.accepts_bootstrap_token:
        if leads():
            if token is None:  # Hashing is slow, so a retry proposes the same record.
                token = await first_token(text, hasher)
            try:
                applied = await propose(CreateToken(token, only_first=True))
            except RaftkvError as error:
                log.debug("bootstrap_put_off reason=%s", error)
            else:
                if isinstance(applied.result, TokenCreated):  # It is rejected if another came first.
                    event = 'admin_action who=%s what="%s" token=%s'
                    audit.record(logging.INFO, event, "bootstrap", "first token", f"{token.id}:{NAME}")
                    continue
        polls += 1
        if polls % POLLS_BEFORE_TRANSFER == 0 and not leads():
            await request_leadership()
        await asyncio.sleep(POLL_S)


def why_ignored(text: str, tokens: TokenTable, *, is_restored: bool) -> str:
    """Explains why an up-to-date `tokens` lacks the bootstrap token `text`. Returns "" if it has the token,
    or if the only known explanation is that an operator has revoked it."""
    match = HASHED_TOKEN.fullmatch(text) or TOKEN.fullmatch(text)
    assert match is not None
    if tokens.get(match[1]) is not None:
        return ""
    if is_restored:
        return TOKENS_ARE_RESTORED
    has_other = any(token.name == NAME and not token.creator for token in tokens)
    return "The cluster was bootstrapped with another one" if has_other else ""


async def first_token(text: str, hasher: Hasher) -> Token:
    """Returns the record of a cluster-wide administrator. `text` must be a valid token or hashed token."""
    grants = (Grant("admin", b""),)
    now_ms = int(time.time() * 1000)
    if match := HASHED_TOKEN.fullmatch(text):
        token_id, salt, digest = match.groups()
        return Token(
            token_id,
            NAME,
            grants,
            salt=bytes.fromhex(salt),
            hash=bytes.fromhex(digest),
            cost=HASHED_TOKEN_COST,
            created_ms=now_ms,
        )
    parts = split(text)
    assert parts is not None
    token_id, secret = parts
    token = Token(
        token_id, NAME, grants, salt=secrets.token_bytes(SALT_BYTES), hash=b"", cost=COST, created_ms=now_ms
    )
    return msgspec.structs.replace(token, hash=await hasher.hash(secret, token))
