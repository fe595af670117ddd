"""Takes the place of the `LogShipper` on a node that backs up only snapshots. Sans-IO."""

from __future__ import annotations

from typing import Final

from raftkv.backup.position import Position
from raftkv.backup.snapshot_shipper import SnapshotShipper
from raftkv.backup.stored_log import other_history
from raftkv.backup.uploads import Upload
from raftkv.errors import StoreUnavailable

EVERYTHING: Final = 1 << 62  # above every log index


class WithoutLog:
    """Sends nothing, and lets the journal drop every entry.

    There is no stored log to compare with, so a leader whose disk was rolled back is recognized only by a
    snapshot from its future.
    """

    archived: Final = EVERYTHING
    gap: Final = 0
    setbacks: Final = 0
    running: Final = False
    awaits_comparison: Final = False

    def __init__(self, url: str, snapshots: SnapshotShipper) -> None:
        self._url = url
        self._snapshots = snapshots
        self.divergence: StoreUnavailable | None = None

    @property
    def is_confirmed(self) -> bool:
        return self._snapshots.schedule.has_checked and self.divergence is None

    def advance(self, now: Position, *, may_send: bool, snapshot: Upload | None) -> None:
        if now.term is None:  # A deposed leader is behind the store without having diverged.
            self.divergence = None
        elif self.divergence is None and snapshot is not None and snapshot.index > now.applied:
            detail = f"has entries up to {snapshot.index}, and this cluster's log ends at {now.applied}"
            self.divergence = other_history(self._url, detail)
            self._snapshots.recheck_store()  # That job fails, which puts the error into the status.

    def restate(self) -> None: ...

    def stop(self) -> None: ...
