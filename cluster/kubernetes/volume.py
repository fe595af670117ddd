"""Replaces the data directory on a member's volume, so that a crash leaves either the old or the new data.

node                  the data directory
node.hold             the hold
node.partial          new data that is being written, and that the next attempt discards
node.next             new data that is committed, and becomes the data directory when the hold is released
before-recovery-N     an earlier data directory, which only the operator deletes
"""

from __future__ import annotations

import shutil
from itertools import count
from pathlib import Path

from raftkv.node.data_directory import RESERVE_DIRECTORY
from raftkv.node.in_place import hold_file
from raftkv.system.sync import sync_directory

OLD_DATA = "before-recovery-"


class VolumeFiles:
    """The methods raise OSError. Call `begin`, `commit` and `clear` only on a held, stopped node."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._root = data_dir.parent
        self._hold = hold_file(data_dir)
        self._partial = Path(f"{data_dir}.partial")
        self._next = Path(f"{data_dir}.next")

    @property
    def data(self) -> Path:
        """The data that the node will start with."""
        return self._next if self._next.exists() else self._data_dir

    @property
    def is_held(self) -> bool:
        return self._hold.exists()

    def hold(self) -> None:
        self._hold.touch()
        sync_directory(self._root)

    def begin(self) -> Path:
        """Returns an empty directory for the new data."""
        self._settle()
        # These files only hold space, which the new data needs. A node that starts again recreates them.
        for directory in (self._data_dir, *self._root.glob(f"{OLD_DATA}*")):
            shutil.rmtree(directory / RESERVE_DIRECTORY, ignore_errors=True)
        self._partial.mkdir(mode=0o700)
        return self._partial

    def commit(self) -> None:
        self._partial.rename(self._next)
        sync_directory(self._root)

    def clear(self) -> None:
        self.begin()
        self.commit()

    def release(self) -> None:
        self._settle()
        self._hold.unlink(missing_ok=True)
        sync_directory(self._root)

    def _settle(self) -> None:
        if self._partial.exists():
            shutil.rmtree(self._partial)
        if not self._next.exists():
            return
        if self._data_dir.exists():
            names = (self._root / f"{OLD_DATA}{number}" for number in count(1))
            self._data_dir.rename(next(each for each in names if not each.exists()))
        self._next.rename(self._data_dir)
        sync_directory(self._root)
