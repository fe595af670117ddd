"""Repeats a write of the journal that found no space for a new segment. No I/O.

To the rest of the engine this is a slow sync: nothing is acknowledged until it ends. Stopping the node would
gain nothing, because it can still serve reads, and a snapshot in progress may be about to free the space.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

log = logging.getLogger("raftkv.raft")

RETRY_S: Final = 0.2


class FullJournal:
    def __init__(self, node: str, clock: Callable[[], float]) -> None:
        self.waits = False  # from the first attempt that failed until one succeeds
        self._node = node
        self._clock = clock
        self._retry: Callable[[], None] | None = None
        self._retry_at = 0.0

    def wait(self, retry: Callable[[], None], cause: BaseException | None = None) -> None:
        if not self.waits:
            log.error("journal_waits_for_space node=%s cause=%s", self._node, cause or "unknown")
        self.waits, self._retry, self._retry_at = True, retry, self._clock() + RETRY_S

    def tick(self) -> None:
        if self._retry is not None and self._clock() >= self._retry_at:
            retry, self._retry = self._retry, None
            retry()

    def end(self) -> None:
        self.waits = False
        log.info("journal_has_space node=%s", self._node)
