"""Sets up Python's garbage collector so that it never blocks the event loop for long.

A full collection walks through every tracked object. Most of a node's data is not tracked: the containers
that hold the keys and their history are `untracked`, and the first young collection drops the journal's
tuples of bytes and integers. What remains is the program itself (about 100,000 functions, classes and
constants, 20 ms for each walk) and the connections. So the program's objects are frozen once it has started,
and full collections walk only through the connections.

Why not turn the collector off? Exceptions with tracebacks can form cycles, also in libraries, and a node runs
for months. Why not freeze repeatedly? Frozen objects that later die in a cycle are never freed.
"""

from __future__ import annotations

import _thread
import ctypes
import gc
from contextlib import suppress
from typing import Any, TypeVar

# A young collection costs about 20 ns per object, so 0.2 ms for this many. By then most requests have
# finished, so the total cost is lower than with CPython's 700 (2,000 from 3.12 on).
YOUNG_OBJECTS = 10_000
_YOUNG_PER_MIDDLE = _MIDDLE_PER_FULL = 10  # collections of one generation for each of the next
KEYS_FREED_AT_ONCE = 200_000  # Freeing this many keys takes up to 20 ms.
_KEYS_FREED_PER_STEP = 2_000

_Flat = TypeVar("_Flat", bound=dict[bytes, bytes] | list[bytes] | tuple[bytes | None, ...])
# This is part of CPython's stable ABI, but the `gc` module does not offer it.
_untrack = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def untracked(container: _Flat) -> _Flat:
    """Hides a container of bytes from the collector, and returns it. It can't be part of a cycle, so its
    reference count frees it.

    CPython also untracks containers automatically, but for a tuple only after walking through it, for a dict
    only up to 3.13, and never for a list. Collections are triggered by the number of containers, not by their
    size, so even a young collection could visit millions of keys.
    """
    if gc.is_tracked(container):
        _untrack(container)
    return container


def release(parts: list[Any], keys: int) -> None:
    """Frees a list that the caller must not use again. Its parts hold about `keys` keys in all.

    Dropping the last reference to millions of keys holds the GIL until all are freed, whichever thread does
    it. So a thread empties a long list in steps. A finalizer may call this: unlike `threading`, `_thread`
    takes no lock that the interrupted code could hold."""
    if keys > KEYS_FREED_AT_ONCE:
        parts_per_step = max(1, len(parts) * _KEYS_FREED_PER_STEP // keys)
        with suppress(RuntimeError):  # Without a thread, as at exit, the list is freed at once.
            _thread.start_new_thread(_empty, (parts, parts_per_step))


def _empty(parts: list[Any], step: int) -> None:
    while parts:
        del parts[-step:]


class Releaser:
    """Frees a large data set in steps, although its parts belong to many objects. It holds an extra reference
    to each part, and calls `release` once all of those objects are gone. Each owner of a part must hold a
    reference to this `Releaser`, so that it is finalized last, in whatever order the owners are dropped.
    """

    __slots__ = ("_keys", "_parts")

    def __init__(self) -> None:
        self._parts: list[object] = []
        self._keys = 0

    def add(self, part: object, keys: int) -> None:
        self._parts.append(part)
        self._keys += keys

    def __del__(self) -> None:
        release(self._parts, self._keys)


def freeze_startup_objects() -> None:
    """Call this once, after all objects that live as long as the process have been created."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS, _YOUNG_PER_MIDDLE, _MIDDLE_PER_FULL)
