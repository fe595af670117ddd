"""`backup verify`, `download` and `pin` judge a backup as a restore does."""

from __future__ import annotations

import itertools
import json
import os
import random
import re
from collections import defaultdict
from itertools import cycle
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from cluster.backups import latest
from cluster.commands.backups import cluster_store, store_options
from raftkv.api.rest.schemas.snapshots import describe_snapshot
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.markers import mark_superseded
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import Target, recover
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.operations.history import Adopt, KeepHistory
from raftkv.node.snapshots import Snapshots
from raftkv.node.threads import Executors
from raftkv.raft.membership import encode_membership
from raftkv.restore import restore
from tests.campaigns.backup_checks import URL, Past
from tests.sim.bucket import MemoryBucket
from tests.support.seeds import seeds
from tests.unit.backup_samples import TERM, Source, log_time_ms, same_state
from tests.unit.cluster.backups.stores import copy_of_store, member
from tests.unit.cluster.commands.running import node, run, run_against
from tests.unit.cluster.commands.snapshot_node import serving
from tests.unit.fake_node import Reply
from tests.unit.leader import OLD, Leader
from tests.unit.snapshot_samples import CLUSTER, MEMBERSHIP

KINDS = (
    r"^store$",
    r"\.catalogue$",
    r"\.log$",
    r"\.range$",
    r"\.manifest$",
    r"\.\d{5}\.0$",
    r"\.pin$",
    r"^values\.",
)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10))
def test_verify_succeeds_exactly_when_the_restore_does(tmp_path: Path, monkeypatch, seed: int) -> None:
    rng, buckets = random.Random(seed), defaultdict(MemoryBucket)
    monkeypatch.setattr(stored_log, "SEAL_BYTES", rng.choice((50, 400)))
    monkeypatch.setattr(restore, "open_bucket", lambda url, *_: buckets[url])
    monkeypatch.setattr(restore, "restore", Mock())  # It only writes the data directories.
    past = Past(rng, tmp_path / "local")
    for step in (past.write, past.ship) * 3:
        step()
    intact, buckets[URL] = dict(past.bucket.objects), past.bucket
    assert all(re.search("|".join(KINDS), name) for name in intact)
    new = ("--data-dir", str(tmp_path / "new"), "--member=n1=127.0.0.1:1,http://127.0.0.1:2")

    def exit_code(changes: dict, *command: str) -> int:
        past.bucket.objects = {name: data for name, data in (intact | changes).items() if data is not None}
        return run("backup", *command, "--from", URL).exit_code

    assert exit_code({}, "verify") == exit_code({}, "restore", *new) == 0
    codes = set()
    for kind in KINDS:
        for name in [name for name in sorted(intact) if re.search(kind, name)][-2:]:
            data, at = intact[name], rng.randrange(len(intact[name]))
            for damaged in (None, data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
                code = exit_code({name: damaged}, "verify")
                assert code == exit_code({name: damaged}, "restore", *new), (name, at)
                codes.add(code)
    assert codes >= {0, 1}


@pytest.fixture
def source(tmp_path: Path, monkeypatch) -> Source:
    """Has the log up to index 12, and no snapshot yet."""
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 1)
    source = Source(tmp_path, count=12, bucket=DirectoryBucket(tmp_path / "store"))
    source.log[5] = (TERM, encode_membership(MEMBERSHIP))
    source.archive(8, 10, 12)
    return source


def lose(directory: Path, pattern: str) -> None:
    for path in directory.glob(f"store/objects/{pattern}"):
        path.unlink()


def document_of(*words: object) -> dict:
    """The command must fail exactly if it reports an incomplete result."""
    result = run(*map(str, words), "-o", "json")
    document = json.loads(result.stdout)
    is_incomplete = "status" not in words and bool(document.get("stale") or document.get("partial"))
    assert result.exit_code == is_incomplete, result.output
    return document


def test_a_log_without_a_snapshot_is_a_backup(source: Source) -> None:
    assert run("backup", "verify", "--from", source.store.url).stdout.startswith("log: sound: ")


def test_damage_that_a_restore_bypasses_is_reported(source: Source, tmp_path: Path) -> None:
    older, newer = source.publish(8), source.publish(10)
    lose(tmp_path, f"*{newer.id}*.manifest")

    verified = document_of("backup", "verify", "--from", source.store.url)

    assert (verified["id"], verified["log_entries"], len(verified["bypassed_damage"])) == (older.id, 4, 1)
    assert source.snapshots.catalogue().snapshot(newer.id).damage
    result = run("backup", "verify", newer.id, "--from", source.store.url)
    assert (result.exit_code, result.stdout) == (1, "")
    assert document_of("backup", "verify", "latest", "--from", source.store.url) == verified


@pytest.mark.parametrize("memory_bytes", [0, None])
@pytest.mark.parametrize(("lost", "code"), [("*02.range", 0), ("*09.range", 1), ("*.log", 1)])
def test_the_log_after_the_snapshot_is_read_with_any_amount_of_memory(
    source: Source, tmp_path: Path, monkeypatch, memory_bytes, lost: str, code: int
) -> None:
    monkeypatch.setattr(latest, "memory_available", lambda: memory_bytes)
    name = source.publish(8).id
    lose(tmp_path, lost)

    result = run("backup", "verify", "--no-strict", "--from", source.store.url)

    assert (result.exit_code, "too little free memory" in result.stderr) == (code, memory_bytes == 0 == code)
    assert source.snapshots.catalogue().has_lost(9, 9) == (lost == "*09.range")
    assert run("backup", "verify", name, "--from", source.store.url).exit_code == 0


@pytest.mark.parametrize("is_mounted", [True, False])
@pytest.mark.parametrize("is_damaged", [True, False])
def test_the_log_counts_through_a_node_too(source: Source, tmp_path: Path, is_mounted, is_damaged) -> None:
    entry = {"id": source.publish(8).id, "revision": 2, "keys": 1, "bytes": 1}
    if is_damaged:
        lose(tmp_path, "*09.range")
        entry |= {} if is_mounted else {"log_damage": "entry 9 is missing"}
    reply = Reply(200, json.dumps({"snapshots": [entry], "state": "done", "result": entry}).encode())
    url = source.store.url if is_mounted else (tmp_path / "absent").as_uri()

    with node(member(lambda _: reply, archive={"store": url}, revision=3, ready=True, peers=[])) as fake:
        result = run_against(fake, "backup", "verify")

    assert result.exit_code == (is_damaged or not is_mounted)
    assert ("can't read the backup store" in result.stderr) == (not is_mounted and not is_damaged)
    assert ("sound" in result.stdout) == (is_mounted and not is_damaged)  # An old node reads no log.


@pytest.mark.parametrize("snapshots", [(), (8,), (12,)])
def test_a_download_has_the_latest_state(source: Source, tmp_path: Path, snapshots) -> None:
    stored, copy = [source.publish(index).id for index in snapshots], tmp_path / "copy"

    first, second = (
        document_of("backup", "download", "latest", copy, "--from", source.store.url) for _ in range(2)
    )

    assert (first, first["id"] in stored, list(copy.glob(".*"))) == (second, snapshots == (12,), [])
    assert same_state(
        recover(BackupStore(open_bucket(first["store"], {})), Target()).machine, source.machine(12)
    )


def test_a_download_has_the_revision_that_a_restored_cluster_jumped_to(tmp_path: Path) -> None:
    source = Source(tmp_path, count=12, bucket=DirectoryBucket(tmp_path / "store"))
    source.log[5] = (TERM, encode_membership(MEMBERSHIP))
    before = (KeepHistory(1000, 1 << 20, 60_000, 0), Adopt("a" * 32, point=0))
    for index, commands in ((8, before), (9, (Adopt(CLUSTER, point=7),))):
        source.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), map(encode, commands)))
    source.archive(9)
    source.publish(8)

    downloaded = document_of("backup", "download", "latest", tmp_path / "copy", "--from", source.store.url)

    assert source.machine(8).revision < source.machine(9).revision
    assert (downloaded["revision"], downloaded["stale"]) == (source.machine(9).revision, None)


def test_a_download_that_lacks_the_log_is_marked_as_stale(source: Source, tmp_path: Path) -> None:
    name, copy = source.publish(8).id, tmp_path / "copy"
    lose(tmp_path, "*09.range")

    assert document_of("backup", "download", "latest", copy, "--from", source.store.url)["id"] == name
    assert "09.range is missing" in document_of("backup", "status", "--from", copy)["stale"]


def test_a_download_has_the_values_that_only_the_log_refers_to(tmp_path: Path) -> None:
    leader, copy = Leader(tmp_path), tmp_path / "copy"
    leader.take_snapshot()
    leader.upload(b"a")
    leader.back_up()

    document_of("backup", "download", "latest", copy, "--from", copy_of_store(leader, tmp_path).url)

    assert document_of("backup", "verify", "--from", copy)["keys"] == 1


def test_a_pin_fails_only_for_a_snapshot_whose_values_are_gone(tmp_path: Path) -> None:
    leader = Leader(tmp_path)
    sound, number, needy = leader.take_snapshot(), leader.upload(b"a"), leader.take_snapshot()
    leader.objects(OLD).remove(number, 5)
    store = ("--from", copy_of_store(leader, tmp_path).url)

    assert document_of("backup", "pin", sound, *store) == {"id": sound, "pinned": "by hand"}
    result = run("backup", "pin", needy, *store)

    assert (result.exit_code, result.stdout) == (1, "lost: a\n")
    status = document_of("backup", "status", *store)
    assert (list(status["pinned"]), list(status["damaged"])) == ([sound, needy], [needy])
    assert document_of(*result.stderr.rpartition("run: raftkv ")[2].split()) == {"id": needy, "pinned": None}


def test_the_commands_that_change_a_store_print_json(source: Source, tmp_path: Path) -> None:
    older, _, store = source.publish(8), source.publish(10), ("--from", source.store.url)
    reply = {"name": "n1", "archive": {"store": "file:///s"}, "state": "done", "result": {"id": "s9"}}

    with node(Reply(200, json.dumps(reply).encode())) as fake:
        created = document_of("backup", "create", "--endpoints", fake.url)

    assert created == {"id": "s9", "store": "file:///s", "stale": None}
    assert document_of("snapshot", "prune", "--yes", "--keep", 1, *store) == {
        "deleted": [older.id],
        "unfinished": 0,
    }
    assert document_of("backup", "remove-cluster", CLUSTER, "--yes", *store) == {"removed": CLUSTER}
    assert document_of("backup", "create-store", "--from", tmp_path, "--store-id", "e" * 32)["id"] == "e" * 32


@pytest.mark.parametrize("is_damaged", [True, False])
async def test_a_node_reads_the_log_after_its_newest_snapshot(source, tmp_path, is_damaged: bool) -> None:
    older, newest = source.publish(8), source.publish(10)
    lose(tmp_path, "*11.range" if is_damaged else "*09.range")
    stores = Mock(**{"values.stores.of.return_value": source.store})
    snapshots = Snapshots(Mock(), stores, Executors(), running=MagicMock(), cluster=lambda: CLUSTER)

    assert await snapshots.log_damage(older) == ""
    assert ("entry 11 of the log" in await snapshots.log_damage(newest)) == is_damaged


@pytest.mark.parametrize(("archived", "code"), [(12, 0), (13, 1)])
def test_an_outdated_copy_is_not_verified_in_place_of_the_store(source: Source, archived, code) -> None:
    entry = {"id": source.publish(8).id, "revision": 2, "log_damage": "entry 13 is missing"}
    reply = Reply(200, json.dumps({"snapshots": [entry], "state": "done", "result": entry}).encode())
    status = {"archive": {"store": source.store.url}, "log_archive": {"index": archived}, "revision": 3}

    with node(member(lambda _: reply, peers=[], ready=True, **status)) as fake:
        result = run_against(fake, "backup", "verify")

    assert (result.exit_code, "entry 13 is missing" in result.stderr) == (code, bool(code))


def test_a_local_clusters_store_is_opened_with_its_saved_variables(source: Source, monkeypatch) -> None:
    monkeypatch.setattr(os, "environ", {"HOME": os.environ["HOME"]})
    monkeypatch.setattr(cluster_store, "local_store_variables", lambda *_: {"RAFTKV_CEPH_USER": "saved"})
    buckets = {"saved": source.store.bucket, None: MemoryBucket()}
    monkeypatch.setattr(restore, "open_bucket", lambda _, env, *__: buckets[env.get("RAFTKV_CEPH_USER")])
    status = {"archive": {"store": source.store.url}, "peers": [{"name": "n1", "client_url": "http://n1"}]}

    with node(member(lambda _: Reply(200, b'{"snapshots": []}'), ready=True, **status)) as fake:
        assert run_against(fake, "backup", "verify").stdout.startswith("log: sound: ")


@pytest.mark.parametrize("lost", ["replaced", "needed", "unarchived"])
async def test_a_node_reads_the_values_that_only_the_log_refers_to(tmp_path: Path, lost: str) -> None:
    leader = Leader(tmp_path)
    name = leader.take_snapshot()
    numbers = {"replaced": leader.upload(b"a"), "needed": leader.upload(b"a")}
    leader.back_up()
    numbers["unarchived"] = leader.upload(b"a")
    leader.objects(OLD).remove(numbers[lost], 5)
    stores = Mock(**{"values.stores.of.return_value": BackupStore(copy_of_store(leader, tmp_path))})
    snapshots = Snapshots(Mock(), stores, Executors(), running=lambda: leader, cluster=lambda: CLUSTER)

    assert bool(await snapshots.log_damage(await snapshots.manifest(name))) == (lost == "needed")


@pytest.mark.parametrize(
    "url", ["rados://p/n", "S3://b", "s3:/b", "s3:b", "file://a/b", "gs://b", "me@nas:/b"]
)
@pytest.mark.parametrize(
    "command",
    ["backup create", "backup download latest", "backup restore --data-dir", "cluster recover --data-dir"],
)
def test_a_url_is_not_taken_for_a_directory(tmp_path: Path, monkeypatch, command: str, url: str) -> None:
    monkeypatch.chdir(tmp_path)
    result = run(*command.split(), url, "--from", ".")
    assert (result.exit_code, "must be a path on this machine" in result.stderr) == (2, True)


@pytest.mark.parametrize(
    ("location", "path"), [("{}/a%20b", "a b"), ("daily-03:00", "daily-03:00"), ("./rados:/p", "rados:/p")]
)
def test_a_download_is_where_its_location_says(source, tmp_path: Path, monkeypatch, location, path) -> None:
    monkeypatch.chdir(tmp_path)
    location = location.format(tmp_path.as_uri())
    document_of("backup", "download", "latest", location, "--from", source.store.url)
    assert [document_of("backup", "verify", "--from", each)["index"] for each in (location, path)] == [12, 12]


def test_a_stopped_download_leaves_no_hidden_copy(source: Source, tmp_path: Path, monkeypatch) -> None:
    copy, at_the_stop = tmp_path / "copy", []
    command = ("backup", "download", "latest", str(copy), "--from", source.store.url)

    def stop(*_: object) -> None:
        at_the_stop.extend(sorted(os.listdir(copy)))
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("raftkv.backup.layout.publishing.commit", stop)
        assert run(*command).exit_code != 0
    (unfinished,) = copy.glob("objects/*.00000.0")
    document_of(*command)

    assert (at_the_stop, unfinished.exists()) == (["lock", "objects"], False)


def limit_memory(monkeypatch, *, available_mib: int, mib_per_step: int) -> None:
    monkeypatch.setattr(latest, "memory_available", lambda: available_mib << 20)
    monkeypatch.setattr(latest, "memory_limit", lambda: 100_000 << 20)
    monkeypatch.setattr(latest, "memory_resident", itertools.count(0, mib_per_step << 20).__next__)


@pytest.mark.parametrize(
    ("available_mib", "mib_per_step", "fits"), [(100, 10, True), (100, 20, False), (10_000, 2_000, True)]
)
def test_a_download_whose_log_outgrows_the_memory_is_stale(
    source: Source, tmp_path: Path, monkeypatch, available_mib: int, mib_per_step: int, fits: bool
) -> None:
    limit_memory(monkeypatch, available_mib=available_mib, mib_per_step=mib_per_step)
    source.publish(8)

    downloaded = document_of("backup", "download", "latest", tmp_path / "copy", "--from", source.store.url)

    assert (downloaded["index"], downloaded["stale"] is None) == (12 if fits else 8, fits)
    assert document_of("backup", "status", "--from", tmp_path / "copy")["stale"] == downloaded["stale"]
    assert not source.snapshots.catalogue().damage


@pytest.mark.parametrize(("limit_mib", "fits"), [(100, True), (200, False)])
def test_a_download_may_use_most_of_a_container_of_its_own(
    source, tmp_path, monkeypatch, limit_mib, fits
) -> None:
    limit_memory(monkeypatch, available_mib=100, mib_per_step=15)
    monkeypatch.setattr(latest, "memory_limit", lambda: limit_mib << 20)
    source.publish(8)

    downloaded = document_of("backup", "download", "latest", tmp_path / "copy", "--from", source.store.url)

    assert downloaded["index"] == (12 if fits else 8)


def test_a_current_snapshot_needs_no_memory_for_a_replay(source: Source, tmp_path: Path, monkeypatch) -> None:
    limit_memory(monkeypatch, available_mib=0, mib_per_step=0)
    source.publish(12)
    for command in (("verify",), ("download", "latest", str(tmp_path / "copy"))):
        result = run("backup", *command, "--from", source.store.url)
        assert (result.exit_code, result.stderr) == (0, "")


def test_a_log_that_outgrows_the_memory_is_still_read(source: Source, tmp_path: Path, monkeypatch) -> None:
    limit_memory(monkeypatch, available_mib=100, mib_per_step=30)
    assert run("backup", "verify", "--from", source.store.url).stdout.startswith("log: partly verified: ")
    lose(tmp_path, "*09.range")
    assert run("backup", "verify", "--from", source.store.url).exit_code == 1


@pytest.mark.parametrize("later_writes", [0, 1])
@pytest.mark.parametrize(
    ("store", "log_state", "alarm", "omits"),
    [
        (None, None, None, True),
        ("unmounted", "current", None, True),
        ("store", None, None, True),
        ("store", "lagging", None, True),
        ("store", "current", None, False),
        ("store", "standby", None, False),
        ("store", "standby", "mirror_failing", False),
        ("store", "standby", "log_archive_failing", True),
        ("store", "standby", "log_archive_gap", True),
    ],
)
def test_a_download_through_a_node_says_if_it_omits_writes(
    source: Source, tmp_path: Path, store, log_state, alarm, omits: bool, later_writes: int
) -> None:
    snapshot = source.publish(12)
    listing = Reply(200, json.dumps({"snapshots": [describe_snapshot(snapshot)]}).encode())
    files = serving(tmp_path / "local", snapshot)
    respond = member(
        lambda request: listing if request.target == "/v1/snapshots" else files(request),
        archive=store and {"store": (tmp_path / store).as_uri()},
        log_archive=log_state and {"state": log_state},
        members=[{"alarms": [{"name": alarm}] if alarm else []}],
        revision=snapshot.revision + later_writes,
        ready=True,
    )

    with node(respond) as fake:
        named, newest = (
            document_of("backup", "download", name, tmp_path / "copy", "--endpoints", fake.url)["stale"]
            for name in (snapshot.id, "latest")
        )

    assert (named, newest is not None) == (None, omits and later_writes > 0)


@pytest.mark.parametrize(
    ("words", "code", "verdict"),
    [
        ("", 1, "not a backup"),
        ("latest --strict", 1, "not a backup"),
        ("--no-strict", 0, "not a backup"),
        ("ID", 0, "sound"),
    ],
)
def test_a_snapshot_on_a_nodes_disk_is_no_backup(source: Source, words: str, code: int, verdict: str) -> None:
    entry = describe_snapshot(source.publish(8))
    reply = Reply(200, json.dumps({"snapshots": [entry], "state": "done", "result": entry}).encode())

    with node(member(lambda _: reply, archive=None)) as fake:
        result = run_against(fake, "backup", "verify", *words.replace("ID", entry["id"]).split())

    assert (result.exit_code, result.stdout.split(": ")[1]) == (code, verdict)
    assert ("no backup store" in result.stderr) == (words != "ID")


@pytest.mark.parametrize(("index", "code", "verdict"), [(8, 1, "partly verified"), (12, 0, "sound")])
def test_verify_must_replay_the_log_after_the_snapshot(source, monkeypatch, index, code, verdict) -> None:
    limit_memory(monkeypatch, available_mib=0, mib_per_step=0)
    source.publish(index)
    command = ("backup", "verify", "--from", source.store.url)
    result = run(*command)
    assert (result.exit_code, result.stdout.split(": ")[1]) == (code, verdict)
    assert document_of(*command)["partial"] == bool(code)
    assert run(*command, "--no-strict").exit_code == 0


def test_a_store_that_the_cluster_has_left_does_not_have_the_latest_state(source: Source) -> None:
    name = source.publish(12).id
    mark_superseded(source.store, CLUSTER, "rados://pool/next")
    codes = [run("backup", "verify", each, "--from", source.store.url).exit_code for each in ("latest", name)]
    assert codes == [1, 0]


def test_a_snapshot_that_is_uploaded_during_a_download_does_not_make_it_stale(source, tmp_path) -> None:
    listed, newest = source.publish(8), source.publish(12)
    listing = Reply(200, json.dumps({"snapshots": [describe_snapshot(listed)]}).encode())
    files = serving(tmp_path / "local", newest)
    respond = member(
        lambda request: listing if request.target == "/v1/snapshots" else files(request),
        archive={"store": source.store.url},
        log_archive={"state": "current"},
        ready=True,
    )

    with node(respond) as fake:
        downloaded = document_of("backup", "download", "latest", tmp_path / "copy", "--endpoints", fake.url)

    assert (downloaded["id"], downloaded["stale"]) == (newest.id, None)


def test_a_snapshot_is_verified_while_the_first_endpoint_is_down(source: Source) -> None:
    entry = describe_snapshot(source.publish(8))
    reply = Reply(200, json.dumps({"state": "done", "result": entry}).encode())

    with node(member(lambda _: reply, archive={"store": source.store.url})) as fake:
        result = run("backup", "verify", entry["id"], f"--endpoints=http://127.0.0.1:1,{fake.url}")

    assert (result.exit_code, result.stderr) == (0, "")


def test_an_unusable_download_directory_is_an_unavailable_store(source: Source, tmp_path: Path) -> None:
    unusable = tmp_path / ("x" * 300)  # Unlike a missing permission, this fails for root too.
    result = run("backup", "download", "latest", str(unusable), "--from", source.store.url)
    assert result.exit_code == store_options.EXIT_UNAVAILABLE, result.output


@pytest.mark.parametrize(
    ("log_state", "later_writes", "code"),
    [("lagging", 1, 1), ("lagging", 0, 0), ("failing", 0, 1), ("current", 1, 0), (None, 1, 0)],
)
def test_verify_fails_if_writes_could_not_be_archived(source, log_state, later_writes, code) -> None:
    entry = describe_snapshot(source.publish(12))
    reply = Reply(200, json.dumps({"snapshots": [entry], "state": "done", "result": entry}).encode())
    respond = member(
        lambda _: reply,
        archive={"store": source.store.url},
        log_archive=log_state and {"state": log_state},
        revision=entry["revision"] + later_writes,
        ready=True,
    )

    with node(respond) as fake:
        default, lenient, named = (
            run("backup", "verify", *words, "--endpoints", fake.url)
            for words in ([], ["--no-strict"], [entry["id"]])
        )

    assert (default.exit_code, "Run `raftkv doctor`" in default.stderr) == (code, bool(code))
    assert (lenient.exit_code, named.exit_code) == (0, 0)


@pytest.mark.parametrize("has_diverged", [False, True])
@pytest.mark.parametrize("asked", ["the leader", "a follower", "a follower behind a proxy"])
def test_a_backup_of_another_history_fails_verify(source, asked: str, has_diverged: bool) -> None:
    entry = describe_snapshot(source.publish(12))
    reply = Reply(200, json.dumps({"snapshots": [entry], "state": "done", "result": entry}).encode())
    archive = {"store": source.store.url}
    common = {"leader": "n1", "revision": entry["revision"], "ready": True}
    is_hidden = "proxy" in asked

    with node(
        member(lambda _: reply, name="n1", archive=archive | {"diverged": has_diverged}, **common)
    ) as n1:
        peers = [{"name": "n1", "client_url": ""}]
        members = [{"name": "n1", "alarms": [{"name": "archive_failing"}] * (has_diverged and is_hidden)}]
        with node(
            member(lambda _: reply, name="n2", archive=archive, peers=peers, members=members, **common)
        ) as n2:
            peers[0]["client_url"] = n2.url if is_hidden else n1.url
            default, lenient = (
                run("backup", "verify", *words, "--endpoints", n1.url if asked == "the leader" else n2.url)
                for words in ([], ["--no-strict"])
            )

    assert (default.exit_code, "history" in default.stderr) == (int(has_diverged), has_diverged)
    assert (lenient.exit_code, "history" in lenient.stderr) == (0, has_diverged)


@pytest.mark.parametrize("command", ["verify", "download latest copy"])
@pytest.mark.parametrize(
    ("majority", "shortfall"), [("healthy", ""), ("diverged", "another history"), ("lost", "no quorum")]
)
def test_a_partitioned_node_does_not_vouch_for_the_store(
    source, tmp_path, monkeypatch, command: str, majority: str, shortfall: str
) -> None:
    monkeypatch.chdir(tmp_path)
    snapshot = source.publish(12)
    files, archive = serving(tmp_path / "local", snapshot), {"store": source.store.url}
    leader = member(files, ready=majority != "lost", archive=archive | {"diverged": majority == "diverged"})

    with node(member(files, archive=archive)) as partitioned, node(leader) as other:
        result = run("backup", *command.split(), "--endpoints", f"{partitioned.url},{other.url}")

    assert (result.exit_code, shortfall in result.stderr) == (int(bool(shortfall)), True), result.stderr


def test_one_ready_node_behind_a_balancer_describes_the_cluster(source, tmp_path) -> None:
    """The others are cut off, and have no store yet."""
    files = serving(tmp_path / "local", source.publish(12))
    ready = member(files, ready=True, archive={"store": source.store.url})
    turns = cycle([member(files), member(files), ready])

    with node(lambda request: (next(turns) if request.target == "/v1/status" else ready)(request)) as proxy:
        result = run_against(proxy, "backup", "verify")

    assert (result.exit_code, ": sound: " in result.stdout) == (0, True), result.stderr


@pytest.mark.parametrize(("available_mib", "is_parallel"), [(300, True), (200, False)])
def test_values_are_read_in_parallel_if_the_buffers_fit(monkeypatch, available_mib, is_parallel) -> None:
    limit_memory(monkeypatch, available_mib=available_mib, mib_per_step=0)
    assert (latest.value_threads() > 1) == is_parallel


def test_the_buffers_of_values_do_not_make_a_finished_replay_partial(source: Source, monkeypatch) -> None:
    def read_values(check, *_) -> None:
        limit_memory(monkeypatch, available_mib=1, mib_per_step=0)
        check.progress("values", 1, 1)

    monkeypatch.setattr(latest.Check, "problem_with_values", read_values)
    assert run("backup", "verify", "--from", source.store.url).stdout.startswith("log: sound: ")
