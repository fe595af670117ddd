"""The reserve holds room for the journal and for a snapshot, and neither can take the other's."""

from __future__ import annotations

import errno

import pytest

from raftkv.storage.journal.reserve import JOURNAL_FILES, LAST_FILES, DiskWithReserve, Reserve, rescue_bytes
from raftkv.storage.journal.reserve import RESERVE_FILE_BYTES as FILE
from tests.sim.disk import MemoryDisk
from tests.unit.storage.journal.volumes import volume


def reserve_on(disk: MemoryDisk, snapshot_files: int = 4) -> Reserve:
    reserve = Reserve(lambda: disk)
    reserve.resize(snapshot_files * FILE)
    return reserve


def fill(disk: MemoryDisk) -> None:
    """Another program takes all the free space."""
    disk.capacity_bytes = disk.used_bytes


def test_the_journal_cannot_take_the_room_of_the_snapshot() -> None:
    reserve = reserve_on(volume(), snapshot_files=20)
    assert reserve.release_for_journal((JOURNAL_FILES - 2) * FILE)
    assert not reserve.release_for_journal(2 * FILE + 1)
    assert [reserve.release_for_journal(0) for _ in range(3)] == [True, True, False]
    assert reserve.bytes == 20 * FILE


def test_a_snapshot_cannot_take_the_room_in_which_the_journal_records_it() -> None:
    reserve = reserve_on(volume())
    assert reserve.release_for_snapshot(reserve.bytes - (LAST_FILES + 1) * FILE)
    assert [reserve.release_for_snapshot(0) for _ in range(2)] == [True, False]
    assert reserve.release_for_journal(LAST_FILES * FILE)
    assert not reserve.release_for_journal(0)


@pytest.mark.parametrize("event", ["nothing", "snapshot", "free space"])
def test_the_journal_gets_a_new_part_only_after_a_snapshot_or_a_complete_refill(event: str) -> None:
    reserve = reserve_on(disk := volume())
    assert reserve.release_for_journal(JOURNAL_FILES * FILE)
    if event != "free space":
        fill(disk)
    if event == "snapshot":
        reserve.renew_journal_part()
    reserve.resize(4 * FILE)
    assert reserve.release_for_journal(1) == (event != "nothing")


def test_the_reserve_follows_the_size_of_the_snapshot() -> None:
    reserve = reserve_on(disk := volume())
    for snapshot_bytes, files in ((5 * FILE + 1, 6), (FILE, 1), (0, 0)):
        reserve.resize(snapshot_bytes)
        assert reserve.bytes == disk.used_bytes == (JOURNAL_FILES + files) * FILE


def test_the_reserve_leaves_space_and_inodes_to_other_programs() -> None:
    assert reserve_on(volume(6)).files == 6 - LAST_FILES
    disk = volume()
    disk.free_inodes = lambda: 5 - len(disk.names())
    assert reserve_on(disk).files == 5 - LAST_FILES


def test_what_a_failed_snapshot_has_left_is_reclaimed_for_the_next_one() -> None:
    reserve = reserve_on(volume(), snapshot_files=6)
    assert reserve.release_for_snapshot(reserve.bytes - LAST_FILES * FILE)
    reserve.reclaim()
    assert reserve.files == 6


def test_a_restart_finds_the_complete_files_and_leaves_foreign_ones_alone() -> None:
    reserve_on(disk := volume(), snapshot_files=0)
    disk.create("notes")
    disk.create("interrupted.reserve")
    restarted = Reserve(lambda: disk)
    restarted.reclaim()
    assert restarted.release_for_journal(JOURNAL_FILES * FILE)
    assert disk.names() == ["notes"]


def test_files_that_someone_has_deleted_are_not_counted_and_come_back() -> None:
    reserve = reserve_on(disk := volume())
    for name in disk.names():
        disk.unlink(name)
    assert not reserve.release_for_snapshot(1)
    reserve.resize(0)
    assert disk.used_bytes == JOURNAL_FILES * FILE


@pytest.mark.parametrize("operation", [1, 2], ids=["create", "preallocate"])
def test_a_full_disk_only_postpones_the_reserve_but_other_errors_are_raised(operation: int) -> None:
    disk = volume()
    disk.fail_at = {operation: errno.ENOSPC}
    reserve = reserve_on(disk)
    assert (reserve.files, disk.names()) == (0, [])
    disk.fail_at = {disk.operations + operation: errno.EIO}
    with pytest.raises(OSError, match="Input/output"):
        reserve.resize(0)
    reserve.resize(0)
    assert reserve.files == len(disk.names()) == JOURNAL_FILES


def test_a_file_system_that_cannot_preallocate_is_tried_once() -> None:
    reserve = reserve_on(disk := volume(preallocates=False))
    operations = disk.operations
    reserve.resize(FILE)
    assert (reserve.files, disk.names(), disk.operations) == (0, [], operations)


def test_a_closed_reserve_keeps_its_files_and_adds_none() -> None:
    reserve = reserve_on(disk := volume())
    names = disk.names()
    reserve.close()
    reserve.resize(50 * FILE)
    reserve.reclaim()
    assert disk.names() == names


def test_a_write_to_a_full_disk_takes_only_what_it_lacks() -> None:
    reserve = reserve_on(disk := volume())
    disk.capacity_bytes, before = disk.used_bytes + FILE, reserve.files
    journal = DiskWithReserve(disk, reserve.release_for_journal)
    assert journal.create("segment").preallocate(3 * FILE - rescue_bytes())
    assert reserve.files == before - 2
    fill(disk)
    journal.reopen("segment").write(3 * FILE, b"more")
    assert (reserve.files, journal.read("segment", -1, 3 * FILE)) == (before - 3, b"more")
    with pytest.raises(OSError, match="No space"):
        journal.create("huge").preallocate(JOURNAL_FILES * FILE)
    assert reserve.files == before - 3


def test_a_name_that_finds_no_inode_gets_one_from_the_reserve() -> None:
    reserve = reserve_on(disk := volume())
    journal, before = DiskWithReserve(disk, reserve.release_for_journal), reserve.files
    for call in (lambda: journal.create("a"), lambda: journal.rename("a", "b")):
        disk.fail_at = {disk.operations + 1: errno.ENOSPC}
        call()
    assert ("b" in journal.names(), reserve.files) == (True, before - 2)


def test_neither_a_sync_nor_a_damaged_write_is_repeated() -> None:
    reserve = reserve_on(disk := volume())
    file, before = DiskWithReserve(disk, reserve.release_for_journal).create("a"), reserve.files
    for call, code in ((file.sync, errno.ENOSPC), (lambda: file.write(0, b"x"), errno.EIO)):
        disk.fail_at = {disk.operations + 1: code}
        with pytest.raises(OSError, match="Input/output"):
            call()
    assert reserve.files == before


def test_the_journal_leaves_space_for_a_small_snapshot_from_the_leader() -> None:
    disk = DiskWithReserve(volume(1), release=lambda size_bytes: False)
    segment = disk.create("segment")
    with pytest.raises(OSError, match="No space"):
        segment.preallocate(disk.free_bytes())
    assert segment.preallocate(disk.free_bytes() - rescue_bytes())
    # The tiny segment that records the rescue's snapshot may use that space.
    assert DiskWithReserve(disk, lambda size_bytes: False).create("tiny").preallocate(rescue_bytes() // 16)
