"""`raftkv lock` terminates its command and the command's children when the lock is lost."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.waiting import wait_until

# The lock is lost as soon as the script's child process has written its pid.
SCRIPT = "sh -c 'echo $$ > new && mv new pid && exec sleep 600'; echo went on > after"
HOLDER = f"""
import sys
from pathlib import Path
from types import SimpleNamespace
import click
from cluster.commands.coordination import lock

class Held(SimpleNamespace):
    held = property(lambda self: not Path("pid").exists())

with click.Context(click.Command("lock")):
    sys.exit(lock._run(Held(name="backup", token=57), ("sh", "-c", {SCRIPT!r})))
"""
# Acts as a shell on the terminal in argv[1]: its command gets a process group and the keyboard.
SHELL = """
import os
import sys

os.login_tty(int(sys.argv[1]))
os.execvp("sh", ["sh", "-mc", '"$@"; exit $?', *sys.argv[1:]])
"""


@pytest.fixture
def terminal() -> Iterator[int]:
    master, slave = pty.openpty()
    yield slave
    os.close(master)
    os.close(slave)


@pytest.mark.parametrize("at_terminal", [False, True], ids=["without a terminal", "at a terminal"])
@pytest.mark.slow
def test_child_processes_are_terminated_with_the_command(
    at_terminal: bool, terminal: int, tmp_path: Path
) -> None:
    command = [sys.executable, "-c", HOLDER]
    if at_terminal:
        command = [sys.executable, "-c", SHELL, str(terminal), *command]
    result = subprocess.run(
        command, cwd=tmp_path, pass_fds=[terminal], start_new_session=not at_terminal, timeout=60
    )
    assert result.returncode == 6, "the command's outcome is unknown"
    started = int((tmp_path / "pid").read_text())
    wait_until(lambda: not is_running(started), "the program that the script has started ends")
    assert not (tmp_path / "after").exists()


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
