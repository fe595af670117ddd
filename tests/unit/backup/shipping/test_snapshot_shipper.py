"""When snapshots are published, and by which node. The clock is virtual."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from raftkv.backup.layout import publishing, stored_log
from raftkv.backup.shipping.snapshot_shipper import (
    HOUSEKEEPING_S,
    STALL_TIMEOUT_S,
    ArchivePolicy,
)
from raftkv.errors import StoreFenced, StoreUnavailable
from raftkv.storage.snapshot.codec import time_of
from raftkv.storage.snapshot.loader import verify
from tests.unit.backup.shipping.snapshot_shipping import POLICY, Node, break_store


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def test_only_the_leader_publishes(node: Node) -> None:
    snapshot = node.snapshot(5)
    node.term = None
    assert node.step(1e6) == 0
    node.term = 2
    assert node.step() == 1
    assert node.listed == [snapshot]
    assert (node.archiver.status().uploads, node.published) == (1, snapshot.id)


@pytest.mark.parametrize("released_by", ["this leader", "an earlier leader"])
def test_a_snapshot_whose_values_have_expired_is_replaced_and_not_published(node: Node, released_by) -> None:
    waiting = node.snapshot(5)
    node.retired_index = waiting.index + 1
    if released_by == "this leader":
        node.released_index = node.retired_index
    else:
        node.term = waiting.term + 1

    node.step(POLICY.keep.seconds + 1)

    assert node.listed == []
    assert node.advance()
    replacement = node.snapshot(12)
    node.step()
    assert node.listed == [replacement]


def test_new_leader_lists_the_store_and_does_not_republish(tmp_path: Path) -> None:
    first = Node(tmp_path, "n1")
    second = Node(tmp_path, "n2", bucket=first.bucket)
    snapshot = first.snapshot(9)
    first.step()
    second.term = 2
    second.now_s += 30
    second.snapshot(5)
    assert second.step() == 1
    assert (second.archiver.status().uploads, second.published) == (0, snapshot.id)
    assert second.archiver.schedule.age_s == pytest.approx(30, abs=0.01)
    newer = second.snapshot(12)
    second.step()
    assert second.published == newer.id


def test_leader_without_a_local_snapshot_knows_the_published_ones(tmp_path: Path) -> None:
    first = Node(tmp_path, "n1")
    second = Node(tmp_path, "n2", bucket=first.bucket)
    snapshot = first.snapshot(9)
    first.step()
    second.term = 2
    second.step()
    assert second.published == snapshot.id


def test_compaction_snapshots_are_published_at_the_minimum_spacing(node: Node) -> None:
    node.snapshot(5)
    node.step()
    for keys in range(6, 12):
        node.snapshot(keys)
        assert node.step(9) == 0
    assert node.step(6.5) == 1
    assert node.published == node.newest.id  # type: ignore[union-attr]
    assert len(node.listed) == 2


def test_snapshot_is_requested_at_the_interval_after_writes(node: Node) -> None:
    node.snapshot(5)
    node.step()
    assert not node.advance(599)
    node.work()
    assert not node.advance(2)
    node.work()
    node.revision += 1
    assert node.advance()
    node.snapshot(6)
    assert not node.advance()
    assert node.work() == 1
    node.revision += 1
    assert not node.advance(599)


def test_first_snapshot_is_requested(node: Node) -> None:
    node.revision = 1
    node.step()
    assert not node.advance(10)
    node.step(HOUSEKEEPING_S)
    assert node.advance()


def test_interval_shorter_than_the_spacing_is_honored(tmp_path: Path) -> None:
    node = Node(tmp_path, policy=ArchivePolicy(interval_s=5, spacing_s=60))
    node.snapshot(5)
    node.step()
    node.revision += 1
    assert node.advance(6)
    node.snapshot(6)
    assert node.step() == 1


def test_large_snapshot_is_deferred_while_the_log_covers_the_changes(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publishing, "SMALL_BYTES", 0)
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 1)
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 1)
    for keys in (5, 6):  # no archived log leads to the second one
        node.snapshot(keys)
        node.step(100)
        assert node.published == node.newest.id  # type: ignore[union-attr]
    first = node.published
    node.snapshot(7)
    node.archive_log(1)
    assert node.step(100) == 1
    assert node.step(59) == 0, "the decision must not be re-evaluated on every tick"
    assert node.published == first
    node.archive_log(1000)
    node.snapshot(8)
    node.step(100)  # enters the section
    node.step(100)
    assert node.published == node.newest.id  # type: ignore[union-attr]
    node.snapshot(9)
    node.archive_log(1)
    node.step(100)
    assert node.published != node.newest.id  # type: ignore[union-attr]
    node.now_s += 86_400
    node.snapshot(9)
    node.step()
    assert node.published == node.newest.id, "one snapshot per day"  # type: ignore[union-attr]


def test_large_snapshot_is_published_on_request(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publishing, "SMALL_BYTES", 0)
    node.snapshot(5)
    node.step()
    snapshot = node.snapshot(6)
    node.archive_log(1)
    node.archiver.request(snapshot, lambda _: None)
    node.step()
    assert node.published == snapshot.id


def test_retention_and_cleanup_run_without_new_snapshots(node: Node) -> None:
    for keys in range(5, 12):
        node.snapshot(keys)
        node.step(100)
    assert len(node.listed) == 4  # those that were sent within the window, and the one before
    assert node.step(HOUSEKEEPING_S) == 1
    assert len(node.listed) == 1


def test_failures_are_retried_with_backoff_until_caught_up(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = node.snapshot(5)
    attempts: list[float] = []
    with monkeypatch.context() as patch:
        break_store(node, patch)
        for _ in range(3_000):
            if node.step(0.1):
                attempts.append(node.now_s)
    pauses = [after - before for before, after in pairwise(attempts)]
    assert pauses[:6] == pytest.approx([1, 2, 4, 8, 16, 32], abs=0.2)
    assert max(pauses) == pytest.approx(60, abs=0.2)
    assert node.archiver.failures.total == node.archiver.failures.in_row == len(attempts)
    assert str(node.archiver.failures.error) == "no response"
    assert node.step(61) == 1
    assert node.listed == [snapshot]
    assert (node.archiver.failures.in_row, node.archiver.failures.error) == (0, None)
    assert node.archiver.failures.total == len(attempts)


def test_no_snapshot_is_requested_while_the_store_fails(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.snapshot(5)
    break_store(node, monkeypatch)
    node.revision += 1
    for _ in range(100):
        assert not node.advance(60)
        node.work()


def test_requested_snapshot_is_published_immediately(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.snapshot(5)
    node.step()
    snapshot = node.snapshot(6)
    outcomes: list[object] = []
    node.archiver.request(snapshot, outcomes.append)
    assert node.step() == 1
    assert outcomes == [snapshot]
    with monkeypatch.context() as patch:
        break_store(node, patch)
        node.archiver.request(node.snapshot(7), outcomes.append)
        node.step()
        assert isinstance(outcomes[-1], StoreUnavailable)
        # Explicit requests bypass the backoff after a failure.
        node.archiver.request(node.snapshot(7), outcomes.append)
        assert node.step() == 1
    node.archiver.request(node.snapshot(8), outcomes.append)
    node.term = None
    node.advance()
    assert isinstance(outcomes[-1], StoreFenced)


def test_request_during_a_job_runs_after_it(node: Node) -> None:
    node.snapshot(5)
    node.advance()
    outcomes: list[object] = []
    snapshot = node.snapshot(6)
    node.archiver.request(snapshot, outcomes.append)
    node.advance()
    node.work()
    assert outcomes == []
    node.step()
    assert outcomes == [snapshot]


def test_deposed_leader_publishes_nothing_and_counts_no_failure(tmp_path: Path) -> None:
    old = Node(tmp_path, "n1")
    new = Node(tmp_path, "n2", bucket=old.bucket)
    old.snapshot(5)
    old.advance()
    old.term = None
    old.advance()
    old.work()
    assert old.listed == []
    assert old.archiver.failures.total == 0
    new.term = 2
    snapshot = new.snapshot(6)
    new.step()
    # The old leader doesn't know yet that it was deposed, but the store does.
    old.term = 1
    old.snapshot(20)
    old.step(100)
    assert new.listed == [snapshot]
    assert isinstance(old.archiver.failures.error, StoreFenced)


def test_local_retention_waits_for_an_upload_in_progress(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot = node.snapshot(5)
    write = node.bucket.write

    def prune_during_write(objects: Any) -> None:
        node.snapshot(6)
        node.snapshot(7)
        node.local.retain(1)
        write(objects)

    monkeypatch.setattr(node.bucket, "write", prune_during_write)
    node.step()
    verify(node.remote, snapshot.id)
    node.local.retain(1)
    assert [stored.index for stored in node.local.list()] == [node.newest.index]  # type: ignore[union-attr]


def test_snapshot_removed_by_retention_is_not_a_failure(node: Node) -> None:
    old = node.snapshot(5)
    node.advance()
    newer = node.snapshot(6)
    node.local.delete(old.id)
    node.work()
    assert node.archiver.failures.total == 0
    node.step(1)
    assert node.listed == [newer]


def test_corruption_in_the_store_is_listed_and_does_not_block_new_snapshots(node: Node) -> None:
    snapshot = node.snapshot(5)
    node.step()
    (upload,) = node.remote.catalogue().snapshots
    node.bucket.remove([upload.manifest_object])
    newer = node.snapshot(6)
    assert node.step(100) == 1
    assert node.published == newer.id
    assert node.archiver.failures.total == 0
    first, second = node.remote.list()
    assert (first.manifest.id, second.manifest) == (snapshot.id, newer)
    assert "it is gone" in first.damage


def test_log_gap_triggers_an_immediate_snapshot(node: Node) -> None:
    node.snapshot(5)
    node.step()
    assert not node.archiver.schedule.open_gap
    node.gap = 100
    assert node.step(1) == 1  # lists the store
    assert node.archiver.schedule.open_gap
    assert node.advance(1)
    node.snapshot(110)
    assert node.step() == 1
    assert not node.archiver.schedule.open_gap
    assert not node.advance(1)


def test_start_of_the_restorable_window_is_reported(node: Node) -> None:
    first = node.snapshot(5)
    node.step()
    assert node.archiver.status().restorable_since is None  # there is no log yet
    node.archive_log(10)
    node.snapshot(6)
    node.step(100)
    assert node.archiver.status().restorable_since == time_of(first.id) / 1000
    after_gap = node.snapshot(20)
    node.log.begin(node.log.newest(), after_gap.index, 1)
    node.gap = after_gap.index
    node.step(100)
    assert node.archiver.status().restorable_since == time_of(after_gap.id) / 1000
    node.term = None
    node.step()
    assert node.archiver.status().restorable_since is None  # only the leader knows


def test_hung_store_is_reported_but_slow_store_is_not(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.snapshot(5)
    node.advance()
    for _ in range(5):
        node.now_s += STALL_TIMEOUT_S - 1
        node.archiver.worker.note_progress()  # a chunk was uploaded
        assert node.archiver.status().state == "publishing"
    node.now_s += STALL_TIMEOUT_S + 1
    status = node.archiver.status()
    assert (status.state, "has not responded for 61 s" in status.error) == ("failing", True)


def test_failed_prune_is_retried_and_does_not_fail_the_request(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise StoreUnavailable("no response", reason="timed_out")

    outcomes: list[object] = []
    with monkeypatch.context() as patch:
        patch.setattr("raftkv.backup.shipping.snapshot_shipper.prune", fail)
        snapshot = node.snapshot(5)
        node.archiver.request(snapshot, outcomes.append)
        node.step()
        assert outcomes == [snapshot]
        assert node.archiver.failures.in_row == 1
    assert node.step(1.5) == 1
    assert (node.archiver.failures.in_row, node.archiver.failures.total) == (0, 1)


def test_stop_aborts_the_job_and_completes_pending_requests(node: Node) -> None:
    outcomes: list[object] = []
    snapshot = node.snapshot(5)
    node.archiver.request(snapshot, outcomes.append)
    node.advance()
    node.archiver.stop()
    node.work()
    assert isinstance(outcomes[0], StoreFenced)
    assert node.listed == []
    assert node.step(1e6) == 0
