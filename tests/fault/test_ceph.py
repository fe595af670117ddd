"""Publishing to a real Ceph that is killed, paused, full or denying access.

The timeouts are shorter than a node's, so that each case takes seconds.
"""

from __future__ import annotations

import base64
import contextlib
import errno
import os
import random
import signal
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.backup.buckets import rados
from raftkv.backup.buckets.rados import INDEX_OBJECT_OF_FORMAT_1, Location, RadosBucket
from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.expiry.pruning import prune
from raftkv.backup.expiry.retention import Newest
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.errors import ConfigError, StoreUnavailable
from raftkv.storage.snapshot import store as store_module
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import verify
from tests.cluster.store_site import SMALL_QUOTA, Site
from tests.support.ceph import Ceph
from tests.support.waiting import wait_until
from tests.unit.backup_samples import manifests, open_snapshots
from tests.unit.snapshot_samples import CLUSTER, publish, random_machine

OSD_TIMEOUT_S = 4


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "CHUNK_RAW_BYTES", 1_000)
    options = {
        **rados.OPTIONS,
        "client_mount_timeout": "3",
        "rados_mon_op_timeout": "3",
    }
    monkeypatch.setattr(rados, "OPTIONS", options)
    monkeypatch.setattr(rados, "OPERATION_S", OSD_TIMEOUT_S)
    monkeypatch.setattr(rados, "CONNECT_S", 8.0)


@pytest.fixture
def location(ceph: Ceph) -> Iterator[Location]:
    """Restores the cluster after the test."""
    yield ceph.new_location()
    ceph.run("start")


@pytest.fixture
def store(location: Location) -> Iterator[PublishedSnapshots]:
    bucket = RadosBucket(location)
    yield open_snapshots(bucket)
    bucket.close()


@pytest.fixture
def local(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore.open(tmp_path / "local")


class FaultOnRead:
    """A local store that injects a fault into the cluster at one of its reads."""

    def __init__(self, local: DirectoryStore, at: int, fault: Callable[[], object]) -> None:
        self._local = local
        self._left = at
        self._fault = fault
        self.advice = local.advice

    def manifest(self, snapshot: str) -> Manifest:
        return self._local.manifest(snapshot)

    def location(self, name: str) -> str:
        return self._local.location(name)

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        self._left -= 1
        if self._left == 0:
            self._fault()
        return self._local.read_chunk(snapshot, number, offset, size)


def assert_intact(ceph: Ceph, location: Location, listed: list[Manifest]) -> None:
    """Checks that all listed snapshots are complete, and that the next leader's prune leaves nothing else."""
    bucket = RadosBucket(location)
    successor = open_snapshots(bucket)
    assert manifests(successor) == listed
    for manifest in listed:
        verify(successor, manifest.id)
    prune(successor, term=99)
    uploads = successor.catalogue().snapshots
    expected = {name for upload in uploads for name in upload.objects() if name != upload.pin_object}
    assert ceph.object_names(location) - {"store", f"{CLUSTER}.catalogue"} == expected
    bucket.close()


# --- daemons that die or hang ------------------------------------------------------------------------------


def test_a_key_from_ceph_authtool_can_be_imported_as_the_manual_says(ceph: Ceph, tmp_path: Path) -> None:
    keyring, namespace = str(tmp_path / "keyring"), ceph.new_location().namespace
    create = ["ceph-authtool", "--create-keyring", keyring, "--name", "client.old", "--gen-key"]
    caps = ["--cap", "mon", "allow r", "--cap", "osd", f"allow rwx pool=raftkv namespace={namespace}"]
    subprocess.run([*create, *caps], check=True, capture_output=True)
    ceph.admin("auth", "import", "-i", keyring)
    bucket = RadosBucket(Location("raftkv", namespace, str(ceph.conf), keyring, "old"))
    try:
        bucket.write([("name", b"data")])
        assert bucket.read("name") == b"data"
    finally:
        bucket.close()


def test_a_bare_key_and_a_list_of_monitors_are_enough(ceph: Ceph, tmp_path: Path) -> None:
    """That is what Rook hands out."""
    monitors = next(
        line
        for line in ceph.conf.read_text().splitlines()
        if line.strip().startswith(("mon host", "mon_host"))
    )
    (conf := tmp_path / "ceph.conf").write_text(f"[global]\n{monitors}\n")
    (key := tmp_path / "key").write_text(ceph.admin("auth", "get-key", "client.raftkv").strip())
    bucket = RadosBucket(Location("raftkv", ceph.new_location().namespace, str(conf), str(key)))
    try:
        bucket.write([("name", b"data")])
        assert bucket.read("name") == b"data"
    finally:
        bucket.close()


def test_an_osd_restart_only_delays_publication(
    ceph: Ceph, location: Location, store: PublishedSnapshots, local: DirectoryStore
) -> None:
    """It costs a retry if the restart takes longer than the call's timeout."""
    manifest = publish(local, random_machine(1))

    def restart_osd() -> None:
        ceph.run("kill-osd")
        threading.Thread(target=ceph.run, args=("start-osd",)).start()

    try:
        store.publish(FaultOnRead(local, 4, restart_osd), manifest.id, term=1, publisher="n1")
    except StoreUnavailable:
        store.publish(local, manifest.id, term=1, publisher="n1")
    assert_intact(ceph, location, [manifest])


def test_an_osd_outage_times_out_and_the_next_attempt_succeeds(
    ceph: Ceph, location: Location, store: PublishedSnapshots, local: DirectoryStore
) -> None:
    manifest = publish(local, random_machine(1))
    with pytest.raises(StoreUnavailable, match="are its monitors and OSDs up") as caught:
        store.publish(
            FaultOnRead(local, 4, lambda: ceph.run("kill-osd")), manifest.id, term=1, publisher="n1"
        )
    assert caught.value.reason == "timed_out"
    ceph.run("start-osd")
    assert manifests(store) == []
    store.publish(local, manifest.id, term=1, publisher="n1")
    assert_intact(ceph, location, [manifest])


def test_a_late_write_from_a_paused_osd_is_harmless(
    ceph: Ceph, location: Location, store: PublishedSnapshots, local: DirectoryStore
) -> None:
    """A write or an index update that timed out is applied when the OSD resumes."""
    manifest = publish(local, random_machine(1))
    for at in (1, len(manifest.chunks)):
        with pytest.raises(StoreUnavailable) as caught:
            store.publish(
                FaultOnRead(local, at, lambda: ceph.run("pause-osd")), manifest.id, term=1, publisher="n1"
            )
        assert caught.value.reason == "timed_out"
        ceph.resume_osd()
        assert manifests(store) == []
    store.publish(local, manifest.id, term=2, publisher="n2")
    assert_intact(ceph, location, [manifest])


def test_a_commit_that_timed_out_and_happened_is_found_by_the_next_attempt(
    ceph: Ceph, location: Location, local: DirectoryStore
) -> None:
    manifest = publish(local, random_machine(1, 5))
    bucket = RadosBucket(location)
    store = open_snapshots(bucket)
    swap = bucket.swap

    def paused_at_commit(name: str, data: bytes, version: str | None) -> str | None:
        if b'"state":"whole"' in data:
            ceph.run("pause-osd")
        return swap(name, data, version)

    bucket.swap = paused_at_commit  # type: ignore[method-assign]
    with pytest.raises(StoreUnavailable):
        store.publish(local, manifest.id, term=1, publisher="n1")
    ceph.resume_osd()
    store = open_snapshots(RadosBucket(location))
    store.publish(local, manifest.id, term=1, publisher="n1")
    assert_intact(ceph, location, [manifest])


def test_with_the_monitor_down_an_open_handle_works_and_a_new_one_is_refused_in_time(
    ceph: Ceph, location: Location, store: PublishedSnapshots, local: DirectoryStore
) -> None:
    manifest = publish(local, random_machine(1, 5))
    assert manifests(store) == []
    ceph.run("kill-mon")
    store.publish(local, manifest.id, term=1, publisher="n1")
    fresh = PublishedSnapshots(BackupStore(RadosBucket(location)), CLUSTER)
    with pytest.raises(StoreUnavailable, match="monitor") as caught:
        manifests(fresh)
    assert caught.value.reason == "timed_out"
    ceph.run("start-mon")
    assert manifests(fresh) == [manifest]
    assert_intact(ceph, location, [manifest])


def test_a_failure_among_concurrent_writes_is_not_missed(location: Location) -> None:
    bucket = RadosBucket(location)
    objects = [("a", b"1"), ("x" * 3_000, b"2"), ("b", b"3")]  # no OSD accepts this name
    with pytest.raises(StoreUnavailable, match=f"errno {errno.ENAMETOOLONG}"):
        bucket.write(objects)
    with pytest.raises(StoreUnavailable, match=f"errno {errno.ENAMETOOLONG}"):
        bucket.remove(name for name, _ in objects)
    bucket.write(objects[::2])
    bucket.close()


def test_a_listing_that_times_out_fails_instead_of_ending_early(ceph: Ceph, location: Location) -> None:
    bucket = RadosBucket(location)
    bucket.write([("name", b"data")])
    assert bucket.names("") == ["name"]
    ceph.run("pause-osd")
    with pytest.raises(StoreUnavailable, match="the listing is incomplete") as caught:
        bucket.names("")
    assert caught.value.reason == "timed_out"
    ceph.resume_osd()
    bucket.close()


# --- refusals ----------------------------------------------------------------------------------------------


def refusal(location: Location) -> StoreUnavailable:
    with pytest.raises(StoreUnavailable) as caught:
        open_snapshots(RadosBucket(location))
    return caught.value


def rejects_bad_keys_itself() -> bool:
    """librados 20 connects even with a key that it can't decode, and leaves the rejection to the monitor."""
    _, _, version, *_ = subprocess.check_output(["rados", "--version"], text=True).split()
    return int(version.partition(".")[0]) < 20


def test_each_error_names_its_cause(ceph: Ceph, location: Location, tmp_path: Path) -> None:
    other = ceph.user("other", "allow rwx pool=raftkv")
    garbage = tmp_path / "garbage"
    garbage.write_text("[client.raftkv]\n\tkey = nonsense\n")
    wrong = tmp_path / "wrong"
    wrong.write_text(other.read_text().replace("client.other", "client.raftkv"))
    cases = {
        "wrong_key": replace(location, keyring=str(wrong)),
        "no_keyring": replace(location, keyring=str(tmp_path / "nowhere")),
        "bad_keyring": replace(location, keyring=str(garbage)),
        "no_conf": replace(location, conf=str(tmp_path / "nowhere.conf")),
        "no_pool": replace(location, pool="nopool"),
    }
    errors = {name: refusal(case) for name, case in cases.items()}
    expected = {name: name for name in cases} | (
        {} if rejects_bad_keys_itself() else {"bad_keyring": "wrong_key"}
    )
    assert {name: error.reason for name, error in errors.items()} == expected
    assert str(garbage) in str(errors["bad_keyring"])
    assert "ceph osd pool create nopool" in str(errors["no_pool"])
    assert str(wrong) in str(errors["wrong_key"])
    unknown = refusal(replace(location, user="stranger"))
    assert unknown.reason in ("wrong_key", "bad_keyring")


def test_a_permission_error_names_the_required_caps(
    ceph: Ceph, location: Location, local: DirectoryStore
) -> None:
    manifest = publish(local, random_machine(1, 5))
    capless = ceph.user("capless", "allow rwx pool=another")
    error = refusal(replace(location, keyring=str(capless), user="capless"))
    assert error.reason == "no_caps"
    assert "osd 'allow rwx pool=raftkv namespace=test" in str(error)
    reader = ceph.user("reader", "allow r pool=raftkv")
    bucket = RadosBucket(replace(location, keyring=str(reader), user="reader"))
    with pytest.raises(StoreUnavailable) as caught:
        open_snapshots(bucket).publish(local, manifest.id, term=1, publisher="n1")
    assert caught.value.reason == "no_caps"
    assert_intact(ceph, location, [])


def test_a_full_pool_rejects_writes_immediately_and_allows_deletes(
    ceph: Ceph, location: Location, store: PublishedSnapshots, local: DirectoryStore
) -> None:
    stored = [publish(local, random_machine(1, 5))]
    store.publish(local, stored[0].id, term=1, publisher="n1")
    ratios = ("set-nearfull-ratio", "set-backfillfull-ratio", "set-full-ratio")
    try:
        for name in ratios:
            ceph.admin("osd", name, "0.0001")
        until(lambda: "full" in ceph.admin("health", "detail"))
        began = time.monotonic()
        error = None
        while error is None and time.monotonic() - began < 30:  # The OSD learns of the quota within seconds.
            extra = publish(local, random_machine(1, 30 + len(stored)))
            try:
                store.publish(local, extra.id, term=1, publisher="n1")
                stored.append(extra)
            except StoreUnavailable as refused:
                error = refused
        assert error is not None
        assert (error.reason, "shorten the retention" in str(error)) == ("full", True)
        assert manifests(store) == stored
    finally:
        for name, ratio in zip(reversed(ratios), ("0.95", "0.94", "0.93"), strict=True):
            ceph.admin("osd", name, ratio)
    until(lambda: published(store, local, extra))
    assert_intact(ceph, location, [*stored, extra])


def published(store: PublishedSnapshots, local: DirectoryStore, manifest: Manifest) -> bool:
    try:
        store.publish(local, manifest.id, term=1, publisher="n1")
    except StoreUnavailable:
        return False
    return True


def until(condition: Callable[[], object], timeout_s: float = 120.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, "timed out"


def test_doctor_diagnoses_each_problem_and_passes_a_healthy_store(
    ceph: Ceph, location: Location, store: PublishedSnapshots, local: DirectoryStore
) -> None:
    def doctor(where: Location) -> tuple[int, list[str]]:
        result = CliRunner().invoke(cli, ["doctor", "--snapshots", ceph.url(where)])
        return result.exit_code, result.stdout.splitlines()

    store.publish(local, publish(local, random_machine(1, 5)).id, term=1, publisher="n1")
    before = ceph.object_names(location)
    code, lines = doctor(location)
    assert (code, len(lines)) == (0, 6), lines
    assert "1 snapshot," in lines[-1]
    assert ceph.object_names(location) == before
    reader = ceph.user("reader", "allow r pool=raftkv")
    for where, step, word in (
        (replace(location, pool="nopool"), "store: reach", "ceph osd pool create nopool"),
        (replace(location, user="stranger"), "store: reach", "client.stranger"),
        (replace(location, keyring=str(reader), user="reader"), "store: write", "allow rwx pool=raftkv"),
    ):
        code, lines = doctor(where)
        assert code == 1
        assert lines[-1].startswith("fail")
        assert step in lines[-1]
        assert word in lines[-1]


def test_abandoned_handles_are_closed(ceph: Ceph, location: Location) -> None:
    """Each has a dozen threads. An error makes a handle suspect, so the next operation opens another."""
    capless = ceph.user("capless", "allow rwx pool=another")
    bucket = RadosBucket(replace(location, keyring=str(capless), user="capless"))
    before = len(os.listdir("/proc/self/task"))
    for _ in range(6):
        with pytest.raises(StoreUnavailable):
            bucket.load("store")
    bucket.close()  # This closes only the last one, which is kept because it knows the monitors.
    until(lambda: len(os.listdir("/proc/self/task")) <= before + 2)


# --- the process -------------------------------------------------------------------------------------------


def test_without_the_binding_the_package_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "rados", None)
    with pytest.raises(ConfigError, match="python3-rados"):
        RadosBucket(Location("raftkv"))


def test_memory_is_bounded_whatever_the_size(ceph: Ceph, location: Location, tmp_path: Path) -> None:
    """Uses 300 MB of incompressible data, in a new process because peak memory never decreases."""
    program = """
import os, sys
from pathlib import Path
from types import SimpleNamespace
from raftkv.backup.buckets.urls import open_bucket
from raftkv.kv.image import MachineState, Page, Section
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import check
from raftkv.storage.snapshot.store import SnapshotWriter
from tests.unit.backup_samples import open_snapshots
from tests.unit.snapshot_samples import CLUSTER, MEMBERSHIP

def peak_kb():
    return next(int(line.split()[1]) for line in open("/proc/self/status") if line.startswith("VmHWM"))

local = DirectoryStore.open(Path(sys.argv[1]))
image = SimpleNamespace(state=MachineState(9, 9, 0, 0), state_hash=bytes(16), sharing=None)
writer = SnapshotWriter(local, cluster=CLUSTER, index=9, term=1, membership=MEMBERSHIP, image=image)
for n in range(300):
    keys = [b"%06d" % (n * 8 + i) for i in range(8)]
    writer.write(Page(Section.ITEMS, keys, [os.urandom(1 << 17) for _ in keys]))
manifest = writer.commit()
before = peak_kb()
bucket = open_bucket(sys.argv[2], {})
store = open_snapshots(bucket)
store.publish(local, manifest.id, term=1, publisher="n1")
check(store, manifest)
bucket.close()
print(manifest.bytes >> 20, (peak_kb() - before) >> 10)
"""
    result = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path / "big"), ceph.url(location)],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stderr
    size_mib, grown_mib = map(int, result.stdout.split())
    assert size_mib > 290
    assert grown_mib < 80, result.stdout
    prune(open_snapshots(RadosBucket(location)), Newest(1))


@pytest.mark.parametrize("seed", range(3))
def test_a_killed_publisher_leaves_no_partial_snapshot(
    ceph: Ceph, location: Location, local: DirectoryStore, tmp_path: Path, seed: int
) -> None:
    """Sends SIGKILL at a random moment in several consecutive terms, and each successor continues."""
    rng = random.Random(seed)
    for keys in (10, 20, 30):
        publish(local, random_machine(1, keys))
    bucket = RadosBucket(location)
    store = open_snapshots(bucket)
    for term in range(1, 6):
        child = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "tests.fault.ceph_publisher",
                ceph.url(location),
                str(tmp_path / "local"),
                str(term),
            ],
            stdout=subprocess.PIPE,
            cwd=Path(__file__).parents[2],
        )
        assert child.stdout is not None
        assert child.stdout.readline() == b"ready\n"
        head = threading.Event()
        head.wait(rng.uniform(0.0, 0.4))  # a random delay, not synchronisation
        os.kill(child.pid, signal.SIGKILL)
        output = child.stdout.read().split()
        child.stdout.close()
        child.wait()
        listed = manifests(store)
        for manifest in listed:
            verify(store, manifest.id)
        if output:
            assert output[-1].decode() in {manifest.id for manifest in listed} | {local.list()[0].id}
    prune(store, Newest(2), term=9)
    assert_intact(ceph, location, manifests(store))
    store.publish(local, local.list()[-1].id, term=10, publisher="n9")
    assert manifests(store)[-1] == local.list()[-1]
    bucket.close()


# --- limits of pools, and the S3 gateway -------------------------------------------------------------------


def test_index_of_format_1_is_read_beyond_one_page(location):
    entries = {f"s/{number:05}": b"x" for number in range(2500)}
    bucket = RadosBucket(location)
    with bucket._io() as io, bucket._rados.WriteOpCtx() as operation:
        io.set_omap(operation, tuple(entries), tuple(entries.values()))
        io.operate_write_op(operation, INDEX_OBJECT_OF_FORMAT_1)
    assert bucket.index_of_format_1() == entries
    bucket.close()


def test_erasure_coded_pool_is_rejected_by_name(ceph, location):
    ceph.create_erasure_coded_pool("coded")
    keyring = ceph.user("coder", "allow rwx pool=coded")
    where = replace(location, pool="coded", keyring=str(keyring), user="coder")
    result = CliRunner().invoke(cli, ["doctor", "--snapshots", ceph.url(where)])
    assert result.exit_code == 1
    assert "pool coded is erasure-coded" in result.stdout


def test_backups_work_through_the_s3_gateway(ceph, local, monkeypatch):
    import boto3

    with ceph.s3_gateway() as environment:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        with contextlib.closing(boto3.session.Session().client("s3")) as s3:
            s3.create_bucket(Bucket="raftkv")
        url = "s3://raftkv/prod"
        result = CliRunner().invoke(cli, ["doctor", "--snapshots", url])
        assert result.exit_code == 0, result.stdout
        published = [publish(local, random_machine(1, keys)) for keys in (5, 30)]
        for term, manifest in enumerate(published, 1):  # only the first leader creates the store
            with contextlib.closing(open_bucket(url, {})) as bucket:
                store = open_snapshots(bucket)
                store.publish(local, manifest.id, term=term, publisher=f"n{term}")
                verify(store, manifest.id)
                assert manifests(store) == published[:term]

        with contextlib.closing(open_bucket(url, {})) as bucket:
            stale = bucket.swap("register", b"1", None)
            bucket.swap("register", b"2", stale)
            with contextlib.closing(boto3.session.Session().client("s3")) as s3:
                s3.put_bucket_versioning(Bucket="raftkv", VersioningConfiguration={"Status": "Enabled"})
            bucket.write([("object", b"")])
            for version in (stale, None):  # Some releases honour the conditions, and the others are rejected.
                with contextlib.suppress(StoreUnavailable):
                    assert bucket.swap("register", b"3", version) is None
            assert bucket.read("register") == b"2"


@pytest.mark.needs("ceph")
@pytest.mark.parametrize("template", ["{}", "[client.raftkv]\nkey = {}\n"], ids=["bare key", "keyring"])
def test_a_key_that_librados_cannot_decode_is_blamed_but_not_printed(tmp_path, capfd, template):
    key = base64.b64encode(struct.pack("<HIIH", 2, 0, 0, 32) + b"truncated").decode()
    (tmp_path / "key").write_text(template.format(key))
    (tmp_path / "conf").write_text(f"a=127.0.0.1:{find_base_port(1)}")
    bucket = RadosBucket(Location("raftkv", conf=str(tmp_path / "conf"), keyring=str(tmp_path / "key")))

    with pytest.raises(StoreUnavailable) as caught:
        bucket.load("store")

    assert ("aes256k" in str(caught.value)) == rejects_bad_keys_itself()
    assert key not in capfd.readouterr().err + str(caught.value)


def test_a_bucket_leaves_a_pool_whose_name_another_has_taken(ceph: Ceph) -> None:
    for pool in ("swapped", "swapped-new"):
        ceph.admin("osd", "pool", "create", pool, "1")
    location = Location("swapped", "prod", str(ceph.conf), str(ceph.user("swap", "allow rwx")), "swap")
    with (
        contextlib.closing(RadosBucket(location)) as running,
        contextlib.closing(RadosBucket(location)) as fresh,
    ):

        def has_left() -> bool:
            with contextlib.suppress(StoreUnavailable):
                return running.load("before") is None
            return False

        running.write([("before", bytes(4 << 20))])
        assert not has_left()
        ceph.admin("osd", "pool", "rename", "swapped", "swapped-old")
        ceph.admin("osd", "pool", "rename", "swapped-new", "swapped")

        wait_until(has_left)
        running.write([("after", bytes(4 << 20))])

        assert fresh.names("") == ["after"]


def test_a_listing_skips_foreign_names_that_are_not_utf_8(ceph: Ceph) -> None:
    location, names = ceph.new_location(), [f"{letter}é" for letter in "abcdefghijklmnop"]
    command = ["rados", "-c", ceph.directory / "ceph.conf", "-p", location.pool, "-N", location.namespace]
    for foreign in (b"\xff", b"a\xe9"):
        subprocess.run([*command, "create", foreign], check=True)

    with contextlib.closing(RadosBucket(location)) as bucket:
        bucket.write((name, b"") for name in names)
        assert (bucket.names(""), bucket.names("a")) == (names, names[:1])


def test_values_come_from_the_mirror_while_the_osd_is_down(ceph: Ceph, location: Location, tmp_path) -> None:
    with Site(tmp_path, 1, *SMALL_QUOTA) as site:
        site.flags = {"n1": site.flags_for(ceph.url(location), site.url("mirror"))}
        site.start_all()
        site.wait_ready()
        wait_until(lambda: (site.status("n1") or {}).get("scrub"))
        site.put("large", 1 << 20)  # Only the probe can send so long a read to the mirror in time.
        site.put_cold_values()
        site.wait_mirrored(site.url("mirror"))

        ceph.run("kill-osd")
        site.check(*reversed(site.values))

        ceph.run("start-osd")
        site.lose("mirror")
        site.check("large")


def test_librados_leaves_a_pipe_on_stderr_blocking(location: Location) -> None:
    """Otherwise `backup export 2>&1 | slow-reader` loses keys."""
    program = (
        "import os, sys; from raftkv.backup.buckets.urls import open_bucket; "
        "open_bucket(sys.argv[1], {}).names(''); print(os.get_blocking(1))"
    )
    command = [sys.executable, "-c", program, location.url_with_options]
    assert subprocess.check_output(command, stderr=subprocess.STDOUT, text=True).split()[-1] == "True"
