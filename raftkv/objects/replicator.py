"""Runs the parts that keep a replica's objects in step with the log.

    a call -> Outbox -> Appender -> the log in the cluster -> Follower -> Player -> the objects

A call completes when it has come back from the log, and the player has applied it. At an entry that announces
a checkpoint, the player turns to the `Checkpointer`, which also finds out whether processes have diverged.

All parts run on the client's event loop, in one task group, so an error in any of them stops them all.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import NamedTuple

from raftkv.client.requests import Requests
from raftkv.client.responses import Unavailable, transient
from raftkv.objects.appender import Appender
from raftkv.objects.calls import Call
from raftkv.objects.checkpointer import Checkpointer
from raftkv.objects.consumers import Consumers
from raftkv.objects.follower import Follower, OpenUpdates
from raftkv.objects.hooks import HookRule
from raftkv.objects.log import Log, ReplicaError
from raftkv.objects.log_parser import LogParser
from raftkv.objects.monitor import Monitor
from raftkv.objects.outbox import Outbox, Outgoing
from raftkv.objects.player import Player
from raftkv.objects.pysyncobj_adapter import DISCARDED, CallFailed
from raftkv.objects.results import Home, Refresh
from raftkv.objects.sizes import Sizes
from raftkv.system.futures import Completion

log = logging.getLogger("raftkv.objects")


class Timing(NamedTuple):
    retry_s: float  # the pause after a request has failed
    watch_timeout_s: float  # how long the watch may at first take to deliver an entry that exists
    dispute_s: float  # how long other processes have to dispute a checkpoint


class Replicator:
    """Takes over the objects' calls, and runs on the current event loop from its creation until `stop` or an
    error. It then completes `stopped`, with that error. Any thread may call `submit` and `refresh`."""

    def __init__(
        self,
        *,
        requests: Requests,
        call_log: Log,
        open_updates: OpenUpdates,
        consumers: Consumers,
        hook_rule: HookRule,
        sizes: Sizes,
        timing: Timing,
        home: Home,
        stopped: Completion[None],
    ) -> None:
        self.home = home
        self._requests = requests  # for the client's timeout
        self._log = call_log
        self._consumers = consumers
        self._stopped = stopped
        self._loop = asyncio.get_running_loop()
        self._tasks = asyncio.TaskGroup()
        self._monitor = Monitor(stopped)
        self._outbox = Outbox(sizes.queued_calls_max, self._wake_appender)
        self._checkpointer = Checkpointer(
            call_log=call_log,
            checkpoints=consumers.checkpoints,
            hook_rule=hook_rule,
            sizes=sizes,
            tasks=self._tasks,
            monitor=self._monitor,
            dispute_s=timing.dispute_s,
        )
        self._player = Player(
            parser=LogParser(call_log.prefix),
            consumers=consumers,
            hook_rule=hook_rule,
            outbox=self._outbox,
            checkpointer=self._checkpointer,
            sizes=sizes,
        )
        self._follower = Follower(
            prefix=call_log.prefix,
            open_updates=open_updates,
            player=self._player,
            tasks=self._tasks,
            monitor=self._monitor,
            retry_s=timing.retry_s,
            first_timeout_s=timing.watch_timeout_s,
        )
        self._appender = Appender(
            call_log=call_log,
            consumers=consumers,
            hook_rule=hook_rule,
            outbox=self._outbox,
            player=self._player,
            follower=self._follower,
            sizes=sizes,
            monitor=self._monitor,
            retry_s=timing.retry_s,
        )

        home.note_started()
        consumers.attach(self)
        self._main_task = asyncio.create_task(self._run())

    @property
    def connected(self) -> bool:
        return self._follower.connected and not self.home.is_forked

    async def wait_until_loaded(self) -> None:
        """Returns once the stored log has been applied. If this fails or is cancelled, all parts stop."""
        try:
            await self._monitor.until(lambda: self._player.is_loaded)
        except BaseException:
            await self._abort()
            raise

    async def stop(self) -> None:
        """Gives outstanding calls and checkpoints the client's timeout, and then stops all parts."""
        try:
            with suppress(Exception):  # The calls that are left fail, and say why.
                async with asyncio.timeout_at(self._requests.deadline()):
                    await self._monitor.until(self._has_written_everything)
        finally:
            await self._abort()

    def submit(self, encoded: bytes, call: Call, origin: str | None) -> None:
        """Queues a call for the appender. Only the call of a hook has an `origin`."""
        self.home.check_not_forked()
        self._outbox.add(Outgoing(encoded, call, origin))

    def refresh(self) -> Refresh:
        """Returns a future that completes when every entry that is in the log by now has been applied."""
        self.home.check_not_forked()
        refreshed = Refresh(self.home, self._requests.timeout_s)
        if self._stopped.done():  # The event loop may be closed.
            refreshed.fail(self._monitor.error_after_stop())
        else:
            asyncio.run_coroutine_threadsafe(self._catch_up(refreshed), self._loop)
        return refreshed

    async def _catch_up(self, refreshed: Refresh) -> None:
        try:
            async with asyncio.timeout_at(self._requests.deadline()):
                await self._follower.catch_up(await self._log.newest_revision())
        except TimeoutError:
            detail = f"the objects under {self._log.prefix!r} did not catch up in time"
            refreshed.fail(Unavailable(transient("deadline", detail)))
        except Exception as error:  # noqa: BLE001 (the caller gets it)
            refreshed.fail(error)
        except BaseException:
            refreshed.fail(CallFailed(DISCARDED, "the replica has stopped"))
            raise
        else:
            refreshed.complete(None)

    def _wake_appender(self) -> None:
        self._loop.call_soon_threadsafe(self._monitor.notify)

    async def _abort(self) -> None:
        self._main_task.cancel()
        await asyncio.wait([self._main_task])

    def _has_written_everything(self) -> bool:
        return self._outbox.is_empty and not self._checkpointer.has_writes_left

    async def _run(self) -> None:
        try:
            async with self._tasks:
                self._follower.start()
                self._tasks.create_task(self._appender.run())
        except* Exception as errors:  # noqa: BLE001 (the application gets the error from `stopped`)
            await self._fail(errors.exceptions[0])
        finally:
            self._follower.note_stopped()
            self.home.note_stopped()
            self._consumers.detach()
            self._stopped.complete(None)
            self._outbox.close(self._monitor.why_stopped())
            self._monitor.notify()

    async def _fail(self, error: Exception) -> None:
        """Writes any dispute before the application gets the error, upon which it may exit."""
        self._follower.note_stopped()
        try:
            await self._checkpointer.write_dispute()
        finally:
            if isinstance(error, ReplicaError):
                log.error("replica_stopped prefix=%r reason=%s", self._log.prefix, error)
            self._stopped.fail(error)
