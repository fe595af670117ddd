"""Real nodes with values in the store: reads, the mirror, repairs, restores and the commands for backups."""

from __future__ import annotations

import base64
import io
import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.cluster.offloaded_values import (
    COLD,
    LARGE,
    check_values,
    command,
    fill,
    running,
)
from tests.support.waiting import wait_until


def alarms(client: SyncClient) -> dict[str, Any]:
    return {alarm["name"]: alarm["detail"] for alarm in client.status()["alarms"]}


@pytest.mark.advice("values_lost")
def test_values_are_mirrored_repaired_and_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old_key, new_key = "ab" * 32, "cd" * 32
    monkeypatch.setenv("RAFTKV_BACKUP_KEY", old_key)
    store, mirror = tmp_path / "store", tmp_path / "mirror"
    arguments = ("--mirror", mirror.as_uri(), "--scrub-interval", "1s")
    with running(tmp_path / "old", store.as_uri(), *arguments) as (cluster, client):
        fill(client)
        before = client.create_snapshot()["revision"]
        client.delete("large")
        client.put("cold/00", b"overwritten")
        past = ("--to-revision", before, "--from", store.as_uri())
        exported = json.loads(command("backup", "export", "cold/00", "--no-end", *past).stdout)
        assert base64.b64decode(exported["base64"]) == COLD["cold/00"]
        reverted = command("backup", "revert", "--all", "--yes", *past, "--endpoints", cluster.api_url("n1"))
        assert "1 created, 1 changed, 0 deleted" in reverted.output
        check_values(client)

        newest = client.create_snapshot()["id"]
        wait_until(lambda: mirrored(mirror, newest), "no mirror")
        parts = sorted((store / "objects").glob("values.*"))
        parts[0].unlink()
        wait_until(lambda: client.status()["scrub"]["repaired"], "the scrub repairs nothing")
        assert parts[0].exists()
        wait_until(lambda: not alarms(client), "an alarm stays")

    shutil.rmtree(store)
    monkeypatch.setenv("RAFTKV_BACKUP_KEY", f"{new_key} {old_key}")
    command("backup", "rekey", "--from", mirror.as_uri())
    monkeypatch.setenv("RAFTKV_BACKUP_KEY", new_key)
    command("backup", "drill", "--from", mirror.as_uri(), "--nodes", 1)

    # The second upload of the large value is the only object of that size that a key refers to.
    lost = sorted((mirror / "objects").glob("values.*.1"))[-1]
    lost.unlink()
    assert "lost: large\n" in command("backup", "verify", "latest", "--from", mirror.as_uri(), code=1).output
    port, new = find_base_port(1), tmp_path / "new"
    restore = ("restore", "--from", mirror.as_uri(), "--data-dir", new, "--nodes", 1, "--base-port", port)
    refused = command(*restore, code=1).output
    assert lost.name in refused
    assert "Affected keys: 'large'" in refused
    assert not list((new / "store" / "objects").glob("values.*"))
    command(*restore, "--skip-lost-values")
    flags = ("--scrub-interval=1s", "--mirror=none")
    with running(new, (new / "store").as_uri(), *flags, base_port=port) as (_, client):
        assert "is missing" in wait_until(lambda: alarms(client).get("values_lost"), "no alarm")
        client.put("large", io.BytesIO(LARGE))
        wait_until(lambda: not alarms(client), "the alarm stays")
        check_values(client)


def mirrored(mirror: Path, snapshot: str) -> bool:
    listed = CliRunner().invoke(cli, ["snapshot", "list", "--from", mirror.as_uri()])
    return snapshot in listed.output


def test_a_salvaged_cluster_gets_its_own_values(tmp_path: Path) -> None:
    store = tmp_path / "store"
    with running(tmp_path / "old", store.as_uri(), "--archive-interval", "0") as (cluster, client):
        fill(client)
        old = client.status()["cluster_id"]
        cluster.stop_all()
    port = find_base_port(1)
    member = f"n1=127.0.0.1:{port + 1},http://127.0.0.1:{port}"
    recover = ("cluster", "recover", "--unsafe", "--from", cluster.node_dir("n1"), "--member", member)
    recover += ("--data-dir", tmp_path / "new" / "n1")
    assert "--snapshots URL" in command(*recover, code=2).output
    command(*recover, "--snapshots", store.as_uri())

    remove = ("backup", "remove-cluster", old, "--yes", "--from", store.as_uri())
    assert "--delete-values" in command(*remove, code=2).output
    command(*remove, "--delete-values")
    assert not list((store / "objects").glob(f"*{old}*"))
    with running(tmp_path / "new", store.as_uri(), base_port=port) as (_, client):
        check_values(client)


def test_a_cluster_rejects_an_empty_store_continues_on_its_mirror_and_leaves_it(tmp_path: Path) -> None:
    store, mirror, port = tmp_path / "store", tmp_path / "mirror", find_base_port(1)
    nodes = tmp_path / "nodes"
    with running(nodes, store.as_uri(), "--mirror", mirror.as_uri(), base_port=port) as (_, client):
        fill(client)
        newest = client.create_snapshot()["id"]
        wait_until(lambda: mirrored(mirror, newest), "no mirror")
    shutil.rmtree(store)
    with running(nodes, (tmp_path / "typo").as_uri(), "--mirror=none", base_port=port) as (_, client):
        alarm = wait_until(lambda: alarms(client).get("archive_failing"), "no alarm")
        assert "does not have this cluster's values" in alarm
    assert not (tmp_path / "typo").exists()
    with running(nodes, mirror.as_uri(), "--mirror=none", base_port=port) as (cluster, client):
        client.put("large", io.BytesIO(LARGE))
        check_values(client)
        assert client.create_snapshot()["id"] != newest

        client.delete("large")
        client.delete_prefix("cold/0")
        command("cluster", "values", "off", "--endpoints", cluster.api_url("n1"))
        wait_until(lambda: client.values_in_store()["mode"] == "off", "the values stay in the store")
        for part in (mirror / "objects").glob("values.*"):
            part.unlink(missing_ok=True)  # The node deletes them too.
        assert [item.value for item in client.list("cold/")] == list(COLD.values())[10:]
