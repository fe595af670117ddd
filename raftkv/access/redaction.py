"""Removes secrets from every log line before it is written.

raftkv never logs a secret on purpose. But an exception's text may contain a header, for example. Tokens are
recognized by their form, other secrets by their bytes.
"""

from __future__ import annotations

import base64
import json
import logging
import re
from collections.abc import Iterable

from raftkv.access.log_text import printable
from raftkv.errors import without_credentials

REDACTED = "[redacted]"
SECRET_BYTES_MIN = 8  # shorter secrets are not removed: they would match everywhere

_TOKEN = re.compile(r"rkv_([0-9a-z]{8,32})_[0-9A-Za-z_-]{8,}")
# An attestation grants access like a token.
_ATTESTATION = re.compile(r"rkc_[0-9a-f]+_[0-9a-f]+_[0-9a-f]+")
_SIGNED = re.compile(r"eyJ[0-9A-Za-z_-]{8,}\.[0-9A-Za-z_-]+\.[0-9A-Za-z_-]+")  # a JSON Web Token
# It ends before a backslash, because removing that from an escaped quote would end the quoted value.
_BEARER = re.compile(r"(?i)(bearer +)[^\s'\"\\,;\]})]+")
_PRIVATE_KEY = re.compile(
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|$)", re.DOTALL
)


def redacted(text: str, secrets: Iterable[str] = ()) -> str:
    """Returns the text without secrets. A token's id is kept, because people search for it."""
    text = _BEARER.sub(rf"\1{REDACTED}", _TOKEN.sub(rf"rkv_\1_{REDACTED}", text))
    if "eyJ" in text:
        text = _SIGNED.sub(REDACTED, text)
    if "rkc_" in text:
        text = _ATTESTATION.sub(REDACTED, text)
    if "PRIVATE KEY" in text:
        text = _PRIVATE_KEY.sub(REDACTED, text)
    for secret in secrets:
        if secret in text:
            text = text.replace(secret, REDACTED)
    return text


def forms(secret: bytes) -> set[str]:
    """Returns the encodings in which `secret` could appear."""
    if len(secret) < SECRET_BYTES_MIN:
        return set()
    text = secret.decode(errors="backslashreplace")
    return {
        text,
        # A line is redacted after its values were escaped.
        printable(text),
        printable(json.dumps(text, ensure_ascii=False))[1:-1],
        json.dumps(text)[1:-1],
        repr(secret)[2:-1],  # without b'…'
        secret.hex(),
        base64.b64encode(secret).decode(),
    }


class Redacting(logging.Formatter):
    """Removes secrets from another formatter's lines. `secrets` are raw bytes."""

    def __init__(self, inner: logging.Formatter, secrets: Iterable[bytes] = ()) -> None:
        super().__init__()
        self._inner = inner
        self._secrets: list[str] = []
        self.hide(secrets)

    def hide(self, secrets: Iterable[bytes]) -> None:
        """Adds secrets to redact."""
        variants = {form for secret in secrets for form in forms(secret)}
        # The longest go first, or a secret that contains another would be only partly removed.
        self._secrets = sorted(variants.union(self._secrets), key=len, reverse=True)

    def format(self, record: logging.LogRecord) -> str:
        line = redacted(self._inner.format(record), self._secrets)
        # An audit event must name the exact keys and prefixes, even those that look like URLs.
        return line if hasattr(record, "audit_fields") else without_credentials(line)
