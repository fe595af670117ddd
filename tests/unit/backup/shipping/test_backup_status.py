"""Every figure that a node reports about its backups, and the lines that it logs about them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from raftkv.backup.expiry.retention import Window
from raftkv.backup.shipping import log_additions
from raftkv.backup.shipping.snapshot_shipper import ArchivePolicy, ShipperInput
from raftkv.backup.status import ArchiveStatus, LogArchiveStatus
from tests.unit.backup.expiry.limited_bucket import LimitedBucket
from tests.unit.backup.shipping import log_shipping, snapshot_shipping


@pytest.fixture(autouse=True)
def info_logs(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "raftkv.backup")


def test_the_status_of_snapshots_follows_an_upload_a_failure_and_a_step_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    node = snapshot_shipping.Node(tmp_path)
    expected = ArchiveStatus("memory://store", "standby", None, 0, None, None, 0, 0, None, 0, 0, "")
    assert node.archiver.status() == expected

    first = node.snapshot(5)
    node.advance()
    assert node.archiver.status() == replace(expected, state="publishing")
    node.work()
    node.advance(2.5)
    expected = replace(expected, uploads=1, bytes=first.bytes, seconds_last=0)
    assert node.archiver.status() == replace(
        expected, state="idle", id=first.id, index=first.index, age_s=2.5
    )
    assert caplog.messages == [
        f"snapshot_published node=n1 snapshot={first.id} bytes={first.bytes} sent_bytes={first.bytes} "
        "seconds=0.000 store=memory://store"
    ]

    second = node.snapshot(9)
    node.step(400)
    node.step(400)  # The first one goes a window after the second was sent.
    expected = replace(expected, uploads=2, bytes=first.bytes + second.bytes)
    assert caplog.messages[-1] == "snapshots_pruned node=n1 snapshots=1 unfinished=0"

    snapshot_shipping.break_store(node, monkeypatch)
    node.step(1000)
    assert node.archiver.status().state == "failing"
    assert caplog.messages[-1] == "snapshot_publish_failed node=n1 retry_s=1 error=no response"
    node.term = None
    node.step()
    assert node.archiver.status() == replace(expected, failures=1, failures_in_row=1, error="no response")


def test_an_idle_cluster_takes_a_snapshot_so_that_retired_values_can_go(tmp_path: Path) -> None:
    node = snapshot_shipping.Node(tmp_path, policy=ArchivePolicy(interval_s=100, keep=Window(50)))
    published = node.snapshot(5)
    node.step()

    def wants_snapshot(passed_s: float, retired_index: int) -> bool:
        node.now_s += passed_s
        now = ShipperInput(1, published, node.revision, int(node.now_s * 1000), retired_index=retired_index)
        node.archiver.advance(now)
        node.work()
        return node.archiver.advance(now)

    assert not wants_snapshot(99, retired_index=published.index + 1)
    assert node.archiver.restorable.floor == 0
    assert wants_snapshot(1, retired_index=published.index + 1)
    assert node.archiver.restorable.floor == published.index
    assert not wants_snapshot(0, retired_index=published.index)


def test_the_status_of_the_log_follows_an_upload_a_failure_and_a_step_down(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node = log_shipping.Node()
    assert node.archive.status() == LogArchiveStatus("standby", 0, 0, 0)

    node.write(3)
    node.pass_time(0.5)
    sent = LogArchiveStatus("current", 4, 0, 0, ranges=1, bytes=node.archived.newest().range.bytes)
    assert node.archive.status() == sent
    assert caplog.messages == ["log_archive_begins node=n1 after_index=1"]

    node.bucket.unavailable = True
    node.write(2)
    node.advance()
    node.now += 1.125
    node.advance()
    failed = replace(sent, failures=1, failures_in_row=1, error="the store is away")
    assert node.archive.status() == replace(failed, state="failing", lag_entries=2, lag_s=1.125)
    assert caplog.messages[-1] == "log_archive_failed node=n1 retry_s=0.5 error=the store is away"

    node.term = None
    node.advance()
    assert node.archive.status() == replace(sent, state="standby", failures=1)


@pytest.mark.parametrize(
    ("entries_max", "entries_that_fit", "expected"),
    [(100, 2, [3, 5, 7, 8]), (3, 100, [4, 7, 8]), (100, 0.5, range(2, 9))],
)
def test_a_slice_of_the_log_is_as_large_as_both_limits_allow(
    monkeypatch: pytest.MonkeyPatch, entries_max: int, entries_that_fit: float, expected: list[int]
) -> None:
    node = log_shipping.Node()
    node.write(7)
    monkeypatch.setattr(log_additions, "SLICE_ENTRIES_MAX", entries_max)
    monkeypatch.setattr(log_additions, "SLICE_BYTES_MAX", entries_that_fit * len(node.journal[1][0]))
    heads = {}
    for _ in range(10):
        node.advance()
        if (newest := node.archived.newest()) and newest.range.entries:
            heads[newest.last] = newest.range.head

    assert list(heads) == list(expected)
    *partial, last = heads.values()
    assert {(head.revision, head.as_of_ms) for head in partial} == {(0, 0)}, "neither is known in a backlog"
    assert (last.revision, last.as_of_ms) == (16, node.wall_ms - 1000 * log_shipping.LEASE_S)


def test_a_slice_ends_where_the_revision_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_additions, "SLICE_ENTRIES_MAX", 5)
    node = log_shipping.Node()
    for count in (3, 4):
        node.write(count)
        node.advance()
    node.advance()

    head = node.archived.newest().range.head
    assert (head.last, head.revision) == (4, 8)


def test_the_shipper_of_the_next_store_takes_over_the_counters_and_open_requests(tmp_path: Path) -> None:
    old, new, results = (
        snapshot_shipping.Node(tmp_path, "old"),
        snapshot_shipping.Node(tmp_path, "new"),
        [],
    )
    first = old.snapshot(5)
    old.step()
    old.archiver.request(second := new.snapshot(9), results.append)

    old.archiver.hand_over(new.archiver)

    assert (old.step(1000), results) == (0, [])
    new.step()
    status = new.archiver.status()
    assert (results, status.uploads, status.bytes, status.failures) == (
        [second],
        2,
        first.bytes + second.bytes,
        0,
    )


def test_a_full_store_fails_the_request_and_lets_expired_values_go(tmp_path: Path) -> None:
    node, results = snapshot_shipping.Node(tmp_path, bucket=LimitedBucket()), []
    node.snapshot(5)
    node.step()
    assert node.archiver.restorable.expired_ms == 0
    node.bucket.capacity = node.bucket.used()

    node.archiver.request(node.snapshot(9), results.append)
    node.step()

    assert ([error.reason for error in results], node.archiver.status().state) == (["full"], "failing")
    assert node.archiver.restorable.expired_ms == 1000 * (node.now_s - snapshot_shipping.POLICY.keep.seconds)


def test_a_deposed_leader_prunes_nothing(tmp_path: Path) -> None:
    old = snapshot_shipping.Node(tmp_path, "old")
    new = snapshot_shipping.Node(tmp_path, "new", bucket=old.bucket)
    new.term = 2
    for keys in (5, 9):
        new.snapshot(keys)
        new.step(60)

    old.step(10_000)
    assert (len(old.listed), "has been deposed" in old.archiver.status().error) == (2, True)
