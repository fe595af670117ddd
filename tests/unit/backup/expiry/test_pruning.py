"""What pruning checks before it removes anything, and in which order it removes."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from raftkv.backup.expiry import pruning
from raftkv.backup.expiry.pruning import prune, prune_log
from raftkv.backup.expiry.retention import Newest, Window
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.ranges import object_name
from raftkv.errors import StoreUnavailable
from tests.unit.backup_samples import TIME_MS, Source, log_time_ms
from tests.unit.snapshot_samples import CLUSTER


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Source:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 1)
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 3)
    source = Source(tmp_path, count=13)
    source.archive(6, 9, 13)
    return source


def indexes(source: Source) -> list[int]:
    return [each.index for each in source.snapshots.catalogue().snapshots]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_log_goes_only_if_the_snapshot_after_it_can_be_read(source: Source, is_damaged: bool) -> None:
    source.publish(9)
    if is_damaged:
        source.memory.remove(source.snapshots.catalogue().snapshots[0].chunk_objects(0))

    prune(source.snapshots, Newest(1))

    assert (object_name(CLUSTER, 2) in source.memory.objects) == is_damaged


def test_a_spared_snapshot_stays_and_the_newest_one_dates_the_window(source: Source) -> None:
    _, spared, *_ = (source.publish(index).id for index in (3, 4, 6, 13))

    prune(source.snapshots, Window(1), spared={spared})

    assert indexes(source) == [4, 6, 13]


@pytest.mark.parametrize("is_full", [False, True])
def test_snapshots_go_before_their_log_unless_that_has_to_make_room(
    source, monkeypatch, is_full: bool
) -> None:
    for index in (6, 9):
        source.publish(index)
    seen, delete_all = [], source.snapshots.delete_all

    def delete_if_there_is_room(uploads) -> None:
        if is_full and not seen:
            raise StoreUnavailable("the store is full", reason="full")
        delete_all(uploads)

    monkeypatch.setattr(source.snapshots, "delete_all", delete_if_there_is_room)
    monkeypatch.setattr(pruning, "prune_log", lambda *_: seen.append(indexes(source)))
    monkeypatch.setattr(source.store, "flush", flush := Mock())

    prune(source.snapshots, Newest(1))

    assert (seen, indexes(source), flush.called) == ([[6, 9] if is_full else [9]], [9], True)


def test_no_request_is_made_for_a_log_that_stays_whole() -> None:
    assert list(pruning.expired_ranges(Mock([]), CLUSTER, 0)) == []


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_cut_is_dated_only_by_the_range_that_ends_there(source: Source, is_lost: bool) -> None:
    source.archived.enter_sections()
    if is_lost:
        source.memory.remove([object_name(CLUSTER, 7)])

    prune_log(source.store, CLUSTER, 9)

    (chain,) = source.snapshots.catalogue().log
    assert chain.pruned_ms == (0 if is_lost else TIME_MS + log_time_ms(9))
    assert [(each.first, each.last) for each in chain.sections] == [(10, 13)]
