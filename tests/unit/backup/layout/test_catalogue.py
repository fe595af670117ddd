"""Retention and upload decisions on a catalogue, without a store."""

from __future__ import annotations

from itertools import pairwise

import pytest
from msgspec.structs import replace

from raftkv.backup.expiry.retention import SPACING_SHARE, Newest, Window, prunable
from raftkv.backup.layout.catalogue import Catalogue, Chain, Section
from raftkv.backup.layout.publishing import is_worth_sending
from tests.unit.backup.layout.catalogues import MINUTE_MS, make_catalogue, make_snapshot


def pruned_minutes(catalogue: Catalogue, window_minutes: int, now: int) -> list[int]:
    expired, _ = prunable(catalogue, Window(window_minutes * 60), now * MINUTE_MS)
    return sorted(snapshot.upload.revision for snapshot in expired)


@pytest.mark.slow
def test_few_snapshots_cover_every_moment_of_a_week() -> None:
    week = 7 * 24 * 60
    catalogue = make_catalogue()
    for now in range(0, 3 * week, 10):
        catalogue = catalogue.with_uploads(make_snapshot(now))
        old = {
            snapshot.upload.name for snapshot in prunable(catalogue, Window(week * 60), now * MINUTE_MS)[0]
        }
        catalogue = replace(
            catalogue, uploads=tuple(snapshot for snapshot in catalogue.uploads if snapshot.name not in old)
        )
        kept = [snapshot.revision for snapshot in catalogue.snapshots]
        assert kept[0] <= max(0, now - week)
        assert kept[-1] == now
        assert len(kept) <= 65
        for before, after in pairwise(kept):
            assert after - before <= max(10, (now - before) * SPACING_SHARE)


def test_state_at_the_start_of_the_window_is_retained() -> None:
    assert pruned_minutes(make_catalogue(0, 10, 20, 30), 15, 30) == [0]
    assert pruned_minutes(make_catalogue(0, 10, 20, 30), 15, 1000) == [0, 10, 20]
    assert pruned_minutes(make_catalogue(0, 10, 20, 30), 500, 30) == []


def test_snapshots_next_to_a_log_gap_are_retained() -> None:
    minutes = (0, 400, 500, 600, 1000)
    assert pruned_minutes(make_catalogue(*minutes), 100_000, 20_000) == [400, 500, 600]
    # Without the entries of minutes 410 to 450, later states are reachable only from 500.
    log = (Chain(2, last=4101), Chain(4502))
    assert pruned_minutes(make_catalogue(*minutes, log=log), 100_000, 20_000) == [400, 600]


def test_corrupt_snapshots_do_not_count() -> None:
    catalogue = make_catalogue(0, 10, 20, 30)
    damaged = replace(catalogue.snapshots[3], damage="rot")
    expired, log_index = prunable(catalogue.with_uploads(damaged), Newest(1), 0)
    assert [(snapshot.upload.revision, snapshot.successor.revision) for snapshot in expired] == [
        (0, 20),
        (10, 20),
    ]
    assert log_index == 201


def test_large_snapshot_is_uploaded_unless_the_log_is_cheaper() -> None:
    """The previous snapshot was taken at minute 10, at log entry 101."""
    large = 100 << 20
    log = Chain(2, (Section(2, 101, 0, 0, 0, large), Section(102, 150, 0, 0, 0, large // 2 - 1)))
    longer = replace(log, sections=(*log.sections, Section(151, 160, 0, 0, 0, 1)))
    new, catalogue = make_snapshot(20, bytes=large), make_catalogue(10, log=(log,))
    assert not is_worth_sending(catalogue, new, log_index=201)
    assert is_worth_sending(replace(catalogue, log=(longer,)), new, log_index=201), "much has changed"
    assert is_worth_sending(catalogue, new, log_index=200), "the log is behind"
    assert is_worth_sending(replace(catalogue, log=()), new, log_index=201), "there is no log"
    assert is_worth_sending(replace(catalogue, log=(log, Chain(103))), new, log_index=201), "a gap"
    assert is_worth_sending(catalogue, replace(new, shared_bytes=large - 1000), log_index=201), (
        "the snapshot is small"
    )
    assert is_worth_sending(catalogue, make_snapshot(10 + 24 * 60, bytes=large), log_index=1 << 20), "a day"
    damaged = catalogue.with_uploads(make_snapshot(10, damage="it is gone"))
    assert is_worth_sending(damaged, new, log_index=201), "the previous snapshot is unreadable"
    assert is_worth_sending(make_catalogue(), new, log_index=201), "there is no previous snapshot"
