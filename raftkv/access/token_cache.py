"""What the guard remembers: a caller for each of the cluster's tokens, and the verdicts on presented ones.

Both are derived from the replicated token table. When that changes, they keep what the change did not touch,
so that creating one token neither ends the others' watches nor costs each of them another scrypt.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import TypeVar

import msgspec

from raftkv.access.caller import Caller, granted, permitted_ranges
from raftkv.kv.tokens import CERTIFICATE, Grant, IdentityToken, Token, TokenTable, User

T = TypeVar("T")

REMEMBERED_MAX = 4_096  # valid tokens, and as many invalid ones; a cluster can't have this many tokens


class TokenCache:
    """`tokens` returns the table of the applied state. Call `current` before reading either field."""

    def __init__(self, tokens: Callable[[], TokenTable]) -> None:
        self._tokens = tokens
        self.callers = Callers()
        self.verdicts = Verdicts()  # Each valid one leads to one of `callers`, or to a copy that expires.

    def current(self) -> object:
        """Catches up with the table. Returns the epoch, which changes whenever the tokens do."""
        table, callers = self._tokens(), self.callers
        if table is not callers.table or table.version != callers.version:
            callers.load(table)
            self.verdicts.keep_unchanged(callers.by_id)
        return callers.epoch

    def by_id(self, token_id: str) -> Caller | None:
        self.current()
        return self.callers.by_id.get(token_id)

    def of_identity(self, names: Sequence[tuple[str, str]], user_name: str) -> Caller | None:
        self.current()
        return self.callers.of_identity(names, user_name)

    def forget_certificates(self) -> None:
        """Makes every client that may have used a certificate authenticate again."""
        ids = self.callers.ids_for_certificates()
        self.verdicts.forget(ids)
        self.callers.forget(ids)

    def accept_sign_in(self, digest: bytes, caller: Caller) -> None:
        """Remembers a user's expiring token as valid, and notes the user for `forget_sign_ins`."""
        self.callers.signed_in.add(caller.id)
        self.verdicts.accept(digest, caller)

    def forget_sign_ins(self) -> None:
        """Makes every user who has presented an expiring token authenticate again."""
        self.callers.forget(self.callers.signed_in)  # Their verdicts don't outlast the next `load`.


class Callers:
    """The callers of one `version` of a token `table`."""

    def __init__(self) -> None:
        self.table: TokenTable | None = None  # None means that `load` must precede the next lookup.
        self.version = 0
        # Each `load` gives a new epoch to all callers that are still valid. So a request that holds a caller
        # can check it with one comparison.
        self.epoch = object()
        self.by_id: dict[str, Caller] = {}  # The fields below refer only to these.
        self.users: dict[str, Caller] = {}  # by name
        self.signed_in: set[str] = set()  # the ids of users whose expiring tokens this node has accepted
        self._identities: dict[tuple[str, str], Caller] = {}  # by issuer and subject

    def load(self, table: TokenTable) -> None:
        """Begins a new epoch with the callers of this table. Unchanged ones stay the same objects."""
        self.table, self.version = table, table.version
        self.epoch = object()
        # A stream may have begun a watch while authentication was off, so no caller outlasts a switch.
        switches = table.state.switches
        before = {caller.id: caller for caller in self.by_id.values() if caller.switches == switches}
        self.by_id, self.users, self._identities = {}, {}, {}
        for caller in _callers_of(table, before):
            caller.epoch, caller.switches = self.epoch, switches
            self.by_id[caller.id] = caller
            if isinstance(caller.token, User):
                self.users[caller.token.name] = caller
            if isinstance(caller.token, IdentityToken):
                self._identities[caller.token.identity] = caller
        self.signed_in &= self.by_id.keys()

    def forget(self, ids: Collection[str]) -> None:
        """Invalidates these callers although their tokens are unchanged. The next `load` makes new ones."""
        self.by_id = {caller.id: caller for caller in self.by_id.values() if caller.id not in ids}
        self.table = None

    def of_identity(self, names: Sequence[tuple[str, str]], user_name: str) -> Caller | None:
        """Returns the caller of the first name that has a token, or else the user, if one is named."""
        user = self.users.get(user_name) if user_name else None
        return next((self._identities[name] for name in names if name in self._identities), user)

    def ids_for_certificates(self) -> set[str]:
        """Returns the callers that a certificate can stand for. Its common name may be any user's."""
        ids = {caller.id for (issuer, _), caller in self._identities.items() if issuer == CERTIFICATE}
        return ids | {caller.id for caller in self.users.values()}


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
            is_same_caller = latest in (caller, caller.origin)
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


def _callers_of(table: TokenTable, before: Mapping[str, Caller]) -> Iterator[Caller]:
    """Yields each token's caller, after that of its maker. A token that is unchanged, or has only gained key
    ranges, keeps its caller from `before`, and with it its watches and its rate limit's state."""
    by_maker: dict[str, list[Token]] = {}
    roles = table.roles
    for token in table:
        by_maker.setdefault(token.ends_with, []).append(token)
    makers: list[Caller | None] = [None]
    for maker in makers:  # grows during the loop; tokens whose maker is gone are never reached
        for token in by_maker.get("" if maker is None else maker.id, ()):
            old = before.get(token.id)
            grants = granted(token, roles, maker)
            ranges = permitted_ranges(token, roles, grants, maker)
            if old is not None and _is_unchanged(old, token, grants, maker) and old.ranges.widen(ranges):
                caller = old
                caller.token = token
            else:
                caller = Caller(token, maker, grants, ranges)
            makers.append(caller)
            yield caller


def _is_unchanged(old: Caller, token: Token, grants: tuple[Grant, ...], maker: Caller | None) -> bool:
    """Whether nothing has changed but key ranges, or the names of a user's roles."""
    before = old.token
    if isinstance(before, User) and isinstance(token, User):
        before = msgspec.structs.replace(before, roles=token.roles)
    return (before, old.grants) == (token, grants) and old.maker is maker
