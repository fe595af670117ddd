"""One process's copy of a set of replicated objects: builds its parts, and starts and stops them.

    a call -> Outbox -> Appender -> the log in the cluster -> Follower -> Player -> the objects

A call completes when it has come back from the log, and the player has applied it. At an entry that announces
a checkpoint, the player turns to the `Checkpointer`, which also finds out whether processes have diverged.

All parts run on the client's event loop, in one task group, so an error in any of them stops the replica.
A replica runs only once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from types import TracebackType
from typing import Any, Final, Self

from raftkv.client import Client, SyncClient
from raftkv.client.requests import requests_of
from raftkv.client.responses import Unavailable, transient
from raftkv.client.watching import follow
from raftkv.client.wrappers import thread_of
from raftkv.objects.appender import Appender
from raftkv.objects.calls import Call
from raftkv.objects.checkpointer import Checkpointer
from raftkv.objects.codec import Codec
from raftkv.objects.consumers import Consumers
from raftkv.objects.follower import Follower
from raftkv.objects.hooks import HookRule
from raftkv.objects.log import Log, ReplicaError
from raftkv.objects.log_parser import LogParser
from raftkv.objects.monitor import Monitor
from raftkv.objects.outbox import Outbox, Outgoing
from raftkv.objects.player import Player
from raftkv.objects.pysyncobj_adapter import DISCARDED, CallFailed
from raftkv.objects.results import Home, Refresh, Result
from raftkv.objects.sizes import Sizes
from raftkv.system.futures import Completion, raising_in_block

log = logging.getLogger("raftkv.objects")

# Each append sends the ids of the whole segment to every watcher, so segments are short.
SEGMENT_ENTRIES_MAX: Final = 128
SEGMENT_BYTES_MAX: Final = 1 << 20
ENTRY_OVERHEAD_BYTES: Final = 200  # the key and the record around an entry
QUEUED_CALLS_MAX: Final = 100_000  # as in PySyncObj
RETRY_S: Final = 0.5
WATCH_TIMEOUT_S: Final = 2.5  # for the watch to deliver an append; doubled each time it runs out
DISPUTE_S: Final = 1.0  # how long the log outlives a checkpoint, so that other processes can dispute it


class Replica:
    """Replicates PySyncObj consumers for the duration of a block: `async with` for a `Client`, `with` for a
    `SyncClient`. Entering the block loads the objects. Leaving it waits for outstanding calls, at most for
    the client's timeout.

    A replicated method returns a future that can be awaited, and also takes PySyncObj's `callback`, `sync`
    and `timeout`. Calls are applied in the order in which they were made, and wait while the cluster is
    unavailable. Methods and callbacks run on the client's event loop.

    If the log can't be applied, or two processes find that their objects differ, `async with` cancels its
    block and raises ReplicaError. `with` raises it at the end of the block, and calls fail until then.

    A forked child can read the objects as they were at the fork. Its calls raise RuntimeError.
    """

    def __init__(
        self,
        client: Client | SyncClient,
        prefix: str,
        objects: Mapping[str, Any],
        *,
        types: Iterable[type] = (),
        version: int = 0,
        hooks: bool | None = None,
    ) -> None:
        """Every process must pass the same `objects` by name, in the same initial state. `types` are the
        classes that arguments and state may contain besides plain data. `version` selects among methods with
        `@replicated(ver=N)` for this process's calls, like PySyncObj's `setCodeVersion`.

        With `hooks=False`, every call that a replicated method makes is part of it, however it is reached.
        With True, the calls of change hooks go through the log. The default is the choice that the log
        remembers. For a new log it is True, unless `RAFTKV_COMPAT` is set. Without hooks, an attribute that
        is set before `super().__init__()` stays local if it can't be saved, or if processes start with
        different values in it.
        """
        if not prefix.strip("/"):
            raise ValueError("prefix must not be empty")
        self.home = Home()
        self.stopped: Completion[None] = Result(self.home)  # has the error if the replica fails
        self._thread = None  # of a SyncClient
        if isinstance(client, SyncClient):
            self._thread = thread_of(client)
            client = self._thread.client
        self._client = client
        self._log = Log(self._client, prefix)
        self._consumers = Consumers(objects, Codec(types), version)
        self._requests = requests_of(client)
        self._sizes = Sizes(SEGMENT_ENTRIES_MAX, SEGMENT_BYTES_MAX, ENTRY_OVERHEAD_BYTES)
        self._monitor = Monitor(self.stopped)
        self._outbox = Outbox(QUEUED_CALLS_MAX, self._wake_appender)
        self._tasks = asyncio.TaskGroup()  # those of all parts
        self._task: asyncio.Task[None] | None = None  # runs that group; None before the start
        self._block = ExitStack()  # cancels the body of `async with` if the replica fails

        hook_rule = HookRule(self._log.prefix, hooks)
        self._checkpointer = Checkpointer(
            call_log=self._log,
            checkpoints=self._consumers.checkpoints,
            hook_rule=hook_rule,
            sizes=self._sizes,
            tasks=self._tasks,
            monitor=self._monitor,
            dispute_s=DISPUTE_S,
        )
        self._player = Player(
            parser=LogParser(self._log.prefix),
            consumers=self._consumers,
            hook_rule=hook_rule,
            outbox=self._outbox,
            checkpointer=self._checkpointer,
            sizes=self._sizes,
        )
        self._follower = Follower(
            prefix=self._log.prefix,
            open_updates=lambda after: follow(self._requests, self._log.prefix, after),
            player=self._player,
            tasks=self._tasks,
            monitor=self._monitor,
            retry_s=RETRY_S,
            first_timeout_s=WATCH_TIMEOUT_S,
        )
        self._appender = Appender(
            call_log=self._log,
            consumers=self._consumers,
            hook_rule=hook_rule,
            outbox=self._outbox,
            player=self._player,
            follower=self._follower,
            sizes=self._sizes,
            monitor=self._monitor,
            retry_s=RETRY_S,
        )

    @property
    def connected(self) -> bool:
        """Whether the objects are loaded and follow the log."""
        return self._follower.connected and not self.home.is_forked

    def __enter__(self) -> Self:
        if self._thread is None:
            raise TypeError("use `async with` for a Replica with a Client, or pass a SyncClient")
        self._thread.run_within(self._read_limits())
        self._thread.run(self._start())  # which itself blocks the loop while it loads a large state
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._thread is not None
        if self.home.is_forked:
            return
        if not self.stopped.done():
            self._thread.finish(self._stop())
        self._raise_if_failed(error)

    async def __aenter__(self) -> Self:
        if self._thread is not None:
            raise TypeError("use `with` for a Replica with a SyncClient, or pass a Client")
        await self._read_limits()
        await self._start()
        self._block.enter_context(raising_in_block(self.stopped))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.home.is_forked:
            return
        try:
            self._block.__exit__(kind, error, trace)
        finally:
            await self._stop()
        self._raise_if_failed(error)

    def _raise_if_failed(self, block_error: BaseException | None) -> None:
        """Raises the replica's error, unless the block already does, or ends by an exit or a cancellation."""
        if isinstance(block_error, Exception | None) and block_error is not self.stopped.exception():
            self.stopped.result()

    def refresh(self) -> Completion[None]:
        """Completes when the objects reflect every call that had completed in any process before this one.
        Reads are otherwise local, and may lag. Use `await replica.refresh()`, or `.result()` on a thread.
        Fails with a ClientError after the client's timeout."""
        if self._task is None:
            raise RuntimeError("this Replica has not been started; use it in a `with` or `async with` block")
        self.home.check_not_forked()
        refreshed = Refresh(self.home, self._requests.timeout_s)
        if self.stopped.done():  # its event loop may be closed
            refreshed.fail(self._monitor.error_after_stop())
            return refreshed

        async def refresh() -> None:
            try:
                await self._catch_up()
                refreshed.complete(None)
            except Exception as error:  # noqa: BLE001 (the caller gets it)
                refreshed.fail(error)
            finally:  # This takes effect only if the task was cancelled before it had an outcome.
                refreshed.fail(CallFailed(DISCARDED, "the replica has stopped"))

        asyncio.run_coroutine_threadsafe(refresh(), self._task.get_loop())
        return refreshed

    async def _catch_up(self) -> None:
        try:
            async with asyncio.timeout_at(self._requests.deadline()):
                await self._follower.catch_up(await self._log.newest_revision())
        except TimeoutError:
            detail = f"the objects under {self._log.prefix!r} did not catch up in time"
            raise Unavailable(transient("deadline", detail)) from None

    def submit(self, encoded: bytes, call: Call, origin: str | None = None) -> None:
        """Queues a call for the appender. The objects call this, on any thread."""
        self.home.check_not_forked()
        self._outbox.add(Outgoing(encoded, call, origin))

    def _wake_appender(self) -> None:
        if self._task is not None:  # Otherwise the appender finds the call when it starts.
            self._task.get_loop().call_soon_threadsafe(self._monitor.notify)

    async def _read_limits(self) -> None:
        self._sizes.fit_to_cluster(await self._client.limits())

    async def _start(self) -> None:
        if self._task is not None:
            raise RuntimeError("this Replica has been used; create a new one, with new objects")
        self.home.note_started()
        self._consumers.attach(self)
        self._task = asyncio.create_task(self._run())
        try:
            await self._monitor.until(lambda: self._player.is_loaded)
        except BaseException:
            self._task.cancel()
            await asyncio.wait([self._task])
            raise

    async def _stop(self) -> None:
        assert self._task is not None
        try:
            with suppress(Exception):  # the calls that are left fail, and say why
                async with asyncio.timeout_at(self._requests.deadline()):
                    await self._monitor.until(self._has_written_everything)
        finally:
            self._task.cancel()
            await asyncio.wait([self._task])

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
            self.stopped.complete(None)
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
            self.stopped.fail(error)
