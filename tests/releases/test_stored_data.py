"""What a release stored opens whole: its data directory, its backup store and its export."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from tests.releases.history import RELEASES, TODAY, MixedCluster
from tests.releases.stored_data import Session

ARCHIVES = [release.golden / f"{kind}.tar.xz" for release in RELEASES for kind in release.kinds_of_data]


@pytest.fixture(params=ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.name.partition('.')[0]}")
def recording(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    subprocess.run(["tar", "-x", "--no-same-owner", "-f", request.param, "-C", tmp_path], check=True)
    if (tmp_path / "backup-key").exists():
        monkeypatch.setenv("RAFTKV_BACKUP_KEY", (tmp_path / "backup-key").read_text())
    return tmp_path


def raftkv(*words: object) -> str:
    result = CliRunner().invoke(cli, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def without_additions(found: Any, expected: Any) -> Any:
    """Returns `found` without the fields that later releases have added."""
    if isinstance(found, dict) and isinstance(expected, dict):
        return {key: without_additions(found[key], expected[key]) for key in found if key in expected}
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        return list(map(without_additions, found, expected))
    return found


def assert_responds_as_recorded(cluster: MixedCluster, recording: Path, *, restored: bool = False) -> None:
    cluster.start_all()
    cluster.wait_ready()
    cluster.wait_level()
    session = Session(cluster)
    differences = []
    for check in json.loads((recording / "expected.json").read_text()):
        expected = check.pop("response")
        if restored and check["request"].startswith("GET"):  # A restore moves the store's revision ahead.
            expected["body"][-1].pop("revision", None)
        found = without_additions(session.send(**check), expected)
        if found != expected:
            differences.append(f"{check['request']}\n  was {expected}\n  is  {found}")
    assert not differences, "\n".join(differences)


def test_the_data_directory_opens(recording: Path) -> None:
    with MixedCluster(recording, TODAY, nodes=1, auth=True) as cluster:
        assert_responds_as_recorded(cluster, recording)


def test_the_store_restores_and_the_export_imports(recording: Path) -> None:
    store = ("--from", (recording / "store").as_uri())
    snapshots = [
        json.loads(line)["id"] for line in raftkv("snapshot", "list", *store, "-o", "json").splitlines()
    ]
    assert len(snapshots) >= 4
    for snapshot in snapshots:
        raftkv("snapshot", "verify", snapshot, *store)

    with MixedCluster(recording / "restored", TODAY, nodes=1, auth=True) as cluster:
        raftkv(
            "restore", *store, "--data-dir", cluster.data_dir, "--nodes", 1, "--base-port", cluster.base_port
        )
        shutil.copy(recording / "admin-token", cluster.token_path)
        assert_responds_as_recorded(cluster, recording, restored=True)

        node = ("--endpoints", cluster.api_url("n1"), "--token-file", recording / "admin-token")
        raftkv("kv", "del", "--all", "--yes", *node)
        raftkv("kv", "import", recording / "export.ndjson", *node)
        assert contents(raftkv("kv", "export", *node)) == contents((recording / "export.ndjson").read_text())


def contents(export: str) -> list[tuple[Any, ...]]:
    """An import keeps these fields, and assigns new revisions."""
    fields = ("key", "key_base64", "value", "value_base64", "content_type")
    items = (json.loads(line) for line in export.splitlines())
    return [tuple(map(item.get, fields)) for item in items if "_end" not in item]
