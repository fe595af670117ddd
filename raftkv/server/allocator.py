"""Tunes glibc's allocator, and makes it return freed memory to the system. With another libc it does nothing.

All of this affects the whole process, so `raftkv serve` uses it and an embedded node does not.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Callable

from raftkv.service.resources import memory_resident

# Freed memory that stays with the process. A transaction of 4 MiB is copied several times, and each copy
# would otherwise need new pages: 4 ms on a virtual machine, while all other requests wait.
FREED_BYTES_KEPT = 32 << 20
HEAP_BYTES_MAX = 16 << 20  # larger buffers get their own pages, which are returned at once
# A trim blocks other allocations, and pages that are reused must be faulted in again. So unless memory is
# low, it waits until it may gain this much, or this share of a small process.
TRIM_AFTER_BYTES = 64 << 20
TRIM_AFTER_SHARE = 1 / 32
TRIM_POLL_S = 0.5
POLLS_PER_COUNT = 20  # Counting the free bytes blocks allocations too: for 4 to 9 ms with 200 MB of data.
POLLS_PER_COLLECTION = 20  # A full collection blocks the event loop, so a long shortage must cause few.

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # from malloc.h
_libc = ctypes.CDLL(None)


class _Mallinfo2(ctypes.Structure):
    """glibc's `struct mallinfo2`. Only `fordblks`, the bytes in free blocks, is read."""

    _fields_ = (("before", ctypes.c_size_t * 8), ("fordblks", ctypes.c_size_t), ("keepcost", ctypes.c_size_t))


def configure() -> None:
    if hasattr(_libc, "mallopt"):
        _libc.mallopt(_M_TRIM_THRESHOLD, FREED_BYTES_KEPT)
        _libc.mallopt(_M_MMAP_THRESHOLD, HEAP_BYTES_MAX)
        # With an arena per thread, a snapshot that is loaded in one thread could not reuse the memory that
        # the old state has freed in another.
        _libc.mallopt(_M_ARENA_MAX, 1)


class Trimmer:
    """Returns the free pages in the middle of the heap, which glibc would otherwise keep forever.

    When memory is low, it also calls `collect`. Python collects reference cycles only after many allocations,
    so garbage could otherwise keep an idle node rejecting writes.

    After `start`, only its own thread uses it. That thread also runs both callbacks.
    """

    def __init__(self, memory_is_low: Callable[[], bool], collect: Callable[[], None] = lambda: None) -> None:
        self._collect = collect
        self._memory_is_low = memory_is_low
        self._least_free_bytes = _free_heap_bytes()  # since the last trim
        self._trimmed_to_bytes = memory_resident() or 0
        self._polls = 0
        self._polls_until_collection = 0

    def start(self) -> None:
        if hasattr(_libc, "malloc_trim"):
            threading.Thread(target=self._run, name="raftkv-trim", daemon=True).start()

    def trim_if_due(self) -> None:
        is_low = self._memory_is_low()
        self._polls_until_collection -= 1
        if is_low and self._polls_until_collection <= 0:
            self._polls_until_collection = POLLS_PER_COLLECTION
            self._collect()
        self._polls += 1
        if is_low or (self._polls % POLLS_PER_COUNT == 0 and self._is_worth_a_trim()):
            _libc.malloc_trim(0)
            self._least_free_bytes = _free_heap_bytes()
            self._trimmed_to_bytes = memory_resident() or 0

    def _is_worth_a_trim(self) -> bool:
        free_bytes = _free_heap_bytes()
        self._least_free_bytes = min(self._least_free_bytes, free_bytes)
        # Pages that were returned, then reused and freed again, leave the free byte count unchanged. They
        # show only as growth of the resident size.
        grown_bytes = (memory_resident() or 0) - self._trimmed_to_bytes
        gain_bytes = max(free_bytes - self._least_free_bytes, grown_bytes)
        return gain_bytes > min(TRIM_AFTER_BYTES, TRIM_AFTER_SHARE * self._trimmed_to_bytes)

    def _run(self) -> None:
        while True:
            time.sleep(TRIM_POLL_S)
            self.trim_if_due()


def _free_heap_bytes() -> int:
    """Includes the pages that have already been returned. Always 0 before glibc 2.33."""
    if not hasattr(_libc, "mallinfo2"):
        return 0
    _libc.mallinfo2.restype = _Mallinfo2
    return int(_libc.mallinfo2().fordblks)
