"""A recovery yields the requested data of the requested cluster, or says what is missing.

`tests/campaigns/test_runbook.py` runs the whole procedures, on hosts and on pods.
"""

import json
import os
import re
import shutil
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port, get
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.lineage import mark_copy
from raftkv.client import SyncClient
from raftkv.node.in_place import set_aside
from raftkv.node.salvage import read_salvaged
from tests.cluster.detached import (
    DATA,
    detach,
    down,
    port,  # noqa: F401 (`port` is a fixture)
)
from tests.cluster.store_site import running
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until
from tests.unit.backup_samples import CLUSTER, TIME_MS, Source
from tests.unit.cluster.commands.running import run


@pytest.mark.parametrize("order", ["together", pytest.param("leader last", marks=pytest.mark.soak)])
def test_a_clean_shutdown_uploads_the_end_of_the_log(tmp_path, order):
    store = (tmp_path / "store").as_uri()
    flags = ("--snapshots", store, "--archive-interval", "1m")
    with LocalCluster(tmp_path / "nodes", base_port=find_base_port(), extra_args=flags) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        wait_until(lambda: cluster.status(cluster.wait_leader())["log_archive"]["ranges"])
        with SyncClient(cluster.api_urls()) as client:
            client.put("order", "paid")
        leader = cluster.wait_leader()
        for name in cluster.stopping_order()[:-1]:
            cluster.terminate(name)
        if order == "leader last":
            wait_until(lambda: cluster.status(leader)["role"] != "leader")
        cluster.terminate(leader)
        assert list(map(cluster.wait_stopped, cluster.names)) == [0, 0, 0]
        assert "backup_incomplete" not in cluster.log_path(leader).read_text()
    assert json.loads(run("backup", "export", "order", "--no-end", "--from", store).stdout)["value"] == "paid"


def test_up_keeps_backing_up_and_says_when_it_does_not(port):  # noqa: F811
    (DATA.parent / "keys").write_text("ab" * 32)
    detach("--snapshots", "kept", "--backup-key-file", "keys")
    assert "warning" not in down()
    detach()
    with SyncClient(f"http://127.0.0.1:{port}") as client:
        client.put("saved", "1")
        client.create_snapshot()
        os.rename("kept", "unmounted")
        client.put("unsaved", "1")
    assert "the backup is missing the last" in down()
    assert run("backup", "export", "saved", "--from=unmounted", "--backup-key-file=keys").exit_code == 0
    detach("--no-snapshots")


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--snapshots=new",)])
def test_up_stops_if_it_has_lost_its_backup_key(port, flags, monkeypatch):  # noqa: F811
    monkeypatch.setenv("RAFTKV_BACKUP_KEY", "ab" * 32)
    for _ in range(2):
        detach("--snapshots=kept")
        down()
    monkeypatch.delenv("RAFTKV_BACKUP_KEY")
    assert "--backup-key-file FILE or RAFTKV_BACKUP_KEY" in detach(*flags, code=1)


@pytest.mark.slow
def test_up_remembers_the_key_of_restored_offloaded_values(port):  # noqa: F811
    url, value = f"http://127.0.0.1:{port}", os.urandom(2 << 20)
    (DATA.parent / "keys").write_text("ab" * 32)
    detach("--snapshots=kept", "--values-in-store", "--backup-key-file=keys")
    with SyncClient(url) as client:
        client.put("large", value)
        client.create_snapshot()
    down()
    shutil.rmtree(DATA)
    detach("--nodes=1", f"--base-port={port}", "--restore-from=kept", "--backup-key-file=keys")
    with SyncClient(url) as client:
        assert client.get("large").value == value
    down()
    detach()
    with SyncClient(url) as client:
        assert client.get("large").value == value


@pytest.mark.slow
def test_a_node_without_its_backup_key_reports_no_value_as_lost(port, monkeypatch):  # noqa: F811
    monkeypatch.setenv("RAFTKV_BACKUP_KEY", "ab" * 32)
    detach("--snapshots=kept", "--values-in-store")
    with SyncClient(f"http://127.0.0.1:{port}", timeout_s=100) as client:
        client.put("large", os.urandom(2 << 20))
    down()
    monkeypatch.delenv("RAFTKV_BACKUP_KEY")
    detach("--backup-key-file=none")
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/v1/kv/large?timeout=60")
        problem = json.load(connection.getresponse())
    assert (problem["code"], "--backup-key-file" in problem["detail"]) == ("store_unavailable", True), problem


def test_a_local_restore_requires_the_tokens_until_told_otherwise(port):  # noqa: F811
    url = f"http://127.0.0.1:{port}"
    detach("--auth")
    run("backup", "create", "saved", "--endpoints", url, "--token-file", str(DATA / "admin-token"))
    down()
    run("backup", "restore", "--from=saved", "--data-dir=new", "--nodes=1", f"--base-port={port}")
    stop = partial(run, "down", "--data-dir=new")
    assert "--no-auth" in detach("--data-dir=new", code=1)
    detach("--data-dir=new", "--no-auth")
    stop()
    advice = detach("--data-dir=new", "--auth", code=1).partition("rejects the administrator token")[2]
    assert "rejects the administrator token" in detach("--data-dir=new", code=1)  # It is not open again.
    shutil.copy(DATA / "admin-token", "new")
    detach(*re.search(r"start it with `\S+ up (.*?)`", advice)[1].split())
    assert get(f"{url}/v1/kv/any").status == 401
    assert "running without --no-auth" in detach("--data-dir=new", "--no-auth", code=2)
    stop()
    detach("--data-dir=new", "--no-auth", "--restore-from=saved", code=2)  # A rejected choice is not saved.
    detach("--data-dir=new")
    assert get(f"{url}/v1/kv/any").status == 401
    for flags in (["--no-auth"], []):  # The choice is saved.
        stop()
        detach("--data-dir=new", *flags)
        assert get(f"{url}/v1/kv/any").status == 404


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running(tmp_path_factory.mktemp("site")) as site:
        site.wait_mirrored(site.url("mirror"))
        yield site


def test_a_copy_in_the_originals_stores_is_marked_and_never_the_default(site):
    original, copy = site.status("n1")["cluster_id"], site.successor("copy")
    where = ("--member", *copy.members, "--data-dir", copy.data_dir)
    assert "store of its own" in site.raftkv(
        "backup", "restore", "--copy", "--from", site.url("store"), *where
    )
    with copy:
        copy.start_all()
        revision = copy.put("only in the copy", 1)
        copy.raftkv("backup", "create")
        for store in map(site.url, ("store", "mirror")):
            status = ("backup", "status", "--from", store, "-o", "json")
            wait_until(lambda status=status: len(run(*status).stdout.splitlines()) == 2)
            assert [json.loads(line)["copy_of"] for line in run(*status).stdout.splitlines()] == [
                None,
                original,
            ]
        copy_id = copy.status("n1")["cluster_id"]
        revert = (
            "backup",
            "revert",
            "--yes",
            "only in the copy",
            "--from",
            site.url("store"),
            "--to-revision",
        )
        copy.raftkv("kv", "del", "only in the copy")
        assert "another cluster" not in copy.raftkv(*revert, revision, "--dry-run")
        copy.raftkv(*revert, revision)
        copy.check("only in the copy")
        assert "another cluster" in site.raftkv(*revert, revision, "--dry-run", "--cluster", copy_id)
        assert f"reading cluster {original}" in site.raftkv(*revert, revision, code=1)
        copy.stop_all()
    export = ("backup", "export", "only in the copy", "--from", site.url("store"))
    assert f"--cluster {copy_id}" in site.raftkv(*export, code=3)
    assert "is a copy" in site.raftkv(*export, "--cluster", copy_id)


@pytest.mark.parametrize(("hours", "code"), [(23, 0), (25, 2)])
def test_an_original_is_not_the_default_once_its_copy_has_outlived_it(tmp_path, hours, code):
    original = Source(tmp_path, bucket=DirectoryBucket(tmp_path / "store"))
    original.archive(9)
    copy = Source(tmp_path, bucket=original.bucket, cluster="e" * 32)
    copy.add(copy.begin(1), 9, as_of_ms=TIME_MS + hours * 3_600_000)
    mark_copy(copy.store, "e" * 32, CLUSTER)
    export = ("backup", "export", "last", "--from", original.store.url)
    result = run(*export)
    assert (result.exit_code, "(a copy)" in result.stderr) == (code, bool(code))
    assert run(*export, "--cluster", CLUSTER).exit_code == 0


def test_no_command_changes_an_original_by_default_if_the_store_has_a_copy(tmp_path):
    original = Source(tmp_path, bucket=DirectoryBucket(tmp_path / "store"))
    original.archive(9)
    original.publish(9)
    copy = Source(tmp_path, bucket=original.bucket, cluster="e" * 32)
    copy.archive(9)
    mark_copy(copy.store, "e" * 32, CLUSTER)
    store = ("--from", original.store.url)
    assert f"--cluster {CLUSTER}" in run("backup", "changes", "last", *store).stdout
    for line in ("backup pin 9", "backup unpin 9", "snapshot prune --yes --keep 1"):
        result = run(*line.split(), *store)
        assert (result.exit_code, "contains 2 clusters" in result.stderr) == (2, True), line
    assert run("snapshot", "prune", "--yes", "--keep", "1", *store, "--cluster", CLUSTER).exit_code == 0


def test_a_prune_for_another_cluster_spares_the_running_one(site):
    assert "nodes belong to" in site.raftkv(
        "snapshot", "prune", "--yes", "--keep=1", "--cluster", "0" * 32, code=2
    )
    site.raftkv("snapshot", "list", "--cluster", site.status("n1")["cluster_id"][:8])


def test_a_store_from_the_environment_is_checked_against_the_cluster(site, tmp_path):
    other = Source(tmp_path, bucket=DirectoryBucket(tmp_path / "store"))
    other.archive(9)
    words = ["backup", "status", "--endpoints", site.api_url("n1")]
    for store, options, code in (
        (other.store.url, [], 2),
        (other.store.url, ["--from", other.store.url], 0),
        (site.url("store"), [], 0),
    ):
        result = CliRunner().invoke(cli, [*words, *options], env={"RAFTKV_SNAPSHOTS": store})
        assert (result.exit_code, "may back up elsewhere" in result.stderr) == (code, bool(code))


@pytest.mark.needs("root")
def test_a_rehearsal_names_what_a_recovery_in_place_must_do_without(tmp_path):
    with running(tmp_path) as site:
        site.wait_mirrored(site.url("mirror"))
        lost, disk = site.status("n1")["cluster_id"], site.node_dir("n1")
        site.stop_all()
        os.chown(disk, 840, 840)
        recover = ("cluster", "recover", "--member", *site.members, "--from", disk)
        rehearse = (*recover, "--copy", "--snapshots", tmp_path / "drill", "--data-dir")
        assert "depends on the primary backup store" in site.raftkv(*rehearse, tmp_path / "first")
        assert {each.stat().st_uid for each in (tmp_path / "first").rglob("*")} == {840}

        site.lose("store")
        output = site.raftkv(*rehearse, tmp_path / "second", "--values-from", site.url("mirror"))
        assert "depends on" not in output
        assert "last write on that disk: 20" in output
        assert "no --copy" in site.raftkv(*rehearse, disk, "--in-place", code=2)

        kept = set_aside(disk)  # as by an attempt that was killed
        stores = ("--snapshots", site.url("mirror"), "--lost-store", site.url("store"))
        site.raftkv(*recover, "--unsafe", "--in-place", "--data-dir", disk, *stores)
        site.restart(site.flags_for(site.url("mirror"), "none"))
        site.check("first")
        site.raftkv("backup", "create")
        assert read_salvaged(kept).recovered.cluster == lost
        assert "has a successor" in site.raftkv(
            "backup", "verify", "--from", site.url("mirror"), "--cluster", lost, code=1
        )


def test_a_recovery_in_place_is_refused_while_the_cluster_has_a_leader(site, tmp_path):
    site.pause("n1")
    disk = shutil.copytree(site.node_dir("n1"), tmp_path / "disk", ignore=shutil.ignore_patterns("reserve"))
    site.resume("n1")
    where = ("--from", disk, "--data-dir", disk, "--member", *site.members)
    assert "majority is not lost" in site.raftkv(
        "cluster", "recover", "--unsafe", "--in-place", *where, code=2
    )
    assert read_salvaged(disk).recovered.cluster == site.status("n1")["cluster_id"]


def test_an_empty_cluster_that_is_given_a_used_store_fails_the_drill(tmp_path):
    settings = {"nodes": 1, "base_port": find_base_port(1), "extra_args": ("--snapshots", tmp_path.as_uri())}
    with LocalCluster(tmp_path / "lost", **settings) as lost, SyncClient(lost.api_urls()) as client:
        lost.start_all()
        lost.wait_ready()
        client.put("order", "paid")
        client.create_snapshot()
        lost_id = client.status()["cluster_id"]
    with LocalCluster(tmp_path / "empty", nodes=1, base_port=settings["base_port"]) as empty:
        empty.start_all()
        empty.wait_ready()
    with LocalCluster(tmp_path / "empty", **settings) as empty:
        empty.start_all()
        empty.wait_ready()
        wait_until(lambda: empty.status("n1")["log_archive"]["index"] > 2)
        result = run("backup", "drill", "--endpoints", empty.api_url("n1"))
        assert (result.exit_code, f"--cluster {lost_id}" in result.stderr) == (2, True)


def test_the_alarm_after_a_recovery_without_the_backup_key_leads_to_working_backups(tmp_path, monkeypatch):
    old, new, base_port = (tmp_path / "old").as_uri(), (tmp_path / "new").as_uri(), find_base_port(1)

    @contextmanager
    def started(store, key):
        monkeypatch.setenv("RAFTKV_BACKUP_KEY", key * 64)
        settings = {"extra_args": ("--snapshots", store), "env": {"RAFTKV_BACKUP_KEY": key * 64}}
        with LocalCluster(tmp_path / "nodes", nodes=1, base_port=base_port, **settings) as cluster:
            cluster.start_all()
            cluster.wait_ready()
            with SyncClient(cluster.api_urls()) as client:
                yield client

    with started(old, "a") as client:
        client.put("order", "paid")
        client.create_snapshot()
    environment = {
        "RAFTKV_BACKUP_KEY": "b" * 64,
        "RAFTKV_NAME": "n1",
        "RAFTKV_MEMBER": f"n1=127.0.0.1:{base_port + 1},http://127.0.0.1:{base_port} n2=[::1]:1,http://[::1]:2",
    }
    where = (f"--from={tmp_path}/nodes/n1", f"--data-dir={tmp_path}/nodes/n1", f"--lost-store={old}")
    words = ["cluster", "recover", "--unsafe", "--in-place", *where]
    assert CliRunner().invoke(cli, words, env=environment).exit_code == 0
    with started(old, "b") as client:
        wait_until(lambda: "set --snapshots to a new, empty" in str(client.status()["alarms"]))
    with started(new, "b") as client:
        client.create_snapshot()
    assert json.loads(run("backup", "export", "order", "--no-end", "--from", new).stdout)["value"] == "paid"
