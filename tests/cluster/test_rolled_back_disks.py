"""A real node whose disk was rolled back keeps the later history in its backup store."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from cluster.cli import cli
from raftkv.backup.reading.recovery import Target, recover
from raftkv.restore.restore import open_store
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

        restart("--snapshots=none")
        for _ in range(80):
            client.put("filler", os.urandom(5_000))
        client.create_snapshot()
        restart("--snapshots", store.as_uri())

        operator.sees("log_archive_failing", "set --snapshots and any --mirror to new, empty locations")
        verified = backup("verify")
        assert (verified.exit_code, "another history" in verified.stderr) == (1, True)
        downloaded = backup("download", "latest", str(tmp_path / "download"), "-o", "json")
        assert "another history" in json.loads(downloaded.stdout)["stale"]
        assert "use --from" in operator.run("snapshot", "prune", "--yes", "--keep=1", code=2)

        restart("--snapshots", (tmp_path / "empty").as_uri())
        wait_until(lambda: cluster.status("n1")["archive"]["uploads"])
        operator.finds_all_well()
        assert backup("verify").exit_code == 0
        assert files_in(store) == before


def test_a_download_after_a_rollback_has_the_tokens_that_its_source_knows(tmp_path: Path) -> None:
    store = (tmp_path / "store").as_uri()
    with operating(tmp_path, "--snapshots", store, auth=True) as operator, operator.client() as client:
        cluster = operator.cluster

        def download(directory: str, *flags: str, code: int = 0) -> set[str]:
            operator.run("backup", "download", "latest", tmp_path / directory, *flags, code=code)
            with open_store((tmp_path / directory).as_uri(), ()) as copies:
                tokens = recover(copies, Target()).machine.tokens
            return {token.name for token in tokens} - {"bootstrap"}

        for name in ("kept", "revoked"):
            client.create_token(name, [("read", "")])
        client.create_snapshot()
        assert download("healthy") == {"kept", "revoked"}
        cluster.stop("n1")
        shutil.copytree(cluster.node_dir("n1"), tmp_path / "copy")
        operator.restart()
        client.create_token("later", [("read", "")])
        client.revoke_token("revoked")
        cluster.stop("n1")
        shutil.rmtree(cluster.node_dir("n1"))
        (tmp_path / "copy").rename(cluster.node_dir("n1"))
        operator.restart()
        wait_until(lambda: client.status()["archive"]["diverged"])
        client.revoke_token("kept")

        assert download("through a node", code=1) == set()
        assert download("from the store", "--from", store) == {"kept", "later"}


def test_a_download_through_a_node_has_a_token_that_is_newer_than_its_snapshot(tmp_path: Path) -> None:
    with operating(tmp_path, auth=True) as operator, operator.client() as client:
        client.create_token("old", [("admin", "")])
        name = client.create_snapshot()["id"]
        client.create_token("new", [("admin", "")])
        client.revoke_token("old")
        operator.run("backup", "download", name, tmp_path / "copy")

    with open_store((tmp_path / "copy").as_uri(), ()) as copies:
        assert {token.name for token in recover(copies, Target()).machine.tokens} == {"bootstrap", "new"}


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
