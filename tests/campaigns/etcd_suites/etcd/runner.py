"""Runs tests against one of the two servers, each in a process of its own."""

from __future__ import annotations

import contextlib
import enum
import os
import queue
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path

from tests.campaigns.etcd_suites.etcd import build

TIMEOUT_SECONDS = 240  # the longest test starts about 50 clusters
# Each running test has its own ports: above those that tests invent, and below those that Linux hands out.
FIRST_PORT, PORTS = 21_000, 1_000
PARALLEL_MAX = 11
REPOSITORY = Path(__file__).resolve().parents[4]


class Outcome(enum.StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    LEFT_OUT = "left out"  # it skips itself, or starts no member, as the tests of the embedded server


@dataclass(frozen=True, slots=True)
class Case:
    package: str
    name: str

    def __str__(self) -> str:
        return f"{Path(self.package).name}.{self.name}"


def cases(directory: Path) -> Iterator[Case]:
    for package in build.PACKAGES:
        command = [build.program(directory, package), "-test.list=^Test"]
        where = build.source(directory, package)
        names = subprocess.check_output(command, cwd=where, stderr=subprocess.STDOUT, text=True)
        yield from (Case(package, name) for name in names.split() if name.startswith("Test"))


def run_cases(
    directory: Path, selected: Sequence[Case], *, etcd: str | None, parallel: int
) -> Iterator[tuple[Case, Outcome]]:
    """Yields outcomes as they arrive. The server is the program `etcd`, or else raftkv."""
    logs = directory / ("etcd" if etcd else "raftkv")
    logs.mkdir(exist_ok=True)
    first_ports: queue.SimpleQueue[int] = queue.SimpleQueue()
    for slot in range(parallel):
        first_ports.put(FIRST_PORT + slot * PORTS)

    def run_one(case: Case) -> tuple[Case, Outcome]:
        port = first_ports.get()
        try:
            variables = {"SUITE_LAUNCHER": launcher, "SUITE_FIRST_PORT": str(port), "SUITE_PORTS": str(PORTS)}
            return case, _run(directory, case, variables, logs / f"{case}.log")
        finally:
            first_ports.put(port)

    with _launcher(etcd) as launcher, contextlib.ExitStack() as stack:
        pool = ThreadPoolExecutor(parallel)
        stack.callback(pool.shutdown, cancel_futures=True)
        for future in as_completed([pool.submit(run_one, case) for case in selected]):
            yield future.result()


@contextlib.contextmanager
def _launcher(etcd: str | None) -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="raftkv-suite-") as scratch:
        path = f"{scratch}/launcher"
        command = [sys.executable, "-m", f"{__package__}.launcher", path, *([etcd] if etcd else [])]
        with subprocess.Popen(command, cwd=REPOSITORY, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout is not None
                if not process.stdout.readline():
                    raise RuntimeError("the launcher did not start")
                yield path
            finally:
                process.terminate()


def is_false_leak(output: str) -> bool:
    """Returns whether the test passed, and etcd then took only Go's own cleanups for leaked goroutines."""
    stacks = output.partition("\nPASS\nUnexpected goroutines")[2].split(" instances of:\n")[1:]
    return bool(stacks) and all("runtime.runCleanups" in stack for stack in stacks)


def _run(directory: Path, case: Case, variables: dict[str, str], log: Path) -> Outcome:
    program = build.program(directory, case.package)
    command = [program, "-test.v", f"-test.run=^{case.name}$", f"-test.timeout={TIMEOUT_SECONDS}s"]
    with (
        tempfile.TemporaryDirectory(prefix="suite-", ignore_cleanup_errors=True) as scratch,
        log.open("w") as output,
    ):
        test = subprocess.run(
            command,
            cwd=build.source(directory, case.package),
            env={**os.environ, **variables, "TMPDIR": scratch},
            stdout=output,
            stderr=output,
            start_new_session=True,
            check=False,
        )
    text = log.read_text(errors="replace")
    if test.returncode and not (test.returncode == 1 and is_false_leak(text)):
        return Outcome.FAILED
    is_left_out = "outside member " not in text or f"--- SKIP: {case.name} " in text
    return Outcome.LEFT_OUT if is_left_out else Outcome.PASSED
