"""Disk space that a node holds for its journal and its next snapshot, so that no other program can take it.

A node can only free space by first using more: a delete needs space in the journal, and the journal shrinks
only after a new snapshot. So the node keeps empty, preallocated files in `reserve/`, and deletes them one by
one when a write finds the file system full. There are many small files rather than one, so that they hold
inodes too. They have no content, and nothing is lost if they are missing.

The journal and the snapshots each must leave a part to the other. A journal that took everything could never
be replaced by a snapshot, and a snapshot that took everything would leave no space to record that it has
replaced the journal.

`Reserve` owns the files. The journal and the snapshots each write through a `DiskWithReserve`, which asks the
reserve for space when a call fails for the lack of it.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final, TypeVar

from raftkv.storage.journal.disk import File, Volume, is_full

T = TypeVar("T")

RESERVE_FILE_BYTES: Final = 1 << 20  # as large as an average chunk of a snapshot
JOURNAL_FILES: Final = 8  # the journal's part
# A snapshot leaves this many files to the journal. The reserve leaves as much free space to other programs.
LAST_FILES: Final = 2
CREATED_AT_ONCE_MAX: Final = 256  # so that a large reserve does not delay the next measurement of the disk
RESCUE_DIVISOR: Final = 8  # `rescue_bytes` is this share of a file.
# A segment may use the `rescue_bytes` if it needs at most this share of them.
MINIMAL_SEGMENT_DIVISOR: Final = 16
_LEAST_SPACE: Final = 0  # as the size for `with_space`: each attempt releases a single file
_SUFFIX: Final = ".reserve"


def files_for(size_bytes: int) -> int:
    """Returns how many files hold this much space, rounded up."""
    return -(-size_bytes // RESERVE_FILE_BYTES)


def rescue_bytes() -> int:
    """The space that log entries never take. A follower whose journal has filled the disk can only recover
    (be *rescued*) through a snapshot from the leader, and even that of an empty state needs a few blocks."""
    return RESERVE_FILE_BYTES // RESCUE_DIVISOR


class Reserve:
    """The reserved files. Its methods block, and any thread may call them.

    `open_disk` is first called when the reserve is needed, which is after the journal has been locked.
    """

    def __init__(self, open_disk: Callable[[], Volume]) -> None:
        self._open_disk = open_disk
        self._disk: Volume | None = None  # None while the directory is not open; `_files` is empty then
        self._lock = threading.Lock()  # held to change `_disk` or `_files`
        self._files: list[str] = []
        self._wanted_files = 0  # as of the last `resize`, including the journal's part
        self._journal_files_left = JOURNAL_FILES  # what the journal may take until its part is renewed
        self._can_preallocate = True  # until the file system has said otherwise
        self._is_closed = False

    @property
    def _can_grow(self) -> bool:
        return self._can_preallocate and not self._is_closed

    @property
    def files(self) -> int:
        return len(self._files)

    @property
    def bytes(self) -> int:
        return self.files * RESERVE_FILE_BYTES

    def resize(self, snapshot_bytes: int) -> None:
        """Holds the journal's part and space for a snapshot of this size, as far as the disk has them."""
        wanted = JOURNAL_FILES + files_for(snapshot_bytes)
        with self._lock:
            if not self._can_grow:
                return
            self._ensure_open()
            self._delete(max(0, self.files - wanted))
            self._wanted_files = wanted
        self._refill(wanted)
        if self.files >= wanted:
            self.renew_journal_part()

    def reclaim(self) -> None:
        """Reserves again the space that a failed snapshot has freed, before the journal can take it."""
        self._refill(self._wanted_files - JOURNAL_FILES)

    def _refill(self, files: int) -> None:
        """Takes the lock for each file, so that a write which needs space waits for one file at most."""
        for _ in range(CREATED_AT_ONCE_MAX):
            with self._lock:
                if not self._can_grow or self.files >= files:
                    return
                if not self._add_file():
                    return

    def renew_journal_part(self) -> None:
        """Call it after a snapshot, which the journal must record before it can delete its old segments."""
        self._journal_files_left = JOURNAL_FILES

    def release_for_journal(self, size_bytes: int) -> bool:
        """Frees that much space and an inode. Returns False, and frees nothing, if it can't."""
        files = max(1, files_for(size_bytes))
        with self._lock:
            self._ensure_open()
            if files > min(self._journal_files_left, self.files):
                return False
            self._journal_files_left -= files
            self._delete(files)
        return True

    def release_for_snapshot(self, size_bytes: int) -> bool:
        """Like `release_for_journal`, but may take all files except for the `LAST_FILES`."""
        files = max(1, files_for(size_bytes))
        with self._lock:
            self._ensure_open()
            if files > self.files - LAST_FILES:
                return False
            self._delete(files)
        return True

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            self._close_directory()

    def _ensure_open(self) -> None:
        """Opens the directory, also after someone who needed the space has deleted it or its files."""
        if self._disk is not None and self._files and not _is_allocated(self._disk, self._files[0]):
            self._close_directory()
        if self._disk is None:
            with _ignoring_full_disk(), suppress(FileNotFoundError):
                self._disk = disk = self._open_disk()
                self._adopt_files(disk)

    def _adopt_files(self, disk: Volume) -> None:
        for name in disk.names():
            if name.endswith(_SUFFIX):
                self._files.append(name)
                if not _is_allocated(disk, name):  # A crash has interrupted its creation.
                    self._delete(1)

    def _close_directory(self) -> None:
        if self._disk is not None:
            self._disk.close()
        self._disk, self._files = None, []

    def _add_file(self) -> bool:
        """Returns False if the disk has no space to spare. The caller holds the lock."""
        if self._disk is None or not _can_spare_a_file(self._disk):
            return False
        name = f"{os.urandom(8).hex()}{_SUFFIX}"
        try:
            with _ignoring_full_disk():
                self._can_preallocate = _allocate(self._disk, name)
                if self._can_preallocate:
                    self._files.append(name)
                    return True
        except FileNotFoundError:  # the directory is gone
            self._close_directory()
        return False

    def _delete(self, files: int) -> None:
        for _ in range(files):
            assert self._disk is not None
            with suppress(FileNotFoundError):
                self._disk.unlink(self._files.pop())


def _can_spare_a_file(disk: Volume) -> bool:
    """Whether the space and the inodes of `LAST_FILES` would still be free after one more file."""
    if disk.free_bytes() < (1 + LAST_FILES) * RESERVE_FILE_BYTES:
        return False
    inodes = disk.free_inodes()
    return inodes is None or inodes > LAST_FILES


def _allocate(disk: Volume, name: str) -> bool:
    """Creates a file of the full size, or none. Returns False if the file system can't preallocate."""
    is_allocated = False
    with closing(disk.create(name)) as file:
        try:
            is_allocated = file.preallocate(RESERVE_FILE_BYTES)
        finally:
            if not is_allocated:
                disk.unlink(name)
    return is_allocated


def _is_allocated(disk: Volume, name: str) -> bool:
    """Whether the file exists and has its full size."""
    try:
        return bool(disk.read(name, size=1, offset=RESERVE_FILE_BYTES - 1))
    except FileNotFoundError:
        return False


@contextmanager
def _ignoring_full_disk() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if not is_full(error):
            raise


class DiskWithReserve:
    """A `Volume` that calls `release` and tries again when the file system is full.

    `release` gets the number of missing bytes, and returns whether it has freed them. Only calls that have a
    known outcome are repeated, so a sync never is. `before_create` runs ahead of each new file.
    """

    def __init__(
        self, disk: Volume, release: Callable[[int], bool], before_create: Callable[[], None] = lambda: None
    ) -> None:
        self._before_create = before_create
        self._disk = disk
        self._release = release
        # These calls are never repeated, so they go straight to the disk.
        self.lock = disk.lock
        self.names = disk.names
        self.read = disk.read
        self.unlink = disk.unlink
        self.sync_directory = disk.sync_directory
        self.free_bytes = disk.free_bytes
        self.free_inodes = disk.free_inodes
        self.close = disk.close

    @property
    def directory(self) -> str:
        return self._disk.directory

    def create(self, name: str) -> File:
        self._before_create()
        return _FileWithReserve(self.with_space(_LEAST_SPACE, self._disk.create, name), self)

    def reopen(self, name: str) -> File:
        return _FileWithReserve(self._disk.reopen(name), self)

    def rename(self, name: str, to: str) -> None:
        self.with_space(_LEAST_SPACE, self._disk.rename, name, to)

    def with_space(self, size_bytes: int, call: Callable[..., T], *arguments: object) -> T:
        """Runs a call that needs this much space. The loop ends because each round shrinks the reserve."""
        while True:
            try:
                return call(*arguments)
            except OSError as error:
                if not is_full(error) or not self._release(size_bytes - self._disk.free_bytes()):
                    raise


class _FileWithReserve:
    def __init__(self, file: File, disk: DiskWithReserve) -> None:
        self._file = file
        self._disk = disk
        self.sync = file.sync
        self.begin_sync = file.begin_sync
        self.close = file.close

    def preallocate(self, size: int) -> bool:
        return self._disk.with_space(size, self._preallocate, size)

    def _preallocate(self, size: int) -> bool:
        """Reports a full disk rather than use the `rescue_bytes`. The exception is the tiny segment that
        records a snapshot (`Wal.for_retry`), because that completes a rescue."""
        completes_rescue = size <= rescue_bytes() // MINIMAL_SEGMENT_DIVISOR
        kept_bytes = 0 if completes_rescue else rescue_bytes()
        # Whether a size beyond the reported space fits is left to the file system.
        if size <= self._disk.free_bytes() < size + kept_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return self._file.preallocate(size)

    def write(self, offset: int, data: bytes) -> None:
        self._disk.with_space(_LEAST_SPACE, self._file.write, offset, data)
