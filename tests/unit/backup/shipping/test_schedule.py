"""Single decisions of the two shippers, each with the one condition that changes it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftkv.backup.expiry.retention import Newest, Window
from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.damage import Extent
from raftkv.backup.shipping.log_shipper import HistoryCheck, _Leader, _Stage
from raftkv.backup.shipping.position import Position
from raftkv.backup.shipping.snapshot_shipper import (
    HOUSEKEEPING_S,
    ArchivePolicy,
    ShipperInput,
    SnapshotJob,
    SnapshotSchedule,
    SnapshotShipper,
)
from raftkv.backup.shipping.worker import CONFLICTS_MAX
from raftkv.errors import StoreFenced, StoreUnavailable
from tests.unit.backup.shipping.test_log_shipper import Node as LogNode
from tests.unit.backup.shipping.test_snapshot_shipper import Node
from tests.unit.backup_samples import upload_at
from tests.unit.snapshot_samples import CLUSTER

NOW = ShipperInput(term=2, newest=None, revision=0, log_time_ms=100_000)
TIMED_OUT = StoreUnavailable("no response", reason="timed_out")


def schedule_at(passed_s: float = 0, *, interval_s: float = 10, keep=None, published=None, lost=(), **now):
    """Returns the schedule of a leader that has read the store `passed_s` ago."""
    clock = Mock(return_value=0)
    schedule = SnapshotSchedule(CLUSTER, ArchivePolicy(interval_s), lambda: keep or Newest(1, 50), clock)
    schedule.observe(replace(NOW, **now))
    schedule.on_checked(2, Mock(published=published, catalogue=Catalogue(cluster=CLUSTER, lost=lost)))
    clock.return_value = passed_s
    return schedule


def job_of(schedule: SnapshotSchedule, **fields: object) -> SnapshotJob:
    return SnapshotJob(**{**{name: Mock() for name in SnapshotJob.__slots__}, "schedule": schedule, **fields})


@pytest.mark.parametrize(
    ("snapshot", "now", "may_lack"),
    [
        ({}, {}, True),
        ({"log_time_ms": 50_000}, {}, False),
        ({"term": 2}, {}, False),
        ({}, {"retired_index": 5}, False),
        ({"term": 2}, {"released_index": 6}, True),
        ({}, {"released_index": 6, "term": None}, False),
    ],
)
def test_a_snapshot_may_lack_values_that_were_released_after_it(snapshot, now, may_lack: bool) -> None:
    newest = Mock(**{"index": 5, "term": 1, "log_time_ms": 0, **snapshot})

    assert schedule_at(newest=newest, **{"retired_index": 6, **now}).newest_may_lack_values() == may_lack


@pytest.mark.parametrize(
    ("retired_index", "interval_s", "keep", "pause_s"),
    [(5, 10, None, 10), (0, 10, None, HOUSEKEEPING_S), (5, 0, None, HOUSEKEEPING_S), (0, 10, Window(30), 30)],
)
def test_an_idle_leader_prunes_as_often_as_something_may_expire(
    retired_index, interval_s, keep, pause_s
) -> None:
    is_due = [
        schedule_at(passed_s, interval_s=interval_s, keep=keep, retired_index=retired_index).is_job_due(None)
        for passed_s in (pause_s - 1, pause_s)
    ]

    assert is_due == [False, True]


@pytest.mark.parametrize(
    ("passed_s", "fields", "is_wanted"),
    [
        (10, {}, False),
        (10, {"revision": 1}, True),
        (9, {"revision": 1}, False),
        (10, {"retired_index": 1}, True),
        (10, {"revision": 1, "interval_s": 0}, False),
        (10, {"revision": 1, "term": 3}, False),
        (10, {"published": upload_at(5), "revision": 5, "retired_index": 5}, False),
        (10, {"published": upload_at(5), "revision": 6}, True),
        (10, {"published": upload_at(5), "retired_index": 6}, True),
        (0, {"gap": 5}, True),
        (0, {"gap": 5, "newest": Mock(index=4)}, True),
        (0, {"gap": 5, "newest": Mock(index=5)}, False),
        (0, {"gap": 5, "published": upload_at(5)}, False),
        (0, {"lost": (Extent(6, 6),), "published": upload_at(5)}, True),
    ],
)
def test_a_snapshot_is_taken_for_changes_in_time_and_for_damage_at_once(passed_s, fields, is_wanted) -> None:
    assert schedule_at(passed_s, **fields).wants_snapshot() == is_wanted


@pytest.mark.parametrize(
    ("index", "released_index", "is_outdated"), [(60, 60, False), (60, 61, True), (49, 0, True)]
)
def test_a_stored_snapshot_is_outdated_by_its_age_or_by_released_values(
    index, released_index, is_outdated
) -> None:
    assert job_of(schedule_at(released_index=released_index))._is_outdated(upload_at(index)) == is_outdated


@pytest.mark.parametrize(
    ("newest", "log_index"), [(None, 0), (Mock(last=9, stated=False), 0), (Mock(last=9, stated=True), 9)]
)
def test_only_a_log_with_a_known_end_stands_in_for_a_snapshot(newest, log_index: int) -> None:
    job = job_of(schedule_at(), log=Mock(newest=lambda: newest))

    job._is_worth_sending(job.target)

    job.snapshots.is_worth_sending.assert_called_once_with(job.target, log_index)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_stored_snapshot_answers_a_request_only_if_it_can_be_read(tmp_path: Path, is_damaged: bool) -> None:
    node = Node(tmp_path)
    manifest = node.snapshot(5)
    node.step()
    if is_damaged:
        node.bucket.remove(node.remote.catalogue().snapshots[0].chunk_objects(0))

    node.archiver.request(manifest, done := Mock())
    node.step()

    done.assert_called_once_with(manifest)
    assert (node.remote.verify(manifest.id), node.archiver.status().uploads) == ("", 1 + is_damaged)


@pytest.mark.parametrize("reason", ["full", "timed_out"])
def test_only_a_full_store_is_pruned_after_a_failed_upload(tmp_path: Path, monkeypatch, reason: str) -> None:
    node = Node(tmp_path)
    monkeypatch.setattr(node.bucket, "write", Mock(side_effect=StoreUnavailable("it fails", reason=reason)))
    node.archiver.request(node.snapshot(5), done := Mock())

    node.step()

    assert (done.call_args.args[0].reason, node.archiver.schedule.has_checked) == (reason, reason == "full")


def test_the_agreed_retention_outranks_the_nodes_own() -> None:
    shipper = SnapshotShipper(
        Mock(cluster=CLUSTER),
        Mock(),
        Mock(),
        node="n1",
        policy=ArchivePolicy(),
        run=Mock(),
        keep=lambda: Newest(9),
    )

    assert shipper.schedule.keep() == Newest(9)


def test_snapshots_wait_for_the_comparison_only_while_the_store_responds() -> None:
    shipper = LogNode().archive
    assert shipper.awaits_comparison

    shipper._on_error(TIMED_OUT)
    assert not shipper.awaits_comparison


def test_a_few_conflicts_are_no_failure_but_lasting_ones_are() -> None:
    shipper, failures = LogNode().archive, []

    for _ in range(CONFLICTS_MAX + 1):
        shipper._on_error(StoreFenced("another writer"))
        failures.append(shipper.failures.total)

    assert failures == [0] * CONFLICTS_MAX + [1]


def test_what_was_read_in_an_earlier_term_is_not_used() -> None:
    shipper, deposed = LogNode().archive, _Leader(1)

    shipper._on_read(deposed, None, contiguous_from=9)

    assert (shipper.gap, deposed.stage) == (0, _Stage.UNREAD)


@pytest.mark.parametrize(
    ("stage", "newest", "urgent_index", "is_urgent"),
    [
        (_Stage.MATCHED, Mock(), 5, True),
        (_Stage.MATCHED, Mock(), 0, False),
        (_Stage.MATCHED, None, 5, False),
        (_Stage.UNREAD, Mock(), 5, False),
    ],
)
def test_a_backlog_shortens_only_the_pause_between_two_additions(
    stage, newest, urgent_index, is_urgent
) -> None:
    now = Position(1, [], 9, 0, urgent_index=urgent_index)

    assert LogNode().archive._is_urgent(_Leader(1, stage, newest), now) == is_urgent


def position(*payloads: bytes) -> Position:
    """The journal begins at entry 5."""
    journal = [(payload, index, 1) for index, payload in enumerate([b"", *payloads], 5)]
    return Position(1, journal, journal[-1][1], 0)


@pytest.mark.parametrize(
    ("newest", "is_refuted"),
    [(None, True), (Mock(last=4), False), (Mock(last=5), False), (Mock(last=6), False), (Mock(last=7), True)],
    ids=["no log", "before the journal", "its start", "a no-op", "commands"],
)
def test_only_equal_commands_or_an_empty_store_refute_another_history(newest, is_refuted: bool) -> None:
    check, now = HistoryCheck("file:///store"), position(b"\1", b"\0commands")
    check.compare(Mock(last=7, ends_with=lambda *_: False), now)
    check.on_deposed()
    assert "different entry 7" in str(check.divergence)

    check.compare(newest, now)

    assert (check.is_confirmed, check.divergence is None) == (is_refuted, is_refuted)


@pytest.mark.parametrize(
    ("is_new_term", "applied", "is_proven"), [(False, 6, True), (False, 5, False), (True, 6, False)]
)
def test_a_longer_log_is_proof_once_the_same_leader_has_committed_there(
    is_new_term, applied, is_proven
) -> None:
    check = HistoryCheck("file:///store")
    check.compare(Mock(last=9), position())
    assert (check.is_confirmed, "entries up to 9" in str(check.divergence)) == (False, True)
    if is_new_term:
        check.on_new_term()

    check.on_applied(applied)
    check.on_deposed()

    assert (check.divergence is not None) == is_proven
