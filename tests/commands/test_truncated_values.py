"""Tables truncate values unless `--no-trunc` is given, and say so if a program reads them."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.commands import run_bytes, run_text
from tests.commands.shared_node import client, shared_node
from tests.unit.cluster.commands.terminal import on_terminal

__all__ = ["client", "shared_node"]

LONG = "é" * 300 + "needle"


@pytest.mark.parametrize(
    "line",
    ["kv list", "kv history long/1", "watch --prefix long/ --initial --count 2", "queue list q", "locks"],
)
def test_a_pipe_is_told_once_how_to_get_whole_values(client, line) -> None:
    for key in ("long/1", "long/1", "long/2"):
        client.put(key, LONG)
        client.queue("q").put(LONG)
    with client.lock("held", value=LONG):
        cut, whole = run_text(*line.split()), run_text(*line.split(), "--no-trunc")
        assert ("needle" in cut.stdout, cut.stderr.count("--no-trunc")) == (False, 1)
        assert (LONG in whole.stdout, whole.stderr) == (True, "")
        assert on_terminal(run_text, *line.split()).stderr == run_text(*line.split(), "-ojson").stderr == ""


@pytest.mark.parametrize(
    ("value", "is_cut"), [("x" * 59 + "…", False), ("😀" * 60, False), ("😀" * 61, True)]
)
def test_only_a_truncated_value_causes_the_warning(client, value, is_cut) -> None:
    client.put("a", value)
    assert bool(run_text("kv", "list").stderr) == is_cut


def test_a_whole_value_stays_in_its_cell(client) -> None:
    client.put("z", b"a\tb\n\xff")
    assert run_text("kv", "list", "z", "--no-trunc").stdout.endswith("\t" + r"a\tb\n\xff" + "\n")


def test_a_dry_run_can_show_whole_values(client) -> None:
    client.put("A", LONG)
    words, text = ("kv", "import", "-", "--dry-run"), f"A={LONG}s".encode()
    assert run_bytes(*words, stdin=text).stderr.count(b"--no-trunc") == 1
    assert f"\t{LONG}\t{LONG}s\n" in run_bytes(*words, "--no-trunc", stdin=text).stdout.decode()


def test_a_warning_that_cannot_be_written_does_not_fail_the_command(client) -> None:
    client.put("long", LONG)
    command = [Path(sys.executable).with_name("raftkv"), "kv", "list"]
    with open("/dev/full", "wb") as full:
        assert subprocess.check_output(command, stderr=full) == run_bytes("kv", "list").stdout
