"""Encrypts the files of a snapshot directory, if the node has a key for its disk.

`raftkv/storage/encryption.py` describes the format. An existing file may be encrypted with any of the keys,
or not at all, so encryption can be turned on and off and keys can be rotated. `renew` brings a file up to
date.
"""

from __future__ import annotations

from raftkv.errors import SnapshotDamaged
from raftkv.storage.encryption import (
    FILE_HEADER,
    FORMAT,
    MAGIC,
    STORED_PIECE_BYTES,
    Altered,
    DiskKeys,
    FileContent,
    encrypt_file,
    key_id,
    key_id_of_file,
    pieces_in,
)
from raftkv.storage.journal.disk import WHOLE_FILE, Disk, File

UNFINISHED = ".tmp"  # the suffix of a file that is being written
_FORMAT_AT = len(MAGIC)  # in a file's header


class EncryptedFile:
    """A `File` that is written once, as a whole."""

    def __init__(self, file: File, name: str, key: bytes) -> None:
        self._file = file
        self._name = name
        self._key = key
        self.sync = file.sync
        self.begin_sync = file.begin_sync
        self.close = file.close

    def preallocate(self, size: int) -> bool:
        return False

    def write(self, offset: int, data: bytes) -> None:
        assert offset == 0
        self._file.write(0, encrypt_file(self._key, self._name, data))


class EncryptedDisk:
    """A `Disk` for files that are written once, as a whole."""

    def __init__(self, disk: Disk, keys: DiskKeys) -> None:
        self._disk = disk
        self._keys = keys
        # These calls involve no content, so they go straight to the disk.
        self.lock = disk.lock
        self.names = disk.names
        self.unlink = disk.unlink
        self.sync_directory = disk.sync_directory
        self.close = disk.close

    @property
    def directory(self) -> str:
        return self._disk.directory

    def read(self, name: str, size: int = WHOLE_FILE, offset: int = 0) -> bytes:
        """Returns decrypted bytes. Raises SnapshotDamaged, or ConfigError if a key is missing."""
        if size == WHOLE_FILE:
            return self._decrypted(name, self._disk.read(name), pieces=None)[offset:]
        end = offset + size
        pieces = pieces_in(end)  # A file is encrypted in pieces, and only a whole one can be authenticated.
        stored = self._disk.read(name, FILE_HEADER.size + pieces * STORED_PIECE_BYTES)
        return self._decrypted(name, stored, pieces)[offset:end]

    def create(self, name: str) -> File:
        file = self._disk.create(name)
        key = self._keys.newest
        return file if key is None else EncryptedFile(file, name.removesuffix(UNFINISHED), key)

    def rename(self, name: str, to: str) -> None:
        assert name == to + UNFINISHED, "a file can be decrypted only under its own name"
        self._disk.rename(name, to)

    def renew(self, name: str) -> bool:
        """Rewrites the file unless it is encrypted as `create` would do now, and returns whether it did. A
        crash leaves the old or the new file. The new one is durable once the directory is synced."""
        header = self._disk.read(name, FILE_HEADER.size)
        present = key_id_of_file(header) if header.startswith(MAGIC) else None
        key = self._keys.newest
        wanted = None if key is None else key_id(key)
        if present == wanted:
            return False
        file = self.create(name + UNFINISHED)
        try:
            file.write(0, self.read(name))
            file.sync()
        finally:
            file.close()
        self.rename(name + UNFINISHED, name)
        return True

    def _decrypted(self, name: str, stored: bytes, pieces: int | None) -> bytes:
        """Decrypts the first `pieces` pieces, or all if that is None. A plain file is returned as it is."""
        if not stored.startswith(MAGIC):
            return stored
        header = stored[: FILE_HEADER.size]
        if len(header) < FILE_HEADER.size:
            raise SnapshotDamaged("it ends within its header")
        if header[_FORMAT_AT] > FORMAT:
            raise SnapshotDamaged("a newer release of raftkv has encrypted it: start that release")
        key = self._keys.find(key_id_of_file(header), f"{self.directory}/{name}")
        content = FileContent(key, header, name)
        last = content.pieces if pieces is None else min(pieces, content.pieces)
        try:
            return content.decrypt(0, last - 1, memoryview(stored)[FILE_HEADER.size :])
        except Altered as error:
            raise SnapshotDamaged("it was altered or renamed since it was encrypted") from error
