"""Applies committed entries to the state machine, in batches that block the event loop only briefly. No I/O.

PySyncObj's loop offers the committed entries in order, and has no bound of its own. To end a batch, `apply`
therefore raises an exception through that loop, and the next batch begins with the same entry.

Results are collected, and returned after the batch. So no caller's callback runs in the middle of that loop,
where the state machine is ahead of `last_applied`.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.kv.command import decode_entry
from raftkv.kv.machine import DiscardedTable, Machine
from raftkv.kv.operations import Forwarded
from raftkv.metrics import SHORT_BUCKETS, Histogram
from raftkv.model import Applied, Reconfigured
from raftkv.raft.core import Core
from raftkv.raft.entries import COMMANDS, MEMBERSHIP
from raftkv.raft.long_entries import LongEntries
from raftkv.raft.ports import Ports

# Applying blocks the event loop, so it yields after this much. Bytes are limited too, because all of them are
# hashed, and because watches must run before newer changes push theirs out of the history.
APPLY_COMMANDS_MAX = 2_000
APPLY_BYTES_MAX = 4 << 20


class _ApplyPaused(Exception):
    """Ends a batch. The entry that was offered has not been applied."""


class AppliedEntry:
    """`results` has one item for each command, a single one for a membership, and none for a no-op."""

    __slots__ = ("index", "results", "term")

    def __init__(self, index: int, term: int, results: list[Applied]) -> None:
        self.index = index
        self.term = term
        self.results = results


class Applier:
    """Feeds one member's state machine. Only the event loop uses it, so it needs no lock.

    `machine` returns the current state machine, and `handle` is `Engine.handle`. `continue_soon` must
    schedule another batch.
    """

    def __init__(
        self,
        core: Core,
        *,
        machine: Callable[[], Machine],
        ports: Ports,
        handle: Callable[[Callable[[], None]], None],
        continue_soon: Callable[[], None],
    ) -> None:
        self._core = core
        self._clock = core.clock
        self._machine = machine
        self._ports = ports
        self._handle = handle
        self._continue_soon = continue_soon
        self._long_entries = LongEntries(machine, ports, handle)
        self.suspended = False  # From `discard_state` until `state_replaced`, nothing may be applied.

        # The current batch.
        self._batch: list[AppliedEntry] = []
        self._batch_commands = 0
        self._batch_bytes = 0

        # Metrics since startup. They leave out the commands that a restart replays from the journal.
        self._recovered_index = core.last_index
        self.commands = 0
        self.batch_seconds = Histogram(SHORT_BUCKETS)

    def apply_batch(self) -> list[AppliedEntry]:
        """Applies committed entries until none is left or the batch is full, and returns their results."""
        core = self._core
        self._batch_commands = self._batch_bytes = 0
        started_at = self._clock()
        try:
            core.apply_committed()
        except _ApplyPaused:
            if not self._long_entries.running:  # Otherwise the end of that entry starts the next batch.
                self._continue_soon()
        self.batch_seconds.add(self._clock() - started_at)
        if core.last_applied > self._recovered_index:
            self.commands += self._batch_commands
        batch, self._batch = self._batch, []
        return batch

    def apply(self, index: int, term: int, payload: bytes) -> None:
        """Applies the entry that the core offers during `apply_batch`, or ends the batch before it."""
        is_full = self._batch_commands >= APPLY_COMMANDS_MAX or self._batch_bytes >= APPLY_BYTES_MAX
        if is_full or self._long_entries.running:
            raise _ApplyPaused
        results: list[Applied] = []
        if payload[:1] == COMMANDS:
            log_time_ms, commands = decode_entry(payload[1:])
            applied = self._long_entries.apply(index, log_time_ms, commands)
            if applied is None:
                raise _ApplyPaused
            results = applied
            markers = list(map(type, commands)).count(Forwarded)  # These are no client's commands.
            self._batch_commands += len(results) - markers
            self._batch_bytes += len(payload)
        else:
            self._machine().advance(index)  # A no-op or a membership changes no data.
            if payload[:1] == MEMBERSHIP:
                results = [Applied(index, Reconfigured(self._core.members.at(index)))]
        self._batch.append(AppliedEntry(index, term, results))

    def discard_state(self, on_done: Callable[[], None]) -> None:
        """Frees the keys and values, to make room for those of a snapshot, and then calls `on_done`."""

        def discard() -> None:
            self._long_entries.cancel()
            machine = self._machine()
            items = machine.items
            machine.items = DiscardedTable(items)
            if not items.has_views:  # Otherwise its last reader frees it.
                self._ports.run("snapshot", items.clear, lambda _: None)
            on_done()

        self.suspended = True
        # An empty job waits for the thread, which may still be applying a long entry to a copy.
        self._ports.run("snapshot", lambda: None, lambda _: self._handle(discard))

    def state_replaced(self) -> None:
        self.suspended = False
        self._long_entries.cancel()
