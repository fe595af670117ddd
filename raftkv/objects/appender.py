"""Appends this process's calls to the log.

One entry is in flight at a time, which keeps the calls in order. Calls that arrive meanwhile share the next
entry. The response to an append settles nothing, unless it is a rejection: the append is repeated until the
player has applied the entry, or has seen that it can no longer appear. `log.py` says why repeating is safe.
"""

from __future__ import annotations

import asyncio
import logging

from raftkv.client import BadRequest, ClientError
from raftkv.objects.consumers import Consumers
from raftkv.objects.follower import Follower
from raftkv.objects.hooks import HookRule
from raftkv.objects.log import NO_SEGMENT, Entry, Log, entry_id
from raftkv.objects.monitor import Monitor
from raftkv.objects.outbox import Batch, Outbox
from raftkv.objects.player import Player
from raftkv.objects.pysyncobj_adapter import REQUEST_DENIED, UNKNOWN_OUTCOME
from raftkv.objects.sizes import Sizes

log = logging.getLogger("raftkv.objects")


class Appender:
    """Turns the batches of the outbox into entries. The player removes the calls that it has applied.

    Both run on the replica's event loop, so a batch can shrink at any `await`, but needs no lock.
    """

    def __init__(
        self,
        *,
        call_log: Log,
        consumers: Consumers,
        hook_rule: HookRule,
        outbox: Outbox,
        player: Player,
        follower: Follower,
        sizes: Sizes,
        monitor: Monitor,
        retry_s: float,
    ) -> None:
        self._log = call_log
        self._consumers = consumers
        self._hook_rule = hook_rule
        self._outbox = outbox
        self._player = player
        self._follower = follower
        self._sizes = sizes
        self._monitor = monitor
        self._retry_s = retry_s

    async def run(self) -> None:
        """Appends until it is cancelled."""
        while True:
            await self._monitor.until(lambda: not self._outbox.is_empty and self._player.is_loaded)
            batch = self._outbox.next_batch(self._sizes.value_bytes, self._sizes.origins_max)
            while batch.calls:
                await self._append(batch)
            self._monitor.notify()

    async def _append(self, batch: Batch) -> None:
        """Returns when the batch is finished, or when its entry can no longer appear: the open segment has
        closed without it, or another process has appended one of its calls."""
        open_segment = self._player.segment.number
        opens_next = self._player.is_segment_full or open_segment == NO_SEGMENT
        batch.note_attempt(segment=open_segment + 1 if opens_next else open_segment)
        entry = self._entry_for(batch)

        def is_settled() -> bool:
            return len(batch.calls) < len(entry.calls) or self._player.segment.number != open_segment

        in_doubt = False  # whether an attempt may have appended the entry
        timeout_s = self._follower.first_timeout_s
        while not is_settled():
            try:
                await self._log.append(entry, open_segment)
                in_doubt = True
                timeout_s = await self._follower.expect(is_settled, timeout_s)
            except BadRequest as error:
                self._outbox.fail_batch(UNKNOWN_OUTCOME if in_doubt else REQUEST_DENIED, str(error))
            except ClientError as error:
                in_doubt |= error.outcome == "unknown"
                log.warning("append_retried prefix=%r reason=%s", self._log.prefix, error)
                await asyncio.sleep(self._retry_s)

    def _entry_for(self, batch: Batch) -> Entry:
        starts_checkpoint = self._player.is_checkpoint_due
        # Release 0.3.0 takes some local attributes for state, and would dispute a checkpoint without them.
        is_quiet = starts_checkpoint and self._consumers.has_candidates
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
