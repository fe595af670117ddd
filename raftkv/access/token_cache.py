"""What the guard remembers: a caller for each of the cluster's tokens, and the verdicts on presented ones.

Both are derived from the replicated token table. When that changes, they keep what the change did not touch,
so that creating one token neither ends the others' watches nor costs each of them another scrypt.

Each change begins a new *epoch*, and only the callers that are still valid move to it. So a request that
holds a caller can check it with one comparison.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TypeVar

from raftkv.access.caller import Caller, Validity
from raftkv.kv.tokens import CERTIFICATE, IdentityToken, Token, TokenTable, User

T = TypeVar("T")

REMEMBERED_MAX = 4_096  # valid verdicts, and as many invalid ones; an evicted token is verified again


class TokenCache:
    """The callers and verdicts of one `Guard`. `tokens` returns the table of the applied state. Each lookup
    of a caller first catches up with it."""

    def __init__(self, tokens: Callable[[], TokenTable]) -> None:
        self._tokens = tokens
        self._epoch = object()
        # The epoch ends when a snapshot replaces this table, its version changes, or callers are dropped.
        self._table = TokenTable()
        self._version = self._table.version
        self._has_dropped_callers = False

        self._callers: dict[str, Caller] = {}  # by token id; the fields below refer only to these
        self._users: dict[str, Caller] = {}  # by name
        self._identities: dict[tuple[str, str], Caller] = {}  # by issuer and subject
        self._signed_in: set[str] = set()  # the ids of users whose expiring tokens this node has accepted
        self.verdicts = Verdicts()  # as of the last `catch_up`

    def catch_up(self) -> object:
        """Begins a new epoch if the tokens have changed. Returns the current epoch."""
        table = self._tokens()
        if table is not self._table or table.version != self._version or self._has_dropped_callers:
            self._begin_epoch(table)
        return self._epoch

    def by_id(self, token_id: str) -> Caller | None:
        self.catch_up()
        return self._callers.get(token_id)

    def by_user_name(self, name: str) -> Caller | None:
        self.catch_up()
        return self._users.get(name)

    def by_identity(self, identities: Sequence[tuple[str, str]], user_name: str) -> Caller | None:
        """Returns the caller of the first (issuer, subject) that has a token, or else the named user."""
        self.catch_up()
        for identity in identities:
            if identity in self._identities:
                return self._identities[identity]
        return self._users.get(user_name) if user_name else None

    def accept_sign_in(self, digest: bytes, caller: Caller) -> None:
        """Remembers a user's expiring token as valid, and notes the user for `forget_sign_ins`."""
        self._signed_in.add(caller.id)
        self.verdicts.accept(digest, caller)

    def forget_sign_ins(self) -> None:
        """Makes every user who has presented an expiring token authenticate again."""
        self._drop_callers(self._signed_in)  # The verdicts on sign-ins end with the epoch anyway.

    def forget_certificates(self) -> None:
        """Makes every client that may have used a certificate authenticate again."""
        ids = {caller.id for (issuer, _), caller in self._identities.items() if issuer == CERTIFICATE}
        ids.update(caller.id for caller in self._users.values())  # A common name may be any user's.
        self.verdicts.forget(ids)
        self._drop_callers(ids)

    def _drop_callers(self, ids: Collection[str]) -> None:
        """Invalidates these callers although their tokens are unchanged. The next epoch has new ones."""
        self._callers = {caller.id: caller for caller in self._callers.values() if caller.id not in ids}
        self._has_dropped_callers = True

    def _begin_epoch(self, table: TokenTable) -> None:
        self._epoch = object()
        self._table, self._version, self._has_dropped_callers = table, table.version, False
        self._callers = self._renew_callers(table)
        self._users, self._identities = {}, {}
        for caller in self._callers.values():
            if isinstance(caller.token, User):
                self._users[caller.token.name] = caller
            if isinstance(caller.token, IdentityToken):
                self._identities[caller.token.identity] = caller
        self._signed_in &= self._callers.keys()
        self.verdicts.keep_unchanged(self._callers)

    def _renew_callers(self, table: TokenTable) -> dict[str, Caller]:
        """Returns a caller of the new epoch for each token. A token keeps its caller if possible, and thus
        its watches and the state of its rate limit."""
        roles, switches = table.roles, table.state.switches
        # A stream may have begun a watch while authentication was off, so no caller outlasts a switch.
        reusable = {old.id: old for old in self._callers.values() if old.validity.switches == switches}
        callers: dict[str, Caller] = {}
        for token in table.makers_first():
            maker = callers.get(token.ends_with)
            caller = reusable.get(token.id)
            if caller is not None and caller.try_update(token, roles, maker):
                caller.validity.epoch = self._epoch
            else:
                caller = Caller(token, roles, maker=maker, validity=Validity(self._epoch, switches))
            callers[token.id] = caller
        return callers


class Verdicts:
    """The results of verifying the tokens that clients have presented, by `digest`. It holds no secret.

    Valid and invalid ones are bounded separately, so that guessing can't evict a valid one."""

    def __init__(self) -> None:
        self.valid: dict[bytes, Caller] = {}
        self.invalid: dict[bytes, Token | None] = {}  # the record that it failed against, if its id has one
        self._key = secrets.token_bytes(32)

    def digest(self, text: str) -> bytes:
        """Returns a keyed hash, so that the timing of a lookup reveals nothing about the token."""
        return hashlib.blake2b(text.encode(), key=self._key, digest_size=16).digest()

    def accept(self, digest: bytes, caller: Caller) -> None:
        _remember(self.valid, digest, caller)

    def reject(self, digest: bytes, token: Token | None) -> None:
        _remember(self.invalid, digest, token)

    def forget(self, ids: Collection[str]) -> None:
        self.valid = {digest: caller for digest, caller in self.valid.items() if caller.id not in ids}

    def keep_unchanged(self, callers: Mapping[str, Caller]) -> None:
        """Keeps the verdicts whose record is still the same, and gives them the current permissions."""
        valid = {}
        for digest, caller in self.valid.items():
            # A sign-in may have lost its signing key, and is cheap to verify again.
            if caller.is_sign_in or not _is_current(caller.token, callers):
                continue
            latest = callers[caller.id]
            is_same_caller = latest.validity is caller.validity
            valid[digest] = caller if is_same_caller else latest.until(caller.expires_s)
        self.valid = valid
        # An id that had no record may have one now, so such a verdict is dropped too.
        self.invalid = {
            digest: token
            for digest, token in self.invalid.items()
            if token is not None and _is_current(token, callers)
        }


def _is_current(token: Token, callers: Mapping[str, Caller]) -> bool:
    return token.id in callers and callers[token.id].token == token


def _remember(cache: dict[bytes, T], digest: bytes, entry: T) -> None:
    """Adds the entry, and evicts the oldest one if the cache is full."""
    if len(cache) >= REMEMBERED_MAX:
        del cache[next(iter(cache))]
    cache[digest] = entry
