"""An in-memory `raftkv.storage.journal.disk.Disk` with worst-case crash behavior, driven by one
`random.Random`.

Reads see the page cache. A power cut has these effects:

- Of the 512-byte sectors written since the last sync, it keeps none, all, a prefix, some whole pages, or any
  subset. An interrupted write may also stop at any byte.
- A file is at least long enough to hold its surviving sectors.
- Each name that changed since the last directory sync independently has its old value or any later one.

A failed sync persists any subset of the dirty sectors and marks the rest clean. The next sync succeeds
without writing them, so reads return data that is not on disk (fsyncgate; "Can Applications Recover from
fsync Failures?", USENIX ATC 2020).

Operations are numbered from 1, so that a sweep can stop at each one. `crash_at` raises `Crash` in the middle
of that operation, and `fail_at` fails it with an errno. After `kill()` or `power_cut()`, a new process may
`lock()` the disk.
"""

from __future__ import annotations

import copy
import errno
import os
import random
from collections.abc import Callable
from dataclasses import dataclass, field

SECTOR = 512
PAGE = 4096

# Calls the first function, which syncs, and passes its outcome to the second.
SyncLater = Callable[[Callable[[], None], Callable[[OSError | None], None]], None]


def sync_at_once(sync: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
    try:
        sync()
    except OSError as error:
        done(error)
    else:
        done(None)


class Crash(BaseException):
    """The process ends here. Not an Exception, so that no handler can swallow it."""


@dataclass(eq=False, slots=True)
class _Inode:
    """`cached` is the page cache and `durable` is the disk. Both are implicitly zero-padded to their size."""

    cached: bytearray = field(default_factory=bytearray)
    size: int = 0
    durable: bytearray = field(default_factory=bytearray)
    durable_size: int = 0
    dirty: list[tuple[int, int]] = field(default_factory=list)

    def sectors(self) -> list[int]:
        """The numbers of the sectors written since the last sync, in order."""
        return sorted({n for start, end in self.dirty for n in range(start // SECTOR, -(-end // SECTOR))})

    def persist(self, sectors: list[int]) -> None:
        for number in sectors:
            start, end = number * SECTOR, min((number + 1) * SECTOR, len(self.cached))
            if start >= end:
                continue  # truncated since the write
            if len(self.durable) < end:
                self.durable.extend(bytes(end - len(self.durable)))
            self.durable[start:end] = self.cached[start:end]
            self.durable_size = max(self.durable_size, end)


class MemoryDisk:
    """One node's disk. It outlives its processes: after `kill` or `power_cut` the next one may `lock` it."""

    def __init__(
        self, rng: random.Random, *, capacity_bytes: int | None = None, preallocates: bool = True
    ) -> None:
        self.directory = "memory"
        self.operations = 0
        self.trail: list[str] | None = None  # set to a list to record each operation
        self.crash_at: int | None = None
        self.fail_at: dict[int, int] = {}
        self.capacity_bytes = capacity_bytes
        self.shared_free_bytes: Callable[[], int] | None = None  # of a volume that has other directories too
        self.preallocates = preallocates
        self.sync_later: SyncLater | None = None  # None if the kernel has no asynchronous sync
        self._rng = rng
        self._life = 0
        self._locked = False
        self._fail_next_sync = False
        self._names: dict[str, _Inode] = {}
        self._durable_names: dict[str, _Inode] = {}
        self._changed: dict[str, list[_Inode | None]] = {}  # name -> its values since the last directory sync

    def __deepcopy__(self, memo: dict[int, object]) -> MemoryDisk:
        """Copies the generator's state in bulk. deepcopy took half its time on those 625 numbers."""
        rng = memo[id(self._rng)] = random.Random()
        rng.setstate(self._rng.getstate())
        copied = memo[id(self)] = self.__class__.__new__(self.__class__)
        copied.__dict__.update(copy.deepcopy(self.__dict__, memo))
        return copied

    def clone(self) -> MemoryDisk:
        """Returns a copy of the files as they are now, for another machine."""
        cloned = MemoryDisk(self._rng)
        cloned._names = copy.deepcopy(self._names)
        cloned._durable_names = dict(cloned._names)
        return cloned

    # --- faults -----------------------------------------------------------------------------------------

    def fail_next_sync(self) -> None:
        """The next sync of a file fails with EIO."""
        self._fail_next_sync = True

    def rot(self, name: str) -> None:
        """Flips a bit in the file."""
        self._names[name].cached[0] ^= 1

    def kill(self) -> None:
        """Simulates kill -9. The page cache survives."""
        self._life += 1
        self._locked = False
        self._fail_next_sync = False
        self.crash_at = None
        self.fail_at = {}

    def power_cut(self) -> None:
        """Simulates a power failure. Unsynced data may be lost."""
        self.kill()
        names = dict(self._durable_names)
        for name, values in self._changed.items():
            value = self._rng.choice([names.get(name), *values])
            if value is None:
                names.pop(name, None)
            else:
                names[name] = value
        self._names = names
        self._durable_names = dict(names)
        self._changed = {}
        for inode in dict.fromkeys(names.values()):
            self._forget(inode)

    def _forget(self, inode: _Inode) -> None:
        inode.persist(self.survivors(inode.sectors()))
        if inode.size > inode.durable_size:  # The length is metadata, and may reach the disk before the data.
            inode.durable_size = self._rng.choice((inode.durable_size, inode.size))
        inode.size = inode.durable_size
        inode.cached = bytearray(inode.durable)
        inode.dirty = []

    def survivors(self, sectors: list[int]) -> list[int]:
        """Chooses which sectors reach the disk after a failure."""
        match self._rng.randrange(5):
            case 0:
                return []
            case 1:
                return sectors
            case 2:
                return sectors[: self._rng.randint(0, len(sectors))]
            case 3:
                kept = {n * SECTOR // PAGE for n in sectors if self._rng.random() < 0.5}
                return [n for n in sectors if n * SECTOR // PAGE in kept]
            case _:
                return [n for n in sectors if self._rng.random() < 0.5]

    # --- Disk -------------------------------------------------------------------------------------------

    def lock(self) -> None:
        assert not self._locked, "two processes share one simulated disk"
        self._locked = True

    def close(self) -> None:
        self._locked = False

    def names(self) -> list[str]:
        return sorted(self._names)

    def read(self, name: str, size: int = -1, offset: int = 0) -> bytes:
        inode = self._names.get(name)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        end = inode.size if size < 0 else min(offset + size, inode.size)
        return bytes(inode.cached[offset:end]).ljust(end - offset, b"\0")

    def create(self, name: str) -> MemoryFile:
        self.operate("create", name)
        if name in self._names:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), name)
        inode = _Inode()
        self._set_name(name, inode)
        return MemoryFile(self, inode, name)

    def reopen(self, name: str) -> MemoryFile:
        return MemoryFile(self, self._names[name], name)

    def free_bytes(self) -> int:
        return self.room_for(1 << 36)

    def free_inodes(self) -> int | None:
        return None

    def rename(self, name: str, to: str) -> None:
        crashed = self.operate("rename", to)
        inode = self._names[name]
        if not crashed or self._rng.random() < 0.5:
            self._set_name(name, None)
            self._set_name(to, inode)
        self._end_if(crashed)

    def unlink(self, name: str) -> None:
        crashed = self.operate("unlink", name)
        if not crashed or self._rng.random() < 0.5:
            self._set_name(name, None)
        self._end_if(crashed)

    def lost_files(self) -> list[str]:
        return []

    def sync_directory(self) -> None:
        crashed = self.operate("sync_directory", "")
        if not crashed:
            self._durable_names = dict(self._names)
            self._changed = {}
        self._end_if(crashed)

    # --- internals --------------------------------------------------------------------------------------

    @property
    def used_bytes(self) -> int:
        return sum(inode.size for inode in dict.fromkeys(self._names.values()))

    @property
    def life(self) -> int:
        return self._life

    def room_for(self, more: int) -> int:
        """Returns how many of `more` additional bytes fit on the disk."""
        if self.shared_free_bytes is not None:
            return max(0, min(more, self.shared_free_bytes()))
        if self.capacity_bytes is None:
            return more
        return max(0, min(more, self.capacity_bytes - self.used_bytes))

    def sync_fails(self) -> bool:
        failing, self._fail_next_sync = self._fail_next_sync, False
        return failing

    def part_of(self, data: bytes) -> bytes:
        return data[: self._rng.randint(0, len(data))]

    def operate(self, kind: str, name: str) -> bool:
        """Returns whether the process crashes during this operation. Raises the injected error, if any."""
        self.operations += 1
        if self.trail is not None:
            self.trail.append(f"{kind} {name}")
        code = self.fail_at.get(self.operations)
        if code is not None and kind not in ("write", "sync"):
            raise OSError(code, os.strerror(code), name)
        if code is not None and kind == "sync":
            self._fail_next_sync = True
        if self.operations != self.crash_at:
            return False
        if kind in ("create", "preallocate"):
            raise Crash(self.operations)
        return True

    def _end_if(self, crashed: bool) -> None:
        if crashed:
            raise Crash(self.operations)

    def _set_name(self, name: str, inode: _Inode | None) -> None:
        if inode is None:
            del self._names[name]
        else:
            self._names[name] = inode
        self._changed.setdefault(name, []).append(inode)


class MemoryFile:
    """An open file of a `MemoryDisk`. It is valid until its process dies."""

    def __init__(self, disk: MemoryDisk, inode: _Inode, name: str) -> None:
        self._disk = disk
        self._inode = inode
        self._name = name
        self._life = disk.life

    def preallocate(self, size: int) -> bool:
        self._check("preallocate")
        if not self._disk.preallocates:
            return False
        if self._disk.room_for(size - self._inode.size) < size - self._inode.size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._name)
        self._inode.size = max(self._inode.size, size)
        return True

    def write(self, offset: int, data: bytes) -> None:
        crashed = self._check("write")
        code = self._disk.fail_at.get(self._disk.operations)
        room = self._disk.room_for(max(0, offset + len(data) - self._inode.size))
        fitting = data[: max(0, self._inode.size - offset) + room]
        if crashed or code is not None:
            fitting = self._disk.part_of(fitting)
        self._put(offset, fitting)
        if crashed:
            raise Crash(f"write {self._name}")
        if code is not None:
            raise OSError(code, os.strerror(code), self._name)
        if len(fitting) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._name)

    def sync(self) -> None:
        crashed = self._check("sync")
        inode = self._inode
        if crashed or self._disk.sync_fails():
            inode.persist(self._disk.survivors(inode.sectors()))
            if crashed:
                raise Crash(f"sync {self._name}")
            inode.dirty = []
            raise OSError(errno.EIO, os.strerror(errno.EIO), self._name)
        inode.persist(inode.sectors())
        inode.durable_size = inode.size
        inode.dirty = []

    def begin_sync(self, done: Callable[[OSError | None], None]) -> bool:
        if self._disk.sync_later is None:
            return False
        self._disk.sync_later(self.sync, done)
        return True

    def close(self) -> None:
        """Syncs nothing."""

    def _put(self, offset: int, data: bytes) -> None:
        if not data:
            return
        inode = self._inode
        if len(inode.cached) < offset + len(data):
            inode.cached.extend(bytes(offset + len(data) - len(inode.cached)))
        inode.cached[offset : offset + len(data)] = data
        inode.size = max(inode.size, len(inode.cached))
        inode.dirty.append((offset, offset + len(data)))

    def _check(self, kind: str) -> bool:
        assert self._life == self._disk.life, "a dead process wrote to the disk"
        return self._disk.operate(kind, self._name)
