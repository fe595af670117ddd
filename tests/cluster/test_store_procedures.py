"""The procedures of `docs/deploy/tiered-storage.md`, and the advice of the store alarms, on real nodes.

Commands are taken from the manual or from the alarm as they stand. Each test ends by checking that no alarm
is left, and that every acknowledged value can be read.
"""

from __future__ import annotations

import io
import itertools
import json
import random
import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.backups.comparison import items_of
from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import BackupHistory, Target, recover
from raftkv.backup.tiered.copying import read_pieces
from raftkv.backup.tiered.objects import Objects
from raftkv.client import ClientError, SyncClient
from raftkv.model import Item
from tests.cluster.offloaded_values import command
from tests.cluster.store_site import LARGE_BYTES, SMALL_QUOTA, Site, running, under_writes
from tests.support.local_cluster import LocalCluster
from tests.support.volumes import Volume
from tests.support.waiting import wait_settled, wait_until

soak = pytest.mark.soak


def move(site: Site, store: str, mirror: str, *others: str) -> None:
    before = site.status(site.wait_leader())["archive"]["store"]
    site.restart(site.flags_for(store, mirror, *others))
    status = "raftkv backup status --from s3://raftkv-2/prod"
    wait_until(lambda: "store_mismatch" not in site.alarms())
    wait_until(
        lambda: (
            f"The move from {before} is finished"
            in site.manual(status, names={"s3://raftkv-2/prod": store}, code=None)
        )
    )


def check_restorable(site: Site, store: str, revision: int) -> None:
    """A restore verifies the state's hash and every value."""
    target = site.root / f"restored-{len(list(site.root.iterdir()))}"
    command("restore", "--from", store, "--to-revision", revision, "--data-dir", target, "--nodes", 1)


def test_a_move_under_writes_loses_nothing_and_a_forgotten_node_moves_nothing_back(
    tmp_path: Path, stores: str
) -> None:
    with running(tmp_path, nodes=3, stores=stores) as site:
        revision = site.put("early")
        with under_writes(site):
            site.restart(site.flags_for(site.url("mirror"), site.url("third")), "n1", "n2")
            wait_settled(site)
            site.raftkv("member", "transfer-leader", "--to", "n1")
            finished = f"The move from {site.url('store')} is finished"
            wait_until(
                lambda: (
                    finished in command("backup", "status", "--from", site.url("mirror"), code=None).output
                )
            )
            moved = f"moved to {site.url('mirror')}"
            wait_until(lambda: moved in command("backup", "status", "--from", site.url("store")).output)
            site.raftkv("member", "transfer-leader", "--to", "n3")
            site.alarm("store_mismatch", f"restart this node with --snapshots {site.url('mirror')}")
            site.put("while n3 leads")
            assert site.status("n3")["archive"]["store"] == site.url("mirror")
            site.lose("store")
            site.restart(site.flags["n1"], "n3")
        site.is_well()
        check_restorable(site, site.url("mirror"), revision)


@soak
def test_a_cluster_moves_from_a_directory_to_ceph_to_s3_and_back(
    tmp_path: Path, in_ceph: str, in_radosgw: str
) -> None:
    """Each store is deleted as soon as the cluster has left it, and in the end the mirror is too."""
    with running(tmp_path, *SMALL_QUOTA, nodes=3) as site:
        with under_writes(site):
            for old, new in itertools.pairwise(("store", f"{in_ceph}prod", f"{in_radosgw}prod", "back")):
                site.put_cold_values()
                move(site, site.url(new), site.url("mirror"))
                site.lose(old)
        site.lose("mirror")
        site.follow("mirror_failing")
        site.is_well()
        site.raftkv("backup", "create")
        check_restorable(site, site.url("back"), site.writes[0][0])
        with site.bucket("back") as bucket:
            history = BackupHistory(BackupStore(bucket), site.status("n1")["cluster_id"])
            objects, expected = Objects(bucket, history.cluster), {}
            for revision, key, value in sorted(site.writes):
                expected[key.encode()] = value
                machine = history.state(Target(to_revision=revision)).machine
                assert {
                    item.key: whole_value(item, objects) for item in items_of(machine.view(b"", None))
                } == expected


def whole_value(item: Item, objects: Objects) -> bytes:
    return item.value if item.reference is None else b"".join(read_pieces(objects, item.reference))


@soak
def test_a_mirror_is_added_and_repairs_the_store(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, *SMALL_QUOTA, "--scrub-interval", "1s", stores=stores) as site:
        site.restart(site.flags_for(site.url("store"), "none"))
        site.put_cold_values()
        with under_writes(site):
            site.serve(
                "raftkv serve … --snapshots rados://raftkv/prod --values-in-store "
                "--mirror s3://raftkv-mirror/prod",
                {"s3://raftkv-mirror/prod": site.url("added")},
            )
            with site.bucket("store") as bucket:
                first, second, *_ = bucket.names("values.")
                site.wait_mirrored(site.url("added"))
                bucket.remove([first])
                bucket.write([(second, b"damaged")])
            wait_until(lambda: site.status("n1")["scrub"]["repaired"] >= 2, "the scrub repairs nothing")
            assert "incomplete" not in site.manual("raftkv backup create")
            assert "sound" in site.manual("raftkv backup verify --from rados://raftkv/prod")
        site.is_well()


@soak
def test_a_cluster_is_restored_from_its_mirror_and_recovered_from_a_disk(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, *SMALL_QUOTA, stores=stores) as site:
        site.put_cold_values()
        restored, old = site.successor("restored"), site.status("n1")["cluster_id"]
        with under_writes(site):
            site.wait_mirrored(site.url("mirror"))
        site.wait_mirrored(site.url("mirror"))
        site.kill_all()

    def recover(name: str, store: str, *flags: str) -> Site:
        new = site.successor(name)
        disks = ("--from", site.node_dir("n1"), "--data-dir", new.node_dir("n1"), "--member", *new.members)
        site.manual("raftkv cluster recover", "--unsafe", *disks, "--snapshots", site.url(store), *flags)
        return new

    recovered = recover("recovered", "third")
    site.lose("store")
    site.manual(
        "raftkv backup restore --from s3://raftkv-mirror/prod --snapshots rados://raftkv/prod-2 "
        "--data-dir raftkv-data",
        *("--nodes", 1, "--base-port", restored.base_port),
        names={"raftkv-data": restored.data_dir},
    )
    with recover("from-mirror", "mirror", "--lost-store", site.url("store")) as new:
        new.flags["n1"] = site.flags_for(site.url("mirror"), "none")
        new.start_all()
        new.is_well()
        new.raftkv("backup", "create")
        move(new, site.url("fourth"), site.url("fifth"))
        assert f"while you need cluster {old}" in new.raftkv("backup", "status", "--from", site.url("fourth"))
        new.is_well()
    site.lose("mirror")
    recovered.starts_well(*site.flags_for(site.url("third"), "none"))
    restored.starts_well(*site.flags_for(site.url("second"), "none"))


@soak
def test_values_return_to_memory(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, *SMALL_QUOTA, stores=stores) as site:
        site.put_cold_values()
        with under_writes(site, 100):
            assert "delete them first" in site.manual("raftkv cluster values off", code=2)
            site.raftkv("kv", "del", "first")
            del site.values["first"]
            site.manual("raftkv cluster values off")
            wait_until(
                lambda: json.loads(site.manual("raftkv cluster values", "-o", "json"))["mode"] == "off"
            )
            site.restart(site.flags["n1"])  # The flag does not turn it on again.
            site.lose("store", "mirror")
        assert site.status("n1")["values"]["mode"] == "off"
        site.check(*site.values)


@contextmanager
def full_directory(
    request: pytest.FixtureRequest, directory: Path
) -> Iterator[tuple[str, Callable[[bool], None]]]:
    with closing(Volume(directory / "volume", 16)) as volume:
        yield (
            f"{volume.path.as_uri()}/",
            lambda full: volume.fill() if full else volume.delete_foreign_files(),
        )


@contextmanager
def full_pool(
    request: pytest.FixtureRequest, directory: Path
) -> Iterator[tuple[str, Callable[[bool], None]]]:
    def set_full(full: bool) -> None:
        ratios = [("nearfull", "0.93"), ("backfillfull", "0.94"), ("full", "0.95")]
        for name, usual in ratios if full else reversed(ratios):
            request.getfixturevalue("ceph").admin("osd", f"set-{name}-ratio", "0.0001" if full else usual)

    try:
        yield request.getfixturevalue("in_ceph"), set_full
    finally:
        set_full(False)


@soak
@pytest.mark.parametrize("filled", [full_directory, full_pool])
def test_a_full_store_frees_deleted_values(tmp_path: Path, request, monkeypatch, filled) -> None:
    # A deleted value is also kept for the slowest possible read, which would only make this test longer.
    (tmp_path / "sitecustomize.py").write_text(
        "from raftkv.backup.tiered import garbage\ngarbage.GRACE_MS = 0\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    flags = ("--snapshot-interval-seconds", "2")
    with filled(request, tmp_path) as (stores, set_full), running(tmp_path, *flags, stores=stores) as site:
        with under_writes(site, 100), site.bucket("store") as bucket:
            (part,) = bucket.names("values.")
            site.raftkv("backup", "create")
            set_full(True)
            site.alarm("log_archive_failing")
            site.raftkv("kv", "del", "first")
            del site.values["first"]
            site.restart((*site.flags["n1"], "--history-seconds-max", "1m", "--backup-window", "1s"))
            wait_until(lambda: part not in bucket.names("values."), "nothing is freed")
            set_full(False)
        site.put("later")
        site.is_well()


@pytest.mark.advice("mirror_failing")
@soak
def test_a_node_without_the_mirror_says_so_until_it_has_it_or_no_member_has(tmp_path: Path) -> None:
    with running(tmp_path, nodes=2) as site:
        with_mirror, without = site.flags["n1"], ("--snapshots", site.url("store"), "--mirror", "none")
        site.restart(without, "n2")
        site.alarm(
            "mirror_failing",
            f"restart it with --mirror {site.url('mirror')}.",
        )
        site.restart(with_mirror, "n2")
        site.is_well()

        site.restart(without, "n1")
        site.alarm("mirror_failing", "To remove the mirror, restart every member with --mirror none")
        site.restart(without, "n2")
        site.lose("mirror")
        site.put("later")
        site.is_well()
        assert [site.status(name)["mirror"] for name in site.names] == [None, None]


@soak
def test_a_move_waits_for_an_upload_that_began_before_it(tmp_path: Path) -> None:
    with running(tmp_path, nodes=3) as site:
        value, address = random.Random(0).randbytes(9 << 20), (site.host("n3"), site.api_port("n3"))
        with socket.create_connection(address) as upload:
            head = f"PUT /v1/kv/slow HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(value)}\r\n\r\n"
            parts = len(list((tmp_path / "store" / "objects").glob("values.*")))
            upload.sendall(head.encode() + value[: 5 << 20])
            wait_until(lambda: len(list((tmp_path / "store" / "objects").glob("values.*"))) > parts)
            site.restart(site.flags_for(site.url("new"), site.url("mirror")), "n1", "n2")
            site.raftkv("member", "transfer-leader", "--to", "n1")
            site.alarm("store_moving", "don't delete it yet")
            upload.sendall(value[5 << 20 :])
            assert upload.recv(12) == b"HTTP/1.1 201"
        site.values["slow"] = value
        site.restart(site.flags["n1"], "n3")
        site.is_well()
        site.lose("store", "mirror")
        site.follow("mirror_failing")
        site.is_well()


def test_the_status_of_a_move_warns_if_deleting_the_old_store_would_delete_the_new_one(
    tmp_path: Path,
) -> None:
    with running(tmp_path) as site:
        link, inner = site.url("link"), site.url("store/inner")
        (tmp_path / "link").symlink_to(tmp_path / "store")
        site.restart(site.flags_for(link, site.url("mirror")))
        warning = f"Don't delete {site.url('store')}: it is another path"
        wait_until(lambda: warning in site.raftkv("backup", "status", "--from", link))
        wait_until(lambda: site.status("n1")["archive"]["store"] == link)  # The store learns of it first.
        site.is_well()

        move(site, inner, site.url("mirror"))
        assert "This store lies inside that one" in site.raftkv("backup", "status", "--from", inner)
        site.is_well()


@soak
def test_an_outdated_copy_of_the_stores_files_is_adopted_only_with_what_it_lacks(tmp_path: Path) -> None:
    with running(tmp_path) as site:
        site.stop("n1")
        shutil.copytree(tmp_path / "store", tmp_path / "copy")
        site.restart(site.flags["n1"])
        site.put("after the copy")
        site.stop("n1")
        (tmp_path / "store").rename(tmp_path / "unmounted")
        site.restart(site.flags_for(site.url("copy"), site.url("new-mirror")))

        site.alarm("store_mismatch", "Bring that store back")
        (tmp_path / "unmounted").rename(tmp_path / "store")
        site.is_well()
        site.lose("store", "mirror")
        site.is_well()


@pytest.mark.parametrize(
    "alarm",
    [
        "mirror_failing",
        *(
            pytest.param(name, marks=soak)
            for name in ("archive_failing", "log_archive_failing", "scrub_failing")
        ),
    ],
)
def test_a_lost_store_is_replaced_and_the_mirror_keeps_its_backups(
    tmp_path: Path, stores: str, alarm: str
) -> None:
    flags = ("--snapshot-entries-max", "10", "--snapshot-spacing-seconds", "1", "--scrub-interval", "0")
    with running(tmp_path, *flags, stores=stores) as site:
        revision = site.put("contract")
        pinned = site.wait_mirrored(site.url("mirror"))
        command("backup", "pin", pinned, "--from", site.url("store"))
        site.put("later")
        site.wait_mirrored(site.url("mirror"))

        site.lose("store")
        for number in range(25):
            site.put(f"small/{number}", 10)
        with under_writes(site, 100):
            site.follow(alarm)

        site.is_well()
        site.wait_mirrored(site.url("mirror"))
        wait_until(
            lambda: "sound" in command("backup", "verify", "--from", site.url("store"), code=None).output
        )
        assert (
            pinned
            in json.loads(command("backup", "status", "--from", site.url("mirror"), "-o", "json").stdout)[
                "pinned"
            ]
        )
        check_restorable(site, site.url("mirror"), revision)


def test_a_switch_to_a_mirror_that_lacks_a_value_lists_its_key_and_waits(tmp_path: Path, stores: str) -> None:
    with running(tmp_path, stores=stores) as site:
        site.wait_mirrored(site.url("mirror"))
        site.put("unmirrored")
        site.wait_mirrored(site.url("mirror"))
        site.stop("n1")
        with site.bucket("mirror") as bucket:
            bucket.remove(bucket.names("values.")[-1:])
        site.lose("store")
        site.restart(site.flags_for(site.url("mirror"), site.url("third")))

        site.alarm("store_mismatch", "is missing the values of 1 keys")
        accept = "raftkv backup accept-loss --from s3://raftkv-mirror/prod"
        assert "lost: unmirrored\n" in site.manual(accept, code=2)
        assert site.manual(accept, "--yes") == "lost: unmirrored\n"

        site.alarm("values_lost")
        site.raftkv("snapshot", "create")
        assert "lost: unmirrored\n" in site.raftkv("backup", "verify", "--from", site.url("mirror"), code=1)
        revision = site.put("unmirrored")
        site.is_well()
        site.raftkv("backup", "create")
        check_restorable(site, site.url("mirror"), revision)  # although its history has the lost value


@soak
def test_values_leave_memory_without_the_mirror_only_when_it_is_full(tmp_path: Path) -> None:
    with running(tmp_path, "--quota-bytes", "1MiB") as site:
        site.wait_mirrored(site.url("mirror"))
        (tmp_path / "mirror").rename(tmp_path / "unmounted")
        site.alarm("mirror_failing", "is the right file system mounted?")
        for number in range(18):
            site.put(f"cold/{number}", 50_000)
        assert site.status("n1")["values"]["store_bytes"] == LARGE_BYTES

        site.put("cold/last", 50_000)
        site.alarm("values_at_risk", "bring the mirror back")
        (tmp_path / "unmounted").rename(tmp_path / "mirror")
        site.is_well()
        site.lose("store")
        site.follow("scrub_failing")
        site.is_well()


@soak
def test_a_gap_in_the_stored_log_is_closed_once_the_store_is_back(tmp_path: Path) -> None:
    flags = (
        "--archive-backlog-bytes-max",
        "1KiB",
        "--snapshot-entries-max",
        "10",
        "--snapshot-log-bytes-max",
        "64KiB",
    )
    with running(tmp_path, *flags) as site:
        wait_until(lambda: site.status("n1")["log_archive"]["ranges"])  # A log that has not begun has no gap.
        (tmp_path / "store").rename(tmp_path / "unmounted")
        for number in range(60):
            revision = site.put(f"small/{number}", 30_000)
        site.alarm("log_archive_failing", "is the right file system mounted?")
        (tmp_path / "unmounted").rename(tmp_path / "store")
        wait_until(lambda: site.status("n1")["log_archive"]["gaps"])
        site.is_well()
        wait_until(lambda: not site.status("n1")["log_archive"]["lag_entries"])
        check_restorable(site, site.url("store"), revision)


@soak
def test_a_node_from_an_older_disk_changes_nothing_and_moves_to_an_empty_store(
    tmp_path: Path, stores: str
) -> None:
    def files() -> list[dict[str, bytes]]:
        with site.bucket("store") as store, site.bucket("mirror") as mirror:
            return [{name: each.load(name).data for name in each.names("")} for each in (store, mirror)]

    with running(tmp_path, stores=stores) as site:
        site.stop("n1")
        shutil.copytree(site.node_dir("n1"), tmp_path / "yesterday")
        site.restart(site.flags["n1"])
        revision = site.put("today")
        site.wait_mirrored(site.url("mirror"))
        site.stop("n1")
        before = files()
        shutil.rmtree(site.node_dir("n1"))
        (tmp_path / "yesterday").rename(site.node_dir("n1"))
        del site.values["today"]
        site.restart(site.flags["n1"])

        site.alarm("log_archive_failing", "set --snapshots and any --mirror to new, empty locations")
        with pytest.raises(ClientError), SyncClient(site.api_urls(), timeout_s=1) as client:
            client.put("other", io.BytesIO(bytes(LARGE_BYTES)))
        move(site, site.url("new"), site.url("new-mirror"))

        site.put("other")
        site.is_well()
        assert files() == before
        check_restorable(site, site.url("store"), revision)


@pytest.mark.parametrize("snapshot_has_token", [True, False])
def test_a_revoked_bootstrap_token_never_returns(tmp_path: Path, snapshot_has_token: bool) -> None:
    port, copy = find_base_port(1), str(tmp_path / "copy")
    with LocalCluster(tmp_path / "old", nodes=1, base_port=port, auth=snapshot_has_token) as old:
        old.start_all()
        old.wait_ready()
        with SyncClient(old.api_urls(), token=old.token, timeout_s=60) as client:
            client.put("secret", "value")
            client.create_snapshot()
        old.stop_all()
        old.auth = True
        old.start_all()
        old.wait_ready()
        with SyncClient(old.api_urls(), token=old.token, timeout_s=60) as client:
            successor = client.create_token("successor", [("admin", "")])["token"]
            client.revoke_token("bootstrap")
        environment = {"RAFTKV_ENDPOINTS": old.api_url("n1"), "RAFTKV_TOKEN": successor}
        CliRunner().invoke(cli, ["backup", "download", "latest", copy], env=environment)
    restore = ["backup", "restore", f"--from={copy}", f"--data-dir={tmp_path / 'new'}", "--nodes=1"]
    restored = CliRunner().invoke(cli, [*restore, f"--base-port={port}"])
    assert restored.exit_code == 0, restored.output
    shutil.copy(old.token_path, tmp_path / "new")
    for auth in (True, False):
        with LocalCluster(tmp_path / "new", nodes=1, base_port=port, auth=auth) as new:
            new.start_all()
            wait_until(lambda: new.get("n1", "/readyz").status == 200)
            assert new.get("n1", "/v1/kv/secret").status == 401
            with SyncClient(new.api_urls(), token=successor, timeout_s=60) as client:
                assert client.get("secret").value == b"value"


def test_a_download_from_the_nodes_keeps_revoked_tokens_revoked(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "nodes", nodes=1, base_port=find_base_port(1), auth=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        with SyncClient(cluster.api_urls(), token=cluster.token, timeout_s=60) as client:
            revoked = client.create_token("revoked", [("read", "")])["id"]
            client.create_token("kept", [("read", "")])
            client.create_snapshot()
            client.revoke_token(revoked)
            valid = {token["id"] for token in client.tokens()}
        environment = {"RAFTKV_ENDPOINTS": cluster.api_url("n1"), "RAFTKV_TOKEN": cluster.token}
        result = CliRunner().invoke(
            cli, ["backup", "download", "latest", str(tmp_path / "copy")], env=environment
        )
        assert (result.exit_code, "the copy is kept" in result.stderr) == (1, True), result.output

    restored = recover(BackupStore(DirectoryBucket(tmp_path / "copy")), Target())
    assert {token.id for token in restored.machine.tokens} == valid
    assert len(valid) == 2
