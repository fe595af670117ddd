"""A node's room is what its next snapshot would leave, and it saves space before the room runs out."""

from __future__ import annotations

import pytest

from raftkv.kv.operations import BeginTerm
from raftkv.raft.disk_space.space import DiskSpace
from raftkv.raft.disk_space.stages import SAVING_BYTES
from raftkv.raft.status import DiskHeadroom
from raftkv.storage.journal.reserve import JOURNAL_FILES, LAST_FILES, RESERVE_FILE_BYTES, Reserve
from tests.unit.raft.snapshots.solo import Solo
from tests.unit.storage.journal.volumes import volume


class OnVolume(Solo):
    def __init__(self, inodes: int = 1000) -> None:
        super().__init__()
        self.volume = volume(100)
        self.volume.free_inodes = lambda: inodes - len(self.volume.names())
        self.reserve = Reserve(lambda: self.volume)
        self.space = DiskSpace(self.engine, self.volume, self.reserve)


async def test_the_room_includes_the_reserve_and_excludes_the_next_snapshot() -> None:
    node = OnVolume()
    node.write(size=5000)
    assert node.space.used_since_measured() > 2 * 5000  # once in the journal, and once in the snapshot
    headroom = await node.space.measure(0)
    assert headroom == DiskHeadroom(node.volume.capacity_bytes - node.engine.machine.image_bytes, 999)
    assert (node.reserve.files, node.space.used_since_measured()) == (JOURNAL_FILES + 1, 0)
    assert node.space.space_bytes is None
    node.engine.syncs.full_journal.wait(lambda: None)
    assert node.space.space_bytes == node.reserve.bytes - LAST_FILES * RESERVE_FILE_BYTES


@pytest.mark.parametrize("lack", [None, "bytes", "inodes"])
async def test_only_a_low_disk_keeps_one_snapshot_and_takes_the_next_early(lack: str | None) -> None:
    node = OnVolume(inodes=JOURNAL_FILES if lack == "inodes" else 1000)
    node.run(BeginTerm(1, 1, 1, 0))  # With a history, a snapshot would free none of the overwritten values.
    headroom_bytes_min = node.volume.capacity_bytes - SAVING_BYTES if lack == "bytes" else 0
    for _ in range(2):
        node.write()
        node.request()
    await node.space.measure(headroom_bytes_min)
    node.settle()
    assert len(node.snapshots._snapshots.kept) == (1 if lack else 2)
    node.write(3, size=100_000)
    await node.space.measure(headroom_bytes_min)
    assert node.snapshots.running == bool(lack)
