"""Finds objects that only the garbage collector would free. It is triggered by object count, so a few large
objects could exhaust memory before it runs."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def leaves_nothing_of(value: bytes) -> Iterator[None]:
    """Checks that what happens in the block leaves no copy of this value to the collector."""
    gc.collect()
    gc.disable()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        held = [(type(found), each) for found in gc.garbage for each in gc.get_referents(found)]
        assert not [kind for kind, each in held if isinstance(each, bytes) and value in each]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
