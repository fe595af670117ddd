"""Restores individual keys from a real cluster's backup into that cluster, using the CLI."""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.campaigns import backup_restore
from tests.cluster.commands import run_text
from tests.support.local_cluster import LocalCluster

KEYS = 300


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> str:
    return (tmp_path_factory.mktemp("backup") / "store").as_uri()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory, url: str) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with LocalCluster(
        directory, nodes=1, base_port=find_base_port(1), extra_args=("--snapshots", url)
    ) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def client(nodes: LocalCluster) -> Iterator[SyncClient]:
    with SyncClient(nodes.api_urls()) as client:
        yield client


def raftkv(nodes: LocalCluster, *args: str) -> subprocess.CompletedProcess[str]:
    return run_text(*args, env={"RAFTKV_ENDPOINTS": ",".join(nodes.api_urls())})


def values(client: SyncClient, prefix: str) -> dict[str, bytes | None]:
    return {item.key: item.value for item in client.list(prefix)}


def test_deleted_prefix_is_found_and_restored_by_the_suggested_command(
    nodes: LocalCluster, url: str, client: SyncClient, tmp_path: Path
) -> None:
    for number in range(KEYS):
        client.put(f"app/{number:03d}", bytes([number % 256]))
    before = values(client, "app/")
    lines = list(client.export_lines("app/"))
    deleted = client.delete_prefix("app/").revision
    client.put("app/007", b"written since")
    backup_restore.wait_archived(nodes)

    listing = raftkv(nodes, "backup", "changes", "--prefix", "app/", "--deletes", "--from", url)
    assert listing.returncode == 0, listing.stderr
    assert listing.stdout.splitlines()[1].split("\t")[0::4] == [str(deleted), str(KEYS)]

    file = tmp_path / "app.ndjson"
    args = ("--prefix", "app/", "--to-revision", str(deleted - 1), "--from", url, "--file", str(file))
    assert raftkv(nodes, "backup", "export", *args).returncode == 0
    assert file.read_bytes() == b"".join(lines), "it must match the earlier `raftkv kv export`"

    span = ("--from", f"revision:{deleted - 1}", "--to", f"revision:{deleted}", "--store", url)
    diff = raftkv(nodes, "backup", "diff", *span, "-o", "json")
    changes = [json.loads(line) for line in diff.stdout.splitlines()]
    assert [(change["change"], change["key"]) for change in changes] == [("deleted", key) for key in before]

    (command,) = (line for line in listing.stdout.splitlines() if line.startswith("  raftkv "))
    result = raftkv(nodes, *shlex.split(command)[1:], "--yes", "-o", "json")
    assert (result.returncode, json.loads(result.stdout)["written"]) == (0, KEYS - 1), result.stderr
    assert values(client, "app/") == before | {"app/007": b"written since"}


def test_key_written_during_the_confirmation_prompt_is_not_overwritten(
    nodes: LocalCluster, url: str, client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key in ("open/a", "open/b"):
        client.put(key, b"right")
    right = client.put("open/c", b"right").revision
    for key in ("open/a", "open/b", "open/c"):
        client.put(key, b"wrong")
    client.put("open/new", b"wrong")
    client.put("open/surplus", b"wrong")
    client.put("open/session", b"alive", ttl_s=600)
    backup_restore.wait_archived(nodes)

    def confirm(question: str, *, yes: bool) -> None:
        client.put("open/b", b"mine")
        client.put("open/new", b"mine")

    monkeypatch.setattr("cluster.commands.keys.reverting.confirm", confirm)
    monkeypatch.setattr("cluster.commands.keys.reverting.PAGE_ITEMS", 2)
    args = ["backup", "revert", "--prefix", "open/", "--to-revision", str(right), "--from", url]
    result = CliRunner().invoke(cli, [*args, "--endpoints", ",".join(nodes.api_urls())])
    assert result.exit_code == 4, result.output
    assert "open/b: left alone" in result.stderr
    assert "1 with a lease" in result.stderr
    assert values(client, "open/") == {
        "open/a": b"right",
        "open/b": b"mine",
        "open/c": b"right",
        "open/new": b"mine",
        "open/session": b"alive",
    }
