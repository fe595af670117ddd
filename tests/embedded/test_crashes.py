"""Three programs with embedded members share objects, and are killed with SIGKILL."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.embedded.addresses import members
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]


class Programs:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.starts = 0
        self._settings = [{**member, "data_dir": str(directory / member["name"])} for member in members(3)]
        self._running: dict[int, tuple[subprocess.Popen, Path]] = {}

    def start(self, number: int, run_name: str = "") -> None:
        self.starts += 1
        output = self.directory / f"{self.starts}.{run_name or 'out'}"
        arguments = [json.dumps(self._settings[number]), run_name or f"life{self.starts}"]
        with output.open("w") as file:
            command = [sys.executable, "-m", "tests.embedded.shop", *arguments]
            self._running[number] = subprocess.Popen(command, stdout=file, cwd=ROOT), output

    def kill(self, *numbers: int) -> None:
        processes = [self._running.pop(number)[0] for number in numbers if number in self._running]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()

    def lines(self, number: int) -> list[str]:
        process, output = self._running[number]
        assert process.poll() is None, "a program exited unexpectedly"
        return output.read_text().split("\n")[:-1]

    def wait_for_progress(self) -> None:
        goals = {number: len(self.lines(number)) + 10 for number in self._running}
        wait_until(lambda: all(len(self.lines(number)) >= goal for number, goal in goals.items()))


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    programs = Programs(tmp_path)
    yield programs
    programs.kill(0, 1, 2)


@pytest.mark.parametrize(
    "kills",
    [
        pytest.param([(0,), (0, 1, 2)], marks=pytest.mark.slow),
        pytest.param([(0,), (1,), (2,), (0, 1), (0, 1, 2)] * 4, marks=pytest.mark.soak),
    ],
    ids=["one, then all", "many times"],
)
def test_no_call_is_lost_or_repeated(programs: Programs, kills: list[tuple[int, ...]]) -> None:
    down: tuple[int, ...] = (0, 1, 2)
    for victims in kills:
        for number in down:
            programs.start(number)
        programs.wait_for_progress()
        programs.kill(*victims)
        if len(victims) == 1:
            programs.wait_for_progress()
        down = victims
    writers = programs.starts
    for number in range(3):
        programs.start(number, "report")
    reports = [json.loads(wait_until(lambda n=number: programs.lines(n))[0]) for number in range(3)]

    assert reports[0] == reports[1] == reports[2]
    count, orders, _ = reports[0]
    lines = [
        line.split()
        for path in programs.directory.glob("*.out")
        for line in path.read_text().split("\n")[:-1]
    ]
    acknowledged = {key: int(number) for _, key, number in lines}
    assert acknowledged.items() <= orders.items()
    assert len(set(orders.values())) == len(orders), "a lost increment hands out a number twice"
    # Each program was killed during at most one order, whose increment may have been applied.
    assert max(orders.values()) <= count <= len(acknowledged) + writers
