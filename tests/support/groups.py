"""A pytest plugin that decides which tests run.

pytest            the first group: tests that are fast, and need only Python. Random ones try fewer cases
pytest --all      also those marked `slow` or `needs`. A test fails if the machine lacks what it needs
pytest PATH       the same for one folder, file or test, but such a test is skipped
pytest -m soak    what the expression selects. Soak tests run in no other way

With `--passed=FILE`, several runs divide the tests between them: see `PassedTests`.
With `--no-skips`, a run that had to skip a test is not a success: see `SkippedTests`.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from tests.support import needs, seeds

TESTS = Path(__file__).parents[1]
EXIT_NOT_RUN = 77  # the usual code for a skipped test, as in Automake

# The tests in these places start processes, so they count as `slow` without a marker. The first group does
# not even import them, because some use large packages that `scripts/test` does not install.
SLOW_PATHS = (
    "applications",
    "campaigns",
    "chart",
    "cluster",
    "console",
    "releases",
    "sim",
    "etcd/test_kubernetes.py",
    "etcd/test_patroni.py",
)
FIRST_GROUP_FILES = (
    "cluster/test_loadtest.py",
    "cluster/test_main_job.py",
    "cluster/test_readme.py",
    "cluster/test_store_manual.py",
    "sim/test_some_seeds.py",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="also run slow tests, and those that need more")
    parser.addoption("--passed", type=Path, help="leave out the tests in this file, and add those that pass")
    parser.addoption("--no-skips", action="store_true", help=f"exit with {EXIT_NOT_RUN} if a test is skipped")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    file = config.getoption("passed")
    seeds.is_sampled = _is_first_group(config) and not file
    if file:
        config.pluginmanager.register(PassedTests(file))
    if config.getoption("no_skips"):
        config.pluginmanager.register(SkippedTests())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return (_is_first_group(config) and _is_slow_path(collection_path)) or None


@pytest.hookimpl(tryfirst=True)  # so that `-m` sees the markers that are added here
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    for item in items:
        for fixture in needs.OF_FIXTURES.keys() & item.fixturenames:
            item.add_marker(pytest.mark.needs(*needs.OF_FIXTURES[fixture]))
        if item.get_closest_marker("pre_release"):
            item.add_marker(pytest.mark.soak)
        if _is_slow_path(item.path) or _needs_of(item) - needs.COMMON:
            item.add_marker(pytest.mark.slow)
    if not config.option.markexpr:
        config.option.markexpr = "not soak and not slow" if _is_first_group(config) else "not soak"


@pytest.hookimpl(tryfirst=True)  # before any fixture starts
def pytest_runtest_setup(item: pytest.Item) -> None:
    lacking = {name for name in _needs_of(item) if not needs.has(name)}
    reason = f"needs {', '.join(sorted(lacking))}"
    if item.config.getoption("all") and lacking - needs.NOT_INSTALLABLE:
        pytest.fail(f"{reason}. Run `scripts/test --all` as root on Debian, in a full clone", pytrace=False)
    if lacking:
        pytest.skip(reason)


class PassedTests:
    """Leaves out the tests that an earlier run has passed, so random tests must try all their cases.

    Unlike a split by markers, this cannot lose a test that the earlier run had to skip.
    """

    def __init__(self, file: Path) -> None:
        self._file = file.absolute()
        self._passed: dict[str, bool] = {}

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        earlier = set(self._file.read_text().splitlines()) if self._file.exists() else set()
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in earlier])
        items[:] = [item for item in items if item.nodeid not in earlier]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self._passed[report.nodeid] = report.passed

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if not hasattr(session.config, "workerinput"):  # The main process gets the reports of all workers.
            with self._file.open("a") as file:
                file.writelines(f"{test}\n" for test, passed in self._passed.items() if passed)


class SkippedTests:
    """Reports skipped tests as not run, because pytest's exit code does not tell them from passed ones."""

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        reporter = session.config.pluginmanager.getplugin("terminalreporter")
        if session.exitstatus == pytest.ExitCode.OK and reporter.stats.get("skipped"):
            session.exitstatus = EXIT_NOT_RUN

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for report in terminalreporter.stats.get("skipped", ()):
            terminalreporter.write_line(f"NOT RUN: {report.nodeid} ({report.longrepr[2]})")


def _is_first_group(config: pytest.Config) -> bool:
    names_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    return not (config.getoption("all") or config.option.markexpr or names_paths)


@cache
def _is_slow_path(path: Path) -> bool:
    is_listed = any(path.is_relative_to(TESTS / slow) for slow in SLOW_PATHS)
    return is_listed and not any((TESTS / file).is_relative_to(path) for file in FIRST_GROUP_FILES)


def _needs_of(item: pytest.Item) -> set[str]:
    return {name for marker in item.iter_markers("needs") for name in marker.args}
