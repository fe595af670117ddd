"""Keeps a watch on the log open, and passes what it delivers to the player.

A watch can fail in two ways. If it ends with an error, it is opened again after a pause. If its node is
paused, it only falls silent, and would notice that much later. So a task that knows of an entry waits for it
with `expect`, which replaces a silent watch. A new watch continues from the player's revision.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress

from raftkv.client import ClientError
from raftkv.client.watching import Update
from raftkv.objects.monitor import Monitor
from raftkv.objects.player import Player

log = logging.getLogger("raftkv.objects")

# Opens a watch for the updates after a revision. For None, it begins with a listing.
OpenUpdates = Callable[[int | None], AsyncGenerator[Update, None]]


class Follower:
    """Owns the task that reads the watch. Its methods run on the replica's event loop."""

    def __init__(
        self,
        *,
        prefix: str,
        open_updates: OpenUpdates,
        player: Player,
        tasks: asyncio.TaskGroup,
        monitor: Monitor,
        retry_s: float,
        first_timeout_s: float,
    ) -> None:
        self._prefix = prefix
        self._open_updates = open_updates
        self._player = player
        self._tasks = tasks
        self._monitor = monitor
        self._retry_s = retry_s
        self.first_timeout_s = first_timeout_s  # for the first of a series of calls to `expect`
        self.connected = False  # whether an update has arrived since the last outage
        self._task: asyncio.Task[None] | None = None  # None before the start

    def start(self) -> None:
        self._task = self._tasks.create_task(self._follow())

    def note_stopped(self) -> None:
        """Call this when the task group has ended."""
        self.connected = False

    async def catch_up(self, revision: int) -> None:
        """Waits until the player has applied that revision of the log. The caller sets the deadline."""
        timeout_s = self.first_timeout_s
        while not self._player.has_applied(revision):
            timeout_s = await self.expect(lambda: self._player.has_applied(revision), timeout_s)

    async def expect(self, condition: Callable[[], object], timeout_s: float) -> float:
        """Waits up to `timeout_s` for the condition, and replaces the watch if it delivers nothing meanwhile.

        Returns the timeout for the next attempt. Silence doubles it, since the watch may only be slow.
        """
        assert self._task is not None
        revision, task = self._player.revision, self._task
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._monitor.until(condition)
        if condition() or self._player.revision != revision:
            return timeout_s
        # Another waiter may have replaced the watch already.
        if task is self._task and task.cancel():
            self.start()
        return 2 * timeout_s

    async def _follow(self) -> None:
        """Applies the log for ever. An outage is an error only until the objects have been loaded."""
        while True:
            try:
                updates = self._open_updates(self._player.revision)
                async with aclosing(updates):
                    async for update in updates:
                        self._player.play(update)
                        self.connected = True
                        self._monitor.notify()
            except ClientError as error:
                if not self._player.is_loaded:
                    raise
                if self.connected:
                    log.warning("replica_interrupted prefix=%r reason=%s", self._prefix, error)
                self.connected = False
                await asyncio.sleep(self._retry_s)
