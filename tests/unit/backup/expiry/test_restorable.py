"""Tests for deciding which value objects the backups still need."""

from __future__ import annotations

from pathlib import Path

from raftkv.backup.expiry.pruning import prune, release_values
from raftkv.backup.expiry.restorable import Restorable
from raftkv.backup.expiry.retention import Window
from raftkv.backup.reading.recovery import BackupHistory
from raftkv.backup.shipping.snapshot_shipper import ShipperInput
from tests.unit.backup.shipping.snapshot_shipping import Node
from tests.unit.backup_samples import Source, log_time_ms
from tests.unit.snapshot_samples import CLUSTER


def test_everything_is_needed_until_the_catalogue_has_been_read() -> None:
    assert Restorable().needs(2, 3)


def test_a_pinned_snapshot_keeps_only_its_own_objects(tmp_path: Path) -> None:
    source = Source(tmp_path)
    source.archive(31)
    pinned = source.publish(8)
    for index in (12, 20, 30):
        source.publish(index)
    source.snapshots.pin(pinned.id, "audit")
    pruned = prune(source.snapshots, Window(10), now_log_ms=log_time_ms(31))
    restorable = release_values(source.snapshots, pruned.log_index)

    intervals = [(2, 8), (2, 9), (8, 9), (9, 20), (9, 21), (25, 26)]
    assert [interval for interval in intervals if restorable.needs(*interval)] == [
        (2, 9),
        (8, 9),
        (9, 21),
        (25, 26),
    ]
    history = BackupHistory(source.store, CLUSTER)
    spans = history.offered
    assert [(span.begin.index, span.end.index) for span in spans] == [(8, 8), (20, 31)]


def test_a_longer_window_does_not_bring_back_released_restore_points(tmp_path: Path) -> None:
    source = Source(tmp_path)
    source.publish(20)
    release_values(source.snapshots, 20)
    assert release_values(source.snapshots, 0).floor == 20


def test_an_idle_cluster_releases_garbage_after_the_window(tmp_path: Path) -> None:
    node = Node(tmp_path)
    first = node.snapshot(5)
    node.step()
    retired_index = first.index + 1

    def tick(passed_s: float) -> bool:
        node.now_s += passed_s
        now = ShipperInput(
            1, node.newest, first.revision, int(node.now_s * 1000), retired_index=retired_index
        )
        node.archiver.advance(now)
        node.work()
        return node.archiver.advance(now)

    assert tick(600), "a snapshot is requested although the revision has not changed"
    assert node.snapshot(9).index >= retired_index
    tick(60)
    assert node.archiver.restorable.needs(2, retired_index)
    assert not tick(600)
    assert not node.archiver.restorable.needs(2, retired_index)
