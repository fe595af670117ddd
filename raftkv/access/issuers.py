"""Authenticates clients by a JSON Web Token (RFC 7519) from an OpenID Connect provider, the **issuer**.

A node verifies tokens with the issuer's public keys, so it needs no shared secret and makes no request per
client. A token is accepted if all of this holds:

- A configured issuer signed it with one of its keys (`issuer_keys.py`). Only asymmetric algorithms count, so
  a public key can't be passed off as an HMAC secret.
- It names this cluster's audience, so a token for another service can't be replayed here.
- It is valid now, allowing `LEEWAY_S` of clock skew.
- Its lifetime is at most `LIFETIME_S_MAX`, because it can't be revoked.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import jwt

from raftkv.access.hasher import Hasher
from raftkv.access.issuer_keys import KEYS_SECONDS_MAX, PAUSE_S, Keys, Reader
from raftkv.errors import Unauthenticated

CLAIMS: Final = ("iss", "sub", "aud", "exp")
LEEWAY_S: Final = 30
# Microsoft Entra ID issues tokens for up to 28 hours, and backdates them by five minutes.
LIFETIME_S_MAX: Final = 29 * 3600
CANDIDATE_KEYS_MAX: Final = 8  # bounds the signature checks that a token without a key id can cause


@dataclass(frozen=True, slots=True)
class Identity:
    """A verified identity: the `subject` that the `issuer` vouches for until `expires_s`."""

    issuer: str
    subject: str
    expires_s: float


class Issuers:
    """`keys` maps each issuer to the file or https URL of its keys (a JWK set, RFC 7517), or to "" for
    discovery. `ca_file` verifies these URLs. The token in `token_file` is sent only to the first issuer, so
    that it doesn't leak to the others."""

    def __init__(
        self,
        keys: Mapping[str, str],
        *,
        audience: str,
        ca_file: Path | None = None,
        token_file: Path | None = None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._audience = audience
        first = next(iter(keys), "")
        self._keys = {
            issuer: Keys(
                issuer, location, Reader(ca_file, token_file if issuer == first else None), monotonic
            )
            for issuer, location in keys.items()
        }

    async def identify(self, text: str, hasher: Hasher, caller: str) -> Identity:
        """Verifies the token. Raises Unauthenticated with the reason, NotReady or Overloaded."""
        try:
            header = jwt.get_unverified_header(text)
            issuer = jwt.decode(text, options={"verify_signature": False}).get("iss")
            if not isinstance(issuer, str) or issuer not in self._keys:
                raise jwt.InvalidIssuerError(f"its issuer is {issuer!r}, which this node doesn't trust")
            keys = await self._keys[issuer].get(header.get("kid"))
            return await hasher.run(lambda: self._verify(text, issuer, header.get("alg"), keys), caller)
        except (jwt.PyJWTError, ValueError, RecursionError) as error:
            raise Unauthenticated(f"the identity token is refused: {error}", presented=True) from error

    async def prefetch(self) -> float:
        """Fetches the keys ahead of need, so that a wrong URL or CA shows before a client is rejected.
        Returns the seconds until that is due again."""
        await self.refresh()
        return PAUSE_S if self.errors() else KEYS_SECONDS_MAX

    async def refresh(self) -> None:
        await asyncio.gather(*(keys.refresh() for keys in self._keys.values()))

    def errors(self) -> list[str]:
        """Returns the reason for each issuer whose last fetch failed."""
        return [keys.error for keys in self._keys.values() if keys.error]

    def _verify(self, text: str, issuer: str, algorithm: object, keys: Sequence[jwt.PyJWK]) -> Identity:
        """Tries each key that permits the token's algorithm, at about 0.1 ms each. Raises PyJWTError."""
        candidates = [key for key in keys if key.algorithm_name == algorithm][:CANDIDATE_KEYS_MAX]
        if not candidates:
            raise jwt.InvalidAlgorithmError(
                f"the key of {issuer} does not permit the algorithm {algorithm!r}"
            )
        for key in candidates[:-1]:
            with suppress(jwt.InvalidSignatureError):
                return self._verify_with(text, issuer, key)
        return self._verify_with(text, issuer, candidates[-1])

    def _verify_with(self, text: str, issuer: str, key: jwt.PyJWK) -> Identity:
        claims: dict[str, Any] = jwt.decode(
            text,
            key,
            algorithms=[key.algorithm_name],
            audience=self._audience,
            issuer=issuer,
            leeway=LEEWAY_S,
            options={"require": list(CLAIMS)},
        )
        begins = int(claims.get("iat", claims.get("nbf", time.time())))  # Both claims are optional.
        ends = int(claims["exp"])
        if ends - begins > LIFETIME_S_MAX:
            raise jwt.InvalidTokenError(f"it lasts for more than {LIFETIME_S_MAX // 3600} hours")
        return Identity(issuer, claims["sub"], ends + LEEWAY_S)
