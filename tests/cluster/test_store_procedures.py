"""The procedures of `docs/values-in-store.md`, and the advice of the alarms about stores, on real nodes.

Commands are taken from the manual or from the alarm as they stand. Each test ends by checking that no alarm
is left, and that every acknowledged value can be read.
"""

from __future__ import annotations

import io
import json
import random
import shlex
import shutil
import socket
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import LocalCluster, find_base_port
from raftkv.backup.directory import DirectoryBucket
from raftkv.backup.recovery import Target, recover
from raftkv.backup.store import BackupStore
from raftkv.client import ClientError, SyncClient
from tests.ceph import Ceph
from tests.cluster.test_values_in_store import command
from tests.waiting import wait_until

MANUAL = (Path(__file__).parents[2] / "docs" / "values-in-store.md").read_text()
LARGE_BYTES = (64 << 10) + 1
soak = pytest.mark.soak


class Site(LocalCluster):
    """A cluster whose nodes can have different flags. `values` has what they have acknowledged."""

    def __init__(self, directory: Path, nodes: int, *flags: str) -> None:
        arguments = ("--values-in-store", "--value-bytes-max", "64KiB", *flags)
        super().__init__(
            directory / "nodes", nodes=nodes, base_port=find_base_port(nodes), extra_args=arguments
        )
        self.root = directory
        self.flags = dict.fromkeys(self.names, self.flags_for(self.url("store"), self.url("mirror")))
        self.values: dict[str, bytes] = {}

    def url(self, name: str) -> str:
        return (self.root / name).as_uri()

    def lose(self, *names: str) -> None:
        """Takes these stores away at once, even while a node writes there."""
        for path in (self.root / name for name in names):
            if path.exists():
                path.rename(tempfile.mkdtemp(prefix="lost-", dir=self.root))

    @staticmethod
    def flags_for(store: str, mirror: str, *others: str) -> tuple[str, ...]:
        return ("--snapshots", store, "--mirror", mirror, *others)

    def command(self, name: str) -> list[str]:
        return [*super().command(name), *self.flags[name]]

    def client(self) -> SyncClient:
        return SyncClient(self.api_urls(), timeout_s=60)

    def restart(self, flags: tuple[str, ...], *names: str) -> None:
        for name in names or self.names:
            self.stop(name)
            self.flags[name] = flags
            self.start(name)
            self.wait_ready([name])

    def put(self, key: str, size: int = LARGE_BYTES) -> int:
        value = random.Random(key).randbytes(size)
        with self.client() as client:
            revision = client.put(key, io.BytesIO(value) if size >= LARGE_BYTES else value).revision
        self.values[key] = value
        return revision

    def alarms(self) -> dict[str, str]:
        statuses = [wait_until(lambda name=name: self.status(name)) for name in self.names]
        return {alarm["name"]: alarm["detail"] for status in statuses for alarm in status["alarms"]}

    def alarm(self, name: str, advice: str = "") -> str:
        return wait_until(lambda: advice in (detail := self.alarms().get(name, "")) and detail, f"no {name}")

    def follow(self, name: str) -> str:
        """Runs the command at the end of the alarm, and returns its output."""
        return command(*shlex.split(self.alarm(name, ": raftkv backup ").rpartition(": raftkv ")[2])).output

    def raftkv(self, *arguments: object, code: int = 0) -> str:
        return command(*arguments, "--endpoints", ",".join(self.api_urls()), code=code).output

    def wait_mirrored(self, mirror: str) -> str:
        """Returns the id of a snapshot that has everything so far."""
        with self.client() as client:
            snapshot = client.create_snapshot()["id"]
        wait_until(lambda: self.status(self.wait_leader())["mirror"]["lag_s"] is not None)
        wait_until(lambda: snapshot in command("snapshot", "list", "--from", mirror, code=None).output)
        return snapshot

    def is_well(self) -> None:
        wait_until(lambda: not self.alarms(), "an alarm stays")
        with self.client() as client:
            for key, value in self.values.items():
                with client.open(key) as file:
                    assert file.read() == value, key


@contextmanager
def running(directory: Path, *flags: str, nodes: int = 1) -> Iterator[Site]:
    with Site(directory, nodes, *flags) as site:
        site.start_all()
        site.wait_ready()
        wait_until(lambda: (site.status("n1") or {}).get("scrub"), "values are not in the store")
        site.put("first")
        yield site


@contextmanager
def under_writes(site: Site) -> Iterator[None]:
    """Uploads values until the block ends. None may fail."""
    stopped, failures = threading.Event(), []

    def write() -> None:
        try:
            while not stopped.wait(0.2):
                site.put(f"load/{len(site.values)}")
        except ClientError as error:
            failures.append(error)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        stopped.set()
        writer.join()
    assert failures == []


def documented(line: str, url: str, code: int | None = 0) -> str:
    """Runs a command of the manual with another store."""
    assert f"    {line}\n" in MANUAL
    return command(*(url if "://" in word else word for word in line.split()[1:]), code=code).output


def move(site: Site, store: str, mirror: str, *others: str) -> None:
    before = site.status(site.wait_leader())["archive"]["store"]
    site.restart(site.flags_for(store, mirror, *others))
    status = "raftkv backup status --from s3://raftkv-2/prod"
    wait_until(lambda: f"The move from {before} is finished" in documented(status, store, code=None))


def check_restorable(site: Site, store: str, revision: int) -> None:
    """A restore verifies the state's hash and every value."""
    target = site.root / f"restored-{len(list(site.root.iterdir()))}"
    command("restore", "--from", store, "--to-revision", revision, "--data-dir", target, "--nodes", 1)


def test_a_move_under_writes_loses_nothing_and_a_forgotten_node_moves_nothing_back(tmp_path: Path) -> None:
    with running(tmp_path, nodes=3) as site:
        revision = site.put("early")
        with under_writes(site):
            site.restart(site.flags_for(site.url("mirror"), site.url("third")), "n1", "n2")
            site.raftkv("member", "transfer-leader", "--to", "n1")
            finished = f"The move from {site.url('store')} is finished"
            wait_until(lambda: finished in command("backup", "status", "--from", site.url("mirror")).output)
            assert (
                f"moved to {site.url('mirror')}"
                in command("backup", "status", "--from", site.url("store")).output
            )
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
    tmp_path: Path, ceph: Ceph, monkeypatch
) -> None:
    with ceph.s3_gateway() as environment:
        for name, value in {
            **environment,
            "RAFTKV_CEPH_CONF": ceph.conf,
            "RAFTKV_CEPH_KEYRING": ceph.keyring,
        }.items():
            monkeypatch.setenv(name, str(value))
        import boto3

        boto3.session.Session().client("s3").create_bucket(Bucket="moves")
        with running(tmp_path, nodes=3) as site:
            revisions = []
            with under_writes(site):
                for store in (ceph.new_location().url, "s3://moves/prod", site.url("back")):
                    revisions.append(site.put(f"before {store}"))
                    move(site, store, site.url("mirror"))
                    site.lose("store")
            site.lose("mirror")
            site.follow("mirror_failing")
            site.is_well()
            for revision in revisions:
                check_restorable(site, site.url("back"), revision)


@pytest.mark.advice("mirror_failing")
def test_a_node_without_the_mirror_says_so_until_it_has_it_or_no_member_has(tmp_path: Path) -> None:
    with running(tmp_path, nodes=2) as site:
        with_mirror, without = site.flags["n1"], ("--snapshots", site.url("store"))
        site.restart(without, "n2")
        site.alarm(
            "mirror_failing",
            f"restart it with --mirror {site.url('mirror')}.",
        )
        site.restart(with_mirror, "n2")
        site.is_well()

        site.restart(without, "n1")
        site.alarm("mirror_failing", "To give up the mirror, restart every member without it")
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


@soak
def test_a_move_turns_encryption_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with running(tmp_path) as site:
        (keys := tmp_path / "keys").touch(0o600)
        keys.write_text(command("backup", "new-key").stdout)
        monkeypatch.setenv("RAFTKV_BACKUP_KEY_FILE", str(keys))
        move(site, site.url("encrypted"), site.url("encrypted-mirror"), "--backup-key-file", str(keys))
        site.lose("store", "mirror")
        site.is_well()
        site.raftkv("snapshot", "create")
        command("backup", "verify", "--from", site.url("encrypted"))
        assert (
            "backups were not copied" in command("backup", "status", "--from", site.url("encrypted")).output
        )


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
def test_a_lost_store_is_replaced_and_the_mirror_keeps_its_backups(tmp_path: Path, alarm: str) -> None:
    flags = ("--snapshot-entries-max", "10", "--snapshot-spacing-seconds", "1", "--scrub-interval", "0")
    with running(tmp_path, *flags) as site:
        revision = site.put("contract")
        pinned = site.wait_mirrored(site.url("mirror"))
        command("backup", "pin", pinned, "--from", site.url("store"))
        site.put("later")
        site.wait_mirrored(site.url("mirror"))

        site.lose("store")
        for number in range(25):
            site.put(f"small/{number}", 10)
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


def test_a_switch_to_a_mirror_that_lacks_a_value_lists_its_key_and_waits(tmp_path: Path) -> None:
    with running(tmp_path) as site:
        site.wait_mirrored(site.url("mirror"))
        (tmp_path / "mirror").rename(tmp_path / "unmounted")
        site.put("unmirrored")
        site.stop("n1")
        site.lose("store")
        (tmp_path / "unmounted").rename(tmp_path / "mirror")
        site.restart(site.flags_for(site.url("mirror"), site.url("third")))

        site.alarm("store_mismatch", "lacks the values of 1 keys")
        assert (
            documented("raftkv backup accept-loss --from s3://raftkv-mirror/prod", site.url("mirror"))
            == "lost: unmirrored\n"
        )

        site.alarm("values_lost")
        site.raftkv("snapshot", "create")
        assert "lost: unmirrored\n" in documented(
            "raftkv backup verify --from rados://raftkv/prod", site.url("mirror"), 1
        )
        site.put("unmirrored")
        site.is_well()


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
def test_a_node_from_an_older_disk_changes_nothing_and_moves_to_an_empty_store(tmp_path: Path) -> None:
    def files() -> dict[Path, bytes]:
        return {
            path: path.read_bytes()
            for name in ("store", "mirror")
            for path in (tmp_path / name).glob("objects/*")
        }

    with running(tmp_path) as site:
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

        site.alarm("log_archive_failing", "give --snapshots another, empty store")
        with pytest.raises(ClientError), SyncClient(site.api_urls(), timeout_s=1) as client:
            client.put("other", io.BytesIO(bytes(LARGE_BYTES)))
        move(site, site.url("new"), site.url("new-mirror"))

        site.put("other")
        site.is_well()
        assert files() == before
        check_restorable(site, site.url("store"), revision)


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
        assert result.exit_code == 0, result.output

    restored = recover(BackupStore(DirectoryBucket(tmp_path / "copy")), Target())
    assert {token.id for token in restored.machine.tokens} == valid
    assert len(valid) == 2
