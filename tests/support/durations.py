"""A pytest plugin that lists the slowest test files.

Elapsed time depends on what runs beside a test, so the files are sorted by CPU time. That includes every
process that a test has started and waited for. It misses daemons and containers, so the last line has the
time for which the machine's cores were idle.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

FILES_SHOWN = 30


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Durations())


def _idle_s() -> float:
    """Returns the sum for all cores since the boot, or 0 on a system other than Linux."""
    uptime = Path("/proc/uptime")
    return float(uptime.read_text().split()[1]) if uptime.exists() else 0.0


class Durations:
    def __init__(self) -> None:
        self._cpu_s, self._elapsed_s = Counter(), Counter()
        self._reported_cpu_s = 0.0
        self._idle_before_s = _idle_s()

    def pytest_collection_finish(self) -> None:
        self._take_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.cpu_s = self._take_cpu_s()  # The report carries it from a worker to the main process.
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._cpu_s[report.fspath] += getattr(report, "cpu_s", 0)  # A crashed worker's report has none.
        self._elapsed_s[report.fspath] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("slowest files: CPU and elapsed seconds")
        rows = [(cpu_s, self._elapsed_s[file], file) for file, cpu_s in self._cpu_s.most_common(FILES_SHOWN)]
        for row in (*rows, (self._cpu_s.total(), self._elapsed_s.total(), f"all {len(self._cpu_s)} files")):
            terminalreporter.line("{:7.0f} {:7.0f}  {}".format(*row))
        if self._idle_before_s:
            terminalreporter.line(f"{_idle_s() - self._idle_before_s:7.0f} {'':7}  idle cores")

    def _take_cpu_s(self) -> float:
        before, self._reported_cpu_s = self._reported_cpu_s, sum(os.times()[:4])
        return self._reported_cpu_s - before
