"""The procedures of `docs/deploy/backup-and-restore.md` and of its runbooks, on real nodes under writes."""

from __future__ import annotations

import json
import re
import subprocess
import time
from pathlib import Path

import pytest

from cluster.commands.backups import maintenance
from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.cluster.store_site import SMALL_QUOTA, Site, running, under_writes
from tests.deployed.cluster import deployed
from tests.documentation.examples import Example
from tests.documentation.walk import NODES, PATH, Walk
from tests.support.waiting import wait_until

soak = pytest.mark.soak


def shell(line: str, directory: Path) -> str:
    environment = ("env", f"PATH={PATH}")
    return subprocess.check_output([*environment, "bash", "-c", line], cwd=directory, text=True)


def restore_arguments(new: Site) -> tuple[object, ...]:
    return ("--data-dir", new.data_dir, "--nodes", 1, "--base-port", new.base_port)


def own_store(site: Site) -> tuple[str, str]:
    return "--snapshots", (site.data_dir / "store").as_uri()


@soak
def test_backups_are_taken_tested_and_downloaded(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, *SMALL_QUOTA, stores=stores) as site:
        site.serve("raftkv serve … --snapshots s3://my-bucket/raftkv/prod")
        site.put_cold_values()
        store, copy, download = site.url("store"), tmp_path / "copy", tmp_path / "download"
        from_copy, from_download = site.successor("from-copy"), site.successor("from-download")
        with under_writes(site):
            snapshot = site.manual("raftkv backup create").partition(":")[0]
            assert snapshot in site.manual("raftkv backup list")
            site.manual("raftkv backup create")
            assert "sound" in site.manual("raftkv backup verify")
            assert "sound" in site.manual("raftkv backup verify --from URL")
            drilled = site.manual("raftkv backup drill --from rados://raftkv/prod", "--nodes", 1)
            assert "the backup is good" in drilled
            site.manual("raftkv backup create DIRECTORY", names={"DIRECTORY": copy})
            site.manual("raftkv backup download latest DIR", "--from", store, names={"DIR": download})
            # A download that fails must not hide the one before it.
            site.manual(
                "raftkv backup create DIRECTORY", "--from", tmp_path, names={"DIRECTORY": copy}, code=3
            )
        site.is_well()
    site.lose("store", "mirror")
    for new, directory in ((from_copy, copy), (from_download, download)):
        assert "read and verified" in new.manual(
            "raftkv backup restore", "--from", directory.as_uri(), *restore_arguments(new)
        )
        assert len(new.raftkv("snapshot", "list", "--from", copy.as_uri(), "-o", "json").splitlines()) == 1
        new.starts_well(*own_store(new))


def test_deleted_keys_are_found_and_reverted(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, stores=stores) as site, under_writes(site):
        source = ("--prefix", "app/", "--from", site.url("store"))
        site.put("app/large")
        before = site.put("app/small", 10)
        site.raftkv("kv", "del", "--prefix", "app/", "--yes")

        def advice() -> list[str]:
            changes = site.manual("raftkv backup changes", "--deletes", *source, code=None)
            return re.findall(r"(?m)^ +raftkv (backup revert .*)", changes)

        (revert,) = wait_until(advice)
        then = ("--to-revision", before, "--from", site.url("store"))
        assert '"app/small"' in site.manual("raftkv backup export", "app/small", *then)
        assert "large" in site.manual("raftkv backup export", "app/large", *then, code=None)
        site.manual("raftkv backup revert", *revert.split()[2:], "--yes")
        site.check("app/large", "app/small")


@pytest.mark.parametrize("archives", [True, False])
def test_the_last_write_before_a_shutdown_is_backed_up(tmp_path: Path, archives: bool) -> None:
    site = Site(tmp_path, 3)
    flags = f"--base-port {site.base_port} --snapshots {site.url('store')}"
    try:
        shell(f"raftkv up --detach {flags} -- --archive-interval {'1h' if archives else 0}", tmp_path)
        site.put("last", 10)
        if not archives:
            site.manual("raftkv snapshot create")
    finally:
        shell(site.quoted("raftkv down"), tmp_path)
    assert '"last"' in site.raftkv("backup", "export", "last", "--from", site.url("store"))


@soak
def test_damage_that_a_command_finds_is_repaired_from_the_mirror(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, stores=stores) as site, under_writes(site):
        pinned = site.wait_mirrored(site.url("mirror"))
        site.manual("raftkv backup pin ID --from URL", names={"ID": pinned})
        with site.bucket("store") as bucket:
            bucket.write(
                (name, b"damaged") for name in bucket.names("") if pinned in name and name.endswith(".0")
            )
        site.manual("raftkv backup verify --from URL", pinned, code=1)
        wait_until(lambda: "DAMAGED" not in site.manual("raftkv backup list"))
        site.manual("raftkv backup verify --from URL", pinned)


@soak
def test_lost_values_are_listed_and_reverted_and_block_no_others(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, *SMALL_QUOTA, "--scrub-interval", "1s", stores=stores) as site:
        written = site.put_cold_values()
        site.manual(
            "raftkv backup create DIRECTORY",
            "--from",
            site.url("store"),
            names={"DIRECTORY": tmp_path / "copy"},
        )
        site.wait_mirrored(site.url("mirror"))
        site.stop("n1")
        for name in ("store", "mirror"):
            with site.bucket(name) as bucket:
                bucket.remove(bucket.names("values."))
        site.restart(site.flags["n1"])
        with under_writes(site):
            site.alarm("values_lost")
            assert "is incomplete: some of its values" in site.manual("raftkv backup create", code=1)
            listed = site.manual("raftkv backup verify --from rados://raftkv/prod", code=1)
            lost = set(re.findall(r"(?m)^lost: (.*)", listed))
            assert {"first", "cold/0"} <= lost

            revert = "raftkv backup revert KEY --to-revision REVISION --from URL --yes"
            site.manual(revert, names={"KEY": "cold/0", "REVISION": written})
            site.check("cold/0")

            # The store lacks this value, which must not keep the revert from going on.
            site.raftkv("kv", "del", "first")
            refused = site.manual(revert, names={"KEY": "first", "REVISION": written}, code=2)
            assert "first: its value is lost in this store" in refused

            for key in lost - {"first", "cold/0"}:
                site.put(key, 10)
            site.raftkv(
                "backup",
                "revert",
                "--yes",
                "first",
                "--id",
                snapshot_in(site, tmp_path / "copy"),
                "--from",
                (tmp_path / "copy").as_uri(),
            )
        site.is_well()


def snapshot_in(site: Site, directory: Path) -> str:
    return json.loads(site.raftkv("snapshot", "list", "--from", directory.as_uri(), "-o", "json"))["id"]


@soak
def test_several_machines_are_restored_at_once_or_one_by_one(
    tmp_path: Path, stores: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(tmp_path, stores=stores) as site:
        old = site.status("n1")["cluster_id"]
        at_once, one_by_one = site.successor("at-once", 3), site.successor("one-by-one", 3)
        with under_writes(site):
            site.manual("raftkv backup create")
            site.kill_all()
            site.restart(site.flags["n1"])

    pages = [f"n{number}=10.0.0.{number}:8401,http://10.0.0.{number}:8400" for number in (1, 2, 3)]
    site.manual(
        "raftkv backup restore --from rados://raftkv/prod --snapshots rados://raftkv/prod-2 "
        "--data-dir restored "
        "--member n1=10.0.0.1:8401,http://10.0.0.1:8400 --member n2=10.0.0.2:8401,http://10.0.0.2:8400 "
        "--member n3=10.0.0.3:8401,http://10.0.0.3:8400",
        names={
            "restored": at_once.data_dir,
            **dict(zip(pages, at_once.members, strict=True)),
        },
    )
    new_id = shell(site.quoted("openssl rand -hex 16"), tmp_path).strip()
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text("s" * 32)
    for name in one_by_one.names:
        settings = {
            "name": name,
            "data_dir": str(one_by_one.node_dir(name)),
            "secret_file": str(secret),
            "snapshots": site.url("store"),
            "member": one_by_one.members,
        }
        file = tmp_path / f"{name}.toml"
        file.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
        site.manual(
            "raftkv backup restore --config /etc/raftkv/raftkv.toml --new-cluster-id THAT_ID",
            names={"/etc/raftkv/raftkv.toml": file, "THAT_ID": new_id},
        )

    store = ("--from", site.url("store"))
    assert old in site.manual("raftkv backup status", *store)
    refused = site.manual("raftkv backup remove-cluster ID", *store, names={"ID": old}, code=2)
    assert "try again an hour after that time" in refused
    monkeypatch.setattr(maintenance, "ENDED_MS", 0)
    site.manual("raftkv backup remove-cluster ID --delete-values", *store, "--yes", names={"ID": old})
    with site.bucket("store") as bucket:
        assert [name for name in bucket.names("") if old in name] == []
    at_once.starts_well(*site.flags_for(site.url("second"), "none"))
    one_by_one.starts_well(*site.flags_for(site.url("store"), "none"))


@soak
def test_a_local_cluster_is_started_and_restored(tmp_path: Path, stores: str) -> None:
    site = Site(tmp_path, 1, stores=stores)  # only for its URLs
    film = bytes(range(256)) * 8_000

    def walk_in(name: str, *lines: str) -> None:
        (directory := tmp_path / name).mkdir()
        (directory / "film.mp4").write_bytes(film)
        with Walk(directory, environment={"PATH": PATH}, base_port=find_base_port(NODES)) as walk:
            up, *others = (Example(0, walk.with_ports(line), None) for line in lines)
            walk.run(up)
            with SyncClient(f"http://127.0.0.1:{walk.base_port}", timeout_s=60) as client:
                wait_until(lambda: client.values_in_store()["mode"] == "on")
            for example in others:
                walk.run(example)
        assert (directory / "start").read_bytes() == film[:1_000]

    upload = "curl -T film.mp4 http://127.0.0.1:8400/v1/kv/film"
    download = "curl -r 0-999 http://127.0.0.1:8410/v1/kv/film > start"
    with site:
        walk_in("first", "raftkv up --values-in-store", upload, download)
        up = site.quoted(
            "raftkv up --snapshots file:///mnt/backup/raftkv",
            {"file:///mnt/backup/raftkv": site.url("store")},
        )
        walk_in("old", f"{up} --values-in-store", upload, download, "raftkv backup create")
        restore = "raftkv up --restore-from rados://raftkv/prod --snapshots rados://raftkv/prod-2"
        walk_in("new", site.quoted(restore), download)


@soak
def test_a_move_turns_encryption_on_and_the_key_is_changed(
    tmp_path: Path, stores: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(tmp_path, *SMALL_QUOTA, nodes=3, stores=stores) as site:
        site.put_cold_values()
        keys = tmp_path / "backup-keys"
        store, mirror = site.url("encrypted"), site.url("encrypted-mirror")
        shell(site.quoted("(umask 077; raftkv backup new-key > backup-keys)"), tmp_path)
        monkeypatch.setenv("RAFTKV_BACKUP_KEY_FILE", str(keys))
        with under_writes(site):
            site.serve(
                "raftkv serve … --snapshots rados://raftkv/prod --backup-key-file backup-keys",
                {"rados://raftkv/prod": f"{store} --mirror {mirror}", "backup-keys": keys},
            )
            status = ("backup", "status", "--from", store)
            wait_until(lambda: "is finished" in site.raftkv(*status, code=None))
            assert "backups were not copied" in site.raftkv(*status)
            site.lose("store", "mirror")
            revision = site.put("with the old key")
            site.wait_mirrored(mirror)

            old, new = keys.read_text(), site.raftkv("backup", "new-key")
            for lines in (old + new, new + old):
                keys.write_text(lines)
                site.restart(site.flags["n1"])
            site.manual("raftkv doctor", code=None)
            site.manual("raftkv backup rekey --from URL", names={"URL": store})
            site.manual("raftkv backup rekey", "--from", mirror)
            keys.write_text(new)
            site.restart(site.flags["n1"])
        site.is_well()
        for number, url in enumerate((store, mirror)):
            target = ("--data-dir", tmp_path / f"restored-{number}", "--to-revision", revision, "--nodes", 1)
            site.raftkv("backup", "restore", "--from", url, *target)


@soak
def test_a_store_that_has_lost_its_newest_writes_fails_a_restore_to_their_time(
    tmp_path: Path, stores: str
) -> None:
    with running(tmp_path, stores=stores) as site:
        site.manual("raftkv backup create")
        site.manual("raftkv token list", code=None)
    later = ("--to-time", time.time() + 3_600, "--data-dir", tmp_path / "restored")
    assert "Restorable" in site.raftkv("backup", "restore", "--from", site.url("store"), *later, code=1)


@soak
def test_a_failing_backup_is_diagnosed_and_catches_up(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, stores=stores) as site, under_writes(site, 100):
        site.wait_mirrored(site.url("mirror"))
        healthy = site.manual("raftkv doctor --snapshots s3://my-bucket/raftkv/prod", code=None)
        assert "the probe's objects are gone" in healthy
        site.lose("store")
        site.alarm("log_archive_failing", "is the right file system mounted?")
        assert "log_archive_failed" in site.log_path("n1").read_text()
        assert "mounted" in site.manual("raftkv doctor --snapshots URL", code=None)
        site.follow("log_archive_failing")
        wait_until(lambda: not site.alarms(), "an alarm stays")
        site.manual("raftkv backup create")
        wait_until(lambda: "sound" in site.manual("raftkv backup verify --from URL", code=None))


@soak
def test_a_new_backup_ends_the_alarm_of_a_drill(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, "--drill-interval", "2s", "--scrub-interval", "0", nodes=2, stores=stores) as site:
        # Copying the snapshot to the mirror would find the damage, and have it repaired before a drill does.
        site.wait_mirrored(site.url("mirror"))
        with site.bucket("store") as bucket:
            bucket.write([(name, b"corrupt") for name in bucket.names("") if name.endswith(".00000.0")])
        site.alarm("drill_failing")
        with under_writes(site):
            site.put("any", 10)
            site.manual("raftkv backup create")
            assert "to revision" in site.manual("raftkv backup status --from URL").lower()
            site.manual("raftkv backup drill --from URL", "--nodes", 1)
            site.manual("raftkv backup drill", "--from", site.url("mirror"), "--nodes", 1)
        site.is_well()


def test_the_last_node_is_copied_without_a_quorum(tmp_path: Path) -> None:
    with deployed(tmp_path / "cluster", {"values_in_store": True}, nodes=2) as cluster:
        with cluster.client() as client:
            wait_until(lambda: client.status()["values"]["mode"] == "on")
            client.put("large", bytes(3 << 20))
        current = cluster.run("backup", "create", tmp_path / "current")
        assert (current.returncode, "stale" in current.stderr) == (0, False)
        with cluster.client(endpoints=[cluster.api_url("n1")]) as client:
            client.put("planet", "earth")
            client.get("planet")
        cluster.kill("n2")

        stale = cluster.run("backup", "create", tmp_path / "stale")

        assert (stale.returncode, "may be stale" in stale.stderr) == (1, True)
        assert "earth" in cluster.run("backup", "export", "planet", "--from", tmp_path / "stale").stdout


def test_a_cluster_is_copied_while_its_store_is_down(tmp_path: Path) -> None:
    with deployed(tmp_path / "cluster", nodes=1) as cluster, cluster.client() as client:
        client.create_snapshot()
        (cluster.data_dir / "store").rename(tmp_path / "unmounted")
        client.put("planet", "earth")

        copied = cluster.run("backup", "create", tmp_path / "copy")

        assert (copied.returncode, "from a node's disk" in copied.stderr) == (0, True)
        assert "earth" in cluster.run("backup", "export", "planet", "--from", tmp_path / "copy").stdout
