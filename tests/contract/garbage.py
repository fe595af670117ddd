"""Finds objects that only the garbage collector would free.

Collection is triggered by object count, so a few large objects could exhaust memory before it runs.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def assert_freed(value: bytes) -> Iterator[None]:
    """Asserts that no reference cycle created in the block retains a copy of `value`."""
    gc.collect()
    gc.disable()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        referents = [(type(obj), referent) for obj in gc.garbage for referent in gc.get_referents(obj)]
        assert not [kind for kind, referent in referents if isinstance(referent, bytes) and value in referent]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
