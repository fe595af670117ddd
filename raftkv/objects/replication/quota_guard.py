"""Keeps space for the next checkpoint, under a prefix's quota or the cluster's.

A checkpoint needs space for the whole state before it frees any. What is left beyond that is the *headroom*.
A checkpoint is due once the log has taken half of the headroom, because the state may have grown by as much
as the log. So objects of a constant size work for ever in a little more than twice that size.

Other writers take space too, so the remaining quota is read again each time the log has used a quarter of the
headroom.

The `Player` applies the log to this process's objects, and supplies the sizes: `applied_bytes` for all
entries so far, `log_bytes` for those since the last checkpoint, `checkpoint_bytes` for that checkpoint, and
`pending_checkpoint_bytes` as an estimate for one that is being written.
"""

from __future__ import annotations

import math
from typing import Final

from raftkv.client import ClientError
from raftkv.client.headroom import Headroom, Size
from raftkv.objects.calls import has_arguments
from raftkv.objects.log import Log, Sizes
from raftkv.objects.replication.checkpointer import Checkpointer
from raftkv.objects.replication.outbox import CallBatch
from raftkv.objects.replication.player import Player

READINGS_PER_HEADROOM: Final = 4
# The *reserve* is the quota that calls with arguments must leave unused. It is enough to start a new segment
# of the log, and to append one short call there.
RESERVED_BYTES: Final = 1 << 10
RESERVED_KEYS: Final = 4


class QuotaGuard:
    """Decides whether a batch of calls fits into the quota. Only the task that appends may use it."""

    def __init__(self, call_log: Log, player: Player, checkpointer: Checkpointer, sizes: Sizes) -> None:
        self._log = call_log
        self._player = player
        self._checkpointer = checkpointer
        self._sizes = sizes
        self._remaining = Headroom({})
        # The quota is read when the player's `applied_bytes` reaches this. A tiny log needs no reading.
        self._next_reading_at = RESERVED_BYTES / 2
        self._tried: tuple[object, ...] = ()  # the situation at the last `has_changed`

    async def needs_checkpoint(self, batch: CallBatch) -> bool:
        """Whether the batch should begin a checkpoint, because there may be no space for a later one."""
        size = self._size_of(batch)
        if self._player.applied_bytes + size < self._next_reading_at:
            return False
        await self._read()
        if not self._is_nearly_full(size):
            return False
        await self.clean_up()  # A checkpoint may be under way, and further calls must not take its space.
        return self._is_nearly_full(size)

    async def clean_up(self) -> None:
        await self._checkpointer.wait_and_clean_up(self._player.segment.number)
        self._player.stop_expecting_checkpoint()
        await self._read()

    def rejection(self, batch: CallBatch) -> ClientError | None:
        """Returns an error if the batch would use the reserve. That is kept for calls such as `clear()`,
        without which the objects could never shrink."""
        if not self._must_keep_reserve(batch):
            return None
        size = self._size_of(batch) + RESERVED_BYTES
        return self._remaining.predict_error([(self._log.prefix, Size(1 + RESERVED_KEYS, size, size))])

    async def allows_swap(self, batch: CallBatch, state_bytes: int) -> bool:
        """Whether a transaction that replaces the log with a checkpoint fits into a request, and would leave
        the same space as `rejection` does."""
        if state_bytes > self._sizes.swapped_bytes_max:
            return False
        left = self._remaining.remaining(self._log.prefix, "bytes", "stored_bytes")
        if left == math.inf or not self._must_keep_reserve(batch):
            return True
        try:
            growth = state_bytes + self._size_of(batch) - await self._log.stored_bytes()
        except ClientError:
            return False
        return growth <= max(0, left - RESERVED_BYTES)

    def _must_keep_reserve(self, batch: CallBatch) -> bool:
        has_much_to_free = self._player.checkpoint_bytes + self._player.applied_bytes > RESERVED_BYTES
        return (
            self._remaining.is_limited
            and has_much_to_free
            and any(has_arguments(each.encoded) for each in batch.calls)
        )

    def has_changed(self, batch: CallBatch) -> bool:
        """Whether the log, the space or the batch's size have changed since this method was last called. A
        program that repeats a rejected call must not send its whole state each time."""
        before, self._tried = (
            self._tried,
            (self._player.applied_bytes, self._headroom(), self._size_of(batch)),
        )
        return self._tried != before

    async def _read(self) -> None:
        sizes = self._sizes
        self._remaining = await self._log.remaining_quota(sizes)
        keys, size = self._headroom()
        step = min(keys * sizes.entry_overhead_bytes, size) / READINGS_PER_HEADROOM
        self._next_reading_at = self._player.applied_bytes + min(step, sizes.segment_bytes_max)

    def _is_nearly_full(self, batch_bytes: int) -> bool:
        player, (keys, size) = self._player, self._headroom()
        return player.log_entries > 0 and (
            player.log_entries >= keys or player.log_bytes + 2 * batch_bytes >= size
        )

    def _headroom(self) -> tuple[float, float]:
        """Returns the headroom in keys and in bytes. If the last checkpoint would not fit again, all space
        counts: a new one is still worth a try now and then, since the state may have shrunk."""
        prefix, needed = self._log.prefix, self._player.checkpoint_bytes
        keys = self._remaining.remaining(prefix, "keys") - needed // self._sizes.value_bytes - RESERVED_KEYS
        size = self._remaining.remaining(prefix, "bytes", "stored_bytes")
        # A partly written checkpoint uses quota, which must not suggest that the state no longer fits.
        if self._player.pending_checkpoint_bytes:
            return keys, size - self._player.pending_checkpoint_bytes
        return keys, size - needed if size >= needed else size

    def _size_of(self, batch: CallBatch) -> int:
        return sum(len(each.encoded) for each in batch.calls) + self._sizes.entry_overhead_bytes
