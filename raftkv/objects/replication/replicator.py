"""Keeps a replica's objects in sync with the log: appends this process's calls, and watches for all calls.

The `Outbox` queues this process's calls, and the `Player` applies the log's entries to the objects.

One entry is in flight at a time, which keeps the calls in order. Calls that arrive meanwhile share the next
entry. The response to an append settles nothing, unless it is a rejection: the append is repeated until the
player has applied the entry, or has seen that it can no longer appear. `objects/log.py` says why repeating is
safe.

All tasks are in one task group, so an error in any of them stops them all.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from raftkv.client import BadRequest, ClientError
from raftkv.client.headroom import is_out_of_space
from raftkv.client.lineage import Lineage
from raftkv.client.responses import Unavailable, is_proxy_outage, transient
from raftkv.client.retry import cause_of
from raftkv.client.transport.requests import Requests
from raftkv.client.watching import Update, follow_across_clusters
from raftkv.objects.calls import Call
from raftkv.objects.consumers import Consumers
from raftkv.objects.log import NO_SEGMENT, Entry, Log, LogParser, ReplicaError, Sizes, Swap, entry_id
from raftkv.objects.pysyncobj_adapter import DISCARDED, REQUEST_DENIED, UNKNOWN_OUTCOME, CallFailed
from raftkv.objects.replication.checkpointer import Checkpointer
from raftkv.objects.replication.monitor import Monitor
from raftkv.objects.replication.outbox import CallBatch, Outbox, Outgoing
from raftkv.objects.replication.player import Player
from raftkv.objects.replication.quota_guard import QuotaGuard
from raftkv.objects.results import Home, Refresh
from raftkv.system.futures import Completion

log = logging.getLogger("raftkv.objects")

# A dispatch table brings checkpoints forward for as long as it is in use, so their traffic needs a bound.
COMPARED_BYTES_PER_S: Final = 16 << 10

# Opens a watch for the updates after a revision. For None, it begins with a listing.
OpenUpdates = Callable[[int | None], AsyncGenerator[Update, None]]

_OUT_OF_SPACE: Final = (
    "the objects have no space left for this call. Shrink them, for example with `clear()`, or delete other "
    "keys, but none under {prefix!r}. If even `clear()` is rejected, they temporarily need extra space for a "
    "checkpoint. Server error: {error}"
)


class Timing(NamedTuple):
    retry_s: float  # the pause after a request has failed
    watch_timeout_s: float  # how long the watch may at first take to deliver an entry that exists
    dispute_s: float  # how long other processes have to report that a checkpoint differs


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
        sizes: Sizes,
        timing: Timing,
        home: Home,
        stopped: Completion[None],
    ) -> None:
        self.home = home  # The process and thread of the event loop.
        self._requests = requests  # for the client's timeout
        self._log = call_log
        self._consumers = consumers
        self._sizes = sizes
        self._timing = timing
        self._stopped = stopped
        self._is_comparing = False
        self._loop = asyncio.get_running_loop()
        self._tasks = asyncio.TaskGroup()
        self._monitor = Monitor(stopped)
        self._outbox = Outbox(sizes.queued_calls_max, self._wake_appender)
        self._checkpointer = Checkpointer(
            call_log=call_log,
            checkpoints=consumers.checkpoints,
            undeclared=consumers.undeclared,
            sizes=sizes,
            tasks=self._tasks,
            monitor=self._monitor,
            dispute_s=timing.dispute_s,
        )
        self._player = Player(
            parser=LogParser(call_log.prefix),
            consumers=consumers,
            outbox=self._outbox,
            checkpointer=self._checkpointer,
            sizes=sizes,
        )
        self._quota = QuotaGuard(call_log, self._player, self._checkpointer, sizes)
        self._watch = _LogWatch(
            prefix=call_log.prefix,
            open_updates=open_updates,
            player=self._player,
            tasks=self._tasks,
            monitor=self._monitor,
            timing=timing,
        )

        home.note_started()
        consumers.attach(self)
        self._main_task = asyncio.create_task(self._run())

    @property
    def connected(self) -> bool:
        return self._watch.connected and not self.home.is_forked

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
                    await self._monitor.until(lambda: self._outbox.is_empty)
                    self._consumers.undeclared.is_stopping = True
                    self._monitor.notify()
                    await self._monitor.until(self._has_written_everything)
        finally:
            await self._abort()

    def submit(self, encoded: bytes, call: Call, origin: str | None) -> None:
        """Queues a call for the log. Only the call of a hook has an `origin`."""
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
                await self._watch.catch_up(await self._log.newest_revision())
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
        has_comparison = self._is_comparing or self._consumers.undeclared.needs_comparison
        return self._outbox.is_empty and not self._checkpointer.has_writes_left and not has_comparison

    async def _run(self) -> None:
        try:
            async with self._tasks:
                self._watch.start()
                self._tasks.create_task(self._append_forever())
                if self._consumers.undeclared.is_checking:
                    self._tasks.create_task(self._compare_forever())
        except* Exception as errors:  # noqa: BLE001 (the application gets the error from `stopped`)
            await self._fail(errors.exceptions[0])
        finally:
            self._watch.connected = False
            self.home.note_stopped()
            self._consumers.detach()
            self._stopped.complete(None)
            self._outbox.close(self._monitor.why_stopped())
            self._monitor.notify()

    async def _fail(self, error: Exception) -> None:
        """Writes any dispute before the application gets the error, upon which it may exit."""
        self._watch.connected = False
        try:
            await self._checkpointer.write_dispute()
        finally:
            if isinstance(error, ReplicaError):
                log.error("replica_stopped prefix=%r reason=%s", self._log.prefix, error)
            self._stopped.fail(error)

    async def _append_forever(self) -> None:
        """Turns the batches of the outbox into entries. The player removes the calls that it has applied, so
        a batch can shrink at any `await`."""
        while True:
            await self._monitor.until(lambda: not self._outbox.is_empty and self._player.is_loaded)
            self._consumers.undeclared.check_may_write()
            batch = self._outbox.next_batch(self._sizes.value_bytes, self._sizes.origins_max)
            while batch.calls:
                await self._append_within_quota(batch)
            self._monitor.notify()

    async def _compare_forever(self) -> None:
        """Has all processes compare their states, when `older/undeclared.py` asks for that."""
        player, undeclared = self._player, self._consumers.undeclared
        while True:
            await self._monitor.until(lambda: player.is_loaded and undeclared.needs_comparison)
            with suppress(TimeoutError):
                async with asyncio.timeout(player.checkpoint_bytes / COMPARED_BYTES_PER_S):
                    await self._monitor.until(lambda: undeclared.has_new_doubt or undeclared.is_stopping)
            if not undeclared.needs_comparison:  # Another checkpoint has served for it.
                continue
            self._is_comparing = True
            batch = CallBatch(token=player.new_comparison_token(), segment=player.segment.number + 1)
            try:
                await self._log.append(self._entry_for(batch, starts_checkpoint=True), player.segment.number)
                await self._watch.catch_up(await self._log.newest_revision())
            except ClientError as error:
                if is_out_of_space(error) or (isinstance(error, BadRequest) and not is_proxy_outage(error)):
                    undeclared.note_comparison()  # This process can't write, and leaves it to the others.
            await asyncio.sleep(self._timing.dispute_s)
            await self._monitor.until(lambda: not self._checkpointer.has_writes_left)
            # Stopping any sooner would leave the processes of 0.11.0 to diverge unnoticed.
            if not undeclared.has_new_doubt and (reliance := undeclared.reliance()):
                raise reliance
            self._is_comparing = False
            self._monitor.notify()

    async def _append_within_quota(self, batch: CallBatch) -> None:
        """Like `_append`, but frees space if there is none. If the batch still exceeds the prefix's quota,
        its calls fail. If the whole cluster is full, they wait, as they do while it is down.
        """
        quota = self._quota
        is_nearly_full = await quota.needs_checkpoint(batch)
        if not (quota.rejection(batch) or await self._append(batch, forces_checkpoint=is_nearly_full)):
            return
        await quota.clean_up()
        rejection = quota.rejection(batch) or await self._append(batch)
        if rejection is None or (quota.has_changed(batch) and await self._swap(batch)):
            return
        reason = _OUT_OF_SPACE.format(prefix=self._log.prefix, error=rejection)
        if isinstance(rejection, BadRequest):
            self._outbox.fail_batch(REQUEST_DENIED, reason)
        else:
            log.warning("append_retried prefix=%r reason=%s", self._log.prefix, reason)
            await asyncio.sleep(self._timing.retry_s)

    async def _swap(self, batch: CallBatch) -> bool:
        """Appends the batch and replaces the log with a checkpoint, in one transaction. Returns False if even
        that does not fit. Such a swap can't delete the open segment, so if it is rejected, the segment is
        closed and the swap is tried once more.
        """
        for may_close in (True, False):
            state = self._checkpointer.serialize() if self._player.segment.number != NO_SEGMENT else None
            revision, position = self._player.revision or 0, self._player.applied_bytes
            if state is None or not await self._quota.allows_swap(batch, len(state)):
                return False
            if self._player.applied_bytes != position:  # The state is out of date, so the caller starts over.
                return True
            swap = Swap(state, revision, self._sizes.value_bytes)
            if await self._append(batch, forces_checkpoint=True, swap=swap) is None:
                return True
            if not (may_close and await self._close_segment()):
                break
        return False

    async def _close_segment(self) -> bool:
        """Opens the next segment with an entry that has no calls, unless the open one has none either."""
        segment = self._player.segment
        if segment.size_bytes > self._sizes.entry_overhead_bytes:
            empty = self._entry_for(CallBatch(segment=segment.number + 1), starts_checkpoint=False)
            with suppress(ClientError):
                await self._log.append(empty, segment.number)
                await self._watch.catch_up(await self._log.newest_revision())
        return self._player.segment is not segment

    async def _append(
        self, batch: CallBatch, *, forces_checkpoint: bool = False, swap: Swap | None = None
    ) -> ClientError | None:
        """Returns None when the batch is finished, or when its entry can no longer appear: the open segment
        has closed without it, or another process has appended one of its calls or overtaken the swap.
        Returns the error if the entry was certainly not appended because it does not fit."""
        player = self._player
        open_segment, length = player.segment.number, player.segment.entries
        opens_next = forces_checkpoint or player.is_segment_full or open_segment == NO_SEGMENT
        batch.segment = open_segment + 1 if opens_next else open_segment
        entry = self._entry_for(batch, starts_checkpoint=forces_checkpoint or player.is_checkpoint_due)

        def is_settled() -> bool:
            if not batch.calls or (swap is not None and player.segment.entries != length):
                return True
            return len(batch.calls) < len(entry.calls) or player.segment.number != open_segment

        may_be_appended = False
        timeout_s = self._timing.watch_timeout_s
        while not is_settled():
            try:
                await (
                    self._log.swap(entry, open_segment, swap)
                    if swap
                    else self._log.append(entry, open_segment)
                )
                may_be_appended = True
                timeout_s = await self._watch.expect(is_settled, timeout_s)
            except ClientError as error:
                is_rejected = isinstance(error, BadRequest) and not is_proxy_outage(error)
                if not may_be_appended and (is_out_of_space(error) or (swap and is_rejected)):
                    return error
                if is_rejected:
                    self._outbox.fail_batch(
                        UNKNOWN_OUTCOME if may_be_appended else REQUEST_DENIED, str(error)
                    )
                    break
                may_be_appended |= error.outcome == "unknown"
                log.warning("append_retried prefix=%r reason=%s", self._log.prefix, error)
                await asyncio.sleep(self._timing.retry_s)
        return None

    def _entry_for(self, batch: CallBatch, *, starts_checkpoint: bool) -> Entry:
        return Entry(
            segment=batch.segment,
            id=entry_id(batch.token, self._consumers.version),
            calls=[each.encoded for each in batch.calls],
            starts_checkpoint=starts_checkpoint,
            origins={
                number: each.origin for number, each in enumerate(batch.calls) if each.origin is not None
            },
        )


class _LogWatch:
    """Keeps a watch on the log open, and passes what it delivers to the player.

    A watch can fail in two ways. If it ends with an error, it is opened again after a pause. If its node is
    paused, it only falls silent, and would notice that much later. So a task that knows of an entry waits for
    it with `expect`, which replaces a silent watch. A new watch continues from the player's revision.
    """

    def __init__(
        self,
        *,
        prefix: str,
        open_updates: OpenUpdates,
        player: Player,
        tasks: asyncio.TaskGroup,
        monitor: Monitor,
        timing: Timing,
    ) -> None:
        self._prefix = prefix
        self._open_updates = open_updates
        self._lineage = Lineage()
        self._player = player
        self._tasks = tasks
        self._monitor = monitor
        self._timing = timing
        self.connected = False  # whether an update has arrived since the last outage, until the stop
        self._cause = ""  # why the watch last failed
        self._task: asyncio.Task[None] | None = None  # None before the start

    def start(self) -> None:
        self._task = self._tasks.create_task(self._follow())

    async def catch_up(self, revision: int) -> None:
        """Waits until the player has applied that revision of the log. The caller sets the deadline."""
        timeout_s = self._timing.watch_timeout_s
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
                updates = follow_across_clusters(self._lineage, self._open_updates, self._player.revision)
                async with aclosing(updates):
                    async for update in updates:
                        self._player.play(update)
                        self.connected = True
                        self._monitor.notify()
            except ClientError as error:
                if not self._player.is_loaded:
                    raise
                if self.connected or cause_of(error) != self._cause:
                    log.warning("replica_interrupted prefix=%r reason=%s", self._prefix, error)
                self.connected, self._cause = False, cause_of(error)
                await asyncio.sleep(self._timing.retry_s)
