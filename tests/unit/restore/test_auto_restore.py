"""Empty members restore exactly when the store certainly has their latest state, and survive any crash."""

import os
import re
import shlex
import shutil
from contextlib import suppress
from itertools import count
from unittest.mock import patch

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.expiry.retention import DEFAULT_RETENTION
from raftkv.backup.layout.lineage import mark_copy
from raftkv.backup.layout.markers import MoveRecord, mark_superseded, save_move
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import Addition, StoredLog
from raftkv.backup.reading.recovery import choose_cluster
from raftkv.backup.tiered.objects import Objects
from raftkv.errors import BadRequest
from raftkv.kv.operations import Put
from raftkv.levels import LEVEL_MIN
from raftkv.model import StoreIdentity
from raftkv.node.auto_restore import Blocked, Inspected
from raftkv.node.data_directory import STAGING_DIRECTORY
from raftkv.node.peers.forming import NO_BACKUP
from raftkv.node.related_clusters import RelatedClusters
from raftkv.restore.inspection import inspect_store
from raftkv.restore.restore import open_store
from raftkv.storage.encryption import DiskKeys
from tests.unit.cluster.commands.running import run as run_command
from tests.unit.restore.automatic import A, B, C, opened, source_of, start
from tests.unit.restore.branches import Backups

WRITES = [Put(b"key", b"%d" % number) for number in range(6)]


class Crash(BaseException):
    pass


@pytest.fixture
def backups(tmp_path):
    return Backups(tmp_path)


def other_clusters(store, own):
    related = RelatedClusters(store, own, lambda: DEFAULT_RETENTION)
    related.refresh(0)
    return related.unrelated


def test_a_store_without_backups_is_left_alone(backups, tmp_path):
    assert start(backups, mirror="mirror") == Inspected(NO_BACKUP)
    assert not (tmp_path / "store").exists()


@pytest.mark.parametrize("role", ["store", "mirror"])
def test_a_bare_mount_point_is_not_taken_for_a_store_without_backups(backups, tmp_path, role):
    (tmp_path / "mnt").mkdir()
    location = {role: "mnt/prod"}
    assert start(backups, **location) == Inspected(NO_BACKUP)
    with patch("os.access", lambda path, _: path != tmp_path / "mnt"):
        assert "not writable" in start(backups, **location).reason
    (tmp_path / "mnt/prod").mkdir()
    assert start(backups, **location) == Inspected(NO_BACKUP)
    with patch("os.access", lambda path, _: path != tmp_path / "mnt/prod"):  # Root can write anywhere.
        assert "not writable" in start(backups, **location).reason


@pytest.mark.slow
def test_each_loss_restores_the_previous_result_even_if_that_has_never_run(backups):
    revision, cluster = backups.add(A).revision, A
    for _ in range(6):  # more than a membership has predecessors
        outcome = start(backups)
        assert (source_of(outcome), outcome.revision) == (cluster, revision)
        cluster = outcome.founding.cluster
        assert choose_cluster(backups.store, "", only_reads=True) == cluster
        assert other_clusters(backups.store, outcome.founding) == ()
    with pytest.raises(BadRequest):
        choose_cluster(backups.store, "")


def test_a_restore_is_recorded_whatever_the_backups_level(backups):
    backups.add(A, log=WRITES, tail=2)
    outcome = start(backups)
    assert (outcome.founding.level, outcome.founding.restored.revision) == (LEVEL_MIN, outcome.revision)


def test_other_members_are_named(backups):
    backups.add(A, port=12)
    assert "members n1=127.0.0.1:12, but this node was started with n1=127.0.0.1:11" in start(backups).reason


@pytest.mark.parametrize("port", [11, 12])
def test_an_unrelated_cluster_needs_a_choice(backups, port):
    own = backups.add(A).membership
    backups.add(B, port=port)
    assert f"may be current: {A}, {B}" in start(backups).reason
    assert other_clusters(backups.store, own) == (B,)


def test_neither_a_declared_copy_nor_an_unused_empty_start_competes(backups):
    own = backups.add(A).membership
    backups.add(B, port=12)
    mark_copy(backups.store, B, A)
    assert other_clusters(backups.store, own) == ()
    backups.add(C, is_empty=True)
    assert source_of(start(backups)) == A


def test_a_source_that_kept_running_competes_until_an_operator_chooses(backups):
    backups.add(A)
    twin = start(backups).founding.cluster
    backups.add(A)
    backups.add(twin, A)  # Its backup is the later one.
    assert "several clusters" in start(backups).reason
    with pytest.raises(BadRequest):
        choose_cluster(backups.store, "", only_reads=True)
    backups.add(C, A)
    assert source_of(start(backups)) == C


@pytest.mark.parametrize("kept_running", [False, True])
def test_an_idle_source_competes_only_if_it_sent_a_heartbeat_after_the_restore(backups, kept_running):
    backups.add(A, log=WRITES, tail=2)
    log = StoredLog(backups.store, A)

    def heartbeat():
        newest = log.newest()
        log.add(newest, Addition((), (), as_of_ms=newest.range.head.as_of_ms + 1))

    heartbeat()
    twin = start(backups).founding.cluster
    if kept_running:
        heartbeat()
        assert "several clusters" in start(backups).reason
        with pytest.raises(BadRequest):
            choose_cluster(backups.store, "", only_reads=True)
    else:
        assert choose_cluster(backups.store, "", only_reads=True) == twin
        assert source_of(start(backups)) == twin


def test_failed_attempts_beside_a_running_source_leave_only_one_copy_of_the_values(backups, tmp_path):
    objects = tmp_path / "store/objects"

    def fail(*_, cluster, **__):
        (objects / f"values.{cluster}.0000000000000001.0").write_bytes(b"copied")
        raise OSError("No space left on device")

    for disk in ("another", "disk", "disk", "disk"):
        backups.add(A)
        with patch("raftkv.restore.restore.restore", fail):
            assert "No space" in start(backups, disk).reason
    assert len(list(objects.glob("values.*"))) == len(list(objects.glob("*.restore"))) == 2
    assert source_of(start(backups, "disk")) == A


def test_a_mirror_stops_the_restore_only_if_it_is_ahead(backups, tmp_path):
    backups.add(A, store="mirror")
    assert "its mirror" in start(backups, mirror="mirror").reason
    backups.add(A)
    backups.add(A, store="mirror")
    assert f"--from {tmp_path.as_uri()}/mirror" in start(backups, mirror="mirror").reason
    revision = backups.add(A).revision
    assert start(backups, mirror="mirror").revision == revision


def test_the_advice_names_the_options_without_which_a_restore_is_for_raftkv_up(backups):
    backups.add(A)
    backups.add(B)
    assert "--member and --snapshots" in start(backups).reason


def test_a_store_that_the_cluster_has_left_is_not_restored(backups):
    backups.add(A)
    mark_superseded(backups.store, A, "file:///new")
    assert "moved to file:///new" in start(backups).reason


def test_a_store_that_a_move_has_only_begun_to_fill_is_not_taken_for_empty(backups, tmp_path):
    backups.add(A)
    new = BackupStore(DirectoryBucket(tmp_path / "new"))
    new.create(B)
    assert start(backups, store="new") == Inspected(NO_BACKUP)
    save_move(
        new, A, MoveRecord(previous=(StoreIdentity(url=backups.store.url, id=backups.store.id()),)), None
    )
    assert f"set --snapshots to {backups.store.url}" in start(backups, store="new").reason
    assert source_of(start(backups)) == A


def test_an_earlier_cluster_is_not_restored_beside_an_unfinished_move(backups):
    backups.add(A)
    save_move(backups.store, B, MoveRecord(previous=(StoreIdentity(url="file:///two", id=C),)), None)
    assert "set --snapshots to file:///two" in start(backups).reason
    backups.add(C, B, A)  # B was restored from there, and its successor has finished the move.
    assert source_of(start(backups)) == C


@pytest.mark.parametrize("has_values", [False, True])
def test_the_advice_to_delete_an_unfinished_copy_works(backups, has_values):
    backups.add(A)
    save_move(backups.store, B, MoveRecord(previous=(StoreIdentity(url="file:///two", id=C),)), None)
    if has_values:
        Objects(backups.store.bucket, B).write(1, b"value")
    command = re.search(r"`raftkv (backup remove-cluster .*?)`", start(backups).reason)[1]

    assert run_command(*shlex.split(command), "--yes").exit_code == 0
    assert source_of(start(backups)) == A


def test_a_mirror_that_has_only_values_so_far_is_not_taken_for_empty(backups, tmp_path):
    mirror = BackupStore(DirectoryBucket(tmp_path / "mirror"))
    mirror.create(B)
    Objects(mirror.bucket, A).write(1, b"value")
    assert f"unfinished copy of cluster {A}" in start(backups, store="mirror").reason


def test_a_store_that_does_not_match_the_key_is_not_taken_for_empty(backups):
    backups.add(A)
    assert "--backup-key-file" in start(backups, keys=DiskKeys((bytes(32),))).reason


@pytest.mark.slow
@pytest.mark.parametrize("damage", [os.unlink, lambda path: path.write_bytes(b"damaged")])
def test_one_lost_or_damaged_object_never_yields_an_empty_or_older_state(backups, tmp_path, damage):
    backups.add(A, log=WRITES[:2])
    backups.add(B, A, log=WRITES, tail=2)
    blocked = 0
    for path in (tmp_path / "store/objects").iterdir():
        trial = Backups(tmp_path / f"without-{path.name}")
        shutil.copytree(tmp_path / "store", trial.directory / "store")
        damage(trial.directory / "store/objects" / path.name)
        if isinstance(outcome := start(trial), Blocked):
            assert "raftkv backup" in outcome.reason
            blocked += 1
        else:
            assert (source_of(outcome), outcome.revision) == (B, len(WRITES)), path.name
    assert blocked


@pytest.mark.slow
def test_a_crash_at_any_sync_resumes(backups, tmp_path):
    expected = backups.add(A)
    for step in count():
        trial, syncs = Backups(tmp_path / f"crash-{step}"), count()
        shutil.copytree(tmp_path / "store", trial.directory / "store")

        def sync(_, syncs=syncs, step=step):
            if next(syncs) >= step:
                raise Crash

        with patch.multiple(os, fsync=sync, fdatasync=sync, create=True), suppress(Crash):
            start(trial, "disk")
            break
        with patch.multiple(os, fsync=int, fdatasync=int, create=True):  # only for speed
            assert not isinstance(outcome := start(trial, "disk"), Blocked), (step, outcome)
            with opened(trial.directory / "disk") as data:
                assert data.opened.machine.revision == expected.revision, step
                assert not (data.path / STAGING_DIRECTORY).exists()
                assert source_of(start(trial)) == data.stored.identity.cluster, step
    assert step > 20


@pytest.mark.parametrize("are_related", [True, False], ids=["successors", "other deployments"])
def test_the_reads_of_an_inspection_grow_linearly_with_the_clusters(tmp_path, are_related):
    def reads(clusters):
        backups, names = Backups(tmp_path / str(clusters)), [f"{n:032x}" for n in range(clusters, 0, -1)]
        for position, name in reversed(list(enumerate(names))):
            predecessors = names[position + 1 :][:4] if are_related else ()
            backups.add(name, *predecessors, port=11 if are_related else 11 + position)
        with (
            patch.object(DirectoryBucket, "read", autospec=True, side_effect=DirectoryBucket.read) as read,
            patch.object(DirectoryBucket, "load", autospec=True, side_effect=DirectoryBucket.load) as load,
        ):
            inspection = inspect_store(backups.store.url, open_store)
        assert (
            inspection.found.cluster == names[0]
            if are_related
            else set(inspection.found.clusters) == {*names}
        )
        return read.call_count + load.call_count

    few, more, most = map(reads, (5, 10, 15))
    assert most - more == more - few
