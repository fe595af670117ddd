"""The write-ahead log over a real directory: staging, group commit, positions, restarts."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.errors import JournalLocked
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.wal import Wal

SEGMENT = 4096


def reopen(directory: Path) -> Wal:
    return Wal.open(OsDisk(directory), SEGMENT)


def commit(wal: Wal) -> None:
    while (batch := wal.cut()) is not None:
        wal.write(batch)
        wal.synced(batch)


def state(wal: Wal) -> tuple[object, ...]:
    return wal[:], wal.term, wal.voted_for, wal.commit_hint


def test_synced_entries_survive_a_restart(tmp_path: Path) -> None:
    wal = reopen(tmp_path / "journal")
    assert wal.recovery.journal_id is None
    wal.set_hard_state(3, "n2")
    for index in range(1, 101):
        wal.add(b"payload %d" % index, index, 3)
        wal.set_commit_hint(index)
        commit(wal)
    wal.truncate(91)
    wal.add(b"again", 91, 4)
    wal.set_hard_state(4, None)
    commit(wal)
    before = state(wal)
    assert before[1:] == (4, None, 90)
    wal.close()
    reopened = reopen(tmp_path / "journal")
    assert state(reopened) == before
    assert reopened.recovery.journal_id is not None
    assert reopened.durable_index == 91


def test_unwritten_entries_are_lost_on_restart(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    wal.add(b"one", 1, 0)
    commit(wal)
    wal.add(b"two", 2, 1)
    wal.set_hard_state(1, "n1")
    wal.close()
    reopened = reopen(tmp_path)
    assert (reopened[:], reopened.term) == ([(b"one", 1, 0)], 0)


def test_durability_is_counted_in_positions_not_in_indexes(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    for index in range(1, 6):
        wal.add(b"a", index, 1)
    first = wal.cut()
    assert first is not None
    wal.truncate(3)
    wal.add(b"b", 3, 2)
    wal.write(first)
    wal.synced(first)
    assert wal.durable_position == 5
    assert wal.durable_index == 2, "entry 3 of the present log is not the one that was synced"
    assert wal.position == 7
    commit(wal)
    assert wal.durable_index == 3


def test_one_batch_is_in_flight_at_a_time(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    wal.add(b"a", 1, 1)
    batch = wal.cut()
    assert batch is not None
    wal.add(b"b", 2, 1)
    assert wal.dirty
    assert wal.cut() is None
    wal.write(batch)
    wal.synced(batch)
    assert wal.cut() is not None


def test_a_commit_hint_alone_makes_nothing_dirty(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    wal.add(b"a", 1, 1)
    commit(wal)
    wal.set_commit_hint(1)
    assert not wal.dirty
    assert wal.cut() is None


def test_compaction_keeps_the_entry_at_the_index_and_deletes_segments_behind_it(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    for index in range(1, 101):
        wal.add(b"x" * 500, index, 1)
        commit(wal)
    assert wal.segment_count > 10
    wal.compact(95, 1)
    commit(wal)
    assert wal.segment_count <= 3
    assert len(list(tmp_path.iterdir())) == wal.segment_count
    assert (wal[0][1], len(wal), wal.bytes_after(95)) == (95, 6, 2500)
    wal.close()
    reopened = reopen(tmp_path)
    assert [index for _, index, _ in reopened[:]] == list(range(95, 101))


def test_new_segments_do_not_repeat_a_long_first_entry(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    wal.add(b"first", 1, 1)
    wal.add(b"x" * 10 * SEGMENT, 2, 1)
    commit(wal)
    wal.compact(2, 1)
    for index in range(3, 23):
        wal.add(b"small", index, 1)
        commit(wal)
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 20 * SEGMENT
    before = wal[:]
    wal.close()
    assert reopen(tmp_path)[:] == before


def test_reset_replaces_the_log(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    for index in range(1, 31):
        wal.add(b"x" * 500, index, 1)
        commit(wal)
    wal.reset(500, 7, b"snapshot")
    assert wal.durable_index == 499
    wal.add(b"y", 501, 7)
    commit(wal)
    assert wal.segment_count == 1
    wal.close()
    assert reopen(tmp_path)[:] == [(b"snapshot", 500, 7), (b"y", 501, 7)]


def fill(wal: Wal, first: int, last: int, term: int) -> None:
    for index in range(first, last + 1):
        wal.add(b"x" * 500, index, term)
        commit(wal)


def test_segments_of_a_log_that_was_truncated_away_are_deleted(tmp_path: Path) -> None:
    """Their indexes are above the compaction index, but their entries are no longer needed."""
    wal = reopen(tmp_path)
    fill(wal, 1, 60, 1)
    wal.truncate(10)
    wal.add(b"another", 10, 2)
    wal.compact(10, 2)
    commit(wal)
    assert wal.segment_count == 1


def test_entries_truncated_before_they_were_written_keep_no_segment(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    fill(wal, 1, 5, 1)
    for index in range(6, 60):
        wal.add(b"", index, 1)
    wal.truncate(6)
    fill(wal, 6, 30, 2)
    wal.compact(30, 2)
    commit(wal)
    assert wal.segment_count == 1


def test_a_reset_to_a_lower_index_keeps_no_segment(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    fill(wal, 1, 60, 1)
    for index in range(61, 99):
        wal.add(b"", index, 1)
    wal.reset(10, 2, b"snapshot")
    fill(wal, 11, 40, 2)
    wal.compact(40, 2)
    commit(wal)
    assert wal.segment_count == 1


def test_the_commit_index_stays_within_the_log(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    assert wal.commit_hint == 0
    fill(wal, 1, 5, 1)
    wal.set_commit_hint(99)
    assert wal.commit_hint == 5
    wal.truncate(4)
    assert wal.commit_hint == 3
    wal.set_commit_hint(1)
    wal.compact(2, 1)
    assert wal.commit_hint == 2, "compacted entries count as committed"
    wal.set_commit_hint(99)
    commit(wal)
    wal.close()
    assert reopen(tmp_path).commit_hint == 3


def test_a_frame_larger_than_a_segment_gets_its_own_segment(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    for index, payload in enumerate((b"first", b"small", b"z" * 3 * SEGMENT, b"y" * 1000), start=1):
        wal.add(payload, index, 1)
        commit(wal)
    assert wal.segment_count == 3
    assert 0 < max(path.stat().st_size for path in tmp_path.iterdir()) - 3 * SEGMENT < 1024
    before = wal[:]
    wal.close()
    assert reopen(tmp_path)[:] == before


def test_two_processes_cannot_share_a_directory(tmp_path: Path) -> None:
    wal = reopen(tmp_path)
    with pytest.raises(JournalLocked, match="another process"):
        reopen(tmp_path)
    wal.close()
    reopen(tmp_path).close()


def test_foreign_files_are_left_alone(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("mine")
    (tmp_path / "1.journal").write_text("mine too")
    wal = reopen(tmp_path)
    wal.add(b"a", 1, 1)
    commit(wal)
    wal.close()
    reopen(tmp_path).close()
    assert (tmp_path / "notes.txt").read_text() == "mine"
    assert (tmp_path / "1.journal").read_text() == "mine too"
