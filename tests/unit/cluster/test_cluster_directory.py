"""The directory that `raftkv init` writes."""

from __future__ import annotations

import tomllib
from pathlib import Path

from cluster.deployment.directory import SETTINGS_FILE, ClusterDirectory
from cluster.deployment.plan import DeploymentPlan


def test_a_renewal_updates_the_member_lists_after_a_folder_with_a_typo(tmp_path: Path) -> None:
    directory = ClusterDirectory(tmp_path / "prod")
    founders = DeploymentPlan({"n1": "kv1.example.com", "n2": "kv2.example.com"}, 8400)
    directory.create(founders, None)
    (directory.path / "n1" / SETTINGS_FILE).write_text("not TOML")
    grown, _ = founders.with_host("n3=kv3.example.com")

    directory.renew(grown)

    listed = tomllib.loads((directory.path / "n2" / SETTINGS_FILE).read_text())["member"]
    assert [entry.partition("=")[0] for entry in listed] == ["n1", "n2", "n3"]
    assert (directory.path / "n1" / SETTINGS_FILE).read_text() == "not TOML"
