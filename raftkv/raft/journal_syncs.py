"""Writes the journal in batches, one at a time. No I/O.

Whatever is appended during a sync goes into the next batch. So the slower the disk is, the more writes share
a sync (group commit).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftkv.journal.batch import Batch
from raftkv.journal.wal import Wal
from raftkv.raft.durability_gate import DurabilityGate
from raftkv.raft.full_journal import FullJournal
from raftkv.raft.ports import Ports
from raftkv.raft.sync_timer import SyncTimer


class JournalSyncs:
    """Once a batch is durable, the messages that waited for it leave, and `on_durable` is called.

    `handle` runs an input of the engine. `fail` stops the node, since a failed sync may have lost data. Only
    a write that has found no space is repeated.

    Only the event loop uses it, so it needs no lock. It hands the journal's thread just `Wal.write`.
    """

    def __init__(
        self,
        wal: Wal,
        ports: Ports,
        *,
        node: str,
        clock: Callable[[], float],
        gate: DurabilityGate,
        on_durable: Callable[[], None],
        measure: Callable[[float, int], None],
        handle: Callable[[Callable[[], None]], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._wal = wal
        self._ports = ports
        self.timer = SyncTimer(clock)
        self.full_journal = FullJournal(node, clock)
        self._gate = gate
        self._on_durable = on_durable
        self._measure = measure  # gets the seconds and the bytes of each sync
        self._handle = handle
        self._fail = fail

    def start(self) -> None:
        """Starts writing what was appended since the last batch, unless a sync is still running."""
        if self.timer.running:
            return
        batch = self._wal.cut()
        if batch is None:
            return
        self.timer.began()
        self._write(batch)

    def why_stalled(self) -> str:
        """Explains why the current sync will not end soon, or returns "" if it will or there is none."""
        if self.full_journal.waits:
            return "the disk is full, and the journal waits for space: free some, or enlarge the volume"
        if hung_s := self.timer.hung_s:
            return f"the disk has not responded for {hung_s:.0f} s, and the journal waits for it"
        return ""

    def _write(self, batch: Batch) -> None:
        """Lets the kernel sync the batch in the background if it can, and otherwise the journal's thread."""

        def synced(result: Any) -> None:
            if isinstance(result, BaseException) and self._wal.may_retry(result):
                self.full_journal.wait(lambda: self._write(self._wal.for_retry(batch)))
                return
            self.timer.ended()
            if isinstance(result, BaseException):
                self._fail(result)
                return
            self._handle(lambda: self._finish(batch))

        if not self._wal.begin_write(batch, synced):
            self._ports.run("journal", lambda: self._wal.write(batch), synced)

    def _finish(self, batch: Batch) -> None:
        self._wal.synced(batch)
        if batch.group is not None:
            self._measure(self._wal.sync_seconds_last, batch.group.frame_bytes)
        if self.full_journal.waits:
            self.full_journal.end()
        self._gate.release()
        self._on_durable()
