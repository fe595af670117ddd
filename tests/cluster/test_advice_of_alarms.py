"""Each test raises an alarm on real nodes, does what the alarm and docs/operations.md say, and checks that
the alarm ends and that nothing is lost."""

from __future__ import annotations

import io
import json
import os
import shutil
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftkv.client import ClientError, Unavailable
from tests.cluster.advice import Operator, operating
from tests.support.certificates import reissue
from tests.support.issuer import running
from tests.support.volumes import Volume, cluster_on_volumes
from tests.support.waiting import wait_until

advice = pytest.mark.advice
soak = pytest.mark.soak

LARGE = os.urandom(2 << 20)

# --- the cluster
# ---------------------------------------------------------------------------------------------


@advice("no_leader")
def test_starting_the_missing_nodes_brings_a_leader_back(tmp_path: Path) -> None:
    with operating(tmp_path, nodes=2) as operator:
        operator.cluster.kill("n2")
        wait_until(lambda: "n2" in operator.alarms().get("no_leader", ""))
        operator.cluster.start("n2")
        operator.finds_all_well()


@advice("client_url_failing")
@soak
def test_a_client_url_is_corrected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with operating(tmp_path, nodes=2) as operator:
        cluster = operator.cluster
        ops = f"127.0.0.1:{cluster.api_port('n1') + 2}"
        wrong = [word.replace(cluster.api_url("n1"), f"http://{ops}") for word in cluster.command("n1")]
        with monkeypatch.context() as patch:
            patch.setattr(cluster, "command", lambda name: [*wrong, "--ops-listen", ops])
            operator.restart()
        operator.sees("client_url_failing", "it points to the --ops-listen port, not to the --api port")
        operator.restart()
        operator.finds_all_well()
        assert ops not in operator.run("member", "list")


# --- disk, memory and quota
# ----------------------------------------------------------------------------------


@pytest.mark.needs("mounts")
@advice("disk_low", "no_room")
def test_space_and_inodes_are_freed(tmp_path: Path) -> None:
    """`test_full_volumes.py` follows the other advice, which is to delete keys."""
    with cluster_on_volumes(tmp_path, [200], inodes=300) as cluster:
        operator, volume = Operator(cluster), cluster.volumes["n1"]
        operator.sees("disk_low", "enlarge the volume")
        volume.enlarge(400)
        operator.finds_all_well()
        for fill, words in (
            (volume.fill, "ree some space"),
            (volume.use_up_inodes, "elete files of other programs"),
        ):
            fill()
            operator.sees("no_room", words)
            operator.sees("disk_low", words)
            volume.delete_foreign_files()
            operator.finds_all_well()


@pytest.mark.needs("mounts")
@advice("snapshot_failing")
@soak
def test_a_failed_snapshot_is_repeated_once_its_cause_is_removed(tmp_path: Path) -> None:
    with cluster_on_volumes(tmp_path, [400], inodes=100) as cluster:
        operator, volume = Operator(cluster), cluster.volumes["n1"]
        cluster.pause("n1")
        shutil.rmtree(cluster.node_dir("n1") / "reserve", ignore_errors=True)
        volume.use_up_inodes()
        cluster.resume("n1")
        with operator.client() as client, suppress(ClientError):
            client.create_snapshot(timeout_s=1)
        operator.sees("snapshot_failing", "see snapshot_failed in the log for the cause")
        assert (
            "snapshot_failed node=n1 error=[Errno 28] The file system has no inodes left"
            in cluster.log_path("n1").read_text()
        )
        volume.delete_foreign_files()
        operator.finds_all_well()


@advice("disk_slow")
@soak
def test_a_disk_that_is_fast_again_ends_its_alarm(tmp_path: Path) -> None:
    other_writer = tmp_path / "slow"
    env = {"PYTHONPATH": str(Path(__file__).with_name("slow_disk")), "SLOW_DISK_MARKER": str(other_writer)}
    with operating(tmp_path, env=env) as operator:
        other_writer.touch()
        with operator.client() as client:
            wait_until(lambda: client.put("a", b"") and "disk_slow" in operator.alarms())
        operator.sees("disk_slow", "stop other writers on its disk")
        other_writer.unlink()
        operator.finds_all_well()


@advice("quota_near", "no_room", "quota_exceeded")
def test_keys_are_deleted_or_the_quota_is_raised(tmp_path: Path) -> None:
    with operating(tmp_path, "--quota-bytes", 100_000) as operator, operator.client() as client:
        client.put("large", bytes(90_000))
        operator.sees("quota_near", "Delete keys, or raise the quota")
        client.delete("large")
        operator.finds_all_well()
        client.put("large", bytes(100_000 - client.status()["bytes"] - len("large")))
        operator.sees("no_room", "(--quota-bytes): delete keys, which is always allowed, or raise it")
        with pytest.raises(Unavailable, match=r"quota_exceeded.*or raise it"):
            client.put("one more", b"")
        operator.cluster.flags["n1"] = ("--quota-bytes", 200_000)
        operator.restart()
        operator.finds_all_well()


@advice("idempotency_full")
def test_the_limit_of_stored_responses_is_raised(tmp_path: Path) -> None:
    with operating(tmp_path, "--idempotency-bytes-max", "1MiB") as operator:
        with operator.client() as client:
            for key in "abc":  # The client acknowledges only its automatic keys.
                client.put("swapped", bytes(600_000), previous=True, idempotency_key=key)
        operator.sees("idempotency_full", "raise the limit")
        operator.cluster.flags["n1"] = ("--idempotency-bytes-max", "8MiB")
        operator.restart()
        operator.finds_all_well()


@advice("no_room", "memory_low")
@soak
def test_memory_is_added(tmp_path: Path) -> None:
    with operating(tmp_path) as operator:
        minimum = ("--memory-available-bytes-min", "250MiB")
        operator.cluster.flags["n1"] = (*minimum, "--memory-bytes-max", "256MiB")
        operator.restart()
        operator.sees("no_room", "add memory")
        with operator.client() as client, pytest.raises(Unavailable, match="add memory"):
            client.put("new", b"")
        operator.cluster.flags["n1"] = (*minimum, "--memory-bytes-max", "1GiB")
        operator.restart()
        operator.finds_all_well()


@advice("history_cut")
def test_the_history_is_compacted_more_often_or_gets_more_room(tmp_path: Path) -> None:
    def write_and_compact(count: int) -> None:
        """Like Kubernetes, it compacts up to the revision that it saw the last time."""
        revision = client.revision()
        for _ in range(count):
            client.put("large", os.urandom(100_000))
        with closing(HTTPConnection("127.0.0.1", operator.cluster.api_port("n1"))) as connection:
            connection.request("DELETE", f"/v1/history?before={revision}")
            assert connection.getresponse().status in (200, 410)

    with operating(tmp_path, "--history-bytes-max", "1MiB") as operator, operator.client() as client:
        write_and_compact(10)
        operator.sees("history_cut", "Compact more often")
        write_and_compact(2)
        operator.finds_all_well()
        write_and_compact(10)
        operator.sees("history_cut", "raise the --history-… limit that it reached")
        operator.cluster.flags["n1"] = ("--history-bytes-max", "8MiB")
        operator.restart()
        write_and_compact(10)
        operator.finds_all_well()


@advice("job_failing")
@soak
def test_a_job_recovers_once_its_cause_is_removed(tmp_path: Path) -> None:
    with operating(tmp_path) as operator:
        reserve = operator.cluster.node_dir("n1") / "reserve"
        operator.cluster.stop("n1")
        shutil.rmtree(reserve, ignore_errors=True)
        reserve.touch()
        operator.cluster.start("n1")
        operator.sees("job_failing", f"{reserve}'. Fix the cause")
        reserve.unlink()
        operator.finds_all_well()


# --- security
# --------------------------------------------------------------------------------------------------


@advice("certificate_expiring", "certificate_reload_failing")
def test_certificate_files_are_replaced(tmp_path: Path) -> None:
    with operating(tmp_path, tls=True) as operator:
        directory = operator.cluster.tls_dir
        reissue(operator.cluster, "n1", seconds=400)
        operator.sees("certificate_expiring", str(directory / "n1.pem"))
        (directory / "n1.pem").write_text("half a file")
        operator.sees("certificate_reload_failing", str(directory / "n1.pem"))
        reissue(operator.cluster, "n1", seconds=90 * 86_400)
        operator.finds_all_well()
        operator.restart()
        operator.finds_all_well()


@advice("issuer_failing")
@soak
def test_the_keys_of_an_issuer_are_made_available(tmp_path: Path) -> None:
    keys = tmp_path / "keys.json"
    with (
        running(tmp_path) as issuer,
        operating(tmp_path, "--issuer", f"{issuer.url}={keys}", auth=True) as operator,
    ):
        operator.sees("issuer_failing", str(keys))
        keys.write_text(json.dumps(issuer.document("/keys")))
        operator.finds_all_well()


@pytest.mark.needs("mounts")
@advice("audit_failing")
def test_space_is_freed_for_the_audit_file_and_it_lacks_no_line(tmp_path: Path) -> None:
    with closing(Volume(tmp_path / "logs", 1)) as volume:
        audit = volume.path / "audit.log"
        with operating(tmp_path, "--audit-file", audit, "--audit", "writes", auth=True) as operator:
            volume.fill()
            with operator.client() as client:
                for number in range(50):
                    client.put(f"audited/{number}/", b"")
            operator.sees("audit_failing", "No space left on device")
            volume.delete_foreign_files()
            operator.finds_all_well()
            assert all(f"audited/{number}/" in audit.read_text() for number in range(50))


# --- the store ----------------------------------------------------------------------------------------------


@advice("store_unreachable")
@soak
def test_the_store_is_mounted_again(tmp_path: Path) -> None:
    store = tmp_path / "store"
    with operating(tmp_path, "--snapshots", store.as_uri()) as operator:
        operator.run("backup", "create")
        store.rename(tmp_path / "unmounted")
        operator.sees("store_unreachable", "mounted")
        (tmp_path / "unmounted").rename(store)
        operator.finds_all_well()
        operator.run("backup", "verify", "latest", "--from", store.as_uri())


@advice("drill_failing")
@soak
def test_a_new_backup_replaces_a_corrupt_one(tmp_path: Path) -> None:
    store = tmp_path / "store"
    flags = ("--drill-interval", "2s", "--scrub-interval", "0")  # A scrub might repair it before any drill.
    with operating(tmp_path, "--snapshots", store.as_uri(), *flags, nodes=2) as operator:
        operator.run("backup", "create")
        for chunk in (store / "objects").glob("*.00000.0"):
            chunk.write_bytes(chunk.read_bytes()[:-1])
        wait_until(lambda: any("drill_failing" in operator.alarms(name) for name in operator.cluster.names))
        operator.run("backup", "create")
        operator.finds_all_well()


@advice("backup_damaged")
@soak
def test_a_pinned_snapshot_that_is_beyond_repair_is_given_up(tmp_path: Path) -> None:
    store = tmp_path / "store"
    flags = ("--snapshots", store.as_uri(), "--scrub-interval", "1s")
    with operating(tmp_path, *flags) as operator, operator.client() as client:
        pinned = client.create_snapshot()["id"]
        operator.run("backup", "pin", pinned, "--from", store.as_uri())
        client.put("later", b"")
        client.create_snapshot()
        next(store.glob(f"objects/*{pinned}*.manifest")).unlink()
        operator.sees("backup_damaged", f"raftkv backup unpin {pinned} --from {store.as_uri()}")
        operator.run("backup", "unpin", pinned, "--from", store.as_uri())
        operator.finds_all_well()
        assert client.status()["archive"]["lost"] == [f"snapshot {pinned}"]


@advice("retention_mismatch")
@soak
def test_members_are_restarted_with_the_same_backup_window(tmp_path: Path) -> None:
    with operating(tmp_path, "--snapshots", (tmp_path / "store").as_uri(), nodes=2) as operator:
        operator.cluster.flags["n1"] += ("--backup-window", "1h")
        operator.restart("n1")
        detail = wait_until(lambda: (operator.alarms("n1") | operator.alarms("n2")).get("retention_mismatch"))
        assert "n1 keeps 3600s, n2 keeps 604800s" in detail
        operator.cluster.flags["n2"] = operator.cluster.flags["n1"]
        operator.restart("n2")
        operator.finds_all_well()


@advice("archive_failing", "log_archive_failing", "scrub_failing")
@soak
def test_the_backup_catches_up_once_its_store_works_again(tmp_path: Path) -> None:
    store = tmp_path / "store"
    flags = ("--snapshots", store.as_uri(), "--values-in-store", "--scrub-interval", "1s")
    flags += ("--snapshot-entries-max", "10")
    flags += ("--snapshot-interval-seconds", "1", "--snapshot-spacing-seconds", "1")
    with operating(tmp_path, *flags) as operator, operator.client() as client:
        wait_until(lambda: client.status()["scrub"])
        client.put("large", io.BytesIO(LARGE))
        operator.run("backup", "create")
        store.rename(tmp_path / "unmounted")
        for _ in range(20):
            client.put("during", b"")
        for alarm in ("archive_failing", "log_archive_failing", "scrub_failing"):
            operator.sees(alarm)
        (tmp_path / "unmounted").rename(store)
        operator.finds_all_well()
        assert "during" in operator.run("backup", "export", "during", "--from", store.as_uri())
        with client.open("large") as file:
            assert file.read() == LARGE


@pytest.mark.needs("mounts")
@advice("log_archive_gap")
@soak
def test_a_gap_in_the_backup_closes_once_the_store_has_room_for_a_snapshot(tmp_path: Path) -> None:
    with closing(Volume(tmp_path / "volume", 2)) as volume:
        store = (volume.path / "store").as_uri()
        flags = ("--snapshots", store, "--archive-backlog-bytes-max", 0, "--snapshot-entries-max", 10)
        with operating(tmp_path, *flags) as operator, operator.client() as client:
            operator.run("backup", "create")
            volume.fill()
            for number in range(40):
                client.put(f"during/{number}", os.urandom(100_000))
            operator.sees("log_archive_failing")
            volume.delete_foreign_files()  # That is enough for the rest of the log, but not for a snapshot.
            operator.sees("log_archive_gap")
            volume.enlarge(100)
            operator.finds_all_well()
            assert "during/0" in operator.run("backup", "export", "during/0", "--from", store)


@advice("mirror_failing", "values_at_risk")
@soak
def test_the_mirror_is_brought_back_and_gets_the_values_that_it_missed(tmp_path: Path) -> None:
    store, mirror = tmp_path / "store", tmp_path / "mirror"
    flags = ("--snapshots", store.as_uri(), "--mirror", mirror.as_uri(), "--values-in-store")
    with operating(tmp_path, *flags, "--quota-bytes", "1400KiB") as operator, operator.client() as client:
        operator.run("backup", "create")
        wait_until(lambda: list(mirror.glob("objects/*.manifest")))
        mirror.rename(tmp_path / "unmounted")
        for number in range(80):
            client.put(f"cold/{number}", os.urandom(20_000))
        operator.sees("mirror_failing")
        operator.sees("values_at_risk", "bring the mirror back")
        (tmp_path / "unmounted").rename(mirror)
        operator.finds_all_well()
        assert {part.name for part in store.glob("objects/values.*")} <= set(os.listdir(mirror / "objects"))


@advice("store_mismatch", "store_moving")
@soak
def test_the_old_store_can_be_deleted_once_the_alarms_of_a_move_have_ended(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    with operating(tmp_path, "--snapshots", old.as_uri(), "--values-in-store", nodes=2) as operator:
        with operator.client() as client:
            wait_until(lambda: client.values_in_store()["mode"] == "on")
            client.put("large", io.BytesIO(LARGE))
        for name in ("n1", "n2"):
            operator.cluster.flags[name] = ("--snapshots", new.as_uri(), "--values-in-store")
            operator.restart(name)
            if name == "n1":
                operator.sees("store_mismatch", f"restart every node with --snapshots {new.as_uri()}")
        wait_until(lambda: any("store_moving" in operator.alarms(name) for name in ("n1", "n2")))
        operator.finds_all_well()
        shutil.rmtree(old)
        with operator.client() as client, client.open("large") as file:
            assert file.read() == LARGE
