"""The chart accepts the values of every release."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
import yaml

from tests.chart.rendering import objects, pod_of
from tests.releases.history import RELEASES, Release


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_the_default_values_of_a_release_render(release: Release) -> None:
    values = yaml.safe_load((release.golden / "values.yaml").read_text())
    assert pod_of(objects(values))["spec"]["containers"]


@pytest.mark.parametrize(
    ("until", "restores"), [("2001-01-01T00:00:00Z", False), ("2999-01-01T00:00:00+01:00", True)]
)
def test_no_volume_is_restored_after_restore_until(until: str, restores: bool, tmp_path: Path) -> None:
    restore = {
        "enabled": True,
        "from": "s3://bb/kv",
        "snapshot": "",
        "newClusterId": "ab" * 16,
        "until": until,
    }
    (container,) = pod_of(objects({"restore": restore}))["spec"]["initContainers"]
    (tmp_path / "raftkv").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "raftkv").chmod(0o700)
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin", "RAFTKV_DATA_DIR": str(tmp_path), "RAFTKV_NAME": "n1"}

    output = subprocess.check_output(container["command"], env=environment, text=True)
    assert ("--id=latest" in output) == restores
