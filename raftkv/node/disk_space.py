"""Keeps a node able to free its own disk space.

What counts is not the free space, but the **room**: what would be left if the next snapshot were written now.
While the room is positive, the node can replace its journal by a snapshot, and that snapshot by a smaller one
after keys were deleted. As the room shrinks, these steps follow each other:

1. The node keeps only one snapshot, takes the next one early, and keeps a shorter journal.
2. The leader rejects writes that add data (`service/capacity.py`), and cuts the history.
3. The leader accepts only deletes.
4. The journal waits for space (`raft/full_journal.py`). A follower gets out of that with a snapshot from the
   leader, once enough keys are deleted (`CatchUp.rescue`).

Other programs can't take the space that the next snapshot needs, because `journal/reserve.py` holds it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from raftkv.journal import reserve
from raftkv.node.data_directory import DataDirectory
from raftkv.raft.engine import Engine
from raftkv.raft.status import Room

# Space is saved from this far above the minimum, so that writes aren't rejected for a journal that is merely
# long. It is the journal that builds up between two snapshots of a small state.
SAVING_BYTES: Final = 64 << 20
GAIN_SHARE_DIVISOR: Final = 8  # an early snapshot should free at least this share of what it writes


class DiskSpace:
    def __init__(self, directory: DataDirectory, engine: Engine) -> None:
        self._directory = directory
        self._engine = engine
        self._measured_demand = self._demand()
        engine.compaction.on_adopted = directory.reserve.renew_journal_part

    async def measure(self, room_bytes_min: int) -> Room:
        """Adjusts the reserve, and saves space if little more than `room_bytes_min` is left. Raises OSError.
        A hung disk blocks only an executor thread."""
        engine, demand = self._engine, self._demand()
        replaceable = engine.compaction.replaceable_bytes
        needed = engine.machine.image_bytes - replaceable
        room = await asyncio.to_thread(self._measure, needed)
        self._measured_demand = demand
        engine.handle(lambda: self._save(room, room_bytes_min + SAVING_BYTES, replaceable))
        return room

    def on_room_of_others(self, callback: Callable[[], None]) -> None:
        self._engine.fitness.on_room = callback

    @property
    def least_room_of_others(self) -> int | None:
        return self._engine.fitness.least_room_bytes()

    @property
    def followers_room_bytes(self) -> int | None:
        """See `FitnessMonitor.followers_room_bytes`."""
        return self._engine.fitness.followers_room_bytes()

    def expected_room_of_followers(self, copies: int) -> int | None:
        """See `FitnessMonitor.expected_room_bytes`."""
        return self._engine.fitness.expected_room_bytes(copies)

    @property
    def low_rooms_of_others(self) -> Collection[int]:
        return self._engine.fitness.low_rooms().values()

    @property
    def spaces_of_full_members(self) -> Collection[int]:
        return self._engine.fitness.spaces_of_full_members()

    @property
    def space_bytes(self) -> int | None:
        """While the journal waits for space, how large a snapshot from the leader may be."""
        if not self._engine.full_journal.waits:
            return None
        files = self._directory.reserve.files - reserve.LAST_FILES
        return max(files * reserve.RESERVE_FILE_BYTES, reserve.RESERVE_FILE_BYTES // GAIN_SHARE_DIVISOR)

    def used_since_measured(self) -> int:
        """How much less room there is than `measure` found. One second of writes can take more than is
        left."""
        return self._demand() - self._measured_demand

    def _demand(self) -> int:
        return self._engine.wal.appended_bytes + self._engine.machine.image_bytes

    def _measure(self, needed_bytes: int) -> Room:
        held, disk = self._directory.reserve, self._directory.journal
        held.resize(max(0, needed_bytes))
        inodes = disk.free_inodes()
        return Room(
            disk.free_bytes() + held.bytes - needed_bytes,
            None if inodes is None else inodes + held.files - reserve.files_for(needed_bytes),
        )

    def _save(self, room: Room, comfortable_bytes: int, replaceable_bytes: int) -> None:
        compaction, file_bytes = self._engine.compaction, reserve.RESERVE_FILE_BYTES
        left = room.bytes
        if room.inodes is not None and room.inodes < 2 * reserve.JOURNAL_FILES:
            left = min(left, room.inodes * file_bytes)
        if left - replaceable_bytes < comfortable_bytes:
            compaction.keep_one_snapshot()
        image_bytes = self._engine.machine.image_bytes
        # On a tiny volume, even less than a file decides whether writes are accepted again.
        least = min(file_bytes, max(image_bytes, file_bytes // GAIN_SHARE_DIVISOR))
        gain = max(least, min(image_bytes // GAIN_SHARE_DIVISOR, left // 2))
        compaction.save_space(left if left < comfortable_bytes else None, gain_bytes_min=gain)
