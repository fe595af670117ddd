"""Encryption at rest for backups, the journal and local snapshots. No I/O.

    content = piece*
    piece   = AES-256-GCM of the next 64 KiB | tag (16 bytes)         an empty content has one empty piece
    nonce   = number of the piece u32 | number of the content u64     little endian

A `Cipher` has a key of its own: the HMAC-SHA256 of a context under the key from the settings. Every context
has a random salt, and each content that a cipher encrypts has a different number. So no nonce is used twice,
even if a directory is copied and both copies stay in use.

    file = "rkv-enc" | format u8 | key's id (8 bytes) | salt (16 bytes) | size of the content u64 | content

The context of a file is everything before its content, and its name. So it can be decrypted only under its
own name, and with all its pieces in order. Each piece can be decrypted independently.
"""

from __future__ import annotations

import hmac
import secrets
import struct
from dataclasses import dataclass, field
from typing import Final

from raftkv.errors import ConfigError

# Small, because the interpreter's other threads wait while a piece is encrypted: about 50 µs.
PIECE_BYTES: Final = 64 << 10
TAG_BYTES: Final = 16
STORED_PIECE_BYTES: Final = PIECE_BYTES + TAG_BYTES  # A full piece takes this much space.
SALT_BYTES: Final = 16

FORMAT: Final = 1
MAGIC: Final = b"rkv-enc"
FILE_HEADER: Final = struct.Struct("<7sB8s16sQ")

_KEY_ID: Final = slice(8, 16)  # in `FILE_HEADER`, after the magic and the format
_NONCE: Final = struct.Struct("<IQ")


class Altered(ValueError):
    """The bytes are not what was encrypted under this key and context."""


class Cipher:
    """Encrypts and decrypts numbered contents under the key of one context."""

    def __init__(self, key: bytes, context: bytes) -> None:
        """`context` must contain a unique salt."""
        # Imported here, so that a journal that isn't encrypted needs no library.
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._invalid = InvalidTag
        self._aead = AESGCM(hmac.digest(key, context, "sha256"))

    def encrypt(self, data: bytes, number: int = 0, associated_data: bytes | None = None) -> bytes:
        """Never reuse a `number`. `associated_data` is authenticated with each piece, but not stored."""
        if len(data) <= PIECE_BYTES:
            return self._aead.encrypt(_NONCE.pack(0, number), data, associated_data)
        view = memoryview(data)
        return b"".join(
            self._aead.encrypt(
                _NONCE.pack(piece, number), view[piece * PIECE_BYTES :][:PIECE_BYTES], associated_data
            )
            for piece in range(pieces_in(len(data)))
        )

    def decrypt(
        self,
        stored: bytes | memoryview,
        first: int,
        last: int,
        number: int = 0,
        associated_data: bytes | None = None,
    ) -> bytes:
        """Decrypts pieces `first` to `last`, inclusive. `stored` begins with `first`. Raises Altered."""
        view = memoryview(stored)
        try:
            return b"".join(
                self._aead.decrypt(
                    _NONCE.pack(piece, number),
                    view[at * STORED_PIECE_BYTES :][:STORED_PIECE_BYTES],
                    associated_data,
                )
                for at, piece in enumerate(range(first, last + 1))
            )
        except self._invalid as error:
            raise Altered("it was altered since it was encrypted") from error


def pieces_in(size: int) -> int:
    """Returns the number of pieces for a plaintext of `size` bytes."""
    return max(1, (size + PIECE_BYTES - 1) // PIECE_BYTES)


def encrypted_bytes(size: int) -> int:
    """Returns the ciphertext size for a plaintext of `size` bytes."""
    return size + TAG_BYTES * pieces_in(size)


def decrypted_bytes(size: int) -> int:
    """Returns the plaintext size for a ciphertext of `size` bytes."""
    pieces = (size + STORED_PIECE_BYTES - 1) // STORED_PIECE_BYTES
    return max(0, size - TAG_BYTES * pieces)


def key_id(key: bytes) -> bytes:
    """Returns an identifier that reveals nothing about the key."""
    return hmac.digest(key, b"id", "sha256")[:8]


def encrypt_file(key: bytes, name: str, data: bytes) -> bytes:
    header = FILE_HEADER.pack(MAGIC, FORMAT, key_id(key), secrets.token_bytes(SALT_BYTES), len(data))
    return header + Cipher(key, header + name.encode()).encrypt(data)


def key_id_of_file(header: bytes) -> bytes:
    return header[_KEY_ID]


class FileContent:
    """Decrypts the pieces of the file with the given header and name."""

    def __init__(self, key: bytes, header: bytes, name: str) -> None:
        self._cipher = Cipher(key, header + name.encode())
        _magic, _format, _key_id, _salt, size = FILE_HEADER.unpack(header)
        self.pieces = pieces_in(size)

    def decrypt(self, first: int, last: int, stored: bytes | memoryview) -> bytes:
        """Decrypts pieces `first` to `last`, inclusive. Raises Altered."""
        return self._cipher.decrypt(stored, first, last)


@dataclass(frozen=True, slots=True)
class DiskKeys:
    """The keys of a data directory. Any of them decrypts; if `encrypts` is set, the first one encrypts."""

    keys: tuple[bytes, ...] = field(default=(), repr=False)
    encrypts: bool = False

    @property
    def newest(self) -> bytes | None:
        """The key for new data, or None if new data is not encrypted."""
        return self.keys[0] if self.encrypts else None

    @property
    def newest_id(self) -> str | None:
        return None if self.newest is None else key_id(self.newest).hex()

    def find(self, wanted_id: bytes, subject: str) -> bytes:
        """Returns the key with id `wanted_id`, or raises a ConfigError that names `subject`."""
        for key in self.keys:
            if key_id(key) == wanted_id:
                return key
        available = ", ".join(key_id(key).hex() for key in self.keys) or "none"
        raise ConfigError(
            f"{subject} is encrypted with the key {wanted_id.hex()}, and the keys given are: {available}. "
            "Add that key to the file of --backup-key-file, or to RAFTKV_BACKUP_KEY"
        )


NOT_ENCRYPTED: Final = DiskKeys()
