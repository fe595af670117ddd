"""Tests the files that `raftkv init` generates. test_init_hosts.py installs them."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tomllib
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner, Result
from cryptography import x509

from cluster.certificate_authority import Authority
from cluster.cli import cli
from cluster.deployment.directory import ClusterDirectory
from raftkv.config.load import load
from raftkv.errors import ConfigError
from raftkv.server.wiring import security_of
from tests.documentation.hosts import write_wheel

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
        ([], "specify 1 to 9 hosts"),
        (["kv1", "KV1"], "given twice"),
        (["a=kv1", "a=kv2"], "a is already the member at kv1"),
        (["https://kv1"], "without a scheme"),
        (["kv1:8400"], "without a scheme, user or port"),
        (["kv1;reboot"], "specify a host name"),
        (["10.0.0.256"], "specify a host name"),
        (["0.0.0.0"], "can't connect to this address"),
        (["../up=kv1"], "not a valid node name"),
        (["kv1", "--snapshots", "/mnt/backup"], "--snapshots must be file:"),
        (["kv1", "--snapshots", "file:///tmp/backup"], "the service can't see /tmp"),
        (["--add", "kv4"], "was not written by `raftkv init`"),
        (["--renew", "--port", "9400"], "only to a new cluster"),
        (["--renew", "--remove", "kv1"], "only one of --remove and --renew"),
        (["--remove", "kv1", "kv2"], "--remove takes no host"),
        (["--replace", "kv1", "kv4", "kv5"], "--replace takes no host or one host"),
        (["--renew", "--no-install"], "only to --rotate-secret"),
        (["--upgrade", __file__], "is not a raftkv wheel"),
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


@pytest.mark.parametrize(
    ("variable", "value"), [("RAFTKV_ENDPOINTS", "http://127.0.0.1:1"), ("RAFTKV_CONTEXT", "other")]
)
def test_a_variable_that_overrides_the_new_context_causes_a_warning(monkeypatch, variable, value) -> None:
    monkeypatch.setenv(variable, value)
    result = run("init", "--dir", "prod", *THREE)
    assert result.exit_code == 0
    assert f"ignore the current context 'prod', because {variable} is set" in result.stderr
    assert f"`unset {variable}`" in result.stderr


def test_there_is_no_warning_if_the_suggested_command_reaches_the_new_cluster(monkeypatch) -> None:
    first = run("init", "--dir", "prod", *THREE)
    assert (first.exit_code, first.stderr) == (0, "")
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "http://127.0.0.1:1")
    second = run("init", "--dir", "test", *THREE)
    assert ("--context test" in second.stdout, second.stderr) == (True, "")


def test_the_recommended_settings_work_once_uncommented() -> None:
    run("init", "--dir", "prod", "--snapshots", "file:///mnt/backup", "kv1")
    file = Path("prod/kv1/raftkv.toml").absolute()
    text = file.read_text().replace("/etc/raftkv", str(file.parent))
    assert "drill_interval" not in tomllib.loads(text)
    file.write_text(re.sub(r"(?m)^# (\w+ = )", r"\1", text))
    config = load({}, {}, config_file=file)
    assert config.drill_interval == 24 * 3600


def test_renewal_replaces_only_the_certificates() -> None:
    run("init", *THREE)
    Path("raftkv-cluster/kv1/raftkv.toml").write_text("edited")
    before = files_in(Path())
    assert run("init", "--renew").exit_code == 0
    changed = [path.name for path, content in files_in(Path()).items() if content != before[path]]
    assert sorted(changed) == ["node.key"] * 3 + ["node.pem"] * 3


def test_no_host_gets_the_administrators_token() -> None:
    run("init", "--dir", "prod", *THREE)
    secret = Path("prod/admin-token").read_bytes().strip().rpartition(b"_")[2]
    assert [path.name for path, content in files_in(Path("prod")).items() if secret in content] == [
        "admin-token"
    ]


def test_replace_lost_is_rejected_with_only_a_tokens_hash() -> None:
    run("init", "--dir", "prod", *THREE)
    file = Path("prod/kv1/raftkv.toml")
    file.write_text(file.read_text().replace("/etc/raftkv", "prod/kv1"))
    with pytest.raises(ConfigError, match="only a hash"):
        load({"replace_lost": "true"}, {}, config_file=file)


def test_renewal_extends_a_ca_that_ends_soon_and_its_old_certificate_stays_usable() -> None:
    run("init", "--dir", "prod", *THREE)
    old = Authority.generate(days=400).pair
    Path("prod/ca.pem").write_bytes(old.certificate)
    Path("prod/ca.key").write_bytes(old.key)
    assert "Clients need the new prod/ca.pem" in run("init", "--dir", "prod", "--renew").stdout
    assert Path("prod/kv1/ca.pem").read_bytes() == Path("prod/ca.pem").read_bytes() != old.certificate
    node = x509.load_pem_x509_certificate(Path("prod/kv1/node.pem").read_bytes())
    node.verify_directly_issued_by(x509.load_pem_x509_certificate(old.certificate))
    assert "Extended" not in run("init", "--dir", "prod", "--renew").stdout


def test_an_upgrade_leaves_one_wheel_in_each_folder() -> None:
    old, new = Path("raftkv-1-py3-none-any.whl"), Path("raftkv-2-py3-none-any.whl")
    write_wheel(old)
    write_wheel(new)
    run("init", "--dir", "prod", "--package", str(old), *THREE)
    assert run("init", "--dir", "prod", "--upgrade", str(new)).exit_code == 0
    assert [path.name for path in Path("prod").rglob("*.whl")] == [new.name] * 3


def test_a_new_host_inherits_settings_and_files_and_every_folder_lists_it() -> None:
    run("init", "--dir", "prod", *THREE)
    first = Path("prod/kv1/raftkv.toml")
    edited = first.read_text().replace("https://kv1.example.com:8400", "https://one.example.com:443")
    first.write_text(f"{edited}# for the tests\nquota_bytes = 1000000\n")
    Path("prod/kv1/backup-key").write_text("a key")
    directory = ClusterDirectory(Path("prod"))
    plan, name = directory.plan().with_host("kv4.example.com")
    directory.write_joiner(plan, name, model=first.parent)
    directory.set_members(plan, moved=name)

    texts = {name: Path("prod", name, "raftkv.toml").read_text() for name in plan.hosts}
    new = tomllib.loads(texts["kv4"])
    assert (new["name"], new["join"], new["quota_bytes"]) == ("kv4", True, 1000000)
    assert Path("prod/kv4/backup-key").read_text() == "a key"
    assert [len(tomllib.loads(text)["member"]) for text in texts.values()] == [4] * 4
    assert "# for the tests" in texts["kv1"]
    assert "https://one.example.com:443" in texts["kv1"]


@pytest.mark.parametrize(
    ("host", "warns"),
    [("kv3.example.org", True), ("other=kv3.example.org", False), ("kv3.example.com", False)],
)
def test_adding_a_host_whose_name_is_taken_says_how_to_correct_a_typo(
    host: str, warns: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("init", *THREE)
    monkeypatch.setattr("cluster.commands.setup.init._admit", lambda *_, yes: None)  # it needs running hosts
    result = run("init", "--add", host)
    assert ("--replace kv3 kv3.example.org" in result.stderr, result.exit_code) == (warns, 2 * warns)
    assert run("init", "--add", host, "--yes").exit_code == 0


@pytest.mark.parametrize("option", ["--remove", "--replace"])
def test_an_unknown_member_is_reported_with_the_known_ones(option: str) -> None:
    run("init", *THREE)
    result = run("init", option, "kv9")
    assert (result.exit_code, result.stderr) == (
        3,
        "raftkv: there is no host kv9; the hosts are kv1, kv2, kv3\n",
    )


@pytest.mark.needs("systemd-analyze")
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


def test_each_host_gets_its_own_placement_and_a_new_one_inherits_none() -> None:
    def placement(name: str) -> tuple[object, object]:
        settings = tomllib.loads(Path("prod", name, "raftkv.toml").read_text())
        return settings.get("zone"), settings.get("leader_priority")

    assert "--zone refers to kv9" in run("init", "--dir", "prod", "--zone", "kv9=a", *THREE).stderr
    run("init", "--dir", "prod", "--zone", "east", "--zone", "kv3=west", "--leader-priority", "kv3=0", *THREE)
    directory = ClusterDirectory(Path("prod"))
    directory.write_joiner(*directory.plan().with_host("kv4.example.com"), model=Path("prod/kv3"))
    assert list(map(placement, ("kv1", "kv3", "kv4"))) == [("east", None), ("west", 0), (None, None)]
    assert "only to new hosts" in run("init", "--dir", "prod", "--renew", "--zone", "a").stderr


@pytest.mark.parametrize(
    ("role", "promoting", "flags", "votes"),
    [
        ("follower", False, (), True),
        ("follower", False, ("--learner",), False),
        ("learner", False, (), False),
        ("learner", True, (), True),
    ],
)
def test_a_replaced_host_keeps_its_role(role, promoting, flags, votes, monkeypatch) -> None:
    run("init", *THREE)
    client = mock.MagicMock()
    lost = {
        "name": "kv3",
        "peer": f"{THREE[2]}:8401",
        "reachable": False,
        "role": role,
        "promoting": promoting,
    }
    client.cluster.return_value = {"members": [lost]}
    monkeypatch.setattr("cluster.commands.setup.init.connect", lambda *_: nullcontext(client))
    result = run("init", "--replace", "kv3", "--zone", "west", "--yes", *flags)
    assert client.add_member.call_args.kwargs["auto_promote"] == ("will vote" in result.stdout) == votes
    assert 'zone = "west"' in Path("raftkv-cluster/kv3/raftkv.toml").read_text()


def test_auto_restore_includes_the_hosts_that_are_added_later() -> None:
    assert "set --snapshots" in run("init", "--dir=prod", "--auto-restore", *THREE).output
    assert run("init", "--dir=prod", "--auto-restore", "--snapshots=file:///mnt/b", *THREE).exit_code == 0
    directory = ClusterDirectory(Path("prod"))
    plan, added = directory.plan().with_host("kv4.example.com")
    directory.write_joiner(plan, added, model=Path("prod/kv1"))
    for name in plan.hosts:
        settings = tomllib.loads(Path("prod", name, "raftkv.toml").read_text())
        assert (settings["auto_restore"], settings.get("join", False)) == (True, False)
    assert "only to a new cluster" in run("init", "--dir=prod", "--renew", "--auto-restore").output


@pytest.mark.parametrize("auto_restore", [False, True])
@pytest.mark.parametrize(
    ("change", "new", "others"),
    [
        ("--add kv4.example.com", ["kv4"], ["kv1", "kv2", "kv3"]),
        ("--remove kv3", [], ["kv1", "kv2"]),
        ("--replace kv3 kv4.example.com", ["kv4"], ["kv1", "kv2"]),
        ("--replace kv3", ["kv3"], []),
    ],
)
def test_auto_restore_needs_a_new_member_list_installed_on_every_host(
    monkeypatch: pytest.MonkeyPatch, auto_restore: bool, change: str, new: list[str], others: list[str]
) -> None:
    monkeypatch.setattr("cluster.commands.setup.init.connect", mock.MagicMock())
    run("init", "--dir=prod", "--snapshots=file:///mnt/b", *["--auto-restore"] * auto_restore, *THREE)
    expected = [f"prod/{name}/install.sh" for name in new + others * auto_restore]
    for _ in range(2):  # The first run may have been interrupted.
        result = run("init", "--dir=prod", "--yes", *change.split())
        assert result.exit_code == 0, result.output
        assert [word for word in result.stdout.split() if word.endswith("install.sh")] == expected


@pytest.mark.parametrize(
    ("code", "options", "expected"),
    [
        (0, (), "has a quorum"),
        (0, ("--force",), "has a quorum"),
        (5, (), "reached"),
        (2, (), "could not check"),
        (127, (), "could not check"),
        (127, ("--force",), "reached"),
    ],
)
def test_a_host_is_recovered_only_if_the_workstation_sees_no_quorum(tmp_path, code, options, expected):
    run("init", "--dir=prod", *THREE)
    for name, script in {"raftkv": f"exit {code}", "ssh": "cat; echo reached >&2"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\nexec >/dev/null\n{script}\n")
        (tmp_path / name).chmod(0o700)
    words = ["env", f"PATH={tmp_path}:/usr/bin:/bin", "prod/kv3/install.sh", "--recover", *options]
    done = subprocess.run(words, input="", capture_output=True, text=True, check=False)
    assert expected in done.stderr
    assert (done.returncode, "reached" in done.stderr) == ((0, True) if expected == "reached" else (2, False))


def test_a_setting_that_only_tomlkit_parses_does_not_fail_a_removal(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("tomlkit", "0.15")  # It reads TOML 1.1.
    monkeypatch.setattr("cluster.commands.setup.init.connect", mock.MagicMock())
    run("init", "--dir=prod", *THREE)
    with Path("prod/kv2/raftkv.toml").open("a") as file:
        file.write('zone = "\\e"\n')
    assert run("init", "--dir=prod", "--yes", "--remove=kv3").exit_code == 0
