"""Authenticates clients by their TLS certificate.

Only the node that a client is connected to sees its certificate. So that node writes an **attestation** of
it, which stands in for a token: it is verified and cached like one, and accompanies a request that the node
relays to the leader. It is signed with the cluster secret.

    attestation = "rkc_" expires "_" names "_" mac+

    expires    the certificate's expiry: Unix time in seconds, in hex
    names      the certificate's names, as JSON in UTF-8, in hex
    mac        HMAC-SHA256 of all before it, 64 hex digits, under a key derived from the secret. There is
               one for each secret that the node has, since members don't all rotate at the same time

An attestation is as sensitive as the certificate's key. It travels only between members, over TLS.
"""

from __future__ import annotations

import hmac
import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from raftkv.access.caller import Caller
from raftkv.access.signing_keys import SigningKeys
from raftkv.kv.tokens import CERTIFICATE

ATTESTATION: Final = re.compile(r"(rkc_([0-9a-f]{1,16})_((?:[0-9a-f]{2})+)_)((?:[0-9a-f]{64})+)", re.ASCII)
NAMES_MAX: Final = 16  # a longer attestation would fill the head of each relayed request
_MAC_DIGITS: Final = 64
_PURPOSE: Final = b"raftkv client certificate 1"


@dataclass(slots=True)
class Certificate:
    """`names` begins with the common name, which is "" if the certificate has none. Any of the names can
    match a token, but only the common name can match a user. `api/pipeline/authentication.py` sets
    `caller`."""

    names: tuple[str, ...]
    expires_s: float
    caller: Caller | None = field(default=None, compare=False)

    @property
    def common_name(self) -> str:
        return self.names[0]

    @property
    def identities(self) -> list[tuple[str, str]]:
        """The (issuer, subject) pairs under which to look up a token for it, in order of preference."""
        return [(CERTIFICATE, name) for name in self.names if name]


class Attestations:
    """Signs and verifies attestations."""

    def __init__(self, secrets: Sequence[bytes]) -> None:
        self.keys = SigningKeys(_PURPOSE, secrets)

    def write(self, certificate: Certificate) -> str:
        names = json.dumps(certificate.names[:NAMES_MAX]).encode().hex()
        text = f"rkc_{int(certificate.expires_s):x}_{names}_"
        return text + "".join(self.keys.macs(text.encode()))

    def read(self, text: str) -> Certificate | None:
        """Returns the attested certificate, or None unless a member of this cluster signed it."""
        match = ATTESTATION.fullmatch(text)
        if match is None:
            return None
        signed, expires_s, names, macs = match.groups()
        expected = self.keys.macs(signed.encode())
        presented = [macs[at : at + _MAC_DIGITS] for at in range(0, len(macs), _MAC_DIGITS)]
        if not any(hmac.compare_digest(mac, valid) for mac in presented for valid in expected):
            return None
        return Certificate(tuple(json.loads(bytes.fromhex(names))), int(expires_s, 16))
