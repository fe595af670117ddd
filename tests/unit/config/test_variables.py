"""An unknown variable causes a warning, and one that is not safe to ignore stops the node."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from raftkv.config.load import load
from raftkv.config.variables import REMOVED, unknown_variable_warnings
from raftkv.embedded import Node
from raftkv.embedded.settings import load_settings
from raftkv.errors import ConfigError
from tests.releases.history import LATEST

SECRET = {"RAFTKV_SECRET": "0123456789abcdef"}
MEMBER = "n1=127.0.0.1:8401,http://127.0.0.1:8400"
FLAGS = {"name": "n1", "data_dir": "/data", "member": (MEMBER,)}
RETENTION = ["RAFTKV_SNAPSHOTS_KEPT", "RAFTKV_SNAPSHOTS_AGE_SECONDS_MAX"]


def test_an_unknown_variable_warns_with_the_nearest_name() -> None:
    config = load(FLAGS, SECRET | {"RAFTKV_BACKUP_WINDWO": "a-secret", "RAFTKV_XYZZY": "1"})
    assert config.warnings == (
        "unknown environment variable RAFTKV_BACKUP_WINDWO is ignored; did you mean RAFTKV_BACKUP_WINDOW?",
        "unknown environment variable RAFTKV_XYZZY is ignored",
    )
    result = CliRunner().invoke(cli, ["context", "list"], env={"RAFTKV_ENDPOINT": "a"})
    assert (result.exit_code, "did you mean RAFTKV_ENDPOINTS?" in result.stderr) == (0, True)


def test_the_variables_of_a_job_do_not_warn() -> None:
    job = {f"RAFTKV_JOB_{name}": "1" for name in ("ID", "ATTEMPT", "LOCK", "TOKEN")}
    assert not load(FLAGS, SECRET | job).warnings


def test_no_variable_of_the_latest_release_or_of_kubernetes_warns() -> None:
    recorded = json.loads((LATEST.golden / "surface.json").read_text())["variables"]
    released = set(recorded) - {"RAFTKV_REJOIN", "RAFTKV_WORKERS"}  # These had no effect, and are removed.
    services = [
        "RAFTKV_SERVICE_HOST",
        "RAFTKV_PORT",
        "RAFTKV_PORT_8400_TCP_ADDR",
        "RAFTKV_OPS_SERVICE_PORT_API",
    ]
    assert unknown_variable_warnings([*released, *services, "RAFTKV_COMPOSE", "HOME"]) == []


@pytest.mark.parametrize("variable", ["RAFTKV_COMPAT", "RAFTKV_REJOIN", "RAFTKV_WORKERS"])
def test_a_removed_variable_warns_and_is_not_taken_for_a_typo(variable: str) -> None:
    (warning,) = load(FLAGS, SECRET | {variable: "1"}).warnings
    assert warning.startswith(f"{variable} is no longer supported, and is ignored. Remove it")
    assert warning in CliRunner().invoke(cli, ["context", "list"], env={variable: "1"}).stderr


@pytest.mark.parametrize("variable", RETENTION)
@pytest.mark.parametrize("check", [[], ["--check"]])
def test_a_removed_retention_variable_stops_the_node(variable: str, check: list[str], tmp_path: Path) -> None:
    node = ["serve", *check, "--name", "n1", "--data-dir", str(tmp_path), "--member", MEMBER]
    result = CliRunner().invoke(cli, node, env=SECRET | {variable: "1000"})
    (line,) = result.stderr.splitlines()
    assert (result.exit_code, variable in line, "--backup-window" in line) == (2, True, True)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("variable", RETENTION)
async def test_a_removed_retention_variable_stops_an_embedded_node(variable: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"{variable}.*--backup-window"):
        async with Node(data_dir=tmp_path, environment={variable: "1000"}):
            pass


@pytest.mark.parametrize("variable", RETENTION)
def test_an_empty_variable_counts_as_unset(variable: str) -> None:
    assert load(FLAGS, SECRET | {variable: ""}).warnings == ()


@pytest.mark.parametrize("name", ["snapshots_kept", "snapshots_age_seconds_max"])
def test_a_removed_retention_setting_in_the_file_names_its_replacement(name: str, tmp_path: Path) -> None:
    (tmp_path / "raftkv.toml").write_text(f"{name} = 1000\n")
    with pytest.raises(ConfigError, match=f"{name} is no longer supported.*--backup-window"):
        load(FLAGS, SECRET, config_file=tmp_path / "raftkv.toml")


@pytest.mark.parametrize("name", REMOVED)
def test_a_removed_keyword_is_not_taken_for_a_typo(name: str) -> None:
    with pytest.raises(ConfigError, match=f"{name} is no longer supported. Remove it"):
        load_settings({name: 1}, {}, None, ExitStack())
