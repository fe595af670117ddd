"""Authenticates requests: resolves a token to its `Caller`, which knows what the token permits.

Verifying a token is slow, and must never block the event loop. So there are two paths:

    caller      only asks the cache (`token_cache.py`), and raises Unverified if that has no verdict
    identify    also waits for `verifier.py` to put a verdict there

A node rejects a revoked token as soon as it has applied the revocation. Each change of the tokens begins a
new *epoch*, and only the callers that are still valid move to it. So a request that has waited, such as a
watch or a linearizable read, notices a revocation with one comparison (`recheck_token`).

Tokens expire by this node's wall clock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, cast

from raftkv.access.caller import NEVER, Caller, Validity
from raftkv.access.certificates import Notes
from raftkv.access.hasher import Hasher
from raftkv.access.secret import TOKEN, without_password
from raftkv.access.sign_ins import SignIns
from raftkv.access.token_cache import TokenCache
from raftkv.access.verifier import Verifier, unknown_token
from raftkv.errors import NotReady, Overloaded, Unauthenticated
from raftkv.kv.tokens import TokenTable, User
from raftkv.system.clock import Deadline, seconds_until

if TYPE_CHECKING:  # Importing PyJWT is slow, and most nodes have no issuer.
    from raftkv.access.issuers import Issuers


class Unverified(Exception):
    """The token is not verified yet: call `Guard.identify`."""


class Superseded(Unauthenticated):
    """A request has outlived the password or the permissions that it was admitted with, but its user or token
    still exists. `successor` has the current permissions, which the client gets by authenticating again."""

    def __init__(self, successor: Caller) -> None:
        super().__init__(str(unknown_token()), presented=True)
        self.successor = successor


class Guard:
    """The authentication of one node. It and its cache are used on the event loop, so they need no lock.

    - `tokens` returns the token table of this node's applied state.
    - `refresh` is a read barrier, which brings that state up to date. It may raise RaftkvError.
    - `issuers` verifies the tokens of identity providers, if this node trusts any.
    - `notes` verifies what stands in for the token of a client with a certificate (`certificates.py`).
    - `sign_ins` issues and verifies the expiring tokens of users who have signed in with a password.
    """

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
        self.hasher = hasher
        self._notes = notes
        self._sign_ins = sign_ins
        self._clock = clock
        self._cache = TokenCache(tokens)
        self._verifier = Verifier(
            self._cache, hasher, refresh, issuers=issuers, notes=notes, sign_ins=sign_ins
        )
        # Brings the cache up to date, and returns the epoch. Every request calls it, so it has no wrapper.
        self.current = self._cache.catch_up

    def caller(self, authorization: str | None) -> Caller:
        """Returns the caller for an `Authorization` header. Raises Unauthenticated or Unverified."""
        text = bearer(authorization)
        self._cache.catch_up()
        verdicts = self._cache.verdicts
        digest = verdicts.digest(text)
        caller = verdicts.valid.get(digest)
        if caller is None:
            if digest in verdicts.invalid or not self._verifier.recognizes(text):
                raise unknown_token()
            raise Unverified
        self.check_time(caller)
        return caller

    def by_id(self, token_id: str) -> Caller:
        """Returns the caller with this token id. Raises Unauthenticated if the token is gone."""
        caller = self._cache.by_id(token_id)
        if caller is None:
            raise unknown_token()
        return caller

    def user(self, name: str) -> User | None:
        caller = self._cache.by_user_name(name)
        return None if caller is None else cast(User, caller.token)

    def expiring_token(self, user: User) -> str | None:
        """Returns a new token for a user who has signed in, or None if sign-ins don't expire on this node."""
        if self._sign_ins is None or not self._sign_ins.ttl_s:
            return None
        return self._sign_ins.issue(user, self._clock())

    def monitor(self, authorization: str | None) -> Caller | None:
        """Admits a monitoring system that has only a certificate.

        If the certificate is valid, but matches no user and no token, this returns a caller without any
        permissions. Otherwise it returns None. It does not ask the leader, since monitoring matters most when
        there is none.
        """
        if self._notes is None or authorization is None:
            return None
        certificate = self._notes.read(authorization.removeprefix("Bearer "))
        if certificate is None or self._cache.by_identity(certificate.identities, certificate.common_name):
            return None
        nobody = without_password(token_id="", name=certificate.common_name or "certificate", created_ms=0)
        caller = Caller(nobody, validity=Validity(self.current(), switches=0)).until(certificate.expires_s)
        self.check_time(caller)
        return caller

    async def identify(self, authorization: str | None, *, deadline: Deadline, address: str = "") -> Caller:
        """Like `caller`, but verifies a new token. `address` is the client's, and decides its share of the
        queue for verification. Also raises Overloaded, and NotReady if the leader doesn't respond in time."""
        try:
            return self.caller(authorization)
        except Unverified:
            await self._verify(bearer(authorization), address, deadline)
        try:
            return self.caller(authorization)
        except Unverified:  # the tokens changed meanwhile, or newer results replaced this one
            raise Overloaded("the token could not be checked in time; try again") from None

    async def _verify(self, token: str, address: str, deadline: Deadline) -> None:
        try:
            async with asyncio.timeout(seconds_until(deadline)):
                await self._verifier.verify(token, address)
        except TimeoutError:
            raise NotReady(
                "the leader did not confirm in time whether it knows this token; try again, or try another "
                "node"
            ) from None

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
        if caller.validity.epoch is not epoch:
            raise self._outdated(caller)
        if not caller.is_sign_in:  # The expiry of a sign-in ends no request that has already begun.
            self.check_time(caller)

    def _outdated(self, caller: Caller) -> Unauthenticated:
        """Returns the error for a caller of an earlier epoch. It has no successor if its token is gone, or if
        authentication has been switched off or on since."""
        successor = self._cache.by_id(caller.id)
        if successor is None or successor.validity.switches != caller.validity.switches:
            return unknown_token()
        return Superseded(successor)

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """Replaces the cluster secrets. If one is gone, all clients whose tokens it may have signed must
        authenticate again, even in the middle of a watch. Merely adding a secret disturbs nobody."""
        if self._sign_ins is not None and self._sign_ins.keys.replace(secrets):
            self._cache.forget_sign_ins()
        if self._notes is not None and self._notes.keys.replace(secrets):
            self._cache.forget_certificates()

    async def close(self) -> None:
        await self._verifier.close()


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
