"""Authenticates requests: resolves a token to its `Caller`, which knows what the token permits.

Verifying a token is slow, and must never block the event loop. So there are two paths:

    caller      only asks the cache (`token_cache.py`), and raises Unverified if that has no result
    identify    also verifies the token, and puts the result there

Each kind of token is verified in its own way:

    the cluster's (`secret.py`)    by the hash in its record, with scrypt in a thread
    a sign-in (`sign_ins.py`)      by the cluster secret and the user's password hash
    a certificate's attestation    by the cluster secret
    a provider's (`issuers.py`)    by the provider's public keys

The last two prove only an identity, such as a name. The client gets the permissions of the token that an
administrator has created in the cluster for that identity.

This node may not have applied a new token yet, so it passes a read barrier before it rejects a token as
unknown. Token ids are not secret, so an unknown id is rejected without running scrypt to hide the timing. A
token with a known id waits in the queue of `hasher.py`, which is shared fairly among pairs of client address
and token id.

A node rejects a revoked token as soon as it has applied the revocation. A request that has waited, such as a
watch or a linearizable read, asks for its token's `current_rights`. While no token has changed, that is one
comparison.

Tokens expire by this node's wall clock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, cast

from raftkv.access.caller import NEVER, Caller, Validity
from raftkv.access.certificates import ATTESTATION, Attestations
from raftkv.access.hasher import Hasher
from raftkv.access.secret import SIGNED, TOKEN, split, without_password
from raftkv.access.sign_ins import SIGN_IN_SECRET, SignIns
from raftkv.access.token_cache import TokenCache
from raftkv.errors import NotReady, Overloaded, Unauthenticated
from raftkv.kv.tokens import TokenTable, User
from raftkv.system.clock import Deadline, seconds_until
from raftkv.system.futures import cancel_all, retrieve_error

if TYPE_CHECKING:  # Importing PyJWT is slow, and most nodes have no issuer.
    from raftkv.access.issuers import Issuers


class Unverified(Exception):
    """The token is not verified yet: call `Guard.identify`."""


class Superseded(Unauthenticated):
    """A request has outlived the credentials or permissions that it was admitted with, but its user or token
    still exists. `successor` has the current permissions, with which the client can begin again."""

    def __init__(self, successor: Caller) -> None:
        super().__init__(str(unknown_token()), presented=True)
        self.successor = successor


class Guard:
    """The authentication of one node.

    - `tokens` returns the token table of this node's applied state.
    - `refresh` is a read barrier, which brings that state up to date. It may raise RaftkvError.
    - `issuers` verifies the tokens of identity providers, if this node trusts any.
    - `attestations` verifies a member's signed statement about a client's certificate (`certificates.py`).
    - `sign_ins` issues and verifies the expiring tokens of users who have signed in with a password.

    A node that lacks one of the last three rejects the tokens of that kind.
    """

    def __init__(
        self,
        tokens: Callable[[], TokenTable],
        hasher: Hasher,
        refresh: Callable[[], Awaitable[None]],
        *,
        issuers: Issuers | None = None,
        attestations: Attestations | None = None,
        sign_ins: SignIns | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.hasher = hasher
        self._refresh = refresh
        self._issuers = issuers
        self._attestations = attestations
        self._sign_ins = sign_ins
        self._clock = clock
        self._cache = TokenCache(tokens)
        self._verifying: dict[bytes, asyncio.Task[None]] = {}  # the running checks, by the token's digest
        # Brings the cache up to date, and returns its epoch. Every request calls it, so it has no wrapper.
        self.current = self._cache.catch_up

    def caller(self, authorization: str | None) -> Caller:
        """Returns the caller for an `Authorization` header. Raises Unauthenticated or Unverified."""
        text = bearer(authorization)
        digest = self._cache.digest(text)
        caller = self._cache.accepted(digest)
        if caller is None:
            if self._cache.is_rejected(digest) or not self._recognizes(text):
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
        if self._attestations is None or authorization is None:
            return None
        certificate = self._attestations.read(authorization.removeprefix("Bearer "))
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
            await self._wait_for_verdict(bearer(authorization), address, deadline)
        try:
            return self.caller(authorization)
        except Unverified:  # the tokens changed meanwhile, or newer results replaced this one
            raise Overloaded("the token could not be checked in time; try again") from None

    def check_time(self, caller: Caller) -> None:
        """Raises Unauthenticated if the token has expired, or its issuer has withdrawn the signing key."""
        if caller.expires_s is NEVER:
            return
        if self._clock() >= caller.expires_s:
            raise Unauthenticated(f"token {caller.who} has expired; request a new one", presented=True)
        if caller.is_key_current is not None and not caller.is_key_current():
            raise Unauthenticated(
                f"the issuer has withdrawn the key that signed token {caller.who}; request a new one",
                presented=True,
            )

    def check_rate(self, caller: Caller) -> None:
        """Counts one operation against the token's rate limit. Raises RateLimited."""
        if caller.bucket is not None:
            caller.bucket.take(time.monotonic())

    def current_rights(self, caller: Caller) -> Caller:
        """Returns `caller`, or an updated caller if its permissions have changed. Raises Unauthenticated if
        the token is no longer valid. Call this after a wait."""
        if caller.validity.epoch is not self.current():
            successor = self._cache.successor(caller)
            if successor is None:
                raise self._outdated(caller)
            caller = successor
        if not caller.is_sign_in:  # A request that has already begun continues after its sign-in has expired.
            self.check_time(caller)
        return caller

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """Replaces the cluster secrets. If one is gone, all clients whose tokens it may have signed must
        authenticate again, even in the middle of a watch. Merely adding a secret disturbs nobody."""
        if self._sign_ins is not None and self._sign_ins.keys.replace(secrets):
            self._cache.forget_sign_ins()
        if self._attestations is not None and self._attestations.keys.replace(secrets):
            self._cache.forget_certificates()

    async def close(self) -> None:
        """Stops all checks that are in progress."""
        await cancel_all(self._verifying.values())

    def _outdated(self, caller: Caller) -> Unauthenticated:
        """Returns the error for a request whose credentials are no longer valid. That is Superseded if the
        client can authenticate again as the same token or user. It is the error for an unknown token if the
        token is gone, or if authentication has been switched off or on meanwhile."""
        successor = self._cache.by_id(caller.id)
        if successor is None or successor.validity.switches != caller.validity.switches:
            return unknown_token()
        return Superseded(successor)

    def _recognizes(self, text: str) -> bool:
        """Whether the text has the form of a token that this node could verify."""
        return (
            split(text) is not None
            or (self._attestations is not None and ATTESTATION.fullmatch(text) is not None)
            or (self._issuers is not None and SIGNED.fullmatch(text) is not None)
        )

    async def _wait_for_verdict(self, text: str, address: str, deadline: Deadline) -> None:
        """Verifies the token in a task, which all requests with that token share."""
        digest = self._cache.digest(text)
        task = self._verifying.get(digest)
        if task is None:
            task = asyncio.create_task(self._verify(digest, text, address))
            self._verifying[digest] = task
            task.add_done_callback(lambda task: self._on_verified(digest, task))
        try:
            async with asyncio.timeout(seconds_until(deadline)):
                await asyncio.shield(task)  # A request that is cancelled must not cancel the others.
        except TimeoutError:
            raise NotReady(
                "the leader did not confirm in time whether this token is valid; try again, or try another "
                "node"
            ) from None

    def _on_verified(self, digest: bytes, task: asyncio.Task[None]) -> None:
        self._verifying.pop(digest, None)
        retrieve_error(task)  # marks the error as seen: the requests that waited got it, or are gone

    async def _verify(self, digest: bytes, text: str, address: str) -> None:
        parts = split(text)
        if parts is None:
            await self._verify_signed(digest, text, address)
        else:
            token_id, secret = parts
            await self._verify_secret(digest, token_id, secret, address)

    async def _verify_secret(self, digest: bytes, token_id: str, secret: bytes, address: str) -> None:
        if self._cache.by_id(token_id) is None:
            await self._refresh()  # if this fails, the token is not cached as invalid
        caller = self._cache.by_id(token_id)
        if caller is None:
            self._cache.reject(digest, token=None)
            return
        if isinstance(caller.token, User) and SIGN_IN_SECRET.fullmatch(secret):
            await self._verify_sign_in(digest, token_id, secret)
            return
        is_valid = await self.hasher.verify(secret, caller.token, f"{address} {token_id}")
        # If the token has changed meanwhile, the cache detects that this result is outdated.
        if is_valid:
            self._cache.accept(digest, caller)
        else:
            self._cache.reject(digest, caller.token)

    async def _verify_sign_in(self, digest: bytes, user_id: str, secret: bytes) -> None:
        caller = self._caller_for_sign_in(user_id, secret)
        if caller is None:
            await self._refresh()  # this node may not have applied the user's new password yet
            caller = self._caller_for_sign_in(user_id, secret)
        if caller is None:
            raise unknown_token()
        self._cache.accept(digest, caller)

    def _caller_for_sign_in(self, user_id: str, secret: bytes) -> Caller | None:
        """Returns None if the signature does not match. Raises Unauthenticated if the user is gone."""
        user = self._cache.by_id(user_id)
        if user is None:
            raise unknown_token()
        if self._sign_ins is None:
            return None
        expires_s = self._sign_ins.expiry_s(cast(User, user.token), secret)
        return None if expires_s is None else user.signed_in_until(expires_s)

    async def _verify_signed(self, digest: bytes, text: str, address: str) -> None:
        """Verifies a certificate attestation or a provider's token. Raises Unauthenticated with the specific
        reason, which is safe to reveal to the holder of such a token."""
        certificate = None if self._attestations is None else self._attestations.read(text)
        is_key_current = None
        if certificate is not None:
            names = certificate.identities
            user_name, expires_s = certificate.common_name, certificate.expires_s
        elif self._issuers is not None:
            identity = await self._issuers.identify(text, self.hasher, address)
            names = [(identity.issuer, identity.subject)]
            user_name, expires_s, is_key_current = "", identity.expires_s, identity.is_key_current
        else:
            raise unknown_token()
        caller = self._cache.by_identity(names, user_name)
        if caller is None:
            await self._refresh()
            caller = self._cache.by_identity(names, user_name)
        if caller is None:
            description = " or ".join(f"{subject!r} ({issuer})" for issuer, subject in names)
            raise Unauthenticated(
                f"this cluster has no token for {description or 'a certificate without a name'}: create one "
                "with `raftkv token create`",
                presented=True,
            )
        self._cache.accept(digest, caller.until(expires_s, is_key_current))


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
        "this cluster does not recognize the token: it is mistyped, revoked, or from another cluster",
        presented=True,
        is_unknown=True,
    )
