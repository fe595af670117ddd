"""Caches the permissions (`Caller`) of each token in use, and the result (*verdict*) of verifying it.

Both are derived from the replicated token table. A change of the table only begins a new *epoch*, and
invalidates nothing directly. When a caller or a verdict from an earlier epoch is next needed, it is compared
with its token's current record, and moves to the new epoch if the record is unchanged. So a change costs the
same however many tokens there are, and a request that holds a caller can usually check it with one
comparison.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Collection, Sequence
from typing import TypeVar

from msgspec.structs import replace

from raftkv.access.caller import Caller, Validity
from raftkv.kv.tokens import CERTIFICATE, TOKENS_MAX, IdentityToken, Token, TokenTable, User

T = TypeVar("T")

REMEMBERED_MAX = 4_096  # valid verdicts, and as many invalid ones; an evicted token is verified again
# At this size, the callers of revoked tokens are dropped. That frees at least half of the entries.
CALLERS_MAX = 2 * TOKENS_MAX


class TokenCache:
    """The callers and verdicts of one `Guard`. `tokens` returns the table of the applied state. Each lookup
    first catches up with it.

    A verdict is the result of verifying a token that a client has presented. It is filed under the token's
    `digest`, so the cache holds no secret.
    """

    def __init__(self, tokens: Callable[[], TokenTable]) -> None:
        self._tokens = tokens
        self._epoch = object()
        # The epoch ends when a snapshot replaces this table, its version changes, or callers are dropped.
        self._table = TokenTable()
        self._version = self._table.version

        self._callers: dict[str, Caller] = {}  # the latest caller of each token, by id
        self._signed_in: set[str] = set()  # the ids of users whose expiring tokens this node has accepted

        # The two kinds of verdicts are bounded separately, so that guessing can't evict a valid one.
        self._valid: dict[bytes, Caller] = {}
        # The token record that the secret did not match, or the epoch if the id was unknown.
        self._invalid: dict[bytes, object] = {}
        self._digest_key = secrets.token_bytes(32)

    def catch_up(self) -> object:
        """Begins a new epoch if the tokens have changed. Returns the current epoch."""
        table = self._tokens()
        if table is not self._table or table.version != self._version:
            self._table, self._version, self._epoch = table, table.version, object()
        return self._epoch

    def by_id(self, token_id: str) -> Caller | None:
        """Returns the token's current caller, or None if the token or one that it depends on is gone."""
        epoch = self.catch_up()
        outdated: dict[str, Token] = {}  # the token, its creator, and so on, up to one that is current
        caller = None
        while token_id:
            cached = self._callers.get(token_id)
            if cached is not None and cached.validity.epoch is epoch:
                caller = cached
                break
            token = self._table.get(token_id)
            if token is None or token_id in outdated:
                return None
            outdated[token_id] = token
            # Continue with the creator, if revoking that also revokes this token.
            token_id = token.ends_with
        for token in reversed(outdated.values()):
            caller = self._renew(token, creator=caller)
        return caller

    def by_user_name(self, name: str) -> Caller | None:
        user = self._tokens().user(name)
        return None if user is None else self.by_id(user.id)

    def by_identity(self, identities: Sequence[tuple[str, str]], user_name: str) -> Caller | None:
        """Returns the caller of the first (issuer, subject) that has a token, or else the named user."""
        for identity in identities:
            token = self._tokens().of_identity(*identity)
            if token is not None and (caller := self.by_id(token.id)) is not None:
                return caller
        return self.by_user_name(user_name) if user_name else None

    def successor(self, caller: Caller) -> Caller | None:
        """Returns the caller itself if it is still current, or else one with its token's current permissions.
        Returns None if its client has to authenticate again."""
        latest = self.by_id(caller.id)
        if latest is None or latest.validity.credentials is not caller.validity.credentials:
            return None
        return caller if latest.validity is caller.validity else latest.in_place_of(caller)

    def _renew(self, token: Token, creator: Caller | None) -> Caller:
        """Returns the token's caller for this epoch. That is the old one if possible, which keeps the state
        of its rate limit."""
        table = self._table
        names = (*(grant.role for grant in token.grants), *(token.roles if isinstance(token, User) else ()))
        roles = {role.name: role for role in map(table.role, names) if role is not None}
        # `switches` counts how often authentication has been enabled or disabled.
        validity = Validity(self._epoch, table.state.switches)
        caller, old = Caller(token, roles, creator=creator, validity=validity), self._callers.get(token.id)
        # A stream may have begun a watch while authentication was off, so no caller is reused after
        # authentication has been enabled or disabled.
        if old is not None and old.validity.switches == validity.switches:
            if old.is_equivalent(caller):
                old.validity.epoch = self._epoch
                return old
            if _has_same_secret(old.token, token):
                validity.credentials = old.validity.credentials
        if len(self._callers) >= CALLERS_MAX:
            self._drop_callers([token_id for token_id in self._callers if table.get(token_id) is None])
        self._callers[token.id] = caller
        return caller

    def forget_sign_ins(self) -> None:
        """Makes every user who has presented an expiring token authenticate again."""
        self._drop_callers(list(self._signed_in))
        self._epoch = object()

    def forget_certificates(self) -> None:
        """Makes every client that may have used a certificate authenticate again."""
        self._drop_callers([id for id, caller in self._callers.items() if _takes_certificate(caller.token)])
        self._epoch = object()

    def _drop_callers(self, ids: Collection[str]) -> None:
        """Forgets these callers. From the next epoch on, their clients have to authenticate again."""
        for token_id in ids:
            del self._callers[token_id]
        self._signed_in.difference_update(ids)

    def digest(self, text: str) -> bytes:
        """Returns a keyed hash, so that the timing of a lookup reveals nothing about the token."""
        return hashlib.blake2b(text.encode(), key=self._digest_key, digest_size=16).digest()

    def accept(self, digest: bytes, caller: Caller) -> None:
        if caller.is_sign_in:
            self._signed_in.add(caller.id)
        _remember(self._valid, digest, caller)

    def reject(self, digest: bytes, token: Token | None) -> None:
        """`token` is the record with the presented id. If there is none, the rejection is cached only until
        the token table changes, because that change may add the token."""
        _remember(self._invalid, digest, self.catch_up() if token is None else token)

    def accepted(self, digest: bytes) -> Caller | None:
        """Returns the caller of a token that is known to be valid, with its current permissions."""
        caller = self._valid.get(digest)
        if caller is None or caller.validity.epoch is self.catch_up():
            return caller
        caller = self.successor(caller)
        if caller is None:
            del self._valid[digest]
        else:
            self._valid[digest] = caller
        return caller

    def is_rejected(self, digest: bytes) -> bool:
        epoch, against = self.catch_up(), self._invalid.get(digest)
        return self._table.get(against.id) == against if isinstance(against, Token) else against is epoch


def _has_same_secret(before: Token, after: Token) -> bool:
    """Whether a token that was verified against `before` is still valid for `after`. That is so if only a
    user's roles have changed, or the token was transferred to another creator."""
    if isinstance(before, User) and isinstance(after, User):
        before = replace(before, roles=after.roles)
    return (
        replace(before, created_by=after.created_by, grants=after.grants, expires_ms=after.expires_ms)
        == after
    )


def _takes_certificate(token: Token) -> bool:
    """Whether a client certificate can authenticate as this token. Any user can, by common name."""
    return isinstance(token, User) or (isinstance(token, IdentityToken) and token.issuer == CERTIFICATE)


def _remember(cache: dict[bytes, T], digest: bytes, entry: T) -> None:
    """Adds the entry, and evicts the oldest one if the cache is full."""
    if len(cache) >= REMEMBERED_MAX:
        del cache[next(iter(cache))]
    cache[digest] = entry
