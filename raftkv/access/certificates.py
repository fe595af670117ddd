"""Clients that are known by their TLS certificate.

Only the node that a client is connected to sees its certificate. So that node writes a **note** about it,
which takes the place of a token: it is checked and remembered like one, and goes to the leader with a request
that is passed on. The members' secret vouches for it.

    note = "rkc_" expires "_" names "_" mac+

    expires    when the certificate does: Unix time in seconds, in hexadecimal digits
    names      those in the certificate, as JSON in UTF-8, in hexadecimal digits
    mac        HMAC-SHA256 of all before it, 64 hexadecimal digits, under a key made from the secret. There is
               one for each secret that the node has, since not all members get a new one at the same time

A note is as good as the certificate. It goes only from member to member, over TLS.
"""

from __future__ import annotations

import hmac
import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftkv.access.caller import Caller

NOTE: Final = re.compile(r"(rkc_([0-9a-f]{1,16})_((?:[0-9a-f]{2})+)_)((?:[0-9a-f]{64})+)", re.ASCII)
NAMES_MAX: Final = 16  # a longer note would fill the head of each request that is passed on
_PURPOSE: Final = b"raftkv client certificate 1"


@dataclass(slots=True)
class Certificate:
    """`names`: its common name first, then its alternative names. `caller`: whose it is, set by
    `api/admission.py`."""

    names: tuple[str, ...]
    expires_s: float
    caller: Caller | None = field(default=None, compare=False)


class Notes:
    """`on_removed` is called when notes that were valid may be so no more. Requests and watches that began
    with one then end, so a new secret alone must not call it."""

    def __init__(self, secrets: Sequence[bytes]) -> None:
        self.on_removed: Callable[[], None] = lambda: None
        self._keys: list[bytes] = []
        self.set_secrets(secrets)

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        before = self._keys
        self._keys = [hmac.digest(each, _PURPOSE, "sha256") for each in secrets]
        if not set(before) <= set(self._keys):
            self.on_removed()

    def write(self, certificate: Certificate) -> str:
        names = json.dumps(certificate.names[:NAMES_MAX]).encode().hex()
        text = f"rkc_{int(certificate.expires_s):x}_{names}_"
        return text + "".join(self._macs(text))

    def read(self, text: str) -> Certificate | None:
        """None: no member of this cluster has written it."""
        match = NOTE.fullmatch(text)
        if match is None:
            return None
        known = self._macs(match[1])
        given = [match[4][at : at + 64] for at in range(0, len(match[4]), 64)]
        if not any(hmac.compare_digest(one, other) for one in given for other in known):
            return None
        return Certificate(tuple(json.loads(bytes.fromhex(match[3]))), int(match[2], 16))

    def _macs(self, text: str) -> list[str]:
        return [hmac.digest(key, text.encode(), "sha256").hex() for key in self._keys]
