"""Writes an upload to the mirror too, so that an acknowledged value survives the loss of either store.

An upload does not depend on the mirror. If that fails or falls behind, the upload goes on without it, and
the leader copies the value later (`mirroring.py`).
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import Final

from raftkv.values.store import ValueStore

log = logging.getLogger("raftkv.values")

WAIT_S_MAX: Final = 2.0
WAIT_SHARE: Final = 1 / 3  # of the time that the request has left, since its client is counting too
WAIT_S_PER_PART: Final = 0.1  # Each part renews this much, so a mirror that takes 40 MiB/s always keeps up.


class SecondCopy:
    """The mirror's side of one upload, whose request has `left_s` until its deadline. Nothing here raises."""

    def __init__(self, values: ValueStore, number: int, left_s: float) -> None:
        self._mirror = values.mirror
        self._number = number
        # How much longer the upload may wait for the mirror. Waiting uses it up, and each part renews a
        # little.
        self._patience_s = self._patience_s_max = min(WAIT_S_MAX, left_s * WAIT_SHARE)
        self._writes: deque[asyncio.Future[None]] = deque()  # in the order of the parts; empty once closed
        self._is_open = self._mirror.takes_uploads

    def write(self, part: int, data: bytearray) -> None:
        if self._is_open:
            self._writes.append(self._mirror.write_part(self._number, part, data))

    async def wait(self) -> None:
        """Waits for the oldest write. Call this once the store has the same part."""
        if not self._is_open:
            return
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._patience_s
        await asyncio.wait([self._writes[0]], timeout=self._patience_s)
        self._patience_s = min(max(deadline - clock(), 0) + WAIT_S_PER_PART, self._patience_s_max)
        write = self._writes.popleft()
        problem: BaseException | str | None
        if write.done():
            problem = write.exception()
        else:
            problem = "the mirror is too slow"
            self._mirror.on_overdue(write)
        if problem is not None:
            log.warning("upload_not_mirrored object=%016x error=%s", self._number, problem)
            self.close()

    def close(self) -> None:
        self._is_open = False
        while self._writes:
            self._writes.pop().cancel()
