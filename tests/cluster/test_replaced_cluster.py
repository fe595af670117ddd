"""A real node restores itself automatically, and an operator follows the advice about the old cluster."""

import json
import re
import shlex
import shutil

import pytest

from raftkv.restore.restore import open_store
from tests.cluster.advice import operating
from tests.support.waiting import wait_until

LARGE = b"large" * 20_000


@pytest.fixture(autouse=True)
def an_hour_later(monkeypatch):
    monkeypatch.setattr("cluster.commands.backups.maintenance.ENDED_MS", -60_000)


def write(operator, key, value=b""):
    """Returns the cluster's ID, once the write is in the backup store."""
    with operator.client() as client:
        client.put(key, value)
        status = client.status()
    wait_until(lambda: operator.cluster.status("n1")["log_archive"]["index"] >= status["applied_index"])
    return status["cluster_id"]


def swap_disk(operator, aside, replacement=None):
    cluster = operator.cluster
    cluster.stop("n1")
    cluster.node_dir("n1").rename(aside)
    if replacement is not None:
        replacement.rename(cluster.node_dir("n1"))
    cluster.start("n1")
    cluster.wait_ready()


def commands(advice, name):
    return [shlex.split(each) for each in re.findall(rf"`raftkv (backup {name} .*?)`", advice)]


@pytest.mark.advice("competing_cluster")
@pytest.mark.parametrize("kept", [pytest.param("old", marks=pytest.mark.pre_release), "restored"])
def test_either_history_is_kept_after_the_old_disk_returns(tmp_path, kept):
    store = f"--snapshots={tmp_path.as_uri()}/store"
    with operating(tmp_path, store, f"--mirror={tmp_path.as_uri()}/mirror", "--auto-restore") as operator:
        write(operator, "before")
        swap_disk(operator, tmp_path / "volume")
        restored = write(operator, "history/restored")
        with open_store(f"{tmp_path.as_uri()}/mirror") as mirror:
            wait_until(lambda: mirror.has_backups(restored))
        assert "competing_cluster" not in operator.alarms()
        swap_disk(operator, tmp_path / "scratch", tmp_path / "volume")
        write(operator, "history/old")
        operator.sees("competing_cluster", "/mirror`")
        operator.sees("competing_cluster", f"remove-cluster {restored} --from {tmp_path.as_uri()}/store`")
        operator.sees_logged("n1", f"competing_cluster cluster={restored}")
        advice = operator.alarms()["competing_cluster"]

        if kept == "old":
            for command in commands(advice, "remove-cluster"):
                operator.run(*command, "--yes")
        else:
            [command], [member] = commands(advice, "restore"), operator.cluster.members()
            command[command.index("DIR")] = tmp_path / "new"
            operator.cluster.stop("n1")
            command += [f"--member=n1={member.peer},{member.client_url}", store]
            operator.run(*command, *re.findall(r"(--accept-loss) (\d+)", operator.run(*command, code=2))[0])
            operator.cluster.node_dir("n1").rename(tmp_path / "given-up")
            shutil.move(tmp_path / "new/n1", operator.cluster.node_dir("n1"))
            operator.cluster.start("n1")
        operator.finds_all_well()

        write(operator, "history/after")
        swap_disk(operator, tmp_path / "lost")  # The next automatic restore works again.
        operator.finds_all_well()
        with operator.client() as client:
            assert {item.key for item in client.list("history/")} == {f"history/{kept}", "history/after"}


def test_nightly_copies_continue_and_the_old_backups_are_accounted_for(tmp_path):
    store, nightly = f"{tmp_path.as_uri()}/store", tmp_path / "nightly"
    flags = ("--auto-restore", "--values-in-store", "--value-bytes-max=64KiB", "--backup-window=1s")
    with operating(tmp_path, f"--snapshots={store}", *flags) as operator:
        wait_until(lambda: operator.cluster.status("n1")["values"])
        write(operator, "in the snapshot", LARGE)
        operator.run("backup", "create", nightly)
        old = write(operator, "in the log", LARGE + b"r")
        swap_disk(operator, tmp_path / "lost")
        wait_until(lambda: operator.cluster.status("n1")["expired_predecessors"])

        new = write(operator, "new")
        operator.run("backup", "create", nightly)
        operator.run("backup", "verify", f"--from={nightly}")
        assert '"new"' in operator.run("backup", "export", "--prefix=new", f"--from={nightly}")

        listed = map(
            json.loads, operator.run("backup", "status", f"--from={store}", "--output=json").splitlines()
        )
        counted = {each["cluster"]: (each["value_objects"], each["value_bytes"]) for each in listed}
        assert counted == dict.fromkeys((old, new), (2, 2 * len(LARGE) + 1))
        assert "in 2 objects" in operator.run("backup", "status")

        [command] = commands(operator.run("doctor"), "remove-cluster")
        assert old in command
        operator.run(*command, "--yes", "--delete-values")
        wait_until(lambda: not operator.cluster.status("n1")["expired_predecessors"])
        operator.finds_all_well()
