"""Sets up Python's garbage collector so that it never blocks the event loop for long.

A full collection walks through every tracked object. Most of a node's data is untracked: the state machine's
blocks are dicts of bytes (`kv.table`), and the first young collection drops the journal's tuples of bytes and
integers. What remains is the program itself (about 100,000 functions, classes and constants, 20 ms for each
walk) and the connections. So the program's objects are frozen once it has started, and full collections walk
only through the connections. Python 3.14 tracks every dict, so a full collection also walks through the
blocks there.

Why not turn the collector off? Exceptions with tracebacks and closed connections form cycles, and a node runs
for months. Why not freeze repeatedly? Frozen objects that later die in a cycle are never freed.
"""

from __future__ import annotations

import gc

# A young collection costs about 20 ns per object, so 0.2 ms for this many. By then most requests have
# finished, so the total cost is lower than with CPython's 700 (2,000 from 3.12 on).
YOUNG_OBJECTS = 10_000
_MIDDLE_PER_FULL = 10


def freeze_startup_objects() -> None:
    """Call this once, after all objects that live as long as the process have been created."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS, 10, _MIDDLE_PER_FULL)
