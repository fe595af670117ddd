"""After an automatic restore, no scheduled job passes on the old cluster, and the nodes report it."""

import json
import time
from unittest.mock import patch

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.expiry.retention import Newest, Window
from raftkv.backup.layout.lineage import copy_fork, mark_copy
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import Addition, StoredLog
from raftkv.backup.reading.survey import read_survey
from raftkv.errors import StoreUnavailable
from raftkv.node.related_clusters import RETRY_S, RelatedClusters
from tests.unit.backup_samples import TIME_MS
from tests.unit.cluster.commands.running import run
from tests.unit.restore.automatic import A, B, C, source_of, start
from tests.unit.restore.branches import Backups

DAY_S = 86_400


@pytest.fixture
def backups(tmp_path):
    return Backups(tmp_path)


def restore_automatically(backups):
    return start(backups).founding.cluster


def backup(backups, *arguments):
    return run("backup", *map(str, arguments), f"--from={backups.store.url}")


def is_stale(backups, cluster):
    """The check and the download must agree."""
    verified = backup(backups, "verify", f"--cluster={cluster}")
    saved = backups.directory / f"saved-{next(backups.numbers)}"
    downloaded = backup(backups, "download", "latest", saved, "--output=json", f"--cluster={cluster}")
    stale = bool(json.loads(downloaded.stdout)["stale"])
    assert (verified.exit_code, downloaded.exit_code) == (int(stale), int(stale)), verified.output
    copy = run("backup", "verify", f"--from={saved}")
    assert copy.exit_code == int(stale)
    return stale


def remove(backups, cluster):
    backups.store.remove_cluster(cluster, backups.store.bucket.names(f"{cluster}."))


def failing_reads(cluster):
    read = DirectoryBucket.read

    def read_or_fail(bucket, name, *arguments, **keywords):
        if name.startswith(cluster):
            raise StoreUnavailable("no response", reason="timed_out")
        return read(bucket, name, *arguments, **keywords)

    return patch.object(DirectoryBucket, "read", read_or_fail)


def test_scheduled_checks_fail_on_a_replaced_cluster_even_before_the_first_write(backups):
    backups.add(A)
    second, third = restore_automatically(backups), restore_automatically(backups)
    assert [is_stale(backups, each) for each in (A, second, third, "")] == [True, True, False, False]
    assert f"--cluster {third}" in backup(backups, "verify", f"--cluster={A}").stderr
    assert backup(backups, "drill", f"--cluster={A}").exit_code == 2


def test_a_replaced_cluster_can_still_be_read_on_purpose(backups, tmp_path):
    snapshot = backups.add(A).id
    restore_automatically(backups)
    for command in (("verify", "--no-strict"), ("verify", snapshot), ("export",)):
        assert backup(backups, *command, f"--cluster={A}").exit_code == 0
    saved = backup(backups, "download", snapshot, tmp_path / "saved", "--output=json")
    assert json.loads(saved.stdout)["stale"] is None
    backups.restore(A, f"--id={snapshot}", "--no-strict")
    backups.restore(A, "--copy")


def test_a_cluster_stays_stale_without_the_one_in_between(backups):
    backups.add(A)
    second, third = restore_automatically(backups), restore_automatically(backups)
    backups.add(third, second, A)
    remove(backups, second)
    assert is_stale(backups, A)
    remove(backups, third)
    assert not is_stale(backups, A)


def test_jobs_keep_following_after_the_cluster_in_between_is_removed(backups, monkeypatch):
    monkeypatch.setattr("cluster.commands.backups.maintenance.ENDED_MS", -DAY_S * 1000)
    backups.add(A)
    second, third = restore_automatically(backups), restore_automatically(backups)
    assert backup(backups, "remove-cluster", second, "--yes").exit_code == 0
    assert not is_stale(backups, "")
    assert backup(backups, "remove-cluster", third, "--yes").exit_code == 0
    assert not backups.store.bucket.names(third)


def test_a_successor_that_cannot_be_read_may_have_taken_over(backups):
    backups.add(A)
    successor = restore_automatically(backups)
    backups.add(successor, A)
    (backups.directory / f"store/objects/{successor}.restore").write_bytes(b"damaged")
    assert is_stale(backups, A)


def test_a_cluster_that_kept_running_is_stale_until_its_successor_is_removed(backups):
    backups.add(A)
    twin = restore_automatically(backups)
    backups.add(A)
    assert is_stale(backups, A)
    remove(backups, twin)
    assert not is_stale(backups, A)


def test_a_manual_restore_makes_a_cluster_stale_but_raises_no_alarm_and_a_copy_does_neither(backups):
    own = backups.add(A).membership
    backups.add(C, port=12)
    mark_copy(backups.store, C, A)
    assert not is_stale(backups, A)
    backups.add(B, A)
    assert (is_stale(backups, A), is_stale(backups, B)) == (True, False)
    related = RelatedClusters(backups.store, own, lambda: Window(DAY_S))
    related.refresh(0)
    assert (related.competitors, related.unrelated) == ((), (B,))


def test_a_directory_of_downloads_follows_any_number_of_automatic_restores(backups, tmp_path):
    def download():
        assert backup(backups, "download", "latest", tmp_path / "nightly").exit_code == 0
        return run("backup", "verify", f"--from={tmp_path}/nightly")

    backups.add(A)
    download()
    restore_automatically(backups)
    latest = restore_automatically(backups)
    assert download().exit_code == 0
    assert source_of(start(backups, store="nightly")) == latest


def test_a_mirror_that_missed_a_cluster_gets_its_plan_too(backups, tmp_path):
    backups.add(A)
    mirror, second, third = (
        BackupStore(DirectoryBucket(tmp_path / "mirror")),
        restore_automatically(backups),
        restore_automatically(backups),
    )
    mirror.create(B)
    copy_fork(backups.store, mirror, third)
    assert set(mirror.bucket.names("")) >= {f"{second}.restore", f"{third}.restore"}


def test_only_evidence_raises_or_clears_the_alarm(backups, tmp_path):
    own = backups.add(A).membership
    related, times = RelatedClusters(backups.store, own, lambda: Window(DAY_S)), iter(range(0, 9999, 999))

    def successors(now_s=None):
        related.refresh(next(times) if now_s is None else now_s)
        return [each.cluster for each in related.competitors]

    assert successors() == []
    successor = restore_automatically(backups)
    with failing_reads(successor):
        assert successors(now_s=1) == []
    assert successors(now_s=1 + RETRY_S) == [successor]
    with failing_reads(successor):
        assert successors() == [successor]
    (tmp_path / "store").rename(tmp_path / "unmounted")
    assert successors() == [successor]
    (tmp_path / "unmounted").rename(tmp_path / "store")
    remove(backups, successor)
    assert successors(now_s=0) == []  # A removal is noticed before the next survey is due.


def test_the_store_is_read_often_only_while_a_removal_is_advised(backups):
    own = backups.add(A).membership
    related = RelatedClusters(backups.store, own, lambda: Window(DAY_S))
    assert related.refresh(0) >= 30
    successor = restore_automatically(backups)
    assert related.refresh(1) <= 5
    remove(backups, successor)
    assert related.refresh(2) >= 30


@pytest.mark.parametrize("has_backups", [True, False])
def test_a_restored_cluster_reports_a_source_that_has_run_since(backups, has_backups):
    backups.add(A)
    own = start(backups).founding
    if not has_backups:
        remove(backups, own.cluster)

    def competitors():
        related = RelatedClusters(backups.store, own, lambda: Window(DAY_S))
        related.refresh(0)
        return [each.cluster for each in related.competitors]

    assert competitors() == []
    log = StoredLog(backups.store, A)
    log.add(log.begin(None, 1, 1), Addition((), (), as_of_ms=int(time.time() * 1000)))
    assert competitors() == [A]
    remove(backups, A)
    assert competitors() == []


def test_a_restore_that_has_not_uploaded_its_snapshot_has_replaced_nothing(backups):
    backups.add(A)
    with patch("raftkv.restore.auto_restore._upload_snapshot"):
        cluster = restore_automatically(backups)
    backups.store.change(cluster, lambda catalogue: catalogue)
    survey = read_survey(backups.store)
    assert cluster in survey.stored
    assert (list(survey.branches(A, (), 0)), survey.is_settled) == ([], False)


@pytest.mark.parametrize(
    ("keep", "days", "is_named"),
    [
        (Window(2 * DAY_S), 1, False),
        (Window(2 * DAY_S), 3, True),
        (Newest(3), 6, False),
        (Newest(3), 8, True),
    ],
)
def test_replaced_clusters_are_named_after_the_backup_window_unless_pinned(backups, keep, days, is_named):
    snapshot = backups.add(A).id
    backups.add(B, A)
    backups.add("d" * 32, port=12)
    own = backups.add(C, B).membership
    later = BackupStore(backups.store.bucket, lambda: TIME_MS / 1000 + days * DAY_S)

    def expired():
        related = RelatedClusters(later, own, lambda: keep)
        related.refresh(0)
        return [each.cluster for each in related.expired]

    assert expired() == [A, B] * is_named
    PublishedSnapshots(backups.store, A).pin(snapshot, "audit")
    assert expired() == [B] * is_named
