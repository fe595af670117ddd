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
        held = [(type(found), referent) for found in gc.garbage for referent in gc.get_referents(found)]
        assert not [kind for kind, referent in held if isinstance(referent, bytes) and value in referent]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
