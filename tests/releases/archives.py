"""Finds, extracts and checks the data that each release has recorded."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from raftkv.client import SyncClient
from tests.releases.history import RELEASES, MixedCluster, Release
from tests.releases.stored_values import VALUES


def archives(kinds_of: Callable[[Release], Sequence[str]], suffix: str = "") -> list[Any]:
    """Returns the recordings as parameters. CI opens all of the latest release, and one of each earlier
    release, whose kind alternates. The release checks open the rest."""
    return [
        pytest.param(
            release.golden / f"{kind}{suffix}.tar.xz",
            id=f"{release}-{kind}{suffix}",
            marks=() if age == 0 or number == age % len(kinds_of(release)) else pytest.mark.pre_release,
        )
        for age, release in enumerate(reversed(RELEASES))
        for number, kind in enumerate(kinds_of(release))
    ]


DATA_ARCHIVES = archives(lambda release: release.data_kinds)


def extract(archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    subprocess.run(["tar", "-x", "--no-same-owner", "-f", archive, "-C", tmp_path], check=True)
    if (tmp_path / "backup-key").exists():
        monkeypatch.setenv("RAFTKV_BACKUP_KEY", (tmp_path / "backup-key").read_text())
        monkeypatch.setenv("RAFTKV_ENCRYPT_DATA_DIR", "true")
    return tmp_path


def raftkv(*arguments: object) -> str:
    result = CliRunner().invoke(cli, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


VALUE_ARCHIVES = archives(lambda release: release.value_kinds, "-values")


def assert_has_every_value(cluster: MixedCluster) -> None:
    cluster.start_all()
    cluster.wait_ready()
    cluster.wait_level()
    with SyncClient(cluster.api_urls(), timeout_s=100) as client:
        assert [item.key for item in client.list("")] == sorted(VALUES)
        assert {key: client.get(key).value for key in VALUES} == VALUES
    assert cluster.status("n1")["values"]["cache"]["misses"] > 0
