"""Runs a node's background jobs, so that none of them can end unnoticed.

An exception ends a bare task silently, and the node then looks healthy while it no longer checks its
disk or collects garbage. So a job is written as one step, and the loop around it is here: a step that raises
is logged, and tried again with backoff. A job handles the errors that it expects, such as an unreachable
backup store. Whatever reaches the supervisor is a fault of this node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from time import monotonic
from typing import Final

from raftkv.system.futures import cancel_all

log = logging.getLogger("raftkv.node")

BACKOFF_S_FIRST: Final = 0.1
BACKOFF_S_MAX: Final = 5.0
LASTING_S: Final = 3.0  # A job that has failed for this long is unlikely to recover on its own.

# Does one round of a job. Returns the seconds until the next round, or None if the job is finished.
Step = Callable[[], Awaitable[float | None]]


@dataclass(slots=True)
class _Failure:
    """An unbroken series of failed steps of one job. `error` is the latest, as "Type: message"."""

    since: float
    error: str = ""
    is_lasting: bool = False
    backoff_s: float = BACKOFF_S_FIRST


class Supervisor:
    """Owns one task for each job."""

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []
        self._failures: dict[str, _Failure] = {}  # has only the jobs whose last step failed
        self._stopped = False

    def repeat(self, job: str, step: Step) -> None:
        """Runs `step` at once, and then again until it returns None or the supervisor stops."""
        if not self._stopped:
            self._tasks.append(asyncio.create_task(self._repeat(job, step), name=job))

    def lasting_failures(self) -> dict[str, str]:
        """Returns the last error of each job that has been failing for `LASTING_S` or longer."""
        return {job: failure.error for job, failure in self._failures.items() if failure.is_lasting}

    async def stop(self) -> None:
        """Cancels all jobs, and waits until they have ended. Idempotent."""
        self._stopped = True
        await cancel_all(self._tasks)

    async def _repeat(self, job: str, step: Step) -> None:
        while True:
            try:
                pause_s = await step()
            except Exception as error:  # noqa: BLE001  # the edge: nobody awaits a background job
                pause_s = self._failed(job, error)
            else:
                if self._failures.pop(job, None) is not None:
                    log.info("job_recovered job=%s", job)
            if pause_s is None:
                return
            await asyncio.sleep(pause_s)

    def _failed(self, job: str, error: Exception) -> float:
        """Returns the backoff. Only a new kind of error is logged, so that retries don't flood the log."""
        now = monotonic()
        failure = self._failures.setdefault(job, _Failure(since=now))
        kind = f"{type(error).__name__}: "
        if not failure.error.startswith(kind):
            log.error("job_failed job=%s error=%s", job, error, exc_info=error)
        failure.error = f"{kind}{error}"
        failure.is_lasting = now - failure.since >= LASTING_S
        backoff_s = failure.backoff_s
        failure.backoff_s = min(2 * backoff_s, BACKOFF_S_MAX)
        return backoff_s
