"""Authenticates clients by a JSON Web Token (RFC 7519) from an OpenID Connect provider, the **issuer**.

A node verifies tokens with the issuer's public keys, so it needs no shared secret and makes no request per
client. A token is accepted if all of this holds:

- A configured issuer signed it with one of its keys. Only asymmetric algorithms count, so a public key
  can't be passed off as an HMAC secret.
- It names this cluster's audience, so a token for another service can't be replayed here.
- It is valid now, allowing `LEEWAY_S` of clock skew.
- Its lifetime is at most `LIFETIME_S_MAX`, because only withdrawing its key can revoke it.

The keys are fetched at startup, again after `KEYS_SECONDS_MAX`, and earlier if a token names an unknown
key. Anyone can invent key ids, so the fetches that tokens cause are at least `PAUSE_S` apart. If a fetch
fails, the cached keys stay in use, and tokens that match one of them don't wait for the issuer.
"""

from __future__ import annotations

import asyncio
import json
import logging
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final
from urllib.request import HTTPRedirectHandler, HTTPSHandler, Request, build_opener

import jwt
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from raftkv.access.hasher import Hasher
from raftkv.errors import ConfigError, NotReady, Unauthenticated
from raftkv.net.tls.contexts import client_context, load_ca
from raftkv.system.futures import wait_for_any
from raftkv.system.text_files import name_of, read_text, strip_comments, strip_json_comments

log = logging.getLogger("raftkv.audit")

CLAIMS: Final = ("iss", "sub", "aud", "exp")
LEEWAY_S: Final = 30
# Microsoft Entra ID issues tokens for up to 28 hours, and backdates them by five minutes.
LIFETIME_S_MAX: Final = 29 * 3600
CANDIDATE_KEYS_MAX: Final = 8  # bounds the signature checks that a token without a key id can cause

RSA_ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
ALGORITHMS: Final = frozenset({*RSA_ALGORITHMS, "ES256", "ES384", "ES512", "EdDSA"})
KEYS_SECONDS_MAX: Final = 300.0
PAUSE_S: Final = 10.0
READ_SECONDS_MAX: Final = 3.0
DOCUMENTS: Final = 2  # the discovery document and the keys
READ_BYTES_MAX: Final = 1 << 20
ACCEPT: Final = "application/json, application/jwk-set+json"  # Kubernetes serves only the latter
FETCH_ERRORS: Final = (
    OSError,
    HTTPException,
    ValueError,
    KeyError,
    TypeError,
    RecursionError,
    jwt.PyJWTError,
)
DISCOVERY: Final = "/.well-known/openid-configuration"  # OpenID Connect Discovery 1.0, section 4


@dataclass(frozen=True, slots=True)
class VerifiedIdentity:
    """A verified identity: the `subject` that the `issuer` vouches for until `expires_s`, and for as long
    as `is_key_current` says that the node still has the key that signed the token."""

    issuer: str
    subject: str
    expires_s: float
    is_key_current: Callable[[], bool]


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
            issuer: IssuerKeys(
                issuer, location, JsonReader(ca_file, token_file if issuer == first else None), monotonic
            )
            for issuer, location in keys.items()
        }

    async def identify(self, text: str, hasher: Hasher, client: str) -> VerifiedIdentity:
        """Verifies the token. Raises Unauthenticated with the reason, NotReady or Overloaded."""
        try:
            header = jwt.get_unverified_header(text)
            issuer = jwt.decode(text, options={"verify_signature": False}).get("iss")
            if not isinstance(issuer, str) or issuer not in self._keys:
                raise jwt.InvalidIssuerError(f"its issuer is {issuer!r}, which this node doesn't trust")
            keys = await self._keys[issuer].get(header.get("kid"))
            algorithm = header.get("alg")
            return await hasher.check_signature(lambda: self._verify(text, issuer, algorithm, keys), client)
        except (jwt.PyJWTError, ValueError, RecursionError) as error:
            raise Unauthenticated(f"the identity token was rejected: {error}", presented=True) from error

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

    def _verify(
        self, text: str, issuer: str, algorithm: object, keys: Sequence[jwt.PyJWK]
    ) -> VerifiedIdentity:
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

    def _verify_with(self, text: str, issuer: str, key: jwt.PyJWK) -> VerifiedIdentity:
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
            raise jwt.InvalidTokenError(f"its lifetime exceeds {LIFETIME_S_MAX // 3600} hours")
        is_key_current = partial(self._keys[issuer].has, _fingerprint(key))
        return VerifiedIdentity(issuer, claims["sub"], ends + LEEWAY_S, is_key_current)


class IssuerKeys:
    """The cached public keys of one issuer. `location` is their file or URL, or "" for discovery.
    `_load` runs in a thread, so it changes no field."""

    def __init__(self, issuer: str, location: str, read: JsonReader, monotonic: Callable[[], float]) -> None:
        self._issuer = issuer
        self._location = location
        self._read = read
        self._monotonic = monotonic
        self._cached: Sequence[jwt.PyJWK] = ()  # the keys from the last fetch that succeeded
        self._fingerprints: frozenset[bytes] = frozenset()  # of those keys
        self._cached_at = float("-inf")
        self._tried_at = float("-inf")  # when a client's token last caused a fetch
        self._fetching: asyncio.Task[None] | None = None  # All callers share one fetch.
        self._is_unreachable = False  # the last fetch failed, or is taking too long
        self.error = ""  # why the last fetch failed; empty if it did not

    async def refresh(self) -> None:
        """Fetches the keys now, or joins the fetch in progress. A failure shows in `error`."""
        if self._fetching is None:
            self._fetching = asyncio.create_task(self._fetch())
        await self._fetching

    async def get(self, key_id: str | None) -> Sequence[jwt.PyJWK]:
        """Returns the keys that may have signed a token with this key id, which is optional.

        Raises NotReady, or PyJWTError if there are none.
        """
        if not self._matching(key_id):
            self._fetch_if_allowed()
            await self._wait_for_fetch(READ_SECONDS_MAX * DOCUMENTS)
        elif self._monotonic() - self._cached_at > KEYS_SECONDS_MAX:
            self._fetch_if_allowed()
            # The issuer may have withdrawn a cached key. Wait for the new keys, unless the issuer is
            # unreachable.
            if not self._is_unreachable:
                await self._wait_for_fetch(READ_SECONDS_MAX)
        if not self._cached:
            raise NotReady(f"the keys of {self._issuer} can't be read; see this node's log for the cause")
        keys = self._matching(key_id)
        if not keys:
            raise jwt.InvalidKeyError(f"{self._issuer} has no key {key_id!r}")
        return keys

    def has(self, fingerprint: bytes) -> bool:
        return fingerprint in self._fingerprints

    def _fetch_if_allowed(self) -> None:
        now = self._monotonic()
        if self._fetching is None and now - self._tried_at > PAUSE_S:
            self._tried_at = now
            self._fetching = asyncio.create_task(self._fetch())

    async def _wait_for_fetch(self, timeout_s: float) -> None:
        """Waits for the fetch in progress, if there is one. It continues after the timeout."""
        if self._fetching is not None and not await wait_for_any([self._fetching], timeout_s):
            self._is_unreachable = True

    def _matching(self, key_id: str | None) -> list[jwt.PyJWK]:
        return [key for key in self._cached if key_id is None or key.key_id in (key_id, None)]

    async def _fetch(self) -> None:
        try:
            self._cached = await asyncio.to_thread(self._load)
            self._fingerprints = frozenset(map(_fingerprint, self._cached))
            self._cached_at = self._monotonic()
            self._is_unreachable = False
            self.error = ""
        except FETCH_ERRORS as error:
            self._is_unreachable = True
            message = f"the keys of --issuer {self._issuer} can't be read: {error}"
            if message != self.error:
                log.warning('issuer_keys_failed issuer=%s reason="%s"', self._issuer, error)
            self.error = message
        finally:
            self._fetching = None

    def _load(self) -> Sequence[jwt.PyJWK]:
        location = self._location
        if not location:
            discovery = self._issuer.rstrip("/") + DISCOVERY
            metadata = self._read(discovery)
            if metadata["issuer"] != self._issuer:
                raise ValueError(
                    f"{discovery} specifies the issuer {metadata['issuer']!r}; use that as --issuer"
                )
            location = str(metadata["jwks_uri"])
            if not location.startswith("https://"):  # in particular, no local file
                raise ValueError(f"{discovery} does not specify an https URL for the signing keys")
        listed = [variant for key in self._read(location)["keys"] for variant in _with_each_algorithm(key)]
        return [key for key in jwt.PyJWKSet(listed).keys if key.algorithm_name in ALGORITHMS]


def _fingerprint(key: jwt.PyJWK) -> bytes:
    """Identifies a key by its content, because key ids are optional, and an issuer may reuse one."""
    public = key.key.public_key() if hasattr(key.key, "public_key") else key.key
    return bytes(public.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


def _with_each_algorithm(key: object) -> list[dict[str, Any]]:
    """Returns a copy of the JWK for each signature algorithm that it permits.

    `alg` is optional (RFC 7517 §4.4). An elliptic curve implies it, but an RSA key fits several.
    """
    if not isinstance(key, dict) or key.get("use") == "enc":
        return []
    if key.get("kty") == "RSA" and "alg" not in key:
        return [{**key, "alg": algorithm} for algorithm in RSA_ALGORITHMS]
    return [key]


class JsonReader:
    """Reads JSON from files and https URLs. Blocks."""

    def __init__(self, ca_file: Path | None, token_file: Path | None) -> None:
        """Raises ConfigError."""
        if ca_file is not None:  # Reject a wrong file at start-up.
            load_ca(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "--issuer-ca", ca_file)
        self._ca_file = ca_file
        self._token_file = token_file

    def __call__(self, location: str) -> dict[str, Any]:
        """Raises OSError, HTTPException, ValueError, RecursionError."""
        document = json.loads(self._read(location))
        if not isinstance(document, dict):
            raise ValueError(f"{location} is not a JSON object")
        return document

    def _read(self, location: str) -> bytes:
        if not location.startswith("https://"):
            return strip_json_comments(read_text(Path(location))).encode()
        headers = {"Accept": ACCEPT, "User-Agent": "raftkv"}  # some CDNs block urllib's default
        if self._token_file is not None:
            try:
                headers["Authorization"] = f"Bearer {strip_comments(read_text(self._token_file))}"
            except OSError as error:
                raise OSError(error.errno, error.strerror, name_of(self._token_file)) from None
        try:
            tls = client_context(self._ca_file)  # each time, since CAs get renewed too
        except ConfigError as error:
            raise ValueError(str(error)) from error
        opener = build_opener(HTTPSHandler(context=tls), _NoRedirects())
        with opener.open(Request(location, headers=headers), timeout=READ_SECONDS_MAX) as response:
            data: bytes = response.read(READ_BYTES_MAX + 1)
        if len(data) > READ_BYTES_MAX:
            raise ValueError(f"{location} has more than {READ_BYTES_MAX} bytes")
        return data


class _NoRedirects(HTTPRedirectHandler):
    """Rejects redirects, which could send the token over plain HTTP."""

    def redirect_request(self, *_: Any) -> None:
        return None
