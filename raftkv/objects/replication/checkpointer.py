"""Writes this process's checkpoints, and checks those of other processes.

An entry announces each checkpoint. Just before it applies that entry, every process captures its own state.
The entry's writer saves its state as the checkpoint. The others compare theirs with it when it arrives.

A process that finds a difference disputes the checkpoint in the log, and stops. Nobody knows which of the two
is right, so the writer stops too. The log stays, and both replay it when they start again. Without a dispute,
the writer deletes the log before the checkpoint.

A checkpoint is identified by the segment that follows it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from raftkv.client import ClientError
from raftkv.client.headroom import Size, is_out_of_space
from raftkv.objects.log import Chunk, Contents, Dispute, Log, ReplicaError, Rule, Sizes, join_chunks
from raftkv.objects.older.undeclared import UndeclaredHooks
from raftkv.objects.replication.monitor import Monitor
from raftkv.objects.state.checkpoint_format import Capture
from raftkv.objects.state.checkpoints import Checkpoints

log = logging.getLogger("raftkv.objects")

# A captured state waits for its checkpoint, which never comes if the writer has died.
COMPARISONS_MAX: Final = 4
CLEAN_UP_ROUNDS_MAX: Final = 60  # Bounds the wait while other processes keep writing checkpoints.

_ADVICE: Final = (
    "Replicated methods must be deterministic, nothing else may change the objects, and every process must "
    "start with the same ones. List the attributes that belong to one process in `local_attributes`"
)


class Checkpointer:
    """Saves and compares one replica's checkpoints. Raises ReplicaError when two processes have diverged."""

    def __init__(
        self,
        *,
        call_log: Log,
        checkpoints: Checkpoints,
        undeclared: UndeclaredHooks,
        sizes: Sizes,
        tasks: asyncio.TaskGroup,
        monitor: Monitor,
        dispute_s: float,
    ) -> None:
        self._log = call_log
        self._checkpoints = checkpoints
        self._undeclared = undeclared
        self._sizes = sizes
        self._tasks = tasks
        self._monitor = monitor
        self._dispute_s = dispute_s
        self._comparisons: dict[int, _Comparison] = {}  # by segment
        self._saves_running = 0
        # The segment of the last checkpoint that this process has written or loaded. Its state follows from
        # that checkpoint, so it stops if another process disputes it. None before the first load, and after
        # loading one that was already disputed.
        self._own_checkpoint: int | None = None
        self._dispute: Dispute | None = None  # written to the log as this replica stops

    @property
    def has_writes_left(self) -> bool:
        """Whether stopping the replica now could cut off a checkpoint or a dispute."""
        return self._saves_running > 0 or self._dispute is not None

    def restore(self, contents: Contents, *, is_disputed: bool) -> None:
        """Puts the objects into the state before the first stored entry."""
        # The first entry is from the checkpoint's writer. If its rule is NESTED, that writer behaves like
        # release 0.2.0: it has no hooks, and never saves the attributes that PySyncObj would not save.
        # Those of them that start out differently in each process then keep their local values.
        keeps_per_process = bool(contents.entries) and contents.entries[0].rule is Rule.NESTED
        self._checkpoints.restore(contents.checkpoint, keeps_per_process=keeps_per_process)
        self._comparisons.clear()
        self._own_checkpoint = None if is_disputed else contents.first_segment

    def begin_checkpoint(self, segment: int, *, is_stored: bool) -> None:
        """Captures the state now, and saves it in the background, unless it was written with its entry.

        A checkpoint that fails loses nothing. The log grows until a later one succeeds.
        """
        state = None if is_stored else self.serialize()
        if is_stored or state is not None:
            self._own_checkpoint = segment
            self._saves_running += 1
            self._tasks.create_task(self._save(segment, state))

    def serialize(self) -> bytes | None:
        """Returns the present state as a checkpoint, or logs why it can't be saved."""
        try:
            return self._checkpoints.create()
        except Exception as error:  # noqa: BLE001 (saving and loading run the application's code)
            log.error("checkpoint_failed prefix=%r reason=%s", self._log.prefix, error)
            return None

    async def _save(self, segment: int, state: bytes | None) -> None:
        try:
            if state is not None:
                await self._check_quota(len(state))
                await self._log.save_checkpoint(segment, state, self._sizes.value_bytes)
            await asyncio.sleep(self._dispute_s)
            await self._log.truncate(segment)
        except ClientError as error:
            log.warning("checkpoint_failed prefix=%r reason=%s", self._log.prefix, error)
            if is_out_of_space(error):
                await self._clean_up(expects_chunks=False)
        finally:
            self._saves_running -= 1
            self._monitor.notify()

    async def _check_quota(self, size: int) -> None:
        """Raises ClientError instead of filling the quota with the first chunks of a state that can't fit."""
        if size > self._sizes.value_bytes:
            needed = Size(size // self._sizes.value_bytes, size, size)
            if error := (await self._log.remaining_quota(self._sizes)).predict_error(
                [(self._log.prefix, needed)]
            ):
                raise error

    async def wait_and_clean_up(self, open_segment: int) -> None:
        """Waits for the checkpoints that are under way, and removes what abandoned ones have left."""
        await self._monitor.until(lambda: not self._saves_running)
        await self._clean_up(expects_chunks=open_segment in self._comparisons)

    async def _clean_up(self, *, expects_chunks: bool) -> None:
        """A checkpoint counts as abandoned once it has not changed for `dispute_s`."""
        with suppress(ClientError):
            earlier = None
            for _ in range(CLEAN_UP_ROUNDS_MAX):
                leftovers = await self._log.leftovers()
                if leftovers == earlier or not (any(leftovers) or expects_chunks):
                    await self._log.remove(leftovers)
                    return
                earlier, expects_chunks = leftovers, False
                await asyncio.sleep(self._dispute_s)

    def begin_comparison(self, segment: int) -> None:
        """Captures the state now, to compare it with the checkpoint that another process has announced."""
        own: Capture | Exception
        try:
            own = self._checkpoints.capture()
        except Exception as error:  # noqa: BLE001 (it is a difference only if the writer can save its state)
            own = error
        self._comparisons[segment] = _Comparison(own)
        if len(self._comparisons) > COMPARISONS_MAX:
            del self._comparisons[min(self._comparisons)]

    def on_chunk(self, chunk: Chunk) -> None:
        """Raises if the chunk completes a checkpoint that differs from the captured state."""
        comparison = self._comparisons.get(chunk.segment)
        if comparison is None:
            return
        comparison.chunks[chunk.number] = chunk
        if len(comparison.chunks) != chunk.count:
            return
        del self._comparisons[chunk.segment]
        reason = self._checkpoints.difference(comparison.own, join_chunks(comparison.chunks.values()))
        if reason is not None:
            self._dispute = Dispute(chunk.segment, reason)
            raise self._diverged(reason)

    def on_dispute(self, dispute: Dispute) -> None:
        """Raises if this process's state follows from the disputed checkpoint."""
        self._comparisons.pop(dispute.segment, None)
        if dispute.segment == self._own_checkpoint:
            raise self._diverged(dispute.reason)

    async def write_dispute(self) -> None:
        """Tells the other processes of the difference that this one has found, if any."""
        if self._dispute is not None:
            with suppress(ClientError):  # for example, this process may only read
                await self._log.dispute(self._dispute.segment, self._dispute.reason)

    def _diverged(self, reason: str) -> ReplicaError:
        advice = f"{_ADVICE}. {self._undeclared.advice()}"
        return ReplicaError(
            f"this process and another one have diverged under {self._log.prefix!r}: {reason}. {advice}"
        )


@dataclass(slots=True)
class _Comparison:
    """This process's state before a segment, which is kept until another one's checkpoint has arrived."""

    own: Capture | Exception  # the error, if this process's state could not be captured
    chunks: dict[int, Chunk] = field(default_factory=dict)  # those that have arrived, by number
