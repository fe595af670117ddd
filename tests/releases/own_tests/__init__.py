"""Runs a release's own tests, unedited, against today's code. They are the best record of what it offered.

They run in a directory under `.cache/` that has the release's `tests/` and manual, and links to today's
packages and chart. Only the two files of fixtures are replaced, because the originals assemble a node
from its internal parts:

    plugin.py          becomes `tests/conftest.py`, and applies the exceptions
    nodes.py           becomes `tests/contract/conftest.py`, and starts real nodes through `raftkv.embedded`
    exceptions.toml    says which tests need not pass or may run twice, and why

`changes.py` finds the tests that were edited or removed since. CI runs only those, and the soak runs all.

To run one part or one file, with any options of pytest:

    python -m tests.releases.own_tests 347a8e21 objects -x
    python -m tests.releases.own_tests a7144801 contract/test_http.py -k etag
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.releases.history import CACHE, ROOT, TODAY, Release, checkout, extracting
from tests.releases.own_tests.changes import RELEASED_PATHS, changed_tests
from tests.support.waiting import TEST_HANG_S

HERE = Path(__file__).parent

# The files of public behaviour, as `folder/NAME` for `test_NAME.py` below that folder. No release has all.
PARTS = {
    "commands": "unit/cli unit/context unit/editing unit/certs cluster/cli_on_nodes "
    "cluster/supervised_commands unit/retrying unit/token_precedence unit/usage_errors",
    "import": "unit/import_formats contract/import_export embedded/copying embedded/revert "
    "embedded/key_commands embedded/prune embedded/undo commands/*",
    "client": "unit/client unit/client_bulk unit/client_cache unit/client_environment contract/client_* "
    "contract/keys_of_any_bytes embedded/mirror embedded/queues embedded/cursors embedded/lock_decorator "
    "embedded/both_clients embedded/full_quotas embedded/low_limits embedded/registration "
    "embedded/queue_work embedded/rejected_writes unit/error_messages cluster/worker_deployments",
    "objects": "embedded/objects embedded/attributes embedded/calls embedded/divergence embedded/porting "
    "embedded/timeouts embedded/hooks embedded/compat embedded/declared_hooks embedded/guessed_hooks",
    "embedding": "embedded/node embedded/hosts embedded/forks embedded/page embedded/fixture",
    "http": "contract/http contract/bad_requests contract/byte_ranges contract/http_history "
    "contract/http_leases contract/http_watch contract/lists contract/pipelining contract/read_options "
    "contract/write_options contract/http_queues contract/multiplex contract/pipelined_jobs "
    "contract/http2_hosts",
    "etcd": "etcd/access etcd/beside_etcd etcd/calls etcd/client_certificates etcd/gateway etcd/grpc "
    "etcd/members etcd/monitoring etcd/nodes etcd/ranges etcd/raw_requests etcd/restarts etcd/users "
    "etcd/quotas etcd/grpc_clients",
    "operating": "unit/config unit/etcd_config unit/failures unit/journal_cli unit/restore_cli "
    "unit/snapshot_cli cluster/auto_restore",
    "failover": "unit/client_failover unit/client_retry unit/client_watch unit/pickling unit/wrappers",
    "chart": "chart/chart chart/upgrades chart/auto_restore",
    "manual": "cluster/documentation",
}


def run(release: Release, part: str, *options: str, only: Sequence[str] = ()) -> int:
    """Runs one of `PARTS`, or a path within the release's `tests/`. Returns pytest's exit code.

    `only` restricts the run to the result of `changed`.
    """
    stage = _stage(release)
    files = sorted({test.partition("::")[0] for test in only}) or _files(stage, part)
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("RAFTKV_", "PYTEST_"))
    } | {
        "PYTHONPATH": f"{stage}:{TODAY.root}",
        "RAFTKV_COMPAT": release.compat,
        "RELEASE_COMMIT": release.commit,
        "RELEASE_ROOT": str(checkout(release).root),
        # As an argument, a test whose whole file is skipped would be a usage error.
        "RELEASE_TESTS": " ".join(only),
        "TEST_HANG_S": str(TEST_HANG_S),
    }
    if not (TODAY.root / "raftkv/client/compat.py").exists():
        del environment["RAFTKV_COMPAT"]  # A commit from before that variable would warn about it.
    command = [
        *(sys.executable, "-m", "pytest", "-q", "-rfE", "--tb=short"),
        *("--disable-plugin-autoload", "-p", "pytest_asyncio.plugin", "-p", "hypothesispytest"),
        # A test that is skipped halfway leaves its sockets open. Today's tests look for such leaks.
        *("-p", "no:unraisableexception"),
        *(files or [stage / "tests" / part]),
        *options,
    ]
    return subprocess.run(command, cwd=stage, env=environment, stdin=subprocess.DEVNULL).returncode


def changed(release: Release, part: str) -> list[str]:
    """Returns the tests of a part that today's suite does not repeat, as `FILE::NAME`."""
    unedited = CACHE / f"unedited-{release.commit}"  # The stage has lost two files of fixtures.
    if not unedited.exists():
        with extracting(release.commit, RELEASED_PATHS, unedited):
            pass
    files = _files(unedited, part)
    assert files, f"{release} has no tests for {part}"
    return [f"{file}::{name}" for file in files for name in sorted(changed_tests(unedited, ROOT, file))]


def _files(root: Path, part: str) -> list[Path]:
    patterns = [name.replace("/", "/**/test_") + ".py" for name in PARTS.get(part, "").split()]
    return [file.relative_to(root) for pattern in patterns for file in sorted((root / "tests").glob(pattern))]


def _stage(release: Release) -> Path:
    stage = CACHE / f"tests-of-{release.commit}-on-{TODAY.root.name}"
    if not stage.exists():
        links = {
            **{name: TODAY.root / name for name in ("raftkv", "cluster", "helm", "scripts")},
            "tests/conftest.py": HERE / "plugin.py",
            "tests/contract/conftest.py": HERE / "nodes.py",
        }
        with extracting(release.commit, RELEASED_PATHS, stage) as tree:
            for name, target in links.items():
                (tree / name).unlink(missing_ok=True)
                (tree / name).symlink_to(os.path.relpath(target.resolve(), (stage / name).parent.resolve()))
    return stage
