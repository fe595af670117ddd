"""Shared test setup: deterministic Hypothesis runs, a timeout for hangs, and an environment without the
user's own settings.

The default profile tries the same examples every time, so a change runs the same tests before and
after; `scripts/soak` looks for new ones with `--hypothesis-profile=soak`.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import re
import signal
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings

from raftkv.access.caller import TokenBucket
from raftkv.system.build import BUILD
from scripts.wheel_build.environment import CACHE as COMPILED_ENVIRONMENTS
from tests.support.authorities import single_ca_bundle
from tests.support.ceph import ceph
from tests.support.s3 import s3
from tests.support.seeds import sample
from tests.support.stores import in_ceph, in_radosgw, radosgw, stores
from tests.support.waiting import TEST_HANG_S

__all__ = ["ceph", "in_ceph", "in_radosgw", "radosgw", "s3", "stores"]

# A shell makes background jobs ignore SIGINT, and child processes would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Container images often set this variable. Every process that a test starts would then recompile its modules,
# which doubles its startup time.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# A node's process runs Python between fork and exec. If it collected an earlier test's gRPC channel there, it
# would wait forever for a thread that only its parent has.
os.register_at_fork(before=gc.disable, after_in_parent=gc.enable)

# Importing the tests creates millions of objects, and almost no garbage for the collector to find.
gc.set_threshold(1_000_000)

# Examples have no time limits, because on a shared machine those would measure the load.
settings.register_profile(
    "default", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile(
    "soak",
    deadline=None,
    derandomize=False,
    max_examples=5000,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
# Mutation testing asks only whether a test fails, and shrinking an example takes longer than finding it.
settings.register_profile(
    "mutation", settings.get_profile("default"), phases=[Phase.explicit, Phase.generate]
)
settings.load_profile("default")


# These files take a minute or more. They run first, so that none of them is left running alone at the end.
LONG_FILES = [
    "applications/test_faults.py",
    "cluster/test_init_hosts.py",
    "releases/test_mixed_cluster.py",
    "chart/test_pods.py",
    "cluster/test_restore.py",
    "cluster/test_documentation.py",
    "cluster/test_cli_on_nodes.py",
    "etcd/test_patroni.py",
    "sim/test_simulation.py",
    "cluster/test_kvraft.py",
    "fault/test_nemesis.py",
    "cluster/test_readme.py",
    "cluster/test_schemathesis.py",
    "fault/test_ceph.py",
    "sim/test_program.py",
    "sim/test_stores.py",
    "releases/test_stored_data.py",
    "releases/test_upgrade_paths.py",
    "releases/test_workload.py",
    "cluster/test_published.py",
    "cluster/test_tls.py",
    "console/test_keys.py",
    "console/test_views.py",
    "cluster/test_release.py",
    "contract/test_published_snapshots.py",
    "cluster/test_members.py",
    "cluster/test_diagnosis.py",
]


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("hypothesis_profile"):
        settings.register_profile("sampled", settings.get_profile("default"), max_examples=sample(100))
        settings.load_profile("sampled")
    if Path(sys.prefix).parent.resolve() == COMPILED_ENVIRONMENTS.resolve() and BUILD != "compiled":
        raise pytest.UsageError(
            "scripts/compiled started this run, but it has imported the interpreted build"
        )


def pytest_report_header() -> str:
    return f"raftkv: {BUILD}"


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Leaves out a file that is marked `interpreted` as a whole, since it may subclass a compiled class."""
    if BUILD == "compiled" and collection_path.match("test_*.py"):
        return (
            bool(re.search(r"^pytestmark = .*mark\.interpreted", collection_path.read_text(), re.M)) or None
        )
    return None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    def rank(item: pytest.Item) -> int:
        file = f"{item.path.parent.name}/{item.path.name}"
        return LONG_FILES.index(file) if file in LONG_FILES else len(LONG_FILES)

    items.sort(key=rank)
    for item in items:
        if BUILD == "compiled" and item.get_closest_marker("interpreted"):
            item.add_marker(pytest.mark.skip(reason="needs the interpreted build"))


def pytest_collection_finish() -> None:
    """Keeps the collected tests out of later garbage collections, which would each pause a test's node."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000)


@pytest.hookimpl(wrapper=True)
def fail_on_hang() -> Generator[None, object, object]:
    """Fails a test that hangs and dumps the stacks of all threads. The remaining tests still run."""

    def on_alarm(*_: object) -> None:
        faulthandler.dump_traceback(2)
        # SystemExit is the only exception that uvloop propagates from a signal handler.
        raise SystemExit(f"the test timed out after {TEST_HANG_S:g} s")

    signal.signal(signal.SIGALRM, on_alarm)
    signal.alarm(int(TEST_HANG_S))
    try:
        return (yield)
    finally:
        signal.alarm(0)


pytest_runtest_setup = pytest_runtest_call = pytest_runtest_teardown = fail_on_hang


@pytest.fixture(autouse=True)
def restored_environment() -> Iterator[None]:
    """A command that runs in this process may export settings, which later tests must not inherit."""
    before = {name for name in os.environ if name.startswith("RAFTKV_")}
    yield
    for name in [name for name in os.environ if name.startswith("RAFTKV_") and name not in before]:
        del os.environ[name]


@pytest.fixture(scope="session", autouse=True)
def isolated_environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hides the user's `RAFTKV_*` variables and CLI contexts from the processes that tests start."""
    config = tmp_path_factory.mktemp("config")
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
            patch.delenv(name)
        patch.setenv("XDG_CONFIG_HOME", str(config))
        patch.setenv("LATENCY_FACTOR", "off")  # Otherwise k6 would judge the load of the other tests.
        patch.setenv(*single_ca_bundle(config))
        yield


@pytest.fixture
def frozen_rate_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Time does not replenish a token's rate limit, so a test can count requests however slowly they run."""
    take = TokenBucket.take
    monkeypatch.setattr(TokenBucket, "take", lambda bucket, now: take(bucket, 0))


@pytest.fixture
def patient_take(monkeypatch: pytest.MonkeyPatch) -> None:
    """After its timeout, `Queue.take` gives up on a node that is silent for 2 s, as on a busy machine."""
    monkeypatch.setattr("raftkv.client.queue_claiming.CLAIM_S", 3_600)
