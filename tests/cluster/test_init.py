"""Tests the files that `raftkv init` generates, and runs the production guide on hosts in namespaces."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from cluster.cli import cli
from raftkv.config.load import load
from raftkv.server.wiring import security_of
from tests.campaigns import network
from tests.documentation import hosts
from tests.documentation.examples import Failed, Shell, examples
from tests.waiting import HANG_S

PAGE = (Path(__file__).parents[2] / "docs" / "production.md").read_text()
THREE = ("kv1.example.com", "kv2.example.com", "kv3.example.com")


@pytest.fixture(autouse=True)
def in_empty_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


def run(*args: str) -> Result:
    return CliRunner().invoke(cli, args, catch_exceptions=False)


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("hosts", "members"),
    [
        (["KV1.example.com.", "kv1.other.example"], {"kv1": "kv1.example.com", "n1": "kv1.other.example"}),
        (["10.0.0.1", "fd00::2", "db=[fd00::3]"], {"n1": "10.0.0.1", "n2": "[fd00::2]", "db": "[fd00::3]"}),
        (["bücher.example"], {"xn--bcher-kva": "xn--bcher-kva.example"}),
    ],
)
def test_each_folder_is_a_complete_secured_configuration(hosts: list[str], members: dict[str, str]) -> None:
    assert run("init", "--dir", "prod", "--port", "9400", "--alias", "kv.example.com", *hosts).exit_code == 0
    for name, host in members.items():
        folder = Path("prod", name).absolute()
        moved = Path(f"{name}.toml")
        moved.write_text((folder / "raftkv.toml").read_text().replace("/etc/raftkv", str(folder)))
        config = load({}, {}, config_file=moved)
        security = security_of(config)
        assert (config.client_url, config.member.peer) == (f"https://{host}:9400", f"{host}:9401")
        assert {member.name for member in config.members} == members.keys()
        assert (config.warnings, security.off) == ((), [])
        assert security.api is not None
        assert security.api.expected_rejection == ""
        assert "kv.example.com" in security.api.certificates[0].names
        assert not (folder / "ca.key").exists()
    assert [path for path in (Path("prod"), *Path("prod").rglob("*")) if path.stat().st_mode & 0o077] == []


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ([], "give 1 to 9 hosts"),
        (["kv1", "KV1"], "given twice"),
        (["a=kv1", "a=kv2"], "a is already the member at kv1"),
        (["https://kv1"], "without a scheme"),
        (["kv1:8400"], "without a scheme, user or port"),
        (["kv1;reboot"], "give a host name"),
        (["10.0.0.256"], "give a host name"),
        (["0.0.0.0"], "can't connect to this address"),
        (["../up=kv1"], "not a valid node name"),
        (["kv1", "--snapshots", "/mnt/backup"], "--snapshots must be file:"),
        (["kv1", "--snapshots", "file:///tmp/backup"], "the service can't see /tmp"),
        (["--add", "kv4"], "was not written by `raftkv init`"),
        (["--renew", "--port", "9400"], "only to a new cluster"),
    ],
)
def test_bad_input_is_reported_and_nothing_is_written(args: list[str], message: str) -> None:
    result = run("init", *args)
    assert result.exit_code == 2
    assert message in result.stderr
    assert list(Path().iterdir()) == []


def test_neither_a_directory_nor_another_clusters_context_is_overwritten() -> None:
    run("init", "--dir", "prod", *THREE)
    before = files_in(Path())
    assert "is not empty" in run("init", "--dir", "prod", *THREE).stderr
    assert "already a context prod" in run("init", "--dir", "other/prod", *THREE).stderr
    assert files_in(Path()) == before
    assert "--context test" in run("init", "--dir", "test", *THREE).stdout
    assert json.loads(run("context", "list", "-o", "json").stdout)["current"] == "prod"


def test_renewal_replaces_only_the_certificates() -> None:
    run("init", *THREE)
    Path("raftkv-cluster/kv1/raftkv.toml").write_text("edited")
    before = files_in(Path())
    assert run("init", "--renew").exit_code == 0
    changed = [path.name for path, content in files_in(Path()).items() if content != before[path]]
    assert sorted(changed) == ["node.key"] * 3 + ["node.pem"] * 3


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd: apt-get install systemd")
def test_systemd_accepts_the_unit_and_rates_it_as_hardened() -> None:
    store = 'file:///mnt/100%25 "backups"'
    run("init", "--snapshots", store, *THREE)
    folder = Path("raftkv-cluster/kv1")
    assert tomllib.loads((folder / "raftkv.toml").read_text())["snapshots"] == store
    unit = Path("raftkv.service").absolute()
    installed = f"ExecStart={Path(sys.executable).with_name('raftkv')}"
    unit.write_text((folder / unit.name).read_text().replace("ExecStart=raftkv", installed))
    verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert (verified.returncode, verified.stderr) == (0, "")
    # The exposure goes from 0 to 100. An unsandboxed service has 96.
    rating = ["systemd-analyze", "security", "--offline=true", "--threshold=20", unit]
    assert subprocess.run(rating, capture_output=True).returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("whole", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_documented_setup_and_restore_work(tmp_path: Path, whole: bool) -> None:
    """Only the `whole` run includes the rolling restart, and adds the fourth node a second time."""
    if reason := network.unavailable():
        pytest.skip(reason)
    names = ("kv1", "kv2", "kv3", "kv4")
    steps = list(examples(PAGE))
    assert steps[4].text.startswith("raftkv put")
    if not whole:
        steps = [step for step in steps[:-3] if "install.sh || break" not in step.text]
        assert steps[-1].printed == "moon"
    with hosts.running(tmp_path / "hosts", names) as machines:
        machines.write_commands(tmp_path / "bin")
        with Shell(tmp_path, {"PATH": f"{tmp_path / 'bin'}:{os.environ['PATH']}"}) as shell:
            try:
                for step in steps:
                    shell.check(step, HANG_S)
            except Failed as error:
                error.add_note("\n".join(f"{name}:\n{machines.log(name)[-2000:]}" for name in names))
                raise
            assert shell.run("raftkv put app/key 1 --token-file app-token")[0] == 0
            _, modes, _ = shell.run("ssh kv1.example.com 'stat -c %a:%U:%G /etc/raftkv/* /var/lib/raftkv'")
            assert set(modes.split()) == {"640:root:raftkv", "700:raftkv:raftkv"}
