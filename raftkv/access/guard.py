"""Resolves a token to its caller: verifies the token once, then caches the result.

    Authorization -> keyed BLAKE2b of the token -> already verified, and its record has not changed?
                         no: does a token with this id exist? (a read barrier if this node may be behind)
                             scrypt, in an executor thread -> cached as valid or invalid

- The event loop never runs scrypt. `caller` uses the cache or raises `Unverified`; then `verify` does the
  work.
- The cache (`token_cache.py`) drops an entry when the token's record changes, so a node rejects a revoked
  token as soon as it has applied the revocation. A linearizable read checks again after its wait
  (`recheck_token`).
- Ids are not secret. Unknown ids are rejected without scrypt. Known ids wait for `hasher.py`, with a
  share of its queue for each address and id.
- Tokens expire by this node's wall clock.
- A client can also present an identity provider's token (`issuers.py`) or a certificate (`certificates.py`).
  Both are cached in the same way, and get the permissions of the cluster's token for that identity.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, cast

from raftkv.access.caller import NEVER, Caller
from raftkv.access.certificates import NOTE, Notes
from raftkv.access.hasher import Hasher
from raftkv.access.secret import SIGNED, TOKEN, split, without_password
from raftkv.access.sign_ins import SIGN_IN_SECRET, SignIns
from raftkv.access.token_cache import Callers, Verdicts
from raftkv.errors import NotReady, Overloaded, Unauthenticated
from raftkv.kv.tokens import TokenTable, User
from raftkv.system.clock import Deadline, seconds_until

if TYPE_CHECKING:  # Importing PyJWT is slow, and most nodes have no issuer.
    from raftkv.access.issuers import Issuers


class Unverified(Exception):
    """The token is not verified yet: call `Guard.verify`, then `Guard.caller` again."""


class Superseded(Unauthenticated):
    """A request has outlived the password or the permissions that it was admitted with, but its user or token
    still exists. `successor` has the current permissions, which the client gets by authenticating again."""

    def __init__(self, successor: Caller) -> None:
        super().__init__(str(unknown_token()), presented=True)
        self.successor = successor


class Guard:
    """`tokens` returns the token table of this node's applied state. `refresh` is a read barrier, and may
    raise RaftkvError. `issuers` verifies identity providers' tokens, if this node trusts any, and `notes`
    verifies members' notes about certificates. `sign_ins` issues and verifies users' expiring tokens."""

    def __init__(
        self,
        tokens: Callable[[], TokenTable],
        hasher: Hasher,
        refresh: Callable[[], Awaitable[None]],
        *,
        issuers: Issuers | None = None,
        notes: Notes | None = None,
        sign_ins: SignIns | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._tokens = tokens
        self.hasher = hasher
        self._refresh = refresh
        self._issuers = issuers
        self._notes = notes
        if notes is not None:
            notes.on_removed = self._forget_certificates
        self._sign_ins = sign_ins
        if sign_ins is not None:
            sign_ins.on_removed = self._forget_sign_ins
        self._clock = clock
        self._callers = Callers()
        self._verdicts = Verdicts()  # They agree with `_callers`: `current` renews both together.
        self._verifying: dict[bytes, asyncio.Task[None]] = {}  # by the token's digest

    def current(self) -> object:
        """Returns the epoch, which changes whenever the tokens do."""
        table, callers = self._tokens(), self._callers
        if table is not callers.table or table.version != callers.version:
            callers.load(table)
            self._verdicts.keep_unchanged(callers.by_id)
        return callers.epoch

    def caller(self, authorization: str | None) -> Caller:
        """Returns the caller for an `Authorization` header. Raises Unauthenticated or Unverified."""
        text = bearer(authorization)
        self.current()
        digest = self._verdicts.digest(text)
        caller = self._verdicts.valid.get(digest)
        if caller is None:
            if digest in self._verdicts.invalid or (split(text) is None and not self._is_signed(text)):
                raise unknown_token()
            raise Unverified
        self.check_time(caller)
        return caller

    def by_id(self, name: str) -> Caller:
        """Returns the caller with this token id. Raises Unauthenticated if the token is gone."""
        self.current()
        caller = self._callers.by_id.get(name)
        if caller is None:
            raise unknown_token()
        return caller

    def user(self, name: str) -> User | None:
        self.current()
        caller = self._callers.users.get(name)
        return None if caller is None else cast(User, caller.token)

    def expiring_token(self, user: User) -> str | None:
        """Returns a new token for a user who has signed in, or None if sign-ins don't expire on this node."""
        if self._sign_ins is None or not self._sign_ins.ttl_s:
            return None
        return self._sign_ins.issue(user, self._clock())

    def monitor(self, authorization: str | None) -> Caller | None:
        """Returns a caller without permissions if this is the note of a valid certificate that has neither a
        user nor a token. It does not ask the leader, since monitoring matters most when there is none."""
        if self._notes is None or authorization is None:
            return None
        certificate = self._notes.read(authorization.removeprefix("Bearer "))
        if certificate is None or self._caller_for_identity(certificate.identities, certificate.common_name):
            return None
        caller = Caller(without_password("", certificate.common_name or "certificate", created_ms=0))
        caller.epoch, caller.expires_s = self._callers.epoch, certificate.expires_s
        self.check_time(caller)
        return caller

    async def identify(self, authorization: str | None, *, deadline: Deadline, address: str = "") -> Caller:
        """Like `caller`, but waits for `verify`. Also raises NotReady if the leader doesn't respond in
        time."""
        try:
            return self.caller(authorization)
        except Unverified:
            try:
                async with asyncio.timeout(seconds_until(deadline)):
                    await self.verify(authorization, address)
            except TimeoutError:
                raise NotReady(
                    "the leader did not confirm in time whether it knows this token; try "
                    "again, or try another node"
                ) from None
        try:
            return self.caller(authorization)
        except Unverified:  # the tokens changed meanwhile, or newer results replaced this one
            raise Overloaded("the token could not be checked in time; try again") from None

    def check_time(self, caller: Caller) -> None:
        """Raises Unauthenticated if the token has expired."""
        if caller.expires_s is not NEVER and self._clock() >= caller.expires_s:
            raise Unauthenticated(f"token {caller.who} has expired", presented=True)

    def check_rate(self, caller: Caller) -> None:
        """Counts one operation against the token's rate limit. Raises RateLimited."""
        if caller.bucket is not None:
            caller.bucket.take(time.monotonic())

    def recheck_token(self, caller: Caller) -> None:
        """Raises Unauthenticated if the token is no longer valid. Call this after a wait."""
        epoch = self.current()  # must come first, since it renews the callers' epochs
        if (caller.origin or caller).epoch is not epoch:
            successor = self._callers.by_id.get(caller.id)
            if successor is None or successor.switches != caller.switches:
                raise unknown_token()
            raise Superseded(successor)
        if not caller.is_sign_in:
            self.check_time(caller)

    async def close(self) -> None:
        """Stops all checks that are in progress."""
        tasks = list(self._verifying.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def verify(self, authorization: str | None, address: str) -> None:
        """Verifies the token, once for all requests that wait for it. Raises Unauthenticated if it is
        malformed, Overloaded, and the errors of the read barrier for an unknown token."""
        text = bearer(authorization)
        digest = self._verdicts.digest(text)
        task = self._verifying.get(digest)
        if task is None:
            parts = split(text)
            work = (
                self._verify_signed(digest, text, address)
                if parts is None
                else self._verify_secret(digest, *parts, address)
            )
            task = asyncio.get_running_loop().create_task(work)
            self._verifying[digest] = task
            task.add_done_callback(lambda task: self._on_verified(digest, task))
        await asyncio.shield(task)

    def _on_verified(self, digest: bytes, task: asyncio.Task[None]) -> None:
        self._verifying.pop(digest, None)
        if not task.cancelled():
            task.exception()  # marks the error as seen: the requests that waited got it, or are gone

    async def _verify_secret(self, digest: bytes, name: str, secret: bytes, address: str) -> None:
        self.current()
        if name not in self._callers.by_id:
            await self._refresh()  # if this fails, the token is not cached as invalid
            self.current()
        caller = self._callers.by_id.get(name)
        if caller is None:
            self._verdicts.reject(digest, None)
            return
        if isinstance(caller.token, User) and SIGN_IN_SECRET.fullmatch(secret):
            await self._verify_sign_in(digest, name, secret)
            return
        is_valid = await self.hasher.verify(secret, caller.token, f"{address} {name}")
        self.current()
        if self._callers.by_id.get(name) is not caller:
            return
        if is_valid:
            self._verdicts.accept(digest, caller)
        else:
            self._verdicts.reject(digest, caller.token)

    async def _verify_sign_in(self, digest: bytes, user_id: str, secret: bytes) -> None:
        caller = self._caller_for_sign_in(user_id, secret)
        if caller is None:
            await self._refresh()  # this node may not have applied the user's new password yet
            caller = self._caller_for_sign_in(user_id, secret)
        if caller is None:
            raise unknown_token()
        self._callers.signed_in.add(user_id)
        self._verdicts.accept(digest, caller)

    def _caller_for_sign_in(self, user_id: str, secret: bytes) -> Caller | None:
        user = self.by_id(user_id)
        expires_s = (
            None if self._sign_ins is None else self._sign_ins.expiry_s(cast(User, user.token), secret)
        )
        if expires_s is None:
            return None
        caller = user.until(expires_s)
        caller.is_sign_in = True
        return caller

    def _is_signed(self, text: str) -> bool:
        is_note = self._notes is not None and NOTE.fullmatch(text) is not None
        return is_note or (self._issuers is not None and SIGNED.fullmatch(text) is not None)

    async def _verify_signed(self, digest: bytes, text: str, address: str) -> None:
        """Raises Unauthenticated with the reason, which the holder of such a token may know."""
        certificate = None if self._notes is None else self._notes.read(text)
        if certificate is not None:
            names = certificate.identities
            user_name, expires_s = certificate.common_name, certificate.expires_s
        elif self._issuers is not None:
            identity = await self._issuers.identify(text, self.hasher, address)
            names = [(identity.issuer, identity.subject)]
            user_name, expires_s = "", identity.expires_s
        else:
            raise unknown_token()
        caller = self._caller_for_identity(names, user_name)
        if caller is None:
            await self._refresh()
            caller = self._caller_for_identity(names, user_name)
        if caller is None:
            description = " or ".join(f"{subject!r} ({issuer})" for issuer, subject in names)
            raise Unauthenticated(
                f"this cluster has no token for {description or 'a certificate without a name'}: "
                "`raftkv token create` creates one",
                presented=True,
            )
        self._verdicts.accept(digest, caller.until(expires_s))

    def _forget_certificates(self) -> None:
        """Forces clients with certificates to authenticate again, even in the middle of a watch."""
        ids = self._callers.ids_for_certificates()
        self._verdicts.forget(ids)
        self._callers.forget(ids)

    def _forget_sign_ins(self) -> None:
        """Forces users with expiring tokens to authenticate again, even in the middle of a watch."""
        self._callers.forget(self._callers.signed_in)

    def _caller_for_identity(self, names: Sequence[tuple[str, str]], user_name: str) -> Caller | None:
        self.current()
        return self._callers.of_identity(names, user_name)


def bearer(authorization: str | None) -> str:
    """Returns the token in an `Authorization` header (RFC 6750 §2.1). Raises Unauthenticated."""
    if authorization is None:
        raise Unauthenticated(
            "this cluster requires a token: send `Authorization: Bearer TOKEN`", presented=False
        )
    if TOKEN.fullmatch(authorization):  # as etcd's clients send it
        return authorization
    scheme, _, text = authorization.partition(" ")
    if scheme.lower() != "bearer" or not text:
        raise Unauthenticated("header Authorization: must have the form `Bearer TOKEN`", presented=False)
    return text.strip(" ")


def unknown_token() -> Unauthenticated:
    """Returns one error for every cause, so that unauthenticated clients can't tell them apart."""
    return Unauthenticated(
        "this cluster does not know the token: it is mistyped, revoked, or from another cluster",
        presented=True,
    )
