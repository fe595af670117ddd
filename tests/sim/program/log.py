"""Turns committed Raft entries into the log of changes that the checker verifies.

The entries go through a state machine that never crashes. The checker trusts nothing that it computes.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import TYPE_CHECKING

from raftkv.kv import command, record
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import EXPIRED
from raftkv.kv.machine import Machine
from raftkv.kv.operations.values import TrimHistory
from tests.model.history import History, Revision, Violation
from tests.model.store import Compact, Item
from tests.sim.node import fingerprint
from tests.sim.program.values import StoredValues

if TYPE_CHECKING:
    from tests.sim.program.world import World

LOG_TIME_SLACK_MS = 100
CLOCK_RATE_MAX = 1.06


class CommittedLog:
    def __init__(self, world: World, history: History) -> None:
        self.machine = Machine()
        self.values = StoredValues(world, self.machine)
        self.is_replaying = False  # Entries before a restore may refer to objects that are gone.
        self._history = history

    def apply(self, index: int, payload: bytes) -> Hashable:
        """Takes the next committed entry, and returns a fingerprint of the state after it."""
        if payload[:1] == b"\x00":
            self._apply_commands(index, payload[1:])
        else:
            self.machine.advance(index)
        state = fingerprint(self.machine)
        if not self.is_replaying:
            self.values.applied()
        return state

    def _apply_commands(self, index: int, payload: bytes) -> None:
        machine = self.machine
        log_time_ms, commands = command.decode_entry(payload)
        self._check_log_time(log_time_ms)
        for operation in commands:
            before = max(machine.revision, 1)
            machine.apply(index, log_time_ms, operation)
            if machine.revision > before:
                self._record(before)
            if isinstance(operation, TrimHistory):  # To the checker, this is a compaction without a response.
                self._history.begin("leader", Compact(operation.revision)).unresolved = 1

    def _record(self, after: int) -> None:
        """Reads the changes before the entry ends, since a small history may drop them then."""
        revisions = {self.machine.revision: {}}
        expired = set()
        for revision, key, _, new in self.machine.open_history.new:
            if revision > after:
                revisions.setdefault(revision, {})[key.decode()] = (
                    None if is_gone(new) else self._item(key, new)
                )
                if new == EXPIRED:
                    expired.add(revision)
        for number in sorted(revisions):
            self._history.log.append(
                Revision(number, revisions[number], self._history.now(), number in expired)
            )

    def _check_log_time(self, log_time_ms: int) -> None:
        """Outcomes of idempotent writes expire by log time, so it must not run faster than the clocks."""
        now = self._history.clock()
        if log_time_ms > (now * CLOCK_RATE_MAX + self._history.clock_jumps_s) * 1000 + LOG_TIME_SLACK_MS:
            raise Violation("log time", f"log time is {log_time_ms} ms after {now:.3f} s")

    def _item(self, key: bytes, stored: bytes) -> Item:
        """No client changes the lease of an old value, so only a large value is written as a reference."""
        reference = record.reference(stored)
        value = record.value(stored) if reference is None else self.values.large_value(reference)
        created, modified, version, _ = record.unpack_head(stored)
        return Item(key.decode(), value.decode(), created, modified, version, record.lease(stored))
