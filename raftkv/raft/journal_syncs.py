"""Writes the journal in batches, and holds back the messages that must wait for them. No I/O.

One batch is written at a time, and whatever is appended during its sync goes into the next. So the slower the
disk is, the more writes share a sync (group commit).

A vote or an acknowledgement waits in the *gate* until what it claims is on disk. All other messages leave at
once. In particular, a leader sends new entries while its own disk is still writing them, so a commit waits
for one disk write instead of two.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from raftkv.raft.core.core import Core
from raftkv.raft.full_journal import FullJournal
from raftkv.raft.messages import Message
from raftkv.raft.ports import Hooks, Ports
from raftkv.storage.journal.batch import Batch
from raftkv.storage.journal.wal import Wal

SLOW_S: Final = 0.5
FAST_S: Final = 0.25  # The gap to `SLOW_S` keeps a borderline disk from flapping between slow and fast.
FAST_SYNCS_MIN: Final = 3  # This many in a row show that the disk has recovered.
# A write may have to wait for a probe (a sync that only measures the disk), so the pause after one is this
# many times its duration.
PROBE_PAUSE_FACTOR: Final = 10
PROBE_PAUSE_S_MAX: Final = 30.0
SYNC_S_MAX: Final = 5.0  # Beyond this a disk counts as hung. A slow one syncs the largest entry within 1 s.


class JournalSyncs:
    """Once a batch is durable, the messages that waited for it leave, and a leader commits what it can.

    `handle` runs an input of the engine. `fail` stops the node, since a failed sync may have lost data. Only
    a write that has found no space is repeated.

    Only `Wal.write` runs on the journal's thread.
    """

    def __init__(
        self,
        core: Core,
        wal: Wal,
        *,
        gate: DurabilityGate,
        ports: Ports,
        hooks: Hooks,
        handle: Callable[[Callable[[], None]], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._wal = wal
        self._ports = ports
        self.timer = SyncTimer(core.clock)
        self.full_journal = FullJournal(core.name, core.clock)
        self._gate = gate
        self._replication = core.replication
        self._hooks = hooks
        self._handle = handle
        self._fail = fail

    def start(self) -> None:
        """Starts writing what was appended since the last batch, unless a sync is still running."""
        batch = self._wal.cut()
        if batch is None:
            return
        self.timer.began()
        self._write(batch)

    def why_stalled(self) -> str:
        """Explains why the current sync will not end soon, or returns "" if it will or there is none."""
        if self.full_journal.waits:
            return (
                "the disk is full, and the journal waits for space: free some space, or enlarge the volume. "
                "If the volume is not full, raise the limit on open files"
            )
        if hung_s := self.timer.hung_s:
            return f"the disk has not responded for {hung_s:.0f} s, and the journal waits for it"
        return ""

    def _write(self, batch: Batch) -> None:
        """Lets the kernel sync the batch in the background if it can, and otherwise the journal's thread."""

        def synced(result: Any) -> None:
            if isinstance(result, BaseException) and self._wal.may_retry(result):
                self.full_journal.wait(lambda: self._write(self._wal.for_retry(batch)), result.__cause__)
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
            self._hooks.on_sync(self._wal.sync_seconds_last, batch.group.frame_bytes)
        if self.full_journal.waits:
            self.full_journal.end()
        self._gate.release()
        self._replication.advance_commit()


class _Held:
    __slots__ = ("message", "peer", "position")

    def __init__(self, position: int, peer: str, message: Message) -> None:
        self.position = position
        self.peer = peer
        self.message = message


class DurabilityGate:
    """Holds each message until the journal is durable up to its position. Those that wait stay in order."""

    def __init__(self, wal: Wal, send: Callable[[str, Message], None]) -> None:
        self._wal = wal
        self._send = send
        self._waiting: deque[_Held] = deque()  # Their positions never decrease.

    def send(self, peer: str, message: Message, position: int) -> None:
        if position <= self._wal.durable_position:
            self._send(peer, message)
        else:
            self._waiting.append(_Held(position, peer, message))

    def release(self) -> None:
        """Sends the messages whose position has become durable. Call it after each sync."""
        while self._waiting and self._waiting[0].position <= self._wal.durable_position:
            held = self._waiting.popleft()
            self._send(held.peer, held.message)


class SyncTimer:
    """Tells a slow disk from a single slow sync. Syncs never overlap, and `running` is true during one.

    The durations of slow syncs add up, and `health/assessment.py` judges the sum. It returns to zero only
    after several fast syncs in a row. Until then the disk is under suspicion, and is synced now and then even
    if nothing was written. Such a sync is a *probe*.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.running = False
        self._clock = clock
        self._began_at = 0.0  # when the latest sync began
        self._probe_at = 0.0  # the earliest time for the next probe
        self._slow_s = 0.0  # `slow_s` without the current sync
        self._fast_syncs = 0  # consecutive fast syncs since the last slow one

    def began(self) -> None:
        self.running, self._began_at = True, self._clock()

    def ended(self) -> None:
        self.running = False
        now = self._clock()
        seconds = now - self._began_at
        is_first = not self._slow_s  # One slow sync says little, so the first probe follows at once.
        if seconds > SLOW_S:
            self._slow_s += seconds
        if self._slow_s:
            self._fast_syncs = self._fast_syncs + 1 if seconds < FAST_S else 0
            self._probe_at = now if is_first else now + min(PROBE_PAUSE_FACTOR * seconds, PROBE_PAUSE_S_MAX)
            if self._fast_syncs >= FAST_SYNCS_MIN:
                self._slow_s = 0.0

    @property
    def running_s(self) -> float:
        """How long the current sync has been running, or 0 if there is none."""
        return self._clock() - self._began_at if self.running else 0.0

    @property
    def hung_s(self) -> float:
        """Like `running_s`, but 0 unless the disk counts as hung."""
        running_s = self.running_s
        return running_s if running_s > SYNC_S_MAX else 0.0

    @property
    def slow_s(self) -> float:
        """The time spent in slow syncs, including the current one, since the disk was last fast."""
        running_s = self.running_s
        return self._slow_s + (running_s if running_s > SLOW_S else 0.0)

    def needs_probe(self, *, is_urgent: bool) -> bool:
        """Whether to sync although nothing was written. An idle node would never see its disk recover. An
        urgent probe does not wait for its pause."""
        return bool(self._slow_s) and not self.running and (is_urgent or self._clock() >= self._probe_at)
