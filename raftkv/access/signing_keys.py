"""Keys that are derived from the cluster secrets, so that every member can verify what another has signed."""

from __future__ import annotations

import hmac
from collections.abc import Sequence


class SigningKeys:
    """One key for each secret. The `purpose` keeps a MAC for one kind of token from passing for another."""

    def __init__(self, purpose: bytes, secrets: Sequence[bytes]) -> None:
        self._purpose = purpose
        self._keys: list[bytes] = []
        self.replace(secrets)

    def replace(self, secrets: Sequence[bytes]) -> bool:
        """Returns whether a key was removed, so that valid MACs may have become invalid."""
        before = set(self._keys)
        self._keys = [hmac.digest(secret, self._purpose, "sha256") for secret in secrets]
        return not before.issubset(self._keys)

    def macs(self, message: bytes) -> list[str]:
        """Returns the message's HMAC-SHA256 under each key, in hex."""
        return [hmac.digest(key, message, "sha256").hex() for key in self._keys]
