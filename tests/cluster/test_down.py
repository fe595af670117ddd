"""`raftkv up --detach` leaves a ready cluster or nothing, and `raftkv down` stops that and nothing else."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import shutil
import signal
import subprocess
from pathlib import Path
from urllib.request import urlopen

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.commands.setup.up import _warn_of_other_cluster
from cluster.local import get, port_is_free, ports_of, processes
from cluster.local.backup_settings import BackupSettings, local_store_variables, save_backups
from cluster.local.layout import Layout
from tests.cluster.detached import DATA, UP, detach, down, port
from tests.cluster.foreground import Up, alive, pid_of, refused
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until

__all__ = ["port"]


def is_ready(port: int) -> bool:
    return get(f"http://127.0.0.1:{port}/readyz").status == 200


def has_stopped(port: int) -> bool:
    return all(port_is_free("127.0.0.1", each) for each in ports_of(port, 3))


@pytest.mark.parametrize(
    "has_proc", [True, pytest.param(False, marks=pytest.mark.soak)], ids=["proc", "lsof"]
)
def test_life_of_a_detached_cluster(port: int, has_proc: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_proc and not shutil.which("lsof"):
        pytest.skip("needs lsof")
    monkeypatch.setattr(processes, "_HAS_PROC", has_proc)
    printed = detach("--snapshots", "backup")
    assert is_ready(port)
    assert printed.endswith(f"http://127.0.0.1:{port}/docs\n")
    assert "not ready" not in printed

    node = pid_of(port)
    assert "already running" in detach("--snapshots", "backup")
    assert "but not with --values-in-store" in detach("--values-in-store", code=1)
    assert "but not with --no-snapshots" in detach("--no-snapshots", code=1)
    assert "formed without TLS" in refused("--detach", "--tls")

    shutil.copytree(DATA, "copy", ignore=shutil.ignore_patterns("reserve", "*.tmp"))
    assert "No cluster is running" in down("--data-dir", "copy")
    assert "another raftkv cluster. Stop it with `raftkv down`," in refused("--data-dir", "copy")
    if has_proc:  # lsof can't tell hard links apart.
        Path("links").mkdir()
        os.link(DATA / "up.lock", "links/up.lock")  # as `cp -al` does
        assert processes.supervisors_in(Path("links")) == []
    assert "directory of one node" in down("--data-dir", str(DATA / "n1"), code=2)
    assert pid_of(port) == node

    os.kill(node, signal.SIGKILL)
    wait_until(lambda: "ready: 1 of 1" in (DATA / "up.log").read_text())
    assert "n1 was killed by SIGKILL" in (DATA / "up.log").read_text()
    assert "\n " not in (DATA / "up.log").read_text(), "neither the node's log nor the examples are repeated"

    processes.send(processes.supervisors_in(DATA), signal.SIGSTOP)  # Or it would end once its node fails.
    DATA.rename("moved")
    assert "Stopped" in down("--data-dir", "moved")
    assert has_stopped(port)
    assert "No cluster is running" in down("--data-dir", "moved")
    assert "No cluster is running" in down()
    assert not DATA.exists()


def test_a_failed_start_gives_its_cause_and_leaves_no_node(port: int) -> None:
    (DATA / "n2").mkdir()
    (DATA / "n2/node.log").write_text("from an earlier run\n")
    (DATA / "n2/journal").touch()
    error = detach("--nodes", "2", code=1)
    assert "n2 failed" in error
    assert "journal" in error
    assert "from an earlier run" not in error
    assert "To replace" not in error
    assert has_stopped(port)
    assert "No cluster is running" in down()


def test_an_interrupted_start_leaves_no_node(port: int) -> None:
    never_ready = [*UP, "--detach", "--nodes", "2", "--", "--join"]
    with subprocess.Popen(never_ready, stderr=subprocess.PIPE, text=True) as up:
        wait_until(lambda: processes.nodes_in(DATA))
        up.send_signal(signal.SIGINT)
        assert "interrupted" in up.communicate(timeout=HANG_S)[1]
    assert up.returncode == 1
    assert has_stopped(port)


def test_a_program_that_has_got_a_recorded_pid_is_left_alone(port: int) -> None:
    """It even has the lock file open, as a pager would."""
    with (
        (DATA / "up.lock").open("w") as lock,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=lock) as other,
    ):
        for name in ("up.lock", "leader.pid"):
            (DATA / name).write_text(f"{other.pid}\n")
        assert "No cluster is running" in down()
        assert not (DATA / "leader.pid").exists()
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "is in use by" in down(code=1)
    assert other.returncode == 0


def test_a_node_that_was_started_by_hand_is_stopped(port: int) -> None:
    """On macOS, a killed supervisor leaves such nodes too."""
    with LocalCluster(DATA, nodes=1, base_port=port) as by_hand:
        by_hand.start_all()
        by_hand.wait_ready()
        assert "still running in raftkv-data: n1" in refused()
        record = (DATA / "up.json").rename("aside")
        assert "No cluster is running" in down(), "only the directories of `raftkv up` count"
        record.rename(DATA / "up.json")
        by_hand.pause("n1")
        assert "Stopped" in down()
        assert by_hand.wait_stopped("n1") == 0


def test_a_foreground_cluster_gets_its_failed_node_back_and_is_stopped(port: int) -> None:
    (DATA / "n2").mkdir()
    (DATA / "n2/journal").touch()
    with Up(DATA, "--nodes", "2") as up:
        up.wait_printed("n2 FAILED")
        wait_until((DATA / "n1/identity.json").exists)
        (DATA / "n2/journal").unlink()
        assert "already running" in detach()
        assert is_ready(port + 10)
        assert "Stopped" in down()
        assert has_stopped(port)
        assert up.process.wait(HANG_S) == 0


def test_the_advice_for_a_lost_disk_leads_to_a_ready_cluster(port: int) -> None:
    detach("--nodes", "3", "--auth")
    down()
    shutil.rmtree(DATA / "n2")
    advice, _, commands = detach(code=1).partition("Then run in another shell:")
    assert "repeat this command without --detach" in advice
    with Up(DATA) as up:
        up.wait_printed("n2 FAILED")
        confirmed = commands.replace("replace n2", "replace n2 --yes")  # There is no terminal to ask.
        subprocess.run(["sh", "-ec", confirmed], check=True, timeout=HANG_S)
        up.wait_printed("ready: 3 of 3")
        assert up.interrupt() == 0


def test_a_cluster_with_passwords_starts_again_and_still_requires_them(port: int) -> None:
    url, root = f"http://127.0.0.1:{port}", {"name": "root", "password": "secret"}

    def call_auth(method: str, **message: str) -> dict[str, str]:
        with urlopen(f"{url}/v3/auth/{method}", json.dumps(message).encode(), HANG_S) as response:
            return json.load(response)

    detach("--nodes", "3", "--values-in-store")
    call_auth("user/add", **root)
    call_auth("user/grant", user="root", role="root")
    call_auth("enable")
    down()
    for flags in (["--values-in-store"], ["--no-auth"]):
        assert "ready: 3 of 3" in detach(*flags)
        assert "already running" in detach()
        assert get(f"{url}/v1/kv/any").status == 401
        assert get(f"{url}/v1/kv/any", token=call_auth("authenticate", **root)["token"]).status == 404
        assert "Stopped" in down()
        assert has_stopped(port)
    with Up(DATA) as up:
        subprocess.run(["sh", "-c", up.wait_printed("kill -9 .*")[0]], check=True)
        up.wait_printed(r"n\d leads\n")
        assert up.interrupt() == 0
    detach("--auth")  # The nodes are ready before they have registered the new administrator token.
    assert get(f"{url}/v1/kv/any", token=(DATA / "admin-token").read_text().strip()).status == 404


def test_a_closed_terminal_stops_a_foreground_cluster_in_order(port: int) -> None:
    screen, terminal = pty.openpty()
    with subprocess.Popen(UP, stdout=terminal, stderr=terminal) as up:
        os.close(terminal)
        with open(screen) as lines:
            next(line for line in lines if "/docs" in line)
        node = pid_of(port)
        up.send_signal(signal.SIGHUP)
    assert up.returncode == 0
    assert not alive(node)
    assert "signal=SIGTERM" in (DATA / "n1/node.log").read_text()


@pytest.mark.parametrize(
    ("current", "variables", "warning"),
    [
        ("", {}, ""),
        ("here", {}, ""),
        ("prod", {"RAFTKV_ENDPOINTS": "127.0.0.1:9400"}, ""),
        ("prod", {}, "the current context, prod, sends"),
        ("here", {"RAFTKV_CONTEXT": "prod"}, "unset it"),
        ("here", {"RAFTKV_ENDPOINTS": "127.0.0.1:9500"}, "RAFTKV_ENDPOINTS sends"),
        ("deleted", {}, "no context 'deleted'"),
    ],
)
def test_settings_that_lead_to_another_cluster_are_pointed_out(
    current: str,
    variables: dict[str, str],
    warning: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    contexts = {
        "here": {"RAFTKV_ENDPOINTS": "localhost:9410"},
        "prod": {"RAFTKV_ENDPOINTS": "127.0.0.2:9400"},
    }
    (tmp_path / "raftkv").mkdir()
    (tmp_path / "raftkv/contexts.json").write_text(json.dumps({"current": current, "by_name": contexts}))
    for name, value in {"XDG_CONFIG_HOME": str(tmp_path), **variables}.items():
        monkeypatch.setenv(name, value)
    _warn_of_other_cluster(Layout(tmp_path, nodes=3, base_port=9400))
    printed = capsys.readouterr().err
    assert warning in printed if warning else not printed


def test_a_failed_start_does_not_replace_the_saved_backup_settings(port: int) -> None:
    Path("keys").write_text("ab" * 32)
    options = ("--snapshots", "kept", "--backup-key-file", "keys")
    detach(*options)
    down()
    detach("--snapshots", "mistyped", "--backup-key-file", "missing", code=1)
    detach()
    assert "already running" in detach(*options)
    down()
    detach("--no-snapshots")
    assert "already running" in detach("--no-snapshots")


def test_a_wrong_backup_key_is_reported_and_not_saved(port: int) -> None:
    for name, keys in {"right": "a", "wrong": "b", "rotated": "ba"}.items():
        Path(name).write_text("".join(f"{digit * 64}\n" for digit in keys))
    detach("--snapshots", "store", "--backup-key-file", "right")
    for options in (("--backup-key-file", "wrong"), (), ("--backup-key-file", "rotated")):
        down()
        result = subprocess.run([*UP, "--detach", *options], capture_output=True, text=True, timeout=HANG_S)
        assert (result.returncode, "backups will fail" in result.stderr) == (0, "wrong" in options)


def test_a_check_starts_nothing_and_notices_a_running_cluster(port: int) -> None:
    check = ["up", "--check-only", "--snapshots", "backup"]
    assert CliRunner().invoke(cli, check).exit_code == 0
    assert has_stopped(port)
    detach()
    for options in ([], ["--detach"], ["--data-dir", "other", "--base-port", str(port)]):
        result = CliRunner().invoke(cli, [*check, *options])
        assert (result.exit_code, "raftkv down" in result.output) == (1, True)


@pytest.mark.needs("linux")
def test_commands_find_the_store_variables_of_ones_own_cluster(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    detach()
    node, store, variables = f"http://127.0.0.1:{port}", "rados://pool/a", {"RAFTKV_CEPH_CONF": "/conf"}
    save_backups(DATA, BackupSettings(store, None, variables))
    assert local_store_variables(node, store) == variables
    assert not local_store_variables(node, "rados://pool/b")
    assert not local_store_variables(f"http://other.example:{port}", store)
    monkeypatch.setattr(os, "geteuid", lambda: DATA.stat().st_uid + 1)
    assert not local_store_variables(node, store)
