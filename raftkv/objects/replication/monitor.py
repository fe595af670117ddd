"""Lets the tasks of a replica wait for each other's progress.

Whoever changes something that another task may wait for calls `notify`, and every waiter then checks its own
condition again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv.objects.pysyncobj_adapter import DISCARDED, CallFailed
from raftkv.system.futures import Completion


class Monitor:
    """A condition variable whose waiters raise once the replica has stopped."""

    def __init__(self, stopped: Completion[None]) -> None:
        self._stopped = stopped  # done once the replica has stopped; has its error, if any
        self._changed = asyncio.Event()  # replaced by each notification, so that nobody has to clear it

    def notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def until(self, condition: Callable[[], object]) -> None:
        """Waits until the condition holds. Raises if the replica stops first."""
        while not condition():
            if self._stopped.done():
                raise self.error_after_stop()
            await self._changed.wait()

    def error_after_stop(self) -> BaseException:
        return self._stopped.exception() or CallFailed(DISCARDED, self.why_stopped())

    def why_stopped(self) -> str:
        error = self._stopped.exception()
        return "the replica has stopped" + (f": {error}" if error else "")
