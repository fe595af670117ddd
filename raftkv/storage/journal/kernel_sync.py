"""fdatasync without a thread: the kernel syncs a file, and tells the event loop when that is done.

A thread that waits for the disk must be woken, and then wakes the loop. With a single client, that is an
eighth of a PUT. Linux's native AIO (`io_submit(2)` with IOCB_CMD_FDSYNC) needs no thread. It reports the same
errors for an open file as fdatasync, and each of them once. io_uring could do this too, but many container
runtimes forbid it.

Kernel threads do the sync, at normal priority. So a higher priority for the node does not speed it up when
all cores are busy.

    struct iocb, 64 bytes            struct io_event, 32 bytes
      16  u16  opcode                   16  s64  0, or an errno below zero
      20  u32  file
      56  u32  flags
      60  u32  eventfd
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol


class _CallNumbers(NamedTuple):
    """The numbers of the system calls, for which glibc has no functions."""

    io_setup: int
    io_destroy: int
    io_getevents: int
    io_submit: int


SYSTEM_CALLS = {"x86_64": _CallNumbers(206, 207, 208, 209), "aarch64": _CallNumbers(0, 1, 4, 2)}

IOCB = struct.Struct("=16xHxxI32xII")
FDSYNC = 3
IOCB_FLAG_RESFD = 1
EVENT = struct.Struct("=16xq8x")


class Loop(Protocol):
    """The part of an event loop that `KernelSync` uses."""

    def add_reader(self, fd: int, callback: Callable[[], Any], /) -> None: ...
    def remove_reader(self, fd: int, /) -> object: ...


class KernelSync:
    """Runs one sync at a time. `begin` and its callback both run on the event loop."""

    @classmethod
    def open(cls, loop: Loop) -> KernelSync | None:
        """Returns None if the system lacks or forbids kernel AIO, as macOS and some sandboxes do."""
        if sys.platform != "linux" or not hasattr(os, "eventfd"):
            return None
        calls = SYSTEM_CALLS.get(os.uname().machine)
        if calls is None or sys.maxsize < 1 << 32:  # A 32-bit process has other numbers.
            return None
        system_call = ctypes.PyDLL(None).syscall  # holds the GIL: only `close` may block
        system_call.restype = ctypes.c_long
        context = ctypes.c_ulong(0)
        if system_call(calls.io_setup, 1, ctypes.byref(context)) != 0:
            return None
        return cls(loop, system_call, calls, context, os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK))

    def __init__(
        self,
        loop: Loop,
        system_call: Callable[..., int],
        calls: _CallNumbers,
        context: ctypes.c_ulong,
        eventfd: int,
    ) -> None:
        self._loop = loop
        self._system_call = system_call
        self._calls = calls
        self._context = context
        self._eventfd = eventfd
        self._iocb = ctypes.create_string_buffer(IOCB.size)
        self._iocbs = (ctypes.c_void_p * 1)(ctypes.addressof(self._iocb))
        self._event = ctypes.create_string_buffer(EVENT.size)
        self._done: Callable[[OSError | None], None] | None = None  # set while a sync runs
        loop.add_reader(self._eventfd, self._ended)

    def begin(self, file: int, done: Callable[[OSError | None], None]) -> bool:
        """Calls `done` with None once the file's data is durable, or with the error from fdatasync. Returns
        False, without starting anything, if the kernel can't sync this file asynchronously."""
        assert self._done is None, "one sync at a time"
        IOCB.pack_into(self._iocb, 0, FDSYNC, file, IOCB_FLAG_RESFD, self._eventfd)
        if self._system_call(self._calls.io_submit, self._context, 1, self._iocbs) != 1:
            return False
        self._done = done
        return True

    def _ended(self) -> None:
        os.read(self._eventfd, 8)  # resets the counter for the next completion
        count = self._system_call(self._calls.io_getevents, self._context, 1, 1, self._event, None)
        assert count == 1, count
        (result,) = EVENT.unpack(self._event)
        done, self._done = self._done, None
        assert done is not None
        done(OSError(-result, os.strerror(-result)) if result < 0 else None)

    def close(self) -> None:
        """Waits for a sync in progress, without calling its callback."""
        self._loop.remove_reader(self._eventfd)
        self._system_call(self._calls.io_destroy, self._context)
        os.close(self._eventfd)
