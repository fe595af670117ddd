"""Tokens that a user gets by signing in, and that expire (`--sign-in-ttl`).

A user also has a permanent token, which is derived from the password (`secret.py`). An expiring token must
not contain the permanent one, or its holder could keep using that after the expiry. Instead, a node signs the
expiring token with the cluster secret. So issuing it needs no write, and every node can verify it.

    token = "rkv_" user "_" expires "-" nonce "-" mac+

    user       the id of the user's record
    expires    Unix time in milliseconds, in hex
    nonce      16 random hex digits, so that no two sign-ins get the same token
    mac        the first 32 hex digits of an HMAC-SHA256. There is one for each secret that the node has,
               since members don't all rotate at the same time

The HMAC also covers the stored hash of the password, so changing the password invalidates the token. Forging
one takes both that hash, which is in backups, and the cluster secret.
"""

from __future__ import annotations

import hmac
import re
import secrets
from collections.abc import Sequence
from typing import Final

from raftkv.access.signing_keys import SigningKeys
from raftkv.kv.tokens import User

SIGN_IN_SECRET: Final = re.compile(rb"(([0-9a-f]{1,16})-[0-9a-f]{16}-)((?:[0-9a-f]{32})+)")
_MAC_DIGITS: Final = 32
_MACS_MAX: Final = 6  # more would not fit into a token
_PURPOSE: Final = b"raftkv sign-in 1"


class SignIns:
    """With a `ttl_s` of 0, this node issues none of these tokens, but accepts those of other nodes."""

    def __init__(self, cluster_secrets: Sequence[bytes], ttl_s: float) -> None:
        self.ttl_s = ttl_s
        self.keys = SigningKeys(_PURPOSE, cluster_secrets)

    def issue(self, user: User, now_s: float) -> str:
        signed = b"%x-%b-" % (int((now_s + self.ttl_s) * 1000), secrets.token_hex(8).encode())
        secret = signed + b"".join(self._macs(user, signed)[:_MACS_MAX])
        return f"rkv_{user.id}_{secret.decode()}"

    def expiry_s(self, user: User, secret: bytes) -> float | None:
        """Returns when the token expires, or None unless a member issued it for this user's password."""
        match = SIGN_IN_SECRET.fullmatch(secret)
        if match is None or not user.hash:  # without a hash, the cluster secret would suffice
            return None
        signed, expires_ms, macs = match.groups()
        presented = [macs[at : at + _MAC_DIGITS] for at in range(0, len(macs), _MAC_DIGITS)]
        if any(hmac.compare_digest(mac, valid) for valid in self._macs(user, signed) for mac in presented):
            return int(expires_ms, 16) / 1000
        return None

    def _macs(self, user: User, signed: bytes) -> list[bytes]:
        message = b"%b_%b%b" % (user.id.encode(), signed, user.hash)
        return [mac[:_MAC_DIGITS].encode() for mac in self.keys.macs(message)]
