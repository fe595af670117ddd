"""A restore or a drill discards another cluster's writes only with consent."""

import itertools
import json
import re
from unittest.mock import patch

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.lineage import mark_copy
from raftkv.backup.layout.markers import mark_superseded
from tests.unit.cluster.commands.running import run
from tests.unit.restore.branches import Backups

A, B, C = (letter * 32 for letter in "abc")


@pytest.fixture
def backups(tmp_path):
    return Backups(tmp_path)


def test_a_superseded_cluster_is_restored_only_once_the_whole_loss_is_accepted(backups):
    backups.add(A)
    backups.add(B, A)
    revision = backups.add(C, B).revision
    message = backups.restore(A, rejected=True)
    assert re.findall(r"--cluster (\w+)", message) == [B, C]
    assert f"--accept-loss {revision}\n" in message
    backups.restore(A, f"--accept-loss={revision - 1}", rejected=True)
    backups.restore(A, f"--accept-loss={revision}")
    backups.restore(A, "--copy")
    backups.restore(C)


def test_a_drill_does_not_call_a_superseded_backup_good(backups):
    backups.add(A)
    backups.add(B, A)
    result = run("backup", "drill", f"--from={backups.store.url}", f"--cluster={A}")
    assert (result.exit_code, "successor" in result.stderr) == (2, True)


def test_a_restore_point_does_not_discard_another_clusters_writes(backups):
    point = f"--id={backups.add(A).id}"
    backups.restore(A, point)
    revision = backups.add(B, A).revision
    backups.restore(A, point, rejected=True)
    backups.restore(A, point, f"--accept-loss={revision}")


@pytest.mark.parametrize("cluster", [A, B])
def test_either_of_two_branches_needs_consent(backups, cluster):
    backups.add(A)
    backups.add(B, A)
    backups.add(A)
    backups.restore(cluster, rejected=True)
    backups.restore(cluster, "--no-strict", "--accept-loss=0", rejected=True)
    assert "accepted: the loss" in backups.restore(cluster, "--no-strict")


def test_a_second_restore_of_the_same_cluster_supersedes_the_first(backups):
    backups.add(A)
    backups.add(B, A)
    backups.add(C, A)
    backups.restore(B, rejected=True)
    backups.restore(C)


def test_copies_and_other_deployments_stop_nothing(backups):
    backups.add(A)
    backups.add(B, A, port=21)
    mark_copy(backups.store, B, A)
    backups.add(C, port=31, is_empty=True)
    for cluster in (A, B, C):
        backups.restore(cluster)


def test_a_cluster_that_started_empty_in_place_of_another_is_not_the_source(backups):
    backups.add(A)
    backups.add(B, is_empty=True)
    assert re.search(rf"{A} \(until \S+\), {B} \(empty\)", backups.restore("", rejected=True))
    assert f"--cluster {A}" in backups.restore(B, rejected=True)
    backups.restore(A)

    backups.add(B)  # Clients have written to it, so either choice loses writes.
    for cluster in (A, B):
        backups.restore(cluster, rejected=True)
    backups.add(C, A)
    backups.restore(C)


def test_a_restore_notices_writes_in_other_stores(backups, tmp_path):
    backups.add(A)
    source, new_store = backups.store, f"--snapshots={tmp_path}/new"
    backups.restore(A, new_store)
    backups.add(B, A, store="new")
    backups.restore(A, new_store, rejected=True)
    mark_superseded(source, A, "rados://pool/next")
    assert "rados://pool/next" in backups.restore(A, rejected=True)


def test_the_last_machine_is_restored_after_the_others_have_begun_to_back_up(backups):
    backups.add(A)
    backups.restore(A, f"--new-cluster-id={B}", "--only=n1")
    backups.add(B, A)
    assert "successor" not in backups.restore(A, f"--new-cluster-id={B}", "--only=n2")
    backups.restore(A, f"--new-cluster-id={C}", "--only=n2", rejected=True)


def test_the_status_says_how_the_clusters_are_related(backups):
    backups.add(A)
    backups.add(B, A)
    backups.add(C, is_empty=True)
    lines = run("backup", "status", f"--from={backups.store.url}", "-o", "json").stdout.splitlines()
    found = [
        (each["predecessors"], each["successors"], each["has_writes"]) for each in map(json.loads, lines)
    ]
    assert found == [([], [B], True), ([A], [], True), ([], [], False)]


def test_each_further_cluster_costs_the_same_number_of_reads(backups):
    def reads(*command):
        with patch.object(DirectoryBucket, "read", autospec=True, side_effect=DirectoryBucket.read) as read:
            run("backup", *command, f"--from={backups.store.url}")
        return read.call_count

    chain, counts = [digit * 32 for digit in "12345"], []
    backups.add(chain[0])
    for previous, cluster in itertools.pairwise(chain):
        backups.add(cluster, previous)
        counts.append(reads("status") + reads("verify") + reads("verify", "--cluster=1"))
    (step,) = {after - before for before, after in itertools.pairwise(counts)}
    assert step > 0
