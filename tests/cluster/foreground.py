"""Runs `raftkv up` in the foreground, and observes its processes."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Self

from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import port_owner
from tests.support.waiting import HANG_S


class Up:
    """A `raftkv up` child process and its output so far."""

    def __init__(self, data_dir: Path, *arguments: str) -> None:
        self._printed = data_dir.parent / f"{data_dir.name}.out"
        with self._printed.open("wb") as out:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "raftkv", "up", "--data-dir", str(data_dir), *arguments],
                stdout=out,
                stderr=subprocess.STDOUT,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.process.kill()
        self.process.wait()

    @property
    def printed(self) -> str:
        return self._printed.read_text()

    def wait_printed(self, pattern: str, *, after: int = 0) -> re.Match[str]:
        """Waits for the first match after offset `after` of the output."""
        matches: list[re.Match[str]] = []

        def has_match() -> bool:
            match = re.compile(pattern).search(self.printed, after)
            if match:
                matches.append(match)
            assert match or self.process.poll() is None, f"up ended:\n{self.printed}"
            return match is not None

        wait_until(has_match, lambda: f"{pattern!r} was not printed:\n{self.printed}")
        return matches[0]

    def interrupt(self) -> int:
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(HANG_S)


def wait_until(condition: Callable[[], bool], explain: Callable[[], str] = str) -> None:
    deadline = time.monotonic() + HANG_S
    while not condition():
        assert time.monotonic() < deadline, explain()
        time.sleep(0.05)


def pid_of(port: int) -> int:
    owner = port_owner(port)
    assert owner is not None
    return owner[0]


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def refused(*arguments: str) -> str:
    result = CliRunner().invoke(cli, ["up", *arguments])
    assert result.exit_code != 0
    return result.output
