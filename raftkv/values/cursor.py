"""Goes through the keys once, and gathers batches of values for the mover (`mover.py`).

Other tasks run between two pages of keys, so a record in a batch may be outdated. That is harmless: the
command that moves a value names its revision, and the state machine skips a key that has changed since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key, Record
from raftkv.values.packs import Pairs

PACK_VALUES_MAX: Final = 2_000  # Applying that many moves blocks the loop for about 10 ms.
ENTRY_BYTES: Final = 1 << 20  # of the keys in a move, and of the values in a recall
KEYS_AT_ONCE: Final = 1_000


@dataclass(slots=True)
class Batch:
    """The records for one pack or one recall."""

    pairs: Pairs = field(default_factory=list)
    key_bytes: int = 0
    value_bytes: int = 0

    def add(self, key: Key, found: Record) -> None:
        self.pairs.append((key, found))
        self.key_bytes += len(key)
        self.value_bytes += record.value_length(found)

    @property
    def has_cold_values(self) -> bool:
        return any(record.is_reference(found) for _, found in self.pairs)

    def is_full(self, bytes_max: int) -> bool:
        fills_an_entry = len(self.pairs) >= PACK_VALUES_MAX or self.key_bytes >= ENTRY_BYTES
        return fills_an_entry or self.value_bytes >= bytes_max


class Cursor:
    """One round, from the first key to the last."""

    def __init__(self, machine: Callable[[], Machine]) -> None:
        self._machine = machine
        self._next_key: Key | None = b""  # None after the last key
        self._batch_start: Key | None = b""  # where the latest batch began
        self.moved_bytes = 0
        # If the history were trimmed up to this revision, the values that had to be skipped could move.
        self.blocked_revision = 0  # 0 if no value waits for that

    @property
    def has_ended(self) -> bool:
        return self._next_key is None

    def repeat_batch(self) -> None:
        """Goes back, so that the next batch begins where the latest one did."""
        self._next_key = self._batch_start

    def on_moved(self, value_bytes: int) -> None:
        self.moved_bytes += value_bytes

    async def gather(self, wanted: Callable[[Record], bool], bytes_max: int) -> Batch:
        """Advances the cursor until the batch is full or the round ends.

        A value whose write is still in the history can't move. The cursor notes its revision, so that the
        history can be trimmed for it. Merely rewriting a sparse pack is not worth that.
        """
        batch, self._batch_start = Batch(), self._next_key
        while self._next_key is not None:
            machine = self._machine()
            floor, draining = machine.history.floor, machine.objects.mode == "draining"
            keys, records, self._next_key = machine.items.read(self._next_key, None, KEYS_AT_ONCE)
            for key, found in zip(keys, records, strict=True):
                if not wanted(found):
                    continue
                if (revision := record.mod_revision(found)) <= floor:
                    batch.add(key, found)
                elif draining or not record.is_reference(found):
                    self.blocked_revision = max(self.blocked_revision, revision)
                if batch.is_full(bytes_max):
                    self._next_key = key + b"\0"  # the smallest key after this one
                    return batch
            await asyncio.sleep(0)
        return batch
