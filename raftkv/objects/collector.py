"""Pauses the garbage collector, without leaving it disabled in a process that is forked meanwhile."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager

# One item for each pause in progress. Unlike a counter, a list can be changed by any thread without a lock.
_pauses: list[None] = []


@contextmanager
def collector_paused() -> Iterator[None]:
    """A copy of a large state is thrown away at once. Building it would make the garbage collector walk the
    application's whole heap, which takes longer than decoding."""
    if gc.isenabled():
        _pauses.append(None)
        gc.disable()
        try:
            yield
        finally:
            _resume_collector()
    else:
        yield


def _resume_collector() -> None:
    if _pauses:
        gc.enable()
        _pauses.pop()


os.register_at_fork(after_in_child=_resume_collector)  # another thread may fork during a pause
