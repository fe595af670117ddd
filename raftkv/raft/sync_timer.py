"""Tells a slow disk from a single slow sync. No I/O.

The durations of slow syncs add up, and `fitness.py` judges the sum. It returns to zero only after several
fast syncs in a row. Until then the disk is under suspicion, and is synced now and then even if nothing was
written. Such a sync is a *probe*.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

SLOW_S: Final = 0.5
FAST_S: Final = 0.25  # The gap to `SLOW_S` keeps a borderline disk from changing sides all the time.
FAST_SYNCS_MIN: Final = 3  # This many in a row show that the disk has recovered.
# A write may have to wait for a probe, so probes take only a small share of the disk's time.
PROBE_PAUSE_FACTOR: Final = 10
PROBE_PAUSE_S_MAX: Final = 30.0
SYNC_S_MAX: Final = 5.0  # Beyond this a disk counts as hung. A slow one syncs the largest entry within 1 s.


class SyncTimer:
    """Times the journal's syncs, which never overlap. `running` is true from `began` until `ended`."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.running = False
        self._clock = clock
        self._began_at = 0.0  # of the latest sync
        self._probe_at = 0.0  # the earliest time for the next probe
        self._slow_s = 0.0  # `slow_s` without the current sync
        self._fast_syncs = 0  # in a row, counted only while the disk is under suspicion

    def began(self) -> None:
        self.running, self._began_at = True, self._clock()

    def ended(self) -> None:
        self.running = False
        now = self._clock()
        seconds = now - self._began_at
        if seconds > SLOW_S:
            self._slow_s += seconds
        if self._slow_s:
            self._fast_syncs = self._fast_syncs + 1 if seconds < FAST_S else 0
            self._probe_at = now + min(PROBE_PAUSE_FACTOR * seconds, PROBE_PAUSE_S_MAX)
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

    @property
    def needs_probe(self) -> bool:
        """Whether to sync although nothing was written. An idle node would never see its disk recover."""
        return bool(self._slow_s) and not self.running and self._clock() >= self._probe_at
