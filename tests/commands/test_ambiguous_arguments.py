"""A command line whose words would be dropped, or taken for something else, changes nothing."""

from __future__ import annotations

import subprocess
import sys

import pytest
from click.shell_completion import ShellComplete

from cluster.cli import cli
from tests.cluster.commands import run_text
from tests.commands.imports import client, shared_node

__all__ = ["client", "shared_node"]


@pytest.mark.parametrize(
    "command",
    [
        "kv revert --to-revision 1 --yes",
        "kv del --yes",
        "kv export",
        "kv import -",
        "kv get",
        "kv list",
        "watch",
        "backup changes --from backups",
    ],
)
def test_a_second_prefix_is_not_dropped(client, command) -> None:
    revision = client.put("live/color", "red").revision
    done = run_text(*command.split(), "--prefix=app/", "--prefix=live/")
    assert (done.returncode, "once for each" in done.stderr, client.revision()) == (2, True, revision)


def test_an_empty_prefix_exports_nothing(client) -> None:
    client.put("other/secret", "value")
    for group in ("kv", "backup"):
        done = run_text(group, "export", "--prefix=", "--format=env")
        assert (done.returncode, done.stdout, "it is empty" in done.stderr) == (2, "", True)
    assert "value" in run_text("kv", "export", "--format=env").stdout


@pytest.mark.parametrize("runner", ["lock a", "elect a me", "queue work a"])
@pytest.mark.parametrize("words", ["-h db1", "-avh src", "--timeout 5", "web -- ls"])
def test_no_option_is_taken_from_a_command(client, runner, words) -> None:
    done = run_text(*runner.split(), "tool", *words.split())
    assert (done.returncode, done.stdout, list(client.list("a/"))) == (2, "", [])


@pytest.mark.parametrize(
    "words", ["touch -m made", "--wait 5 touch made", "--wait 5 -- touch --time mtime made"]
)
def test_a_command_may_follow_the_options(client, tmp_path, words) -> None:
    assert subprocess.call([sys.executable, "-m", "raftkv", "lock", "a", *words.split()], cwd=tmp_path) == 0
    assert (tmp_path / "made").exists()


@pytest.mark.parametrize("words", [["lock", "--wait"], ["lock", "a", "tool", "--wait", "5"]])
def test_shell_completion_accepts_an_unfinished_line(words) -> None:
    assert ShellComplete(cli, {}, "raftkv", "").get_completions(words, "") == []
