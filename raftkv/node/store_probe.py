"""Checks that this node can reach the backup store, or its mirror.

Only the leader makes backups, but each follower must know too. Otherwise a leader could not tell its own
broken route or credentials from an outage of the store, in which a handover would not help.

One request that hangs says little about the store. So a second probe starts beside a late one, and the
response to either counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from raftkv.backup.store import BackupStore
from raftkv.errors import RaftkvError
from raftkv.node.threads import Executors
from raftkv.system.clock import now_s

INTERVAL_S: Final = 2.0  # It must be shorter than `fitness_monitor.PATIENCE_S`.
RETRY_S: Final = 1.0


class StoreProbe:
    """`error` says why the last probe failed, or is empty. `step` is a job for the supervisor.

    `is_recorded` returns whether the membership names the store. Until then, a missing store is no error.
    """

    def __init__(
        self,
        store: BackupStore,
        executors: Executors,
        is_recorded: Callable[[BackupStore], bool],
        leads: Callable[[], bool],
        thread: str,
    ) -> None:
        self._idle_threads = [f"{thread}-spare", thread]  # a stack; at most two probes run at once
        self._outcomes: asyncio.Queue[bool | BaseException] = asyncio.Queue()  # whether the store exists
        self.error = ""
        self._store = store
        self._executors = executors
        self._is_recorded = is_recorded
        self._leads = leads
        self._worked_at: float | None = None  # the last success, or else the first attempt

    @property
    def silent_s(self) -> float:
        """The time since the last probe succeeded. It grows while a probe hangs, and is 0 before the
        first."""
        return 0.0 if self._worked_at is None else now_s() - self._worked_at

    async def step(self) -> float:
        """Probes once, and returns the seconds until the next probe."""
        if self._worked_at is None:
            self._worked_at = now_s()
        is_recorded, url = self._is_recorded(self._store), self._store.url
        try:
            exists = await self._next_outcome()
        except RaftkvError as error:
            self.error = str(error)
            return RETRY_S
        if not exists and is_recorded:
            self.error = f"there is no store at {url}: is the right file system mounted?"
            return RETRY_S
        self.error, self._worked_at = "", now_s()
        return INTERVAL_S

    async def _next_outcome(self) -> bool:
        """Returns or raises what the next probe to finish does."""
        while True:
            if self._idle_threads and self._outcomes.empty():
                thread = self._idle_threads.pop()
                probe = partial(self._store.probe, leads=self._leads())
                self._executors.run(thread, probe, partial(self._finished, thread))
            try:
                async with asyncio.timeout(RETRY_S):
                    outcome = await self._outcomes.get()
            except TimeoutError:
                continue
            if isinstance(outcome, BaseException):
                raise outcome
            return outcome

    def _finished(self, thread: str, outcome: bool | BaseException) -> None:
        self._idle_threads.append(thread)
        self._outcomes.put_nowait(outcome)
