"""Measures a node's disk for the rules in `stages.py`, and saves space when they say so.

Other programs can't take the space that the next snapshot needs, because the node holds it in its reserve
(`storage/journal/reserve.py`).

`machine.image_bytes` is the size of the next snapshot before compression. `replaceable_bytes` is used space
that this snapshot can count on: that of older snapshots, and what is written of it already.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import NamedTuple

from raftkv.raft.disk_space.peer_headroom import PeerHeadroom
from raftkv.raft.disk_space.stages import (
    Disk,
    Stage,
    Usage,
    compressed_snapshot_bytes,
    counts_on_compression,
    snapshot_gain_bytes_min,
    stage_of,
    usable_bytes,
)
from raftkv.raft.engine import Engine
from raftkv.raft.status import DiskHeadroom
from raftkv.storage.journal import reserve
from raftkv.storage.journal.disk import Volume
from raftkv.storage.snapshot.codec import Manifest


class _Sizes(NamedTuple):
    """The node's sizes at one moment."""

    appended_bytes: int  # `MemoryLog.appended_bytes`, from which later writes are counted
    journal_bytes: int  # what the next snapshot would free
    snapshot: Manifest | None


class DiskSpace:
    """The headroom on this node's disk, and what the other members have reported about theirs.

    Only `measure` touches the disk. Between its calls, the readings are extrapolated from the writes.
    """

    def __init__(self, engine: Engine, volume: Volume, held: reserve.Reserve) -> None:
        self._volume = volume
        self._reserve = held
        self._engine = engine
        self.others = PeerHeadroom(engine)
        # These three are as of the latest `measure`.
        self._last_sizes = self._current_sizes()
        self._headroom_bytes_min = 0
        self._next_snapshot_bytes = engine.machine.image_bytes

    async def measure(self, headroom_bytes_min: int) -> DiskHeadroom:
        """Adjusts the reserve, and saves space if little more than `headroom_bytes_min` is left. Raises
        OSError. A hung disk blocks only an executor thread."""
        engine, sizes = self._engine, self._current_sizes()
        replaceable = engine.compaction.replaceable_bytes
        snapshot_bytes = self._estimate_snapshot(sizes, headroom_bytes_min)
        headroom = await asyncio.to_thread(self._reserve_and_read, snapshot_bytes - replaceable)
        self._last_sizes = sizes
        self._headroom_bytes_min = headroom_bytes_min
        self._next_snapshot_bytes = snapshot_bytes
        engine.handle(lambda: self._save(headroom, headroom_bytes_min, replaceable))
        return headroom

    @property
    def space_bytes(self) -> int | None:
        """While the journal waits for space, how large a snapshot from the leader may be. Else None."""
        if not self._engine.syncs.full_journal.waits:
            return None
        files = self._reserve.files - reserve.LAST_FILES
        return max(files * reserve.RESERVE_FILE_BYTES, reserve.rescue_bytes())

    def usage(self) -> Usage:
        """Returns the sizes of the node's files, with the writes since `measure` but not the deletions."""
        return self._usage_since(self._last_sizes)

    def _usage_since(self, sizes: _Sizes) -> Usage:
        machine, snapshot = self._engine.machine, sizes.snapshot
        return Usage(
            image_bytes=machine.image_bytes,
            data_bytes=machine.bytes,
            history_bytes=machine.open_history.bytes_kept,
            snapshot_bytes=0 if snapshot is None else snapshot.bytes,
            snapshot_raw_bytes=0 if snapshot is None else snapshot.raw_bytes,
            snapshot_shared_bytes=0 if snapshot is None else snapshot.shared_bytes or 0,
            journal_bytes=sizes.journal_bytes + self._appended_since(sizes),
        )

    def used_since_measured(self) -> int:
        """How much less headroom there is than `measure` found. One second of writes can take more than is
        left."""
        snapshot_bytes = self._estimate_snapshot(self._last_sizes, self._headroom_bytes_min)
        return self._appended_since(self._last_sizes) + snapshot_bytes - self._next_snapshot_bytes

    def _estimate_snapshot(self, sizes: _Sizes, headroom_bytes_min: int) -> int:
        if counts_on_compression(headroom_bytes_min):
            return compressed_snapshot_bytes(self._usage_since(sizes))
        return self._engine.machine.image_bytes

    def _appended_since(self, sizes: _Sizes) -> int:
        return self._engine.wal.memory.appended_bytes - sizes.appended_bytes

    def _current_sizes(self) -> _Sizes:
        wal, compaction = self._engine.wal, self._engine.compaction
        # Just after a snapshot, few entries follow it, but the segments before it are still on the disk.
        journal_bytes = max(compaction.journal_bytes, wal.closed_bytes)
        return _Sizes(wal.memory.appended_bytes, journal_bytes, compaction.manifest)

    def _reserve_and_read(self, needed_bytes: int) -> DiskHeadroom:
        """Reserves what the next snapshot needs, and returns what would be left after it. Blocks.

        The reserve counts as free, because it is given up for that snapshot. So the headroom is the same
        whether or not the reserve could grow, and is negative if the snapshot would not fit.
        """
        held, disk = self._reserve, self._volume
        held.resize(max(0, needed_bytes))
        inodes = disk.free_inodes()
        return DiskHeadroom(
            disk.free_bytes() + held.bytes - needed_bytes,
            None if inodes is None else inodes + held.files - reserve.files_for(needed_bytes),
        )

    def _save(self, headroom: DiskHeadroom, headroom_bytes_min: int, replaceable_bytes: int) -> None:
        """Gives up the older snapshots first, which costs no writing. The headroom already counts their
        space, so an early snapshot follows only if that is not enough."""
        compaction = self._engine.compaction
        beside_older_snapshots = replace(headroom, bytes=headroom.bytes - replaceable_bytes)
        if stage_of(Disk(beside_older_snapshots, headroom_bytes_min)) >= Stage.SAVING:
            compaction.keep_one_snapshot()
        if stage_of(Disk(headroom, headroom_bytes_min)) >= Stage.SAVING:
            gain_bytes_min = snapshot_gain_bytes_min(headroom, self._engine.machine.image_bytes)
            compaction.save_space(usable_bytes(headroom), gain_bytes_min=gain_bytes_min)
        else:
            compaction.stop_saving_space()
