"""Runs collected tests in forks of this process, which saves the seconds that importing them takes."""

from __future__ import annotations

import contextlib
import gc
import hashlib
import importlib
import multiprocessing
import os
import pickle
import resource
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from multiprocessing.connection import Connection
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

from tests.campaigns.mutation.functions import Function, reached

CACHE = Path("build/mutation")
MEMORY_BYTES_MAX = 6 << 30  # A mutant may allocate in an endless loop.
# A mutant often makes a test wait or spin forever. That is assumed once the test has taken `SLOWDOWN_MAX`
# times as long as it did without the mutant, and one of these margins.
SLOWDOWN_MAX = 5
HANG_MARGIN_S = 5.0
SPIN_MARGIN_S = 1.0


@dataclass(frozen=True, eq=False)
class Test:
    """A test that passes without a mutant. It fires `probes`, and imports `modules` on its way."""

    name: str
    seconds: float
    cpu_seconds: float
    probes: frozenset[str]
    modules: tuple[str, ...]


class Runner:
    def __init__(self, session: pytest.Session, functions: list[Function]) -> None:
        self._session = session
        self._functions = functions
        self._paths = {function.path for function in functions}
        self._items = {item.nodeid: item for item in session.items}
        self._has_probes = False
        self._set_up_session()

    def measure(self, file: Path) -> list[Test]:
        """Finds out what the tests of a file reach. The result is kept until they or that code change."""
        names = [name for name, item in self._items.items() if item.path == file]
        cached = CACHE / hashlib.sha256(repr((names, file.read_text())).encode()).hexdigest()
        if cached.exists():
            paths, tests = pickle.loads(cached.read_bytes())
            gone = frozenset().union(*(test.probes for test in tests)) - self._probes
            if paths >= self._paths and self._paths.isdisjoint(probe.partition(":")[0] for probe in gone):
                return tests
        if not self._has_probes:
            self._has_probes = True
            for function in self._functions:
                function.plant_probes()
        with self._forked(lambda: self._measure(names)) as fork:
            measured = filter(None, (fork.results.recv() for _ in names))  # `tests/conftest.py` ends a hang.
            tests = [replace(test, probes=frozenset(map(sys.intern, test.probes))) for test in measured]
        CACHE.mkdir(parents=True, exist_ok=True)
        cached.write_bytes(pickle.dumps((self._paths, tests)))
        return tests

    def preload(self, tests: list[Test]) -> None:
        """Imports what the tests would import in each fork."""
        for module in {module for test in tests for module in test.modules} - sys.modules.keys():
            with contextlib.suppress(ImportError):  # A test may have made it up.
                importlib.import_module(module)

    def first_failure(self, tests: list[Test], prepare: Callable[[], None]) -> tuple[Test, str] | None:
        """Calls `prepare` in a fork and runs the tests there. Returns the first that fails, and how."""

        def run() -> Iterator[bool]:
            prepare()
            self._session.config.pluginmanager.register(_ExitOnFailure())
            yield True
            outcomes = self._run([test.name for test in tests])
            for test in tests:
                signal.setitimer(signal.ITIMER_PROF, SPIN_MARGIN_S + SLOWDOWN_MAX * test.cpu_seconds)
                yield next(outcomes)

        with self._forked(run) as fork:
            fork.results.recv()  # Raises if `prepare` failed, which must not count as a failed test.
            for test in tests:
                if not fork.responds_within(HANG_MARGIN_S + SLOWDOWN_MAX * test.seconds):
                    return test, "hangs"
                with contextlib.suppress(EOFError):
                    if fork.results.recv():
                        continue
                fork.process.join(HANG_MARGIN_S)
                return test, "spins" if fork.process.exitcode == -signal.SIGPROF else "fails"
        return None

    @cached_property
    def _probes(self) -> set[str]:
        return {probe for function in self._functions for probe in function.probes()}

    def _measure(self, names: list[str]) -> Iterator[Test | None]:
        outcomes = self._run(names)
        for name in names:
            reached.clear()
            known = set(sys.modules)
            started, cpu_started = _awake_s(os.getpid()), time.process_time()
            passed = next(outcomes)
            seconds, cpu_seconds = _awake_s(os.getpid()) - started, time.process_time() - cpu_started
            modules = tuple(name for name in list(sys.modules) if name not in known)
            yield Test(name, seconds, cpu_seconds, frozenset(reached), modules) if passed else None

    @contextlib.contextmanager
    def _forked(self, produce: Callable[[], Iterator[object]]) -> Iterator[_Fork]:
        """Runs `produce` in a fork. Afterwards kills that and its children, and removes its files."""
        results, sender = multiprocessing.Pipe(duplex=False)
        factory = self._session.config._tmp_path_factory

        def main() -> None:
            os.setpgid(0, 0)
            resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
            factory._basetemp = Path(folder)
            for result in produce():
                sender.send(result)

        with tempfile.TemporaryDirectory(dir=factory.getbasetemp(), ignore_cleanup_errors=True) as folder:
            process = multiprocessing.get_context("fork").Process(target=main)
            gc.freeze()  # Otherwise the fork's first full collection would copy all of this process's memory.
            process.start()
            sender.close()
            try:
                yield _Fork(process, results)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.kill()
                process.join()
                results.close()

    def _run(self, names: list[str]) -> Iterator[bool]:
        items = [self._items[name] for name in names]
        # pytest keeps the fixtures that the next item needs. With the session as the last one, it leaves the
        # shared servers running.
        for item, following in zip(items, [*items[1:], self._session], strict=True):
            reports = runtestprotocol(item, log=False, nextitem=following)
            yield all(report.passed for report in reports)

    def _set_up_session(self) -> None:
        """Sets up the session's fixtures here, where every fork inherits them."""
        state = self._session._setupstate
        for name, stand_in in ((None, lambda: None), ("ceph", lambda ceph: None), ("s3", lambda s3: None)):
            if user := next((item for item in self._items.values() if server_of(item) == name), None):
                with contextlib.suppress(pytest.skip.Exception):
                    state.setup(pytest.Function.from_parent(user.parent, name=f"{name}", callobj=stand_in))
                state.teardown_exact(self._session)


def server_of(item: pytest.Item) -> str | None:
    """Returns the fixture of the storage server that a test needs, if any."""
    backend = item.callspec.params.get("backend") if hasattr(item, "callspec") else None
    if "ceph" in item.fixturenames or backend == "rados":
        return "ceph"
    return "s3" if "s3" in item.fixturenames or backend == "s3" else None


@dataclass(frozen=True)
class _Fork:
    process: multiprocessing.Process
    results: Connection

    def responds_within(self, seconds: float) -> bool:
        deadline = _awake_s(self.process.pid) + seconds
        while (left_s := deadline - _awake_s(self.process.pid)) > 0:
            if self.results.poll(left_s):
                return True
        return False


class _ExitOnFailure:
    """A pytest plugin that saves the time for a report, and for a teardown that may hang."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo) -> None:
        if call.excinfo is not None:
            os._exit(1)


def _awake_s(pid: int) -> float:
    """A clock that stops while the process waits for a core, so that a busy machine looks like no hang."""
    try:
        waited_ns = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1])
    except FileNotFoundError:  # Not every kernel keeps this statistic.
        waited_ns = 0
    return time.monotonic() - waited_ns / 1e9
