"""Verifies a token that this node has not seen yet, and puts the verdict into the cache.

    kind of token                  is checked against
    the cluster's (`secret.py`)    the hash in its record, by scrypt in a thread
    a sign-in (`sign_ins.py`)      the cluster secret and the user's password hash
    a note (`certificates.py`)     the cluster secret
    a provider's (`issuers.py`)    the provider's public keys

The last two prove only an identity. They get the permissions of the cluster's token for that identity.

This node may not have applied a new token yet, so it passes a read barrier before it calls one unknown.
Ids are not secret, so an unknown one is rejected without scrypt. A known one waits for `hasher.py`, with a
share of its queue for each address and id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, cast

from raftkv.access.caller import Caller
from raftkv.access.certificates import NOTE, Notes
from raftkv.access.hasher import Hasher
from raftkv.access.secret import SIGNED, split
from raftkv.access.sign_ins import SIGN_IN_SECRET, SignIns
from raftkv.access.token_cache import TokenCache
from raftkv.errors import Unauthenticated
from raftkv.kv.tokens import User

if TYPE_CHECKING:  # Importing PyJWT is slow, and most nodes have no issuer.
    from raftkv.access.issuers import Issuers


class Verifier:
    """Runs at most one check at a time for each token, as a task on the event loop. `refresh` is the read
    barrier. A node that lacks `issuers`, `notes` or `sign_ins` rejects the tokens of that kind."""

    def __init__(
        self,
        cache: TokenCache,
        hasher: Hasher,
        refresh: Callable[[], Awaitable[None]],
        *,
        issuers: Issuers | None,
        notes: Notes | None,
        sign_ins: SignIns | None,
    ) -> None:
        self._cache = cache
        self._hasher = hasher
        self._refresh = refresh
        self._issuers = issuers
        self._notes = notes
        self._sign_ins = sign_ins
        self._verifying: dict[bytes, asyncio.Task[None]] = {}  # the running checks, by the token's digest

    def recognizes(self, text: str) -> bool:
        """Whether the text has the form of a token that this node could verify."""
        return (
            split(text) is not None
            or (self._notes is not None and NOTE.fullmatch(text) is not None)
            or (self._issuers is not None and SIGNED.fullmatch(text) is not None)
        )

    async def verify(self, text: str, address: str) -> None:
        """Verifies the token, once for all requests that wait for it. Raises Unauthenticated if it is
        malformed, Overloaded, and the errors of the read barrier for an unknown token."""
        digest = self._cache.verdicts.digest(text)
        task = self._verifying.get(digest)
        if task is None:
            task = asyncio.create_task(self._verify(digest, text, address))
            self._verifying[digest] = task
            task.add_done_callback(lambda task: self._on_verified(digest, task))
        await asyncio.shield(task)  # A request that is cancelled must not cancel the others.

    async def close(self) -> None:
        """Stops all checks that are in progress."""
        tasks = list(self._verifying.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _on_verified(self, digest: bytes, task: asyncio.Task[None]) -> None:
        self._verifying.pop(digest, None)
        if not task.cancelled():
            task.exception()  # marks the error as seen: the requests that waited got it, or are gone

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
            self._cache.verdicts.reject(digest, token=None)
            return
        if isinstance(caller.token, User) and SIGN_IN_SECRET.fullmatch(secret):
            await self._verify_sign_in(digest, token_id, secret)
            return
        is_valid = await self._hasher.verify(secret, caller.token, f"{address} {token_id}")
        if self._cache.by_id(token_id) is not caller:
            return  # The token has changed meanwhile, so the verdict is about an old record.
        if is_valid:
            self._cache.verdicts.accept(digest, caller)
        else:
            self._cache.verdicts.reject(digest, caller.token)

    async def _verify_sign_in(self, digest: bytes, user_id: str, secret: bytes) -> None:
        caller = self._caller_for_sign_in(user_id, secret)
        if caller is None:
            await self._refresh()  # this node may not have applied the user's new password yet
            caller = self._caller_for_sign_in(user_id, secret)
        if caller is None:
            raise unknown_token()
        self._cache.accept_sign_in(digest, caller)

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
        """Verifies a note or a provider's token. Raises Unauthenticated with the reason, which the holder of
        such a token may know."""
        certificate = None if self._notes is None else self._notes.read(text)
        if certificate is not None:
            names = certificate.identities
            user_name, expires_s = certificate.common_name, certificate.expires_s
        elif self._issuers is not None:
            identity = await self._issuers.identify(text, self._hasher, address)
            names = [(identity.issuer, identity.subject)]
            user_name, expires_s = "", identity.expires_s
        else:
            raise unknown_token()
        caller = self._cache.by_identity(names, user_name)
        if caller is None:
            await self._refresh()
            caller = self._cache.by_identity(names, user_name)
        if caller is None:
            description = " or ".join(f"{subject!r} ({issuer})" for issuer, subject in names)
            raise Unauthenticated(
                f"this cluster has no token for {description or 'a certificate without a name'}: "
                "`raftkv token create` creates one",
                presented=True,
            )
        self._cache.verdicts.accept(digest, caller.until(expires_s))


def unknown_token() -> Unauthenticated:
    """Returns one error for every cause, so that unauthenticated clients can't tell them apart."""
    return Unauthenticated(
        "this cluster does not know the token: it is mistyped, revoked, or from another cluster",
        presented=True,
    )
