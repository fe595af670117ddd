"""What a request's headers claim about its body: that it is only a part (RFC 9110 §14.5), or that it has a
certain digest (RFC 9530, and the older `Digest` and `Content-MD5`).

Ignoring such a claim would store other bytes than the client meant to, and acknowledge them.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from raftkv.api.wire.headers import DIGEST_HEADERS
from raftkv.api.wire.parsing import quoted
from raftkv.errors import BadRequest

INTEGRITY_HEADERS: Final = frozenset({"Content-Range", "Content-MD5", *DIGEST_HEADERS})
# The RFCs let a server ignore other algorithms.
_ALGORITHMS: Final = {"sha-256": "sha256", "sha-512": "sha512", "sha": "sha1", "md5": "md5"}
# `curl -C -` describes an empty file as `0--1/0`, and other clients as `*/0`.
_FROM_START: Final = re.compile(
    r"(bytes[ =]+)?(0-(?P<last>-1|[0-9]{1,18})|\*(?=/0))/(?P<size>[0-9]{1,18}|\*)", re.ASCII | re.IGNORECASE
)


class _Digest(NamedTuple):
    header: str
    algorithm: str  # as hashlib names it
    expected: bytes


class BodyClaims:
    """Checks a body against the headers. `length` is None if the body's end will tell it.

    The constructor raises BadRequest if a header is malformed, or is already known to be wrong.
    """

    def __init__(self, method: str, headers: Mapping[str, str], length: int | None) -> None:
        self._range = headers.get("Content-Range") if method == "PUT" else None
        self._digests = list(_claimed_digests(headers))
        self._hashes = {
            claim.algorithm: hashlib.new(claim.algorithm, usedforsecurity=False) for claim in self._digests
        }
        self._received_bytes = 0
        _reject_partial(self._range, length)

    @property
    def has_digest(self) -> bool:
        return bool(self._digests)

    def update(self, piece: bytes) -> None:
        self._received_bytes += len(piece)
        for each in self._hashes.values():
            each.update(piece)

    def check(self) -> None:
        """Call this at the end of the body. Raises BadRequest."""
        _reject_partial(self._range, self._received_bytes)
        for header, name, expected in self._digests:
            actual = self._hashes[name].digest()
            if actual != expected:
                raise BadRequest(
                    f"header {header}: the body's {name} digest is {base64.b64encode(actual).decode()}, not "
                    f"{base64.b64encode(expected).decode()}: the body or the header is damaged"
                )


def _reject_partial(content_range: str | None, length: int | None) -> None:
    """Raises BadRequest if the header shows that the value has other bytes than those of the body."""
    if content_range is None:
        return
    if found := _FROM_START.fullmatch(content_range):
        is_size_unknown = found["size"] == "*"  # With `*`, assume that the range ends where the value does.
        size = int(found["last"]) + 1 if is_size_unknown else int(found["size"])
        if length in (None, size):
            return
    raise BadRequest(
        f"header Content-Range: {quoted(content_range)} is not the whole value. A PUT replaces the value and "
        "can't be resumed: send all of it, without this header"
    )


def _claimed_digests(headers: Mapping[str, str]) -> Iterator[_Digest]:
    if "Content-MD5" in headers:
        yield _Digest("Content-MD5", "md5", _decode_digest("Content-MD5", "md5", headers["Content-MD5"]))
    for header in DIGEST_HEADERS:
        for member in filter(str.strip, headers.get(header, "").split(",")):
            algorithm, _, text = member.partition(";")[0].strip().partition("=")
            if (name := _ALGORITHMS.get(algorithm.lower())) is not None:
                yield _Digest(header, name, _decode_digest(header, name, text.strip(':"')))


def _decode_digest(header: str, name: str, text: str) -> bytes:
    """Accepts base64 in either alphabet, and the hexadecimal that `md5sum` prints, also within base64."""
    size = hashlib.new(name, usedforsecurity=False).digest_size
    hex_length = 2 * size
    try:
        # The decoder requires padding, which clients may omit, and ignores any excess.
        standard = text.replace("-", "+").replace("_", "/")  # Clients use both alphabets.
        digest = text.encode() if len(text) == hex_length else base64.b64decode(standard + "==")
        if len(digest) >= hex_length:  # `md5sum` prints a file name after the digits.
            digest = bytes.fromhex(digest[:hex_length].decode())
    except ValueError:
        digest = b""
    if len(digest) != size:
        raise BadRequest(f"header {header}: {quoted(text)} is not a {name} digest in base64")
    return digest
