"""The file system interface for the journal, the local snapshots, and the files that reserve disk space.

A `Disk` is one directory with the guarantees of POSIX: written bytes are durable after `File.sync`, names
after `sync_directory`. Before that, a power cut may keep any part of them. The methods may raise OSError, and
all but `File.begin_sync` may block. Nothing is retried.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from raftkv.errors import JournalLocked
from raftkv.storage.journal.kernel_sync import KernelSync

WHOLE_FILE = -1  # as the size of a read


class File(Protocol):
    """One file, open for writing."""

    def preallocate(self, size: int) -> bool:
        """Reserves `size` bytes that read as zeros. Returns False if the file system can't."""

    def write(self, offset: int, data: bytes) -> None:
        """Writes all of `data`. Raises OSError, possibly after a partial write."""

    def sync(self) -> None:
        """Makes the data durable, along with the metadata needed to read it back."""

    def begin_sync(self, done: Callable[[OSError | None], None]) -> bool:
        """Starts a `sync` and returns at once. `done` is later called on the event loop with None or the
        error. Returns False, without starting anything, if that is not supported."""

    def close(self) -> None: ...


class Disk(Protocol):
    @property
    def directory(self) -> str:
        """The directory's path, for error messages."""

    def lock(self) -> None:
        """Locks the directory until `close`. Raises JournalLocked if another process has locked it."""

    def names(self) -> list[str]: ...

    def read(self, name: str, size: int = WHOLE_FILE, offset: int = 0) -> bytes:
        """Returns up to `size` bytes from `offset` on."""

    def create(self, name: str) -> File:
        """Creates an empty file. Raises OSError if it already exists."""

    def rename(self, name: str, to: str) -> None: ...

    def unlink(self, name: str) -> None: ...

    def sync_directory(self) -> None: ...

    def close(self) -> None: ...


class Volume(Disk, Protocol):
    """A `Disk` with what the journal needs to cope with a lack of space."""

    def free_bytes(self) -> int:
        """Returns the space that is left on the file system."""

    def free_inodes(self) -> int | None:
        """Returns how many more files the file system can hold, or None if it has no such limit."""

    def reopen(self, name: str) -> File:
        """Opens an existing file, and keeps its content."""


class NoInodes(OSError):
    """An ENOSPC that is about the number of files, and not about their size."""


def is_full(error: OSError) -> bool:
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


_CLOSED = -1  # in place of a descriptor, so that a later call fails instead of reaching another file
_NO_PREALLOCATION = (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS)

_statx = getattr(ctypes.CDLL(None), "statx", None)  # only Linux has it
_STATX = struct.Struct("=I12xI236x")  # struct statx: stx_mask and stx_nlink
_AT_EMPTY_PATH, _STATX_NLINK = 0x1000, 0x4


class OsFile:
    """Implements `File`. A sync also fails if somebody has deleted the file."""

    def __init__(self, descriptor: int, kernel_sync: KernelSync | None) -> None:
        self._descriptor = descriptor
        self._kernel_sync = kernel_sync
        self._status = ctypes.create_string_buffer(_STATX.size)
        self._has_link_count = os.fstat(descriptor).st_nlink > 0  # some FUSE file systems always report 0

    def preallocate(self, size: int) -> bool:
        if not hasattr(os, "posix_fallocate"):  # as on macOS
            return False
        try:
            os.posix_fallocate(self._descriptor, 0, size)
        except OSError as error:
            if error.errno in _NO_PREALLOCATION:
                return False
            raise
        return True

    def write(self, offset: int, data: bytes) -> None:
        written = os.pwrite(self._descriptor, data, offset)
        while written < len(data):  # each write makes progress or raises
            count = os.pwrite(self._descriptor, memoryview(data)[written:], offset + written)
            if count == 0:
                raise OSError(errno.EIO, "the file system wrote nothing and gave no reason")
            written += count

    def sync(self) -> None:
        sync_data(self._descriptor)
        if error := self._deletion_error():
            raise error

    def begin_sync(self, done: Callable[[OSError | None], None]) -> bool:
        if self._kernel_sync is None:
            return False
        return self._kernel_sync.begin(self._descriptor, lambda error: done(error or self._deletion_error()))

    def _deletion_error(self) -> OSError | None:
        """Writes and syncs of a deleted file succeed, but its data is gone once the process exits."""
        try:
            if self._has_link_count and self._link_count() == 0:
                return FileNotFoundError(errno.ENOENT, "the file was deleted")
        except OSError as error:
            return error
        return None

    def _link_count(self) -> int:
        """Avoids fstat where it can. Since Linux 6.13, reading a file's timestamps makes the next write
        update the inode, which slows the next sync."""
        if (
            _statx is not None
            and _statx(self._descriptor, b"", _AT_EMPTY_PATH, _STATX_NLINK, self._status) == 0
        ):
            mask, count = _STATX.unpack_from(self._status)
            if mask & _STATX_NLINK:
                return int(count)
        return os.fstat(self._descriptor).st_nlink

    def close(self) -> None:
        if self._descriptor != _CLOSED:
            os.close(self._descriptor)
            self._descriptor = _CLOSED


class OsDisk:
    """A directory in the file system, created if it is missing."""

    def __init__(self, directory: Path, kernel_sync: KernelSync | None = None) -> None:
        self._path = directory
        self._kernel_sync = kernel_sync
        self._created: dict[str, os.stat_result] = {}  # the files that `lost_files` checks
        _create_directory(directory)
        self._descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)

    @property
    def directory(self) -> str:
        return str(self._path)

    def lock(self) -> None:
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise JournalLocked(
                f"another process is using the journal in {self.directory}: two nodes can't share a data "
                "directory. Stop the other one, or give this one its own directory."
            ) from error

    def names(self) -> list[str]:
        return sorted(os.listdir(self._path))

    def read(self, name: str, size: int = WHOLE_FILE, offset: int = 0) -> bytes:
        with (self._path / name).open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def create(self, name: str) -> OsFile:
        try:
            return self._open(name, os.O_CREAT | os.O_EXCL)
        except OSError as error:
            if error.errno == errno.ENOSPC and free_inodes(os.statvfs(self._descriptor)) == 0:
                raise NoInodes(errno.ENOSPC, "The file system has no inodes left", error.filename) from error
            raise

    def reopen(self, name: str) -> OsFile:
        return self._open(name, flags=0)

    def _open(self, name: str, flags: int) -> OsFile:
        descriptor = os.open(self._path / name, os.O_RDWR | flags, 0o600)
        self._created[name] = os.fstat(descriptor)
        return OsFile(descriptor, self._kernel_sync)

    def free_bytes(self) -> int:
        stats = os.statvfs(self._descriptor)
        return stats.f_bavail * stats.f_frsize

    def free_inodes(self) -> int | None:
        return free_inodes(os.statvfs(self._descriptor))

    def rename(self, name: str, to: str) -> None:
        created = self._created.pop(name, None)
        self._created.pop(to, None)
        os.rename(self._path / name, self._path / to)
        if created is not None:
            self._created[to] = created

    def unlink(self, name: str) -> None:
        self._created.pop(name, None)
        os.unlink(self._path / name)

    def lost_files(self) -> list[str]:
        """Returns the files created through this object that someone else has deleted, moved or replaced.

        It may run while another thread uses the disk, because a file is forgotten before it is removed.
        """
        return [
            name
            for name, created in self._created.copy().items()
            if not _is_at(created, self._path / name) and self._created.get(name) is created
        ]

    def sync_directory(self) -> None:
        os.fsync(self._descriptor)

    def close(self) -> None:
        """Also releases the lock."""
        if self._descriptor != _CLOSED:
            os.close(self._descriptor)
            self._descriptor = _CLOSED


def free_inodes(stats: os.statvfs_result) -> int | None:
    """Returns None for a file system without a fixed number of inodes, such as Btrfs."""
    return stats.f_favail if stats.f_files else None


def _is_at(file: os.stat_result, path: Path) -> bool:
    try:
        return os.path.samestat(file, path.stat())
    except (FileNotFoundError, NotADirectoryError):
        return False


def sync_data(descriptor: int) -> None:
    """Returns when the file's data will survive a power cut."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:  # macOS, whose fsync leaves data in the drive's cache. This empties the whole cache
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)  # type: ignore[attr-defined, unused-ignore]  # macOS only


def _create_directory(directory: Path) -> None:
    """Also creates the missing parents, and syncs each new name so that it survives a power cut."""
    if directory.is_dir():
        return
    _create_directory(directory.parent)
    directory.mkdir(exist_ok=True)
    descriptor = os.open(directory.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
