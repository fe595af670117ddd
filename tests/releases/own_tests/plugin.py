"""The `tests/conftest.py` of a release's own tests. Here, the package `tests` is that of the release.

A file often imports an internal name for just one of its tests. If that name is gone, the import yields an
`Internal`, so that the other tests still run.
"""

from __future__ import annotations

import builtins
import os
import re
import signal
import threading
import tomllib
import traceback
from collections.abc import Generator, Iterator
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest
from hypothesis import HealthCheck, Phase, settings

import raftkv.client
from cluster.commands import connection, failures
from raftkv.client import mirror
from raftkv.client.loop_thread import LoopThread
from raftkv.objects import Replica

EXCEPTIONS = tomllib.loads(Path(__file__).resolve().with_name("exceptions.toml").read_text())
PUBLIC_MODULES = ("raftkv.client", "raftkv.embedded", "raftkv.objects", "raftkv.testing")
HANG_SECONDS = 600

settings.register_profile(
    "release",
    deadline=None,
    derandomize=True,
    max_examples=20,  # Today's tests search further.
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("release")


def excuse(field: str, subject: str) -> str | None:
    """Returns the reason of the exception whose `tests`, `names` or `failures` match the subject."""
    commit = os.environ["RELEASE_COMMIT"]
    for kind in ("corrected", "internal"):
        for entry in EXCEPTIONS[kind]:
            patterns = (re.escape(pattern).replace(r"\*", ".*") for pattern in entry.get(field, ()))
            if commit in entry["releases"] and any(
                re.fullmatch(each, subject, re.DOTALL) for each in patterns
            ):
                return f"{kind}: {entry['reason']}"
    return None


class Internal:
    """Stands for something that isn't public. Using it skips the test if it is listed, and else fails it."""

    def __init__(self, name: str, **available: object) -> None:
        vars(self).update(available, _name=name)

    def use(self, *arguments: object, **keywords: object) -> NoReturn:
        if reason := excuse("names", self._name):
            pytest.skip(reason)
        pytest.fail(f"{self._name} is not available; if it was internal, list it in exceptions.toml")

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("__", "_pytest")):  # Collection probes every global of a test file.
            raise AttributeError(name)
        self.use()

    __call__ = __setattr__ = __getitem__ = __iter__ = __index__ = __format__ = use
    __add__ = __radd__ = __sub__ = __mul__ = __rmul__ = __lt__ = __le__ = __gt__ = __ge__ = use


def _import(module: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
    in_test = fromlist and globals and globals.get("__name__", "").startswith(("tests.", "test_"))
    if not in_test or module.partition(".")[0] not in ("raftkv", "cluster") or module in PUBLIC_MODULES:
        return _original_import(module, globals, locals, fromlist, level)
    return SimpleNamespace(**{name: _find(module, name) for name in fromlist})


def _find(module: str, name: str) -> object:
    moved = EXCEPTIONS["moved"]
    module = moved.get(f"{module}.{name}", moved.get(module, module))
    try:
        return getattr(_original_import(module, fromlist=[name]), name)
    except (ModuleNotFoundError, AttributeError):
        return Internal(f"{module}.{name}")


_original_import, builtins.__import__ = builtins.__import__, _import

# Tests of public behaviour reach these modules as attributes of their package, to shorten a timeout.
for _name in ("bulk", "failover", "requests"):
    setattr(raftkv.client, _name, import_module(EXCEPTIONS["moved"][f"raftkv.client.{_name}"]))
mirror.PATIENCE_S = mirror.SILENCE_S  # Patching its old name has no effect, so that one test takes longer.


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        test = item.nodeid.removeprefix("tests/")
        if item.get_closest_marker("soak"):  # `-m` would fail where the marker doesn't exist yet.
            item.add_marker(pytest.mark.skip(reason="a soak test"))
        elif reason := excuse("tests", test) or excuse("tests", test.partition("[")[0]):
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, object, object]:
    try:
        return (yield)
    except Exception as error:
        statement = traceback.extract_tb(error.__traceback__)[-1].line or ""
        if reason := excuse("failures", statement) or excuse("failures", str(error)):
            pytest.skip(reason)
        raise


@pytest.fixture(scope="session", autouse=True)
def _without_the_users_contexts(tmp_path_factory: pytest.TempPathFactory) -> None:
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))


@pytest.fixture(scope="session", autouse=True)
def _with_moved_fields_of_replica() -> None:
    """Tests of public behaviour read these private fields to wait for a checkpoint."""
    moved = {
        "_checkpoints": "_replicator._checkpointer._saves_running",
        "_log_bytes": "_replicator._player._log_bytes",
        "_segment": "_replicator._player.segment.number",
    }
    for name, path in moved.items():
        setattr(Replica, name, property(attrgetter(path)))


@pytest.fixture(scope="session", autouse=True)
def _with_moved_fields_of_loop_thread() -> None:
    """Tests of public behaviour read these private fields to wait for the thread's start and end."""
    LoopThread._loop = property(lambda self: self._runner and self._runner.loop)
    LoopThread._thread = property(
        lambda self: next(each for each in threading.enumerate() if each.ident == self._runner.ident)
    )


@pytest.fixture(scope="session", autouse=True)
def _with_moved_names_of_connection() -> None:
    """Tests of the command line reach these as attributes of the module, which `[moved]` does not cover."""
    for name in ("advise", "report_retries", "sys", "time"):
        setattr(connection, name, getattr(failures, name))


@pytest.fixture(autouse=True)
def _fail_on_hang() -> Iterator[None]:
    def on_alarm(*_: object) -> None:
        raise SystemExit(f"the test timed out after {HANG_SECONDS} s")  # Event loops pass this one on.

    signal.signal(signal.SIGALRM, on_alarm)
    signal.alarm(HANG_SECONDS)
    yield
    signal.alarm(0)
