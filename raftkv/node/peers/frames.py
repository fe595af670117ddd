"""Frames on an authenticated connection: size-limited, ordered and tamper-proof. No I/O.

    frame   = length u32 | mac 16 bytes | payload (length bytes)          little endian
    payload = kind u8 (0 control, 1 raft, 2 tunnel, 3 ping) | body

The responses to pings (`pings.py`) travel the other way, in frames with their own key and sequence.

The body of a tunnel's frame is also encrypted, with AES-256-GCM under a key derived from the frame key, and
the nonce below. It can hold a client's token or password, and the Raft port may run without TLS while the API
has it.

The MAC is AES-256-GMAC over the payload, with the connection's frame key. Its nonce is sequence u64 | 0 u32.

`sequence` counts the connection's frames from 0. Both ends know it, so it is not sent, and a frame that is
dropped, replayed or reordered fails its MAC. So does a frame from another connection, which has its own key
(`handshake.py`). The length is checked against `frame_bytes_max` as soon as it arrives, before the payload is
buffered. Any error ends the connection, because later frame boundaries cannot be trusted.

Control frames bootstrap the cluster. Tunnel frames carry client requests that a follower relays to the
leader.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Callable, Iterator

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KIND_CONTROL = 0
KIND_RAFT = 1
KIND_TUNNEL = 2
KIND_PING = 3

FORM = 2  # of the MAC, for the handshake
MAC_BYTES = 16
LENGTH_BYTES = 4
HEADER_BYTES = LENGTH_BYTES + MAC_BYTES

_LENGTH = struct.Struct("<I")
_NONCE = struct.Struct("<QI")


class FrameError(Exception):
    """The bytes are not the next valid frame of this connection."""


Mac = Callable[[int, bytes | bytearray | memoryview], bytes]  # (sequence, payload) -> MAC


def mac_of(key: bytes) -> Mac:
    encrypt = AESGCM(key).encrypt
    return lambda sequence, payload: encrypt(_NONCE.pack(sequence, 0), b"", payload)


def reverse_key(key: bytes) -> bytes:
    """Given the dialing end's frame key, returns the key for the frames that travel the other way."""
    return hashlib.blake2b(b"raftkv acceptor frames", key=key, digest_size=32).digest()


def _cipher_of(key: bytes) -> AESGCM:
    return AESGCM(hashlib.blake2b(b"raftkv tunnel", key=key, digest_size=32).digest())


class Sealer:
    """Creates the headers for the frames of one connection, in order."""

    def __init__(self, key: bytes) -> None:
        self._mac = mac_of(key)
        self._cipher = _cipher_of(key)
        self._sequence = 0

    def encrypt(self, body: bytes) -> bytes:
        """Encrypts the body of the next frame, which must then be sealed."""
        return self._cipher.encrypt(_NONCE.pack(self._sequence, 0), body, None)

    def seal(self, payload: bytes | bytearray) -> bytes:
        """Returns the header for `payload`. The two must be the next bytes that are sent."""
        mac = self._mac(self._sequence, payload)
        self._sequence += 1
        return _LENGTH.pack(len(payload)) + mac


class Opener:
    """Splits the byte stream of one connection into verified payloads."""

    def __init__(self, key: bytes, *, frame_bytes_max: int) -> None:
        self._mac = mac_of(key)
        self._cipher = _cipher_of(key)
        self._sequence = 0
        self._frame_bytes_max = frame_bytes_max
        self._parts: list[bytes] = []  # The pieces of an unfinished frame.
        self._frame_bytes = 0  # the size of that frame, or 0 until its length has arrived
        self.buffered_bytes = 0

    def feed(self, data: bytes) -> Iterator[memoryview]:
        """Yields each payload that `data` completes. Exhaust the iterator before feeding again.

        Raises FrameError at the first invalid frame, after yielding the valid ones before it.
        """
        if self._parts:
            self._parts.append(data)
            self.buffered_bytes += len(data)
            if self.buffered_bytes < self._frame_bytes:
                return
            data = b"".join(self._parts)
            self._parts.clear()
            self.buffered_bytes = 0
        view = memoryview(data)
        start, end = 0, len(data)
        while end - start >= HEADER_BYTES:
            length = self._length(view, start)
            body = start + HEADER_BYTES
            if end - body < length:
                break
            payload = view[body : body + length]
            if not hmac.compare_digest(self._mac(self._sequence, payload), data[start + LENGTH_BYTES : body]):
                raise FrameError(f"frame {self._sequence} was not sent by the peer, or is out of sequence")
            self._sequence += 1
            start = body + length
            yield payload
        if start < end:
            has_length = end - start >= LENGTH_BYTES
            self._frame_bytes = HEADER_BYTES + self._length(view, start) if has_length else 0
            self._parts.append(bytes(view[start:]))
            self.buffered_bytes = end - start

    def decrypt(self, body: memoryview) -> bytes:
        """Decrypts the body of the payload that `feed` has just yielded. Raises FrameError."""
        try:
            return self._cipher.decrypt(_NONCE.pack(self._sequence - 1, 0), body, None)
        except InvalidTag:
            raise FrameError(f"frame {self._sequence - 1} can't be decrypted") from None

    def _length(self, data: memoryview, offset: int) -> int:
        length: int = _LENGTH.unpack_from(data, offset)[0]
        if not 0 < length <= self._frame_bytes_max:
            raise FrameError(f"a frame of {length} bytes; 1 to {self._frame_bytes_max} are allowed")
        return length
