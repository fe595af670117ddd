"""A real node whose disk was rolled back keeps the later history in its backup store."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from cluster.cli import cli
from raftkv.backup.restore.recovery import History
from raftkv.backup_restore.restore import open_store
from tests.cluster.advice import operating
from tests.support.waiting import wait_until

SHORT_JOURNAL = ("--archive-backlog-bytes-max", 0, "--snapshot-log-bytes-max", "64KiB")


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_the_later_history_survives_a_run_without_backups_and_the_advice(tmp_path: Path) -> None:
    store = tmp_path / "store"
    with operating(tmp_path, "--snapshots", store.as_uri()) as operator, operator.client() as client:
        cluster = operator.cluster

        def backup(*words: str) -> Result:
            return CliRunner().invoke(cli, ["backup", *words, "--endpoints", cluster.api_url("n1")])

        def restart(*flags: object) -> None:
            cluster.flags["n1"] = (*flags, *SHORT_JOURNAL)
            operator.restart()

        client.create_snapshot()
        cluster.stop("n1")
        shutil.copytree(cluster.node_dir("n1"), tmp_path / "copy")
        operator.restart()
        client.put("later", "write")
        client.create_snapshot()
        cluster.stop("n1")
        shutil.rmtree(cluster.node_dir("n1"))
        (tmp_path / "copy").rename(cluster.node_dir("n1"))
        before = files_in(store)

        restart()
        for _ in range(80):
            client.put("filler", os.urandom(5_000))
        client.create_snapshot()
        restart("--snapshots", store.as_uri())

        operator.sees("log_archive_failing", "set --snapshots and any --mirror to new, empty locations")
        verified = backup("verify", "--strict")
        assert (verified.exit_code, "another history" in verified.stderr) == (1, True)
        downloaded = backup("download", "latest", str(tmp_path / "download"), "-o", "json")
        assert "another history" in json.loads(downloaded.stdout)["stale"]

        restart("--snapshots", (tmp_path / "empty").as_uri())
        wait_until(lambda: cluster.status("n1")["archive"]["uploads"])
        operator.finds_all_well()
        assert backup("verify", "--strict").exit_code == 0
        assert files_in(store) == before


@pytest.mark.parametrize("writes", [0, 30], ids=["behind the store", "ahead of the store"])
def test_a_download_applies_only_the_revocations_of_its_own_history(tmp_path: Path, writes: int) -> None:
    store = (tmp_path / "store").as_uri()
    with operating(tmp_path, "--snapshots", store, auth=True) as operator, operator.client() as client:
        cluster = operator.cluster

        def tokens_in_download(name: str, directory: str) -> set[str]:
            operator.run("backup", "download", name, tmp_path / directory)
            with open_store((tmp_path / directory).as_uri(), ()) as copies:
                history = History(copies, client.status()["cluster_id"], print)
                return {token.name for token in history.newest_tokens()} - {"bootstrap"}

        for name in ("kept", "revoked"):
            client.create_token(name, [("read", "")])
        shared = client.create_snapshot()["id"]
        client.revoke_token("revoked")
        cluster.stop("n1")
        shutil.copytree(cluster.node_dir("n1"), tmp_path / "copy")
        operator.restart()
        for number in range(10):
            client.put("later", str(number))
        client.create_token("later", [("read", "")])
        cluster.stop("n1")
        shutil.rmtree(cluster.node_dir("n1"))
        (tmp_path / "copy").rename(cluster.node_dir("n1"))
        operator.restart()
        wait_until(lambda: client.status()["archive"]["diverged"])
        for number in range(writes):
            client.put("after the rollback", str(number))

        assert tokens_in_download(shared, "shared") == {"kept"}
        assert tokens_in_download("latest", "latest") == {"kept", "later"}

        client.create_token("live", [("read", "")])
        operator.run("backup", "create", tmp_path / "both")
        client.revoke_token("live")
        assert tokens_in_download("latest", "both") == {"kept"}


@pytest.mark.parametrize(("nodes", "order"), [(1, "together"), (3, "together"), (3, "leader last")])
def test_a_cluster_that_stops_right_after_an_outage_uploads_its_last_writes(
    tmp_path: Path, nodes: int, order: str
) -> None:
    store = tmp_path / "store"
    with operating(tmp_path, "--snapshots", store.as_uri(), nodes=nodes) as operator:
        cluster = operator.cluster
        with operator.client() as client:
            client.create_snapshot()
            store.rename(tmp_path / "away")
            client.put("last", "write")
        # By then, the leader's next attempt is far off.
        wait_until(lambda: cluster.status(cluster.wait_leader())["log_archive"]["failures_in_row"] >= 5)
        names = cluster.stopping_order()
        (tmp_path / "away").rename(store)

        for name in names:
            cluster.terminate(name)
            if order == "leader last":
                cluster.wait_stopped(name)

        assert list(map(cluster.wait_stopped, names)) == [0] * nodes
        assert '"last"' in operator.run("backup", "export", "--from", store.as_uri())
