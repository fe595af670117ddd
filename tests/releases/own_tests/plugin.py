"""The `tests/conftest.py` of a release's own tests. Here, the package `tests` is that of the release.

Tests of public behaviour also import internal names, such as a constant for a limit. Those are free to move
and to go. A name that has moved is looked up in today's source. A name that is gone yields an `Internal`, so
that only the tests that use it are skipped. `test_own_tests.py` checks that enough tests remain.
"""

from __future__ import annotations

import builtins
import importlib
import inspect
import os
import re
import signal
import sys
import threading
import tomllib
import traceback
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from functools import cache
from operator import attrgetter
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, NoReturn
from unittest.mock import Mock

import pytest
from hypothesis import HealthCheck, Phase, settings

import raftkv
from raftkv.access.caller import TokenBucket
from raftkv.objects import Replica

EXCEPTIONS = tomllib.loads(Path(__file__).resolve().with_name("exceptions.toml").read_text())
PACKAGES = ("raftkv", "cluster")
TOOLS = ("loadtest",)  # A release's tests borrow from these too, but no name moves between the two groups.
PUBLIC_MODULES = ("raftkv.client", "raftkv.embedded", "raftkv.objects", "raftkv.testing")
RELEASE_ROOT = Path(os.environ["RELEASE_ROOT"])
TODAY_ROOT = Path(raftkv.__file__).resolve().parents[1]
TEST_HANG_S = float(os.environ["TEST_HANG_S"])
NODES = ExitStack()  # those of the current test
# Today's names for the top-level names that a release's tests import.
RENAMED: dict[str, str] = {
    "Ledger": "ClientAccounting",
    "Notes": "Attestations",
    "Part": "Allocation",
    "Supervisor": "CommandSupervisor",
    "Taken": "TakeResult",
    "FOUNDED_INDEX": "BOOTSTRAP_INDEX",
    "CUT_OFF": "ATTEMPT_TIMED_OUT",
    "Doubt": "Ambiguity",
    "drawn": "tree_lines",
    "TOKENS_KEPT": "TOKENS_RESERVED",
}

# A shell makes background jobs ignore SIGINT, and child processes would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

settings.register_profile(
    "release",
    deadline=None,
    derandomize=True,
    max_examples=20,  # Today's tests search further.
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("release")


def excuse(field: str, subject: str, kinds: tuple[str, ...] = ("corrected", "internal")) -> str | None:
    """Returns the reason of the exception whose `tests` or `failures` match the subject."""
    commit = os.environ["RELEASE_COMMIT"]
    for kind in kinds:
        for entry in EXCEPTIONS[kind]:
            patterns = (re.escape(pattern).replace(r"\*", ".*") for pattern in entry.get(field, ()))
            if commit in entry["releases"] and any(
                re.fullmatch(each, subject, re.DOTALL) for each in patterns
            ):
                return f"{kind}: {entry['reason']}"
    return None


class Internal:
    """Stands for something that isn't public. Using it skips the test, except for the `available` parts."""

    def __init__(self, name: str, **available: object) -> None:
        vars(self).update(available, _name=name)

    def use(self, *arguments: object, **keywords: object) -> NoReturn:
        pytest.skip(f"internal: {self._name}", allow_module_level=True)

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("__", "_pytest")):  # Collection probes every global of a test file.
            raise AttributeError(name)
        self.use()

    __call__ = __setattr__ = __getitem__ = __iter__ = __index__ = __format__ = __mro_entries__ = use
    __add__ = __radd__ = __sub__ = __mul__ = __rmul__ = __lt__ = __le__ = __gt__ = __ge__ = use
    __floordiv__ = __truediv__ = __eq__ = use
    __hash__ = object.__hash__


def _import(module: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
    in_test = fromlist and globals and globals.get("__name__", "").startswith(("tests.", "test_"))
    if not in_test or module.partition(".")[0] not in PACKAGES + TOOLS:
        return _original_import(module, globals, locals, fromlist, level)
    return SimpleNamespace(**{name: _find(module, name) for name in fromlist})


def _find(module: str, name: str) -> Any:
    """Returns today's counterpart of what `from module import name` yielded in the release."""
    path, (old, new) = f"{module}.{name}", _definitions_beside(module)
    if path in PUBLIC_MODULES:
        return importlib.import_module(path)
    if path in old:
        homes = [path] if path in new else _most_alike(path, list(new))
        return importlib.import_module(homes[0]) if homes else Internal(path)
    if module in PUBLIC_MODULES or (module in new and hasattr(importlib.import_module(module), name)):
        return getattr(importlib.import_module(module), name)
    name = RENAMED.get(name, name)
    for spelling in (name, f"_{name}"):
        homes = [each for each in new if spelling in new[each]]
        if homes := homes if len(homes) == 1 and spelling == name else _most_alike(module, homes):
            return getattr(importlib.import_module(homes[0]), spelling)
    return Internal(path)


def _most_alike(module: str, candidates: list[str]) -> list[str]:
    """Returns today's modules that define names which the release's module defined, the most first."""
    old, new = _definitions_beside(module)
    names = old.get(module, set())
    shared = {each: len(names & new[each] - {"log", "T"}) for each in candidates}
    return sorted(filter(shared.get, candidates), key=shared.get, reverse=True)


def _definitions_beside(module: str) -> tuple[dict[str, set[str]], dict[str, set[str]]]:
    """Returns the release's definitions and today's, in the group of packages that has this module."""
    packages = TOOLS if module.partition(".")[0] in TOOLS else PACKAGES
    return _definitions(RELEASE_ROOT, packages), _definitions(TODAY_ROOT, packages)


@cache
def _definitions(root: Path, packages: tuple[str, ...]) -> dict[str, set[str]]:
    """Returns the names that each module of a source tree defines at its top level."""
    definition = re.compile(r"(?m)^(?:(?:async def|def|class) (\w+)|(\w+)(?::| =))")
    return {
        ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__"): {
            "".join(groups) for groups in definition.findall(file.read_text())
        }
        for package in packages
        for file in sorted((root / package).rglob("*.py"))
    }


_original_import, builtins.__import__ = builtins.__import__, _import


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    if only := os.environ["RELEASE_TESTS"].split():
        items[:] = [item for item in items if re.match(r".*?::\w+", item.nodeid)[0] in only]
    for item in items:
        test = item.nodeid.removeprefix("tests/")
        # A release's tests make warnings errors, but a new warning is no break.
        item.add_marker(pytest.mark.filterwarnings("ignore::raftkv.objects.HookWarning"))
        if item.get_closest_marker("soak"):  # `-m` would fail where the marker doesn't exist yet.
            item.add_marker(pytest.mark.skip(reason="a soak test"))
        elif re.search("as a (deployed )?team", test):
            item.add_marker(pytest.mark.skip(reason="today's tests run on a deployed cluster"))
        elif reason := excuse("tests", test) or excuse("tests", test.partition("[")[0]):
            item.add_marker(pytest.mark.skip(reason=reason))
        elif test.startswith("etcd/") and "monkeypatch" in inspect.signature(item.function).parameters:
            item.add_marker(pytest.mark.skip(reason="internal: it patches a threshold of the node"))
        elif race := excuse("tests", test.partition("[")[0], kinds=("race",)):
            item.user_properties.append(("race", race))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, object, object]:
    try:
        return (yield)
    except Exception as error:
        statement = traceback.extract_tb(error.__traceback__)[-1].line or ""
        if reason := excuse("failures", statement) or excuse("failures", str(error)):
            pytest.skip(reason)
        if _is_about_a_missing_internal(error):
            pytest.skip(f"internal: {error}")
        raise


pytest_runtest_setup = pytest_runtest_call


def _is_about_a_missing_internal(error: Exception) -> bool:
    """Whether the test itself, and not the product, has reached for a private field or an internal module."""
    if not isinstance(error, AttributeError | ImportError):
        return False
    place = Path(traceback.extract_tb(error.__traceback__)[-1].filename).resolve()
    if any(place.is_relative_to(TODAY_ROOT / package) for package in PACKAGES):
        return False
    module = re.search(r"(?:module|named|object at) '?((?:raftkv|cluster)\.[\w.]+)", str(error))
    return bool(re.search(r"attribute '_[^_]", str(error)) or (module and module[1] not in PUBLIC_MODULES))


@pytest.fixture(scope="session", autouse=True)
def _with_removed_constants() -> None:
    """Every test of a file patches this constant, so without it even the unrelated ones would be skipped."""
    vars(importlib.import_module("raftkv.client.queues")).setdefault("FULL_PAUSE_S", 1.0)


@pytest.fixture(scope="session", autouse=True)
def _with_moved_constants() -> None:
    """Tests patch these in `queues.py`, and rely on the effect."""
    queues, worker = (
        importlib.import_module("raftkv.client.queues"),
        sys.modules.get("raftkv.client.queue_worker"),
    )
    moved = {name: getattr(worker, name) for name in ("CLAIM_S", "CANCELLED_S") if hasattr(worker, name)}

    class Forwarding(ModuleType):
        def __setattr__(self, name: str, value: object) -> None:
            super().__setattr__(name, value)
            if name in moved:
                setattr(worker, name, value)

    vars(queues).update(moved)
    queues.__class__ = Forwarding


@pytest.fixture(scope="session", autouse=True)
def _without_the_users_contexts(tmp_path_factory: pytest.TempPathFactory) -> None:
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))


@pytest.fixture(scope="session", autouse=True)
def _with_moved_private_fields() -> None:
    """Tests of 0.3.0 and earlier read these to wait for a checkpoint, or for a thread's start and end."""
    moved = {
        "_checkpoints": "_replicator._checkpointer._saves_running",
        "_log_bytes": "_replicator._player._log_bytes",
        "_segment": "_replicator._player.segment.number",
    }
    _add_fields(Replica, {name: attrgetter(path) for name, path in moved.items()})
    _add_fields(
        _find("raftkv.client.loop_thread", "LoopThread"),
        {
            "_loop": lambda self: self._runner and self._runner.loop,
            "_thread": lambda self: next(
                each for each in threading.enumerate() if each.ident == self._runner.ident
            ),
        },
    )


@pytest.fixture(autouse=True)
def _with_fake_connections(request: pytest.FixtureRequest) -> None:
    """The tests of watches replace the private transport, which has since gained this field."""
    if fake := getattr(request.module, "ScriptedClient", None):
        fake.connections = Mock()


def _add_fields(kind: Any, getters: dict[str, Any]) -> None:
    """Unlike properties, these give way if the class has a field of the same name."""

    def fall_back(self: object, name: str) -> object:
        return getters[name](self) if name in getters else object.__getattribute__(self, name)

    if not isinstance(kind, Internal):
        kind.__getattr__ = fall_back


@pytest.fixture(autouse=True)
def _stop_the_nodes() -> Iterator[None]:
    """A test that is skipped halfway does not reach the line that stops its node."""
    with NODES:
        yield


@pytest.fixture(autouse=True)
def _fail_on_hang() -> Iterator[None]:
    def on_alarm(*_: object) -> None:
        raise SystemExit(f"the test timed out after {TEST_HANG_S:g} s")  # Event loops pass this one on.

    signal.signal(signal.SIGALRM, on_alarm)
    signal.alarm(int(TEST_HANG_S))
    yield
    signal.alarm(0)


@pytest.fixture
def patient_take(monkeypatch: pytest.MonkeyPatch) -> None:
    """The `tests/conftest.py` of 0.8.0 has this fixture."""
    monkeypatch.setattr("raftkv.client.queues.CLAIM_S", 3_600, raising=False)


@pytest.fixture
def frozen_rate_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """The `tests/conftest.py` of 0.10.0 has this fixture."""
    take = TokenBucket.take
    monkeypatch.setattr(TokenBucket, "take", lambda bucket, now: take(bucket, 0))
