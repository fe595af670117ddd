"""Decides whether the log has grown enough for a snapshot. `compaction.py` takes it. No I/O.

A snapshot rewrites the whole state. So that a write costs the same at any size of data, the journal may grow
about as large as the state before the next snapshot is due. Two factors apply to the configured limits:

- The *scale* raises them for a large state. With a limit of 64 MiB and 640 MiB of data, it is 10.
- The *share* lowers them, by a different amount on each member. Otherwise all members would be busy with a
  snapshot at once, and every write would wait. Three voters have the shares 1, 5/6 and 2/3.

A snapshot is due earlier if a restart would spend too long on the journal (`snapshot/lull.py`).
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.kv.machine import Machine
from raftkv.raft.core import Core
from raftkv.raft.log_trimming import LOG_BYTES_MAX, CompactionLimits, LogSize
from raftkv.snapshot.lull import BUSY_LOADS_MAX, Lull, replay_in_loads

SHARE_MIN = 0.5


class SnapshotSchedule:
    """One member's rules for when a snapshot is due. `growth` is the size of the log after the latest one."""

    def __init__(self, core: Core, machine: Callable[[], Machine], limits: CompactionLimits) -> None:
        self._core = core
        self._machine = machine
        self._limits = limits
        self._lull = Lull()

    def may_be_due(self, growth: LogSize) -> bool:
        """Whether the smallest share of the limits is reached. This is much cheaper than `is_due`."""
        return self._limits.are_reached(growth, SHARE_MIN)

    def is_due(self, growth: LogSize) -> bool:
        """Whether a snapshot should start, however busy this member is."""
        share = self._share
        replay_is_too_slow = self._replay_in_loads >= share * BUSY_LOADS_MAX
        return replay_is_too_slow or self._limits.are_reached(growth, share * self._scale)

    def is_overdue(self, growth: LogSize) -> bool:
        """Whether the journal has grown by the limits once more since a snapshot became due."""
        entries, size = growth
        factor = self._scale + 1
        return entries >= factor * self._limits.log_entries_max or size >= factor * self._limits.log_bytes_max

    def poll_lull(self, now: float) -> bool:
        """Samples the rate of writes. Returns True at the end of a quiet period, if a restart would take at
        least as long to replay the journal as to load the state."""
        in_lull = self._lull.has_passed(now, self._machine().open_history.unsaved_writes)
        return in_lull and self._replay_in_loads >= 1

    @property
    def allows_long_journal(self) -> bool:
        """Whether the state is so large that the journal may exceed the configured limits."""
        return self._scale > 1

    @property
    def state_bytes(self) -> int:
        """Roughly the size of a snapshot before compression."""
        machine = self._machine()
        return machine.items.bytes + machine.open_history.bytes_kept + machine.idempotency.memory_bytes

    @property
    def _scale(self) -> float:
        # A limit below the default is meant to keep the journal small. So the history of changes is measured
        # against the default at least, or its size alone would undo such a limit.
        limit, history_bytes = self._limits.log_bytes_max, self._machine().open_history.bytes_kept
        data_bytes = self.state_bytes - history_bytes
        return max(1.0, data_bytes / limit + history_bytes / max(limit, LOG_BYTES_MAX))

    @property
    def _share(self) -> float:
        name, voters = self._core.name, self._core.members.voters
        rank = len([voter for voter in voters if voter < name])
        return 1 - (1 - SHARE_MIN) * rank / len(voters)

    @property
    def _replay_in_loads(self) -> float:
        """How many times longer a restart would take to replay the journal than to load the state."""
        machine = self._machine()
        history = machine.open_history
        return replay_in_loads(history.unsaved_writes, machine.keys + history.count, self.state_bytes)
