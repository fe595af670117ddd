"""An encrypting wrapper around a `Bucket`, for untrusted stores.

Without a key, objects can't be read or modified undetected. Each is a file in the format of
`raftkv/storage/encryption.py`. Names and sizes are not hidden, and the store can still delete an object or
serve an older version. `docs/reference/security.md` explains what that means for a restore.

The first key encrypts and any key decrypts, so keys can be rotated while the cluster runs. A store in format
1 is never encrypted.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NoReturn

from raftkv.backup.buckets.bucket import CHANGES_MAX, Bucket, Register, WrappedBucket
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.storage.encryption import (
    FILE_HEADER,
    FORMAT,
    MAGIC,
    PIECE_BYTES,
    STORED_PIECE_BYTES,
    Altered,
    FileContent,
    encrypt_file,
    key_id,
    key_id_of_file,
)

_KEY_SETTINGS: Final = "--backup-key-file FILE or RAFTKV_BACKUP_KEY"


class UnencryptedBucket(WrappedBucket):
    """Raises StoreUnavailable for encrypted data, which would look damaged."""

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        data = self._bucket.read(name, offset, size)
        if not offset:
            self._reject_encrypted(data)
        return data

    def load(self, name: str) -> Register | None:
        register = self._bucket.load(name)
        if register is not None:
            self._reject_encrypted(register.data)
        return register

    def _reject_encrypted(self, data: bytes) -> None:
        if data.startswith(MAGIC):
            raise StoreUnavailable(
                f"the backup store {self.url} is encrypted: give its key with {_KEY_SETTINGS}",
                reason="no_key",
            )


class EncryptedBucket(WrappedBucket):
    """Encrypts with 32-byte `keys`. An altered object raises SnapshotDamaged. An altered register reads as
    empty, so that it can be replaced like any damaged one. A store that is unencrypted, or needs another key,
    raises StoreUnavailable before anything is written.
    """

    def __init__(self, bucket: Bucket, keys: Sequence[bytes]) -> None:
        super().__init__(bucket)
        self._keys = {key_id(key): key for key in keys}
        self._first_key_id = key_id(keys[0])

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        self._bucket.write((name, self._encrypted(name, data)) for name, data in objects)

    def create(self, name: str, data: bytes) -> None:
        self._bucket.create(name, self._encrypted(name, data))

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        """Retries once after SnapshotDamaged. A read can take several requests, and if `rekey` replaces the
        object between them, an intact object looks damaged.
        """
        with suppress(SnapshotDamaged):
            return self._read(name, offset, size)
        return self._read(name, offset, size)

    def _read(self, name: str, offset: int, size: int | None) -> bytes:
        """Fetches and decrypts only the pieces that the range touches. Each is authenticated on its own."""
        if size is None:
            return self._decrypted(name, self._bucket.read(name))[offset:]
        # Most partial reads are small and near the start, so fetch the first piece with the header.
        start = self._bucket.read(name, 0, FILE_HEADER.size + STORED_PIECE_BYTES)
        content = self._content(name, start)
        # An offset past the end reads the last piece, which proves that the content ends there.
        first = min(offset // PIECE_BYTES, content.pieces - 1)
        last = min((offset + max(size, 1) - 1) // PIECE_BYTES, content.pieces - 1)
        if last == 0:
            pieces = start[FILE_HEADER.size :]
        else:
            at = FILE_HEADER.size + first * STORED_PIECE_BYTES
            pieces = self._bucket.read(name, at, (last + 1 - first) * STORED_PIECE_BYTES)
        begin = offset - first * PIECE_BYTES
        return self._decrypted_pieces(name, content, first, last, pieces)[begin : begin + size]

    def load(self, name: str) -> Register | None:
        register = self._bucket.load(name)
        if register is None:
            return None
        if register.data.startswith(b"{"):  # JSON, which the first registers of an unencrypted store hold
            self._reject_unencrypted()
        try:
            return Register(register.version, self._decrypted(name, register.data))
        except SnapshotDamaged:
            return Register(register.version, b"")

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        return self._bucket.swap(name, self._encrypted(name, data), version)

    def index_of_format_1(self) -> Mapping[str, bytes]:
        if self._bucket.index_of_format_1():
            self._reject_unencrypted()
        return {}

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        return False

    def rekey(self, name: str) -> bool:
        """Re-encrypts an object or register with the first key. Returns False if it already uses that key or
        does not exist. Raises SnapshotDamaged.
        """
        for _ in range(CHANGES_MAX):
            try:
                header = self._bucket.read(name, 0, FILE_HEADER.size)
            except SnapshotMissing:
                return False
            if key_id_of_file(header) == self._first_key_id:
                return False
            register = self._bucket.load(name)
            if register is None:
                return False
            # Unlike `write`, `swap` can't recreate an object that was removed meanwhile.
            reencrypted = self._encrypted(name, self._decrypted(name, register.data))
            if self._bucket.swap(name, reencrypted, register.version) is not None:
                return True
        raise StoreUnavailable(f"{name} in {self.url} keeps changing", reason="contended")

    def _encrypted(self, name: str, data: bytes) -> bytes:
        return encrypt_file(self._keys[self._first_key_id], name, data)

    def _decrypted(self, name: str, stored: bytes) -> bytes:
        content = self._content(name, stored)
        pieces = memoryview(stored)[FILE_HEADER.size :]
        return self._decrypted_pieces(name, content, 0, content.pieces - 1, pieces)

    def _content(self, name: str, stored: bytes) -> FileContent:
        """Parses the header at the start of `stored`. Raises SnapshotDamaged or StoreUnavailable."""
        header = stored[: FILE_HEADER.size]
        if len(header) < FILE_HEADER.size or not header.startswith(MAGIC):
            raise SnapshotDamaged(f"{name} in {self.url} is not encrypted: it was replaced, or is damaged")
        file_format = header[len(MAGIC)]
        if file_format > FORMAT:
            raise StoreUnavailable(
                f"{name} in {self.url} is encrypted in format {file_format}, this release reads format "
                f"{FORMAT}: start the release that wrote it, or a newer one",
                reason="newer_format",
            )
        key = self._keys.get(key_id_of_file(header))
        if key is None and any(_is_damaged_copy(known, key_id_of_file(header)) for known in self._keys):
            raise SnapshotDamaged(f"{name} in {self.url} has a damaged header")
        if key is None:
            raise StoreUnavailable(
                f"{name} in {self.url} is encrypted with another backup key: add that one to {_KEY_SETTINGS}",
                reason="other_key",
            )
        return FileContent(key, header, name)

    def _decrypted_pieces(
        self, name: str, content: FileContent, first: int, last: int, pieces: bytes | memoryview
    ) -> bytes:
        try:
            return content.decrypt(first, last, pieces)
        except Altered as error:
            raise SnapshotDamaged(f"{name} in {self.url} was altered since it was encrypted") from error

    def _reject_unencrypted(self) -> NoReturn:
        raise StoreUnavailable(
            f"the backup store {self.url} is not encrypted, but a backup key is set: send encrypted backups "
            f"to another, empty store. To read this store, omit {_KEY_SETTINGS}",
            reason="not_encrypted",
        )


def _is_damaged_copy(known: bytes, found: bytes) -> bool:
    """Whether `found` is the key id `known` with some bytes damaged. The ids of two different keys almost
    never match in half of their bytes.
    """
    equal = [ours for ours, theirs in zip(known, found, strict=True) if ours == theirs]
    return len(equal) >= len(known) / 2
