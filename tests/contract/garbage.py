"""Finds objects that only the garbage collector would free.

Collection is triggered by object count, so a few large objects could exhaust memory before it runs.
"""

from __future__ import annotations

import asyncio
import gc
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

FREED_S = 30.0  # Only a leak reaches this. A waiter notices within a second that its client has gone.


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


@asynccontextmanager
async def nothing_outlives(*kinds: type) -> AsyncIterator[None]:
    """Asserts that reference counts alone free each object of these kinds that is created in the block, and
    the server's side of each TLS connection."""
    gc.collect(0)
    gc.disable()
    try:
        yield
        deadline = time.monotonic() + FREED_S
        while survivors := _survivors(kinds):
            assert time.monotonic() < deadline, survivors
            await asyncio.sleep(0.02)
    finally:
        gc.enable()


def _survivors(kinds: tuple[type, ...]) -> Counter[type]:
    """Without a collection, every new object stays in the youngest generation."""
    return Counter(
        type(each)
        for each in gc.get_objects(0)
        if issubclass(type(each), kinds) or (type(each) is ssl.SSLObject and each.server_side)
    )
