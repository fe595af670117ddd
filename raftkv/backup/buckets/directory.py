"""A `Bucket` in a directory that all members can write, such as a shared file system: `file:///path`.

    objects/<name>     one file for each object and register: a synced temporary file, renamed or linked
    lock               flock: held while a name is taken or a register changes; released when its process ends
    index, index.lock  format 1, which has no registers

Only `prepare` creates the directory. A file system that is not mounted must not become a store.

An administrator may run `raftkv backup …` as root. Files that root creates are given to the owner of their
parent directory, so that the nodes, which run as another user, can still read and write them.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from urllib.parse import unquote, urlsplit

from raftkv.backup.buckets.bucket import Register, version_of
from raftkv.backup.buckets.progress import FILE_PIECE_BYTES, read_stream
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.system.sync import sync_directory, sync_fully

# Creating an object or changing a register takes milliseconds. A longer wait means that another process
# hangs.
LOCK_WAIT_S = 15.0
_LOCK_POLL_S = 0.02
# Link(2) fails with one of these if the file system has no hard links.
_NO_LINKS = (errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EPERM, errno.EMLINK)
_REASONS: Mapping[int | None, str] = {
    errno.ENOSPC: "full",
    errno.EDQUOT: "full",
    errno.EACCES: "refused",
    errno.EPERM: "refused",
}


class DirectoryBucket:
    """Stores each name as a file. Threads may share it, since it keeps no state in memory.

    Every change is synced, with its directory, before the method returns. A register's version is a hash
    of its content."""

    def __init__(self, directory: Path) -> None:
        self._root = directory
        self._objects = directory / "objects"

    @classmethod
    def at(cls, url: str) -> DirectoryBucket:
        return cls(Path(unquote(urlsplit(url).path)))

    @property
    def url(self) -> str:
        return self._root.as_uri()

    def close(self) -> None: ...

    def prepare(self) -> None:
        with self._translate_errors():
            missing = [
                directory for directory in (self._objects, *self._objects.parents) if not directory.exists()
            ]
            self._objects.mkdir(parents=True, exist_ok=True)
            for directory in reversed(missing):
                _chown_to_parent(directory)
            sync_directory(self._root)
            sync_directory(self._root.parent)

    def check_mounted(self) -> None:
        """Raises StoreUnavailable if a location without a store may only be unmounted.

        A missing or empty directory says nothing, because a new store looks the same. But one that the node
        can't write to, such as a bare mount point that belongs to root, can't be its new store.
        """
        with self._translate_errors():
            existing = next(each for each in (self._root, *self._root.parents) if each.exists()).resolve()
            if os.access(existing, os.W_OK):
                return
        raise StoreUnavailable(
            f"backup store not found at {self.url}, and {existing} is not writable. Mount the store. "
            f"If it is new, create {self._root}, and make it writable for the node's user",
            reason="io",
        )

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        with self._translate_errors():
            for name, data in objects:
                _replace_unlocked(self._objects / name, data)
            sync_directory(self._objects)

    def create(self, name: str, data: bytes) -> None:
        path = self._objects / name
        # The lock keeps a deposed leader from writing the same temporary file concurrently.
        with self._translate_errors(), self._locked():
            temporary = _write_temporary(path, data)
            try:
                os.link(temporary, path)  # unlike a rename, this fails if the name exists
            except OSError as error:
                if error.errno not in _NO_LINKS:
                    raise
                raise StoreUnavailable(
                    f"snapshot store {self.url}: {error.strerror}: the file system has no hard links, which "
                    "a backup store requires. Use another share, S3 or Ceph",
                    reason="io",
                ) from error
            finally:
                os.unlink(temporary)
            sync_directory(self._objects)

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        with self._translate_errors():
            try:
                with (self._objects / name).open("rb") as file:
                    file.seek(offset)
                    return read_stream(file.read, size, FILE_PIECE_BYTES)
            except FileNotFoundError as error:
                raise SnapshotMissing(f"there is no {name!r} in {self.url}") from error

    def remove(self, names: Iterable[str]) -> None:
        with self._translate_errors():
            for name in names:
                for file_name in (name, f"{name}.tmp"):
                    (self._objects / file_name).unlink(missing_ok=True)
            if self._objects.is_dir():
                sync_directory(self._objects)

    def names(self, prefix: str) -> list[str]:
        with self._translate_errors():
            try:
                entries = os.listdir(self._objects)
            except FileNotFoundError:
                return []
        names = filter(str.isprintable, entries)  # A foreign name that is not UTF-8 can't even be reported.
        return sorted(name for name in names if name.startswith(prefix) and not name.endswith(".tmp"))

    def load(self, name: str) -> Register | None:
        try:
            data = self.read(name)
        except SnapshotMissing:
            return None
        return Register(version_of(data), data)

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        with self._translate_errors(), self._locked():
            current = self.load(name)
            if (None if current is None else current.version) != version:
                return None
            _replace(self._objects / name, data)
            sync_directory(self._objects)
        return version_of(data)

    @contextlib.contextmanager
    def _locked(self, name: str = "lock") -> Iterator[None]:
        descriptor = os.open(self._root / name, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            _chown_to_parent(self._root / name)
            _wait_for_lock(descriptor, self._root / name)
            try:
                yield
            finally:
                # An explicit unlock, because a child that was forked meanwhile would keep the lock after
                # `close`.
                fcntl.flock(descriptor, fcntl.LOCK_UN)
        finally:
            os.close(descriptor)

    def index_of_format_1(self) -> Mapping[str, bytes]:
        _, index = self._read_format_1()
        return index

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        with self._translate_errors(), self._locked("index.lock"):
            generation, old_index = self._read_format_1()
            if old_index != expected:
                return False
            entries = {key: data.decode() for key, data in index.items()}
            _replace(
                self._root / "index", json.dumps({"generation": generation + 1, "entries": entries}).encode()
            )
            sync_directory(self._root)
        return True

    def _read_format_1(self) -> tuple[int, Mapping[str, bytes]]:
        """Returns the index's generation, which counts its changes, and its entries."""
        path = self._root / "index"
        with self._translate_errors():
            try:
                data = path.read_bytes()
            except FileNotFoundError:
                return 0, {}
        try:
            document = json.loads(data)
            generation = int(document["generation"])
            return generation, {key: text.encode() for key, text in document["entries"].items()}
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise SnapshotDamaged(f"{path}: not an index of snapshots: {error}") from error

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Converts OSError to StoreUnavailable, with advice. FileExistsError is a result, and propagates."""
        try:
            yield
        except FileExistsError:
            raise
        except OSError as error:
            reason = _REASONS.get(error.errno, "io")
            advice = "is it mounted and writable?"
            if reason == "full":
                advice = "free some space, or shorten the retention (--backup-window)"
            raise StoreUnavailable(
                f"snapshot store {self.url}: {error.strerror or error}: {advice}", reason=reason
            ) from error


def _wait_for_lock(descriptor: int, path: Path) -> None:
    """Polls, because a blocking flock has no timeout."""
    until = time.monotonic() + LOCK_WAIT_S
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except BlockingIOError as error:
            if time.monotonic() > until:
                raise StoreUnavailable(
                    f"another process has held {path} for {LOCK_WAIT_S:g} s: find and stop it",
                    reason="locked",
                ) from error
            time.sleep(_LOCK_POLL_S)


def _write_temporary(path: Path, data: bytes, suffix: str = "tmp", flag: int = os.O_TRUNC) -> Path:
    """Writes and syncs a file next to `path`. `flag` says whether an existing one is replaced or refused."""
    temporary = path.with_name(f"{path.name}.{suffix}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | flag, 0o600)
    try:
        with open(descriptor, "wb") as file:
            _chown_to_parent(temporary)
            file.write(data)
            file.flush()
            sync_fully(file.fileno())
    except OSError:
        with contextlib.suppress(OSError):  # a partial file would waste space on a full disk
            temporary.unlink()
        raise
    return temporary


def _replace(path: Path, data: bytes) -> None:
    """The caller holds a lock, so nobody else writes the same temporary file."""
    os.replace(_write_temporary(path, data), path)


def _replace_unlocked(path: Path, data: bytes) -> None:
    """Several processes may write the same object, as the members of a restored cluster do. Each needs its
    own temporary file. The first gets the usual name, so that `remove` also cleans up after a crash."""
    try:
        temporary = _write_temporary(path, data, flag=os.O_EXCL)
    except FileExistsError:
        temporary = _write_temporary(path, data, f"{secrets.token_hex(8)}.tmp")
    os.replace(temporary, path)


def _chown_to_parent(path: Path) -> None:
    """When running as root, gives the path to the owner of its parent directory."""
    if os.geteuid() == 0:
        parent = path.parent.stat()
        with contextlib.suppress(PermissionError):  # NFS may squash root
            os.chown(path, parent.st_uid, parent.st_gid, follow_symlinks=False)
