"""Decides whether the backups in a store belong to this cluster's history. No I/O.

They don't if the cluster's disks were rolled back or cloned since they were written. Adding to them would
then join two histories, and a restore would give a state that never existed. Indexes and terms can't tell,
because a rolled-back cluster uses the same ones again.

So each leader's first entry has a random id, which begins an *epoch*. Every node lists the epochs of its log
(`Machine.epochs`), and each backup names the epoch of its last entry. A backup is this cluster's if the list
has the same id at that index. That needs no entry, so it survives compaction. Entries from before protocol
level 13 have the id "".

    this cluster's log     a: 1 ..... 50 | b: 51 ........ 900 | c: 901 ....
    after an outage        a: 1 ... 48                                         a gap
    after a rollback       a: 1 ........... 70                                 another history

A leader that is rolled back with a VM's memory continues its epoch. It therefore begins a new one at the
first sign of trouble with a store, which is usually its first upload. Ids can't reveal another history that
ends before that, or one that is older than level 13, so `history_check.py` also compares the entries.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, Literal

from raftkv.backup.layout.stored_log import OTHER_HISTORY, BackupEnds, other_history
from raftkv.backup.older.cutoffs import OldCutoffs
from raftkv.backup.shipping.position import Position
from raftkv.backup.shipping.worker import LONG_AGO
from raftkv.errors import StoreUnavailable
from raftkv.kv import machine
from raftkv.model import Epoch, StoreIdentity, epoch_at

Trouble = Literal["fails", "differs"]

# Trouble that returns within this time counts as the same. Otherwise a flaky store would fill the list.
RECURRENCE_S: Final = 600.0


class Ancestry:
    """A node's epochs as of the last tick. Only `epoch_at` and `objection` are for the threads of jobs."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._epochs: tuple[Epoch, ...] = ()
        self.applied = 0
        self.forgotten_before = 0  # where a full list begins
        self._comparable_from = 0  # From here on, the list or the journal can be compared with a backup.
        self.cutoffs = OldCutoffs()
        self._doubted = ""  # the id of the latest epoch that is to end
        self._troubled_at: dict[tuple[str, Trouble], float] = {}  # by a store's URL and the kind of trouble

    def observe(self, now: Position) -> None:
        self._epochs, self.applied = now.epochs, now.applied
        self.cutoffs.observe(now)
        if len(now.epochs) >= machine.EPOCHS_MAX:
            self.forgotten_before = now.epochs[0].first
            self._comparable_from = min(self.forgotten_before, now.first_index)

    def epoch_at(self, index: int) -> str:
        """Returns "" for an entry from before the first epoch that is listed."""
        return epoch_at(self._epochs, index) or ""

    def objection(
        self,
        store: StoreIdentity,
        ends: BackupEnds,
        describe: Callable[[str, str], StoreUnavailable] = other_history,
        *,
        shares_snapshot: bool = False,
    ) -> StoreUnavailable | None:
        """Returns why these backups must not be continued, or None. They must end at an applied entry.
        `describe(url, detail)` builds the error for another history. With `shares_snapshot`, the cluster's
        own store has the newest snapshot too, so a cutoff applies only to the log.

        Every backup counts, because a snapshot that a rolled-back cluster has saved into the store would
        otherwise hide the other history before it."""
        for index, epoch in reversed(ends.epochs):
            if index >= self.forgotten_before and epoch != self.epoch_at(index):
                return describe(store.url, f"has an entry {index} that is not in this cluster's history")
        if 0 < ends.last_index < self._comparable_from:
            return StoreUnavailable(
                f"the backups in {store.url} end at entry {ends.last_index}, and the cluster has had over "
                f"{machine.EPOCHS_MAX - 1} elections and store failures since. It no longer knows whether "
                "they belong to its history, so backups to that location are suspended. Keep it for "
                "restores, and use a new, empty location",
                reason=OTHER_HISTORY,
            )
        if index := self.cutoffs.excluded_entry(
            store, ends._replace(catalogue=None) if shares_snapshot else ends
        ):
            return describe(store.url, f"ends with an entry {index} that this cluster never sent")
        return None

    @property
    def renewal_index(self) -> int:
        """Where the newer half of a full list begins, or 0 for a short list. Backups that end earlier need a
        new snapshot even if no data has changed, or else their epoch would leave the list."""
        half = machine.EPOCHS_MAX // 2
        return self._epochs[-half].first if len(self._epochs) > half else 0

    def on_trouble(self, url: str, trouble: Trouble) -> None:
        """Call this for as long as the trouble lasts. The first call ends the current epoch, because this
        node may have been rolled back with its memory."""
        now = self._clock()
        if now - self._troubled_at.get((url, trouble), LONG_AGO) > RECURRENCE_S:
            self._doubted = self.epoch_at(self.applied)
        self._troubled_at[url, trouble] = now

    @property
    def needs_new_epoch(self) -> bool:
        return bool(self._epochs) and self._epochs[-1].id == self._doubted
