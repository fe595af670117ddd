"""Fetches and caches the public keys of an OpenID Connect provider, for `issuers.py`.

The keys are fetched at startup, again after `KEYS_SECONDS_MAX`, and earlier if a token names an unknown
key. Anyone can invent key ids, so the fetches that tokens cause are at least `PAUSE_S` apart. If a fetch
fails, the cached keys stay in use, and tokens that match one of them don't wait for the issuer.
"""

from __future__ import annotations

import asyncio
import json
import logging
import ssl
from collections.abc import Callable, Sequence
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final
from urllib.request import HTTPRedirectHandler, HTTPSHandler, Request, build_opener

import jwt

from raftkv.errors import ConfigError, NotReady
from raftkv.net.tls.contexts import client_context, load_ca
from raftkv.system.text_files import read_text, strip_comments, strip_json_comments

log = logging.getLogger("raftkv.audit")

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


class Keys:
    """The cached public keys of one issuer. `location` is their file or URL, or "" for discovery. It belongs
    to the event loop. Only `_load`, which changes no field, runs in a thread."""

    def __init__(self, issuer: str, location: str, read: Reader, monotonic: Callable[[], float]) -> None:
        self._issuer = issuer
        self._location = location
        self._read = read
        self._monotonic = monotonic
        self._cached: Sequence[jwt.PyJWK] = ()  # from the last fetch that succeeded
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
            # An old key may have been withdrawn, which is worth a wait only while the issuer responds.
            if not self._is_unreachable:
                await self._wait_for_fetch(READ_SECONDS_MAX)
        if not self._cached:
            raise NotReady(f"the keys of {self._issuer} can't be read; this node's log says why")
        keys = self._matching(key_id)
        if not keys:
            raise jwt.InvalidKeyError(f"{self._issuer} has no key {key_id!r}")
        return keys

    def _fetch_if_allowed(self) -> None:
        now = self._monotonic()
        if self._fetching is None and now - self._tried_at > PAUSE_S:
            self._tried_at = now
            self._fetching = asyncio.create_task(self._fetch())

    async def _wait_for_fetch(self, timeout_s: float) -> None:
        """Waits for the fetch in progress, if there is one. It goes on after the timeout."""
        if self._fetching is not None:
            done, _ = await asyncio.wait({self._fetching}, timeout=timeout_s)
            if not done:
                self._is_unreachable = True

    def _matching(self, key_id: str | None) -> list[jwt.PyJWK]:
        return [key for key in self._cached if key_id is None or key.key_id in (key_id, None)]

    async def _fetch(self) -> None:
        try:
            self._cached = await asyncio.to_thread(self._load)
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
                raise ValueError(f"{discovery} names the issuer {metadata['issuer']!r}; use that as --issuer")
            location = str(metadata["jwks_uri"])
            if not location.startswith("https://"):  # in particular, no local file
                raise ValueError(f"{discovery} has no https URL of the keys")
        listed = [variant for key in self._read(location)["keys"] for variant in _with_each_algorithm(key)]
        return [key for key in jwt.PyJWKSet(listed).keys if key.algorithm_name in ALGORITHMS]


def _with_each_algorithm(key: object) -> list[dict[str, Any]]:
    """Returns a copy of the JWK for each signature algorithm that it permits.

    `alg` is optional (RFC 7517 §4.4). An elliptic curve implies it, but an RSA key fits several.
    """
    if not isinstance(key, dict) or key.get("use") == "enc":
        return []
    if key.get("kty") == "RSA" and "alg" not in key:
        return [{**key, "alg": algorithm} for algorithm in RSA_ALGORITHMS]
    return [key]


class Reader:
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
            headers["Authorization"] = f"Bearer {strip_comments(read_text(self._token_file))}"
        try:
            tls = client_context(self._ca_file)  # each time, since CAs get renewed too
        except ConfigError as error:
            raise ValueError(str(error)) from error
        opener = build_opener(HTTPSHandler(context=tls), NoRedirects())
        with opener.open(Request(location, headers=headers), timeout=READ_SECONDS_MAX) as response:
            data: bytes = response.read(READ_BYTES_MAX + 1)
        if len(data) > READ_BYTES_MAX:
            raise ValueError(f"{location} has more than {READ_BYTES_MAX} bytes")
        return data


class NoRedirects(HTTPRedirectHandler):
    """Rejects redirects, which could send the token over plain HTTP."""

    def redirect_request(self, *_: Any) -> None:
        return None
