"""One process's copy of a set of replicated objects.

Two tasks run on the client's event loop. The follower applies the log, whoever wrote it. The sender appends
this process's calls, one entry at a time, which keeps them in order; calls that arrive meanwhile share the
next entry. A call completes when the follower has applied it.

**Replicas check each other.** An entry announces each checkpoint. There every process captures its own state,
and compares it with the checkpoint when that arrives. One that finds a difference disputes the checkpoint and
stops. Nobody knows which of the two is right, so the writer stops too. The log stays, and both replay it when
they start again.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, aclosing, suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Final, NamedTuple, Self

from raftkv.client import BadRequest, Client, ClientError, SyncClient
from raftkv.client.compat import Compat
from raftkv.client.errors import Unavailable, transient
from raftkv.client.watching import Update, follow
from raftkv.objects.calls import Call
from raftkv.objects.checkpoint_format import Capture
from raftkv.objects.codec import Codec
from raftkv.objects.comparisons import Comparisons
from raftkv.objects.consumers import Consumers
from raftkv.objects.hooks import HookRule
from raftkv.objects.log import (
    APPEND_OPERATIONS,
    NO_SEGMENT,
    ORIGIN_OPERATIONS,
    Chunk,
    Contents,
    Dispute,
    Entry,
    Log,
    ReplicaError,
    entry_id,
)
from raftkv.objects.origins import Origins
from raftkv.objects.outbox import Applied, Batch, Outbox, Outgoing
from raftkv.objects.pysyncobj_adapter import DISCARDED, REQUEST_DENIED, UNKNOWN_OUTCOME, CallFailed
from raftkv.objects.results import Home, Refresh, Result
from raftkv.system.futures import Completion, raising_in_block

log = logging.getLogger("raftkv.objects")

# Each append sends the ids of the whole segment to every watcher, so segments are short.
SEGMENT_ENTRIES_MAX: Final = 128
SEGMENT_BYTES_MAX: Final = 1 << 20
VALUE_BYTES: Final = 256 << 10  # of a checkpoint's chunk, and of an entry with several calls
LOG_PER_LARGE_STATE: Final = 3  # keeps checking the checkpoints below a tenth of the cost of the calls
ENTRY_OVERHEAD_BYTES: Final = 200  # the key and the record around an entry
QUEUED_CALLS_MAX: Final = 100_000  # as in PySyncObj
RETRY_S: Final = 0.5
WATCH_TIMEOUT_S: Final = 2.5  # for the watch to deliver an append; doubled each time it runs out
DISPUTE_S: Final = 1.0  # how long the log outlives a checkpoint, so that other processes can dispute it

_ADVICE: Final = (
    "Replicated methods must be deterministic, nothing else may change the objects, and every process must "
    "start with the same ones. List the attributes that belong to one process in `local_attributes`"
)
_HOOKS_ADVICE: Final = ". If only some processes have a hook that makes replicated calls, pass hooks=True"


@dataclass(slots=True)
class _Fill:
    """How much of the open segment this process has applied."""

    entries: int = 0
    size_bytes: int = 0

    @property
    def is_full(self) -> bool:
        return self.entries >= SEGMENT_ENTRIES_MAX or self.size_bytes >= SEGMENT_BYTES_MAX


class _Limits(NamedTuple):
    """What one request to this cluster can hold."""

    value_bytes: int = VALUE_BYTES
    origins_max: int = 1

    @classmethod
    def of(cls, response: Mapping[str, Any]) -> _Limits:
        limits = {limit["name"]: limit["value"] for limit in response["limits"]}
        spare_operations = limits.get("transaction_operations_max", 0) - APPEND_OPERATIONS
        return cls(
            # Escapes in a transaction's JSON can double the size of an entry.
            value_bytes=min(VALUE_BYTES, limits["value_bytes_max"] // 2, limits["body_bytes_max"] // 4),
            origins_max=max(1, spare_operations // ORIGIN_OPERATIONS),
        )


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
        self._connected = False
        self.stopped: Completion[None] = Result(self.home)  # has the error if the replica fails
        self._sync_client = client if isinstance(client, SyncClient) else None
        self._client = client._asynchronous if isinstance(client, SyncClient) else client
        self._log = Log(self._client, prefix)
        self._consumers = Consumers(objects, Codec(types), version)
        self._hook_rule = HookRule(self._log.prefix, hooks)
        self._copies_results = not Compat.LIVE_RESULTS.enabled()
        self._limits = _Limits()  # read from the cluster at the start

        # How far the log has been applied. Only the follower changes these.
        self._revision: int | None = None  # None until the objects have been loaded
        self._last_entry: str | None = None  # its id
        self._segment = NO_SEGMENT  # the open one
        self._fill = _Fill()

        self._log_bytes = 0  # since the last checkpoint
        self._checkpoint_bytes = 0  # roughly, of the last checkpoint
        self._checkpoints: set[asyncio.Task[None]] = set()  # those that this process is writing
        # The segment of the last checkpoint that this process has written or loaded. Its state follows from
        # that checkpoint, so it stops if another process disputes it.
        self._own_checkpoint: int | None = None
        self._comparisons = Comparisons(self._consumers.checkpoints)
        self._dispute: Dispute | None = None  # written to the log as this replica stops

        self._outbox = Outbox(QUEUED_CALLS_MAX, lambda: self._loop.call_soon_threadsafe(self._notify))
        self._changed = asyncio.Event()  # set, and replaced, whenever there is something for waiters to check
        self._task: asyncio.Task[None] | None = (
            None  # runs the follower and the sender; None before the start
        )

    @property
    def connected(self) -> bool:
        """Whether the objects are loaded and follow the log."""
        return self._connected and not self.home.is_forked

    def __enter__(self) -> Self:
        if self._sync_client is None:
            raise TypeError("use `async with` for a Replica with a Client, or pass a SyncClient")
        self._sync_client._run_in_time(self._read_limits())
        self._sync_client.run(self._start())  # which itself blocks the loop while it loads a large state
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._sync_client is not None
        if self.home.is_forked:
            return
        if not self.stopped.done():
            self._sync_client._thread.finish(self._stop())
        self._raise_if_failed(error)

    async def __aenter__(self) -> Self:
        if self._sync_client is not None:
            raise TypeError("use `with` for a Replica with a SyncClient, or pass a Client")
        await self._read_limits()
        await self._start()
        self._block = ExitStack()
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
        refreshed = Refresh(self.home, self._client._requests.timeout_s)
        if self.stopped.done():  # its event loop may be closed
            refreshed.fail(self._error_after_stop())
            return refreshed

        async def refresh() -> None:
            try:
                await self._catch_up()
                refreshed.complete(None)
            except Exception as error:  # noqa: BLE001 (the caller gets it)
                refreshed.fail(error)
            finally:
                refreshed.fail(CallFailed(DISCARDED, "the replica has stopped"))

        asyncio.run_coroutine_threadsafe(refresh(), self._loop)
        return refreshed

    async def _catch_up(self) -> None:
        try:
            async with asyncio.timeout_at(self._client._requests.deadline()):
                revision, timeout_s = await self._log.newest_revision(), WATCH_TIMEOUT_S
                while not self._has_applied(revision):
                    timeout_s = await self._await_watch(lambda: self._has_applied(revision), timeout_s)
        except TimeoutError:
            detail = f"the objects under {self._log.prefix!r} did not catch up in time"
            raise Unavailable(transient("deadline", detail)) from None

    def _has_applied(self, revision: int) -> bool:
        return (self._revision or 0) >= revision

    def submit(self, encoded: bytes, call: Call, origin: str | None = None) -> None:
        """Queues a call for the sender. The objects call this, on any thread."""
        self.home.check_not_forked()
        self._outbox.add(Outgoing(encoded, call, origin))

    async def _read_limits(self) -> None:
        self._limits = _Limits.of(await self._client.limits())

    async def _start(self) -> None:
        if self._task is not None:
            raise RuntimeError("this Replica has been used; create a new one, with new objects")
        self._loop = asyncio.get_running_loop()
        self.home.pid, self.home.thread = os.getpid(), threading.get_ident()
        self._consumers.attach(self)
        self._task = asyncio.create_task(self._run())
        try:
            await self._until(lambda: self._revision is not None)
        except BaseException:
            self._task.cancel()
            await asyncio.wait([self._task])
            raise

    async def _stop(self) -> None:
        assert self._task is not None
        try:
            with suppress(Exception):  # the calls that are left fail, and say why
                async with asyncio.timeout_at(self._client._requests.deadline()):
                    await self._until(self._has_written_everything)
        finally:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _has_written_everything(self) -> bool:
        return self._outbox.is_empty and not self._checkpoints and self._dispute is None

    async def _run(self) -> None:
        try:
            async with asyncio.TaskGroup() as self._tasks:
                self._follower = self._tasks.create_task(self._follow())
                self._tasks.create_task(self._send())
        except* Exception as errors:  # noqa: BLE001 (the application gets the error from `stopped`)
            await self._fail(errors.exceptions[0])
        finally:
            self._connected, self.home.thread = False, None
            self._consumers.detach()
            self.stopped.complete(None)
            self._outbox.close(self._why_stopped())
            self._notify()

    async def _fail(self, error: Exception) -> None:
        """Writes any dispute before the application gets the error, upon which it may exit."""
        self._connected = False
        try:
            if self._dispute is not None:
                with suppress(ClientError):  # for example, this process may only read
                    await self._log.dispute(self._dispute.segment, self._dispute.reason)
        finally:
            if isinstance(error, ReplicaError):
                log.error("replica_stopped prefix=%r reason=%s", self._log.prefix, error)
            self.stopped.fail(error)

    def _error_after_stop(self) -> BaseException:
        return self.stopped.exception() or CallFailed(DISCARDED, self._why_stopped())

    def _why_stopped(self) -> str:
        error = self.stopped.exception()
        return "the replica has stopped" + (f": {error}" if error else "")

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _until(self, condition: Callable[[], object]) -> None:
        """Raises if the replica stops first."""
        while not condition():
            if self.stopped.done():
                raise self._error_after_stop()
            await self._changed.wait()

    async def _await_watch(self, condition: Callable[[], object], timeout_s: float) -> float:
        """Waits for the watch to make the condition true, and replaces the watch if it delivers nothing: its
        node may be paused, which the watch itself would notice much later. Returns the next timeout."""
        revision, follower = self._revision, self._follower
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._until(condition)
        if condition() or self._revision != revision:
            return timeout_s
        # Another waiter may have replaced the follower already.
        if follower is self._follower and follower.cancel():
            self._follower = self._tasks.create_task(self._follow())
        return 2 * timeout_s

    async def _follow(self) -> None:
        """Applies the log for ever. An outage is an error only until the objects have been loaded."""
        while True:
            try:
                updates = follow(self._client._requests, self._log.prefix, self._revision)
                async with aclosing(updates):
                    async for update in updates:
                        self._update(update)
            except ClientError as error:
                if self._revision is None:
                    raise
                if self.connected:
                    log.warning("replica_interrupted prefix=%r reason=%s", self._log.prefix, error)
                self._connected = False
                await asyncio.sleep(RETRY_S)

    def _update(self, update: Update) -> None:
        """Handles the changes of one revision, or a listing of the whole prefix."""
        # This comes first, because the chunks and disputes that a revert brings back mean nothing.
        changes = () if update.is_listing else update.changes
        entry = self._log.appended_by(changes, self._segment, self._fill.entries)
        for segment, reason in self._log.disputes_in(update.changes):
            self._comparisons.cancel(segment)
            if segment == self._own_checkpoint:
                raise self._diverged(reason)
        for chunk in self._log.chunks_in(update.changes):
            self._on_chunk(chunk)
        if update.is_listing:
            self._load(update)
        elif entry is not None:
            if entry.starts_checkpoint:
                self._log_bytes = 0
            self._apply(entry)
        self._revision, self._connected = update.revision, True
        self._notify()

    def _load(self, listing: Update) -> None:
        """Catches up from the stored log: at the start, and when the watch has missed revisions."""
        contents = self._log.contents_of(listing.changes)
        ids = [entry.id for entry in contents.entries]
        if self._last_entry is not None and self._last_entry in ids:
            # Continue from there, so that readers never see the objects go back.
            entries = contents.entries[ids.index(self._last_entry) + 1 :]
        else:
            entries = contents.entries
            disputed = {dispute.segment for dispute in self._log.disputes_in(listing.changes)}
            self._start_over(contents, is_disputed=contents.first_segment in disputed)
        self._checkpoint_bytes = len(contents.checkpoint or b"")
        for entry in entries:
            # Only the checkpoint of the open segment may still arrive.
            is_open = entry.segment == entries[-1].segment
            self._apply(entry, compares=is_open and entry.segment > contents.first_segment)

    def _start_over(self, contents: Contents, *, is_disputed: bool) -> None:
        """Puts the objects into the state before the first stored entry."""
        # That entry is from the checkpoint's writer, and so shows which rules the writer followed.
        keeps_individual = bool(contents.entries) and not contents.entries[0].has_hooks
        self._consumers.checkpoints.restore(contents.checkpoint, keeps_individual=keeps_individual)
        self._comparisons.cancel_all()
        self._own_checkpoint = None if is_disputed else contents.first_segment
        self._segment = NO_SEGMENT
        self._last_entry = None
        self._log_bytes = 0
        self._outbox.skip_to(contents.first_segment)

    def _apply(self, entry: Entry, *, compares: bool = True) -> None:
        self._hook_rule.note_entry(entry)
        if entry.starts_checkpoint and entry.token == self._outbox.batch.token:
            self._begin_checkpoint(entry.segment)
        elif compares and entry.starts_checkpoint:
            self._begin_comparison(entry.segment)
        self._advance_past(entry)
        self._run_calls(entry)

    def _advance_past(self, entry: Entry) -> None:
        if entry.segment != self._segment:
            self._segment, self._fill = entry.segment, _Fill()
        size = sum(map(len, entry.calls)) + ENTRY_OVERHEAD_BYTES
        self._fill.entries += 1
        self._fill.size_bytes += size
        self._log_bytes += size
        self._last_entry = entry.id

    def _run_calls(self, entry: Entry) -> None:
        """Runs the entry's calls, and passes on the outcomes of those that this process waits for."""
        version, has_hooks = entry.version, entry.has_hooks
        for number, encoded in enumerate(entry.calls):
            origins = Origins(entry.id, number)
            result, error = self._consumers.apply(
                encoded, version, origins if has_hooks else None, is_replay=self._revision is None
            )
            if origins.given:
                self._hook_rule.note_call_of_hook()
            if (call := self._outbox.call_at(entry, number)) is not None:
                result = self._consumers.copy_of(result) if self._copies_results else result
                applied = Applied(result, error, origins.given)
                self._outbox.call_applied(call, entry.origins.get(number), applied)
        self._outbox.entry_applied(entry)

    def _begin_comparison(self, segment: int) -> None:
        own: Capture | Exception
        try:
            own = self._consumers.checkpoints.capture()
        except Exception as error:  # noqa: BLE001 (it is a difference only if the writer can save its state)
            own = error
        self._comparisons.begin(segment, own)

    def _on_chunk(self, chunk: Chunk) -> None:
        if chunk.number == 1:  # Only the last chunk may be shorter.
            self._checkpoint_bytes = len(chunk.data) * chunk.count
        dispute = self._comparisons.add(chunk)
        if dispute is not None:
            self._dispute = dispute
            raise self._diverged(dispute.reason)

    def _diverged(self, reason: str) -> ReplicaError:
        advice = _ADVICE if self._hook_rule.has_hooks else _ADVICE + _HOOKS_ADVICE
        return ReplicaError(
            f"this process and another one have diverged under {self._log.prefix!r}: {reason}. {advice}"
        )

    def _begin_checkpoint(self, segment: int) -> None:
        """A checkpoint that fails loses nothing. The log grows until a later one succeeds."""
        try:
            if not self._hook_rule.has_hooks:  # the program expects the rules of release 0.2.0
                self._consumers.checkpoints.leave_unsavable_local()
            state = self._consumers.checkpoints.create()
        except Exception as error:  # noqa: BLE001 (saving and loading run the application's code)
            log.error("checkpoint_failed prefix=%r reason=%s", self._log.prefix, error)
            return
        self._own_checkpoint = segment

        async def save() -> None:
            try:
                await self._log.save_checkpoint(segment, state, self._limits.value_bytes)
                await asyncio.sleep(DISPUTE_S)
                await self._log.truncate(segment)
            except ClientError as error:
                log.warning("checkpoint_failed prefix=%r reason=%s", self._log.prefix, error)
            finally:
                self._checkpoints.discard(task)
                self._notify()

        task = self._tasks.create_task(save())
        self._checkpoints.add(task)

    async def _send(self) -> None:
        while True:
            await self._until(lambda: not self._outbox.is_empty and self._revision is not None)
            batch = self._outbox.next_batch(self._limits.value_bytes, self._limits.origins_max)
            while batch.calls:
                await self._append(batch)
            self._notify()

    async def _append(self, batch: Batch) -> None:
        """Returns when the batch is finished, or when its entry can no longer appear: the open segment has
        closed without it, or another process has appended one of its calls."""
        open_segment = self._segment
        opens_next = self._fill.is_full or open_segment == NO_SEGMENT
        batch.segment = open_segment + 1 if opens_next else open_segment
        entry = self._entry_for(batch)

        def is_settled() -> bool:
            return len(batch.calls) < len(entry.calls) or self._segment != open_segment

        in_doubt = False  # whether an attempt may have appended the entry
        timeout_s = WATCH_TIMEOUT_S
        while not is_settled():
            try:
                await self._log.append(entry, open_segment)
                in_doubt = True
                timeout_s = await self._await_watch(is_settled, timeout_s)
            except BadRequest as error:
                self._outbox.fail_batch(UNKNOWN_OUTCOME if in_doubt else REQUEST_DENIED, str(error))
            except ClientError as error:
                in_doubt |= error.outcome == "unknown"
                log.warning("append_retried prefix=%r reason=%s", self._log.prefix, error)
                await asyncio.sleep(RETRY_S)

    def _is_checkpoint_due(self) -> bool:
        """Waiting until the log is as large as the state keeps the cost per call constant."""
        ratio = LOG_PER_LARGE_STATE if self._checkpoint_bytes > VALUE_BYTES else 1
        return self._fill.is_full and self._log_bytes >= ratio * self._checkpoint_bytes

    def _entry_for(self, batch: Batch) -> Entry:
        starts_checkpoint = self._is_checkpoint_due()
        # Release 0.3.0 takes some local attributes for state, and would dispute a checkpoint without them.
        is_quiet = starts_checkpoint and self._consumers.has_undecided_attributes
        return Entry(
            segment=batch.segment,
            id=entry_id(
                batch.token,
                self._consumers.version,
                has_hooks=self._hook_rule.has_hooks,
                is_quiet_checkpoint=is_quiet,
            ),
            calls=[each.encoded for each in batch.calls],
            starts_checkpoint=starts_checkpoint,
            origins={
                number: each.origin for number, each in enumerate(batch.calls) if each.origin is not None
            },
        )
