"""Runs the checks that a release must pass, and reports which have passed at which commit.

Run it as root in a fresh clone, with the packages that `scripts/release` names. It takes hours. After an
interruption or a fix, run it again: it leaves out each check whose pass still counts. A pass counts until the
product code or the check's command changes. `ci` and `artifacts` depend on every file, so any change voids
them.

Results and output are kept in build/release-checks/. To repeat a check, delete its result. Exits 1 unless all
selected checks have passed.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from fnmatch import fnmatch
from pathlib import Path

from tests.campaigns import soak
from tests.releases.history import RELEASES
from tests.support.groups import EXIT_NOT_RUN

SEEDS = 2000
NEMESIS_MINUTES = 20
TIMEOUT_S = 4 * 3600  # only guards against a hang

# What is shipped, and what determines how it is built.
PRODUCT = (
    *("raftkv", "cluster", "helm", "pyproject.toml", "Dockerfile", "docker-compose.cluster.yml"),
    *("scripts/requirements", "scripts/wheel_build", "scripts/image_build"),
)
EVERYTHING = (".",)
PYTEST_PASSED = r"^(=+ )?[1-9]\d* passed\b"

# Soak tests that CI would run if it had the time.
MOVED_OUT_OF_CI = {
    "console": ("tests/console", "--ignore=tests/console/test_large_cluster.py"),
    "postman": ("tests/cluster/test_postman.py",),
    "schemathesis": ("tests/cluster/test_schemathesis.py",),
    "kubernetes": ("tests/etcd/test_kubernetes.py", "-k", "test_the_documented_kubernetes_setup"),
    "go-example": ("tests/etcd/test_grpc_clients.py",),
    "pysyncobj": ("tests/sim/test_simulation.py", "-k", "test_stock_pysyncobj"),
    "upgrades": ("tests/releases", "--ignore=tests/releases/test_moves.py"),
}


@dataclass(frozen=True, slots=True)
class Check:
    """The output must match the pattern `evidence`, since a runner that skips every test exits 0 too."""

    name: str
    command: list[str]
    evidence: str = PYTEST_PASSED
    inputs: tuple[str, ...] = PRODUCT


@dataclass(frozen=True, slots=True)
class Result:
    commit: str
    command: list[str]
    seconds: float
    failure: str  # empty after a pass


def checks() -> Iterator[Check]:
    campaigns = {campaign.name: campaign.command for campaign in soak.campaigns()}
    yield Check("ci", [".ci/run"], inputs=EVERYTHING)
    for name, selection in MOVED_OUT_OF_CI.items():
        yield Check(f"moved-{name}", _command(soak.pytest("-m", "soak", *selection)))
    yield Check("pre-release", _command(soak.pytest("-m", "pre_release")))
    for number, (platform, *_) in enumerate(soak.PLATFORMS):
        if platform.startswith("3."):
            yield Check(f"python-{platform}", _command(soak.platforms, number))

    modes = (*soak.INTERPRETED_SIMULATIONS, ("--backups",))
    for number, mode in enumerate(modes):
        command = _command(soak.simulation(*modes), number)
        command[command.index("--seeds") + 1] = str(math.ceil(SEEDS / len(modes)))
        yield Check(_name("simulation", mode), command, evidence="")
    for number, mode in enumerate(soak.NEMESES):
        command = _command(soak.nemesis, number, NEMESIS_MINUTES / len(soak.NEMESES))
        # Without network namespaces, the nemesis leaves out its partitions. The queue campaign has none.
        yield Check(_name("nemesis", mode), command, "" if "--queues" in mode else "partitions: yes")

    yield Check("ceph-faults", _command(campaigns["ceph-faults"]), r"restored all [1-9]\d* keys")
    yield Check("rollbacks", [*_command(campaigns["rollbacks"]), "--no-skips"])
    yield Check("auto-restore", [*_command(campaigns["auto-restore"]), "--no-skips"])
    yield Check("helm", [*_command(campaigns["helm"]), "--no-skips"])

    # This suite stays in one piece because it limits the total number of skipped tests.
    yield Check("etcd-suite", _command(campaigns["etcd-suite"]), r"^raftkv: [1-9]\d* passed")
    yield Check("kubernetes-suite", _command(campaigns["kubernetes"]), "^--- PASS")
    for number, traffic in enumerate(soak.ETCD_TRAFFIC):
        yield Check(f"robustness-{traffic}", _command(campaigns["robustness"], number), evidence="")

    installation = _command(campaigns["installation"])
    yield Check("installation", installation, inputs=(*PRODUCT, "docs/getting-started/install.md"))
    k6 = soak.pytest("-m", "soak", "tests/cluster/test_container.py", "-k", "test_k6")
    yield Check("k6-on-compose", _command(k6), inputs=(*PRODUCT, "loadtest"))

    # It also installs each wheel into a new environment, and runs a cluster from there. It uses Debian's
    # current packages, because a machine behind a package cache can't reach the pinned snapshot.
    yield Check("artifacts", ["scripts/release", "--newest"], inputs=EVERYTHING)


def _command(
    campaign: Callable[[random.Random, int, float], list[str]], mode: int = 0, minutes: float = 0.0
) -> list[str]:
    """Each release gets new seeds, but each attempt gets the same ones, so a retry cannot evade a failure."""
    return campaign(random.Random(f"{RELEASES[-1]} {mode}"), mode, minutes)


def _name(campaign: str, flags: Sequence[str]) -> str:
    return "-".join([campaign, *(flag.removeprefix("--") for flag in flags)])


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/soak --release",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--only", action="append", metavar="NAME", help="a check, or a pattern such as 'moved-*'; repeatable"
    )
    parser.add_argument("--list", action="store_true", help="only report the result of each check")
    options = parser.parse_args(arguments)
    patterns = options.only or ["*"]
    chosen = [check for check in checks() if any(fnmatch(check.name, pattern) for pattern in patterns)]
    for pattern in patterns:
        if not any(fnmatch(check.name, pattern) for check in chosen):
            parser.error(f"no check matches {pattern}. See --list for their names")
    if not options.list:
        subprocess.run([soak.ROOT / "scripts/requirements/install-programs"], check=True)
        for check in chosen:
            if state(check) != "passed":
                run(check)
    return report(chosen)


def run(check: Check) -> None:
    commit = _clean_commit()
    if commit is None:
        sys.exit("A result must belong to a commit. Commit or remove the changes that `git status` lists.")
    log = _file(check, "log")
    log.parent.mkdir(parents=True, exist_ok=True)
    print(f"{check.name}: {shlex.join(check.command)}   # {log}", flush=True)
    started = time.monotonic()
    failure = soak.run_round(check.command, log, TIMEOUT_S)
    if not failure and not re.search(check.evidence, log.read_text(errors="replace"), re.MULTILINE):
        failure = "its tests were skipped"
    if _clean_commit() != commit:
        sys.exit(f"The checkout changed during {check.name}, so its result was not recorded. Run it again.")
    result = Result(commit, check.command, time.monotonic() - started, failure)
    _file(check, "tmp").write_text(json.dumps(asdict(result)))
    _file(check, "tmp").replace(_file(check, "json"))
    print(f"{check.name}: {state(check)}", flush=True)


def state(check: Check) -> str:
    result = _result(check)
    if result is None:
        return "not run"
    if result.failure == f"exit code {EXIT_NOT_RUN}":
        return "not run: this machine could not run some of its tests. Its log lists them"
    if result.failure:
        return f"FAILED: {result.failure}"
    # The comparison also fails if the commit no longer exists.
    diff = ["git", "diff", "--quiet", result.commit, "--", *check.inputs]
    differs = subprocess.run(diff, cwd=soak.ROOT, capture_output=True, check=False).returncode
    return "outdated" if differs or _is_dirty(check.inputs) or result.command != check.command else "passed"


def report(chosen: Sequence[Check]) -> int:
    states = [state(check) for check in chosen]
    width = max(len(check.name) for check in chosen)
    print(f"{'check':{width}}  commit    minutes  result")
    for check, text in zip(chosen, states, strict=True):
        result = _result(check)
        details = f"{result.commit:.8}  {result.seconds / 60:7.1f}" if result else ""
        print(f"{check.name:{width}}  {details:17}  {text}")
    print(f"{states.count('passed')} of {len(chosen)} selected checks have passed")
    return 0 if set(states) == {"passed"} else 1


def _result(check: Check) -> Result | None:
    file = _file(check, "json")
    return Result(**json.loads(file.read_text())) if file.exists() else None


def _file(check: Check, extension: str) -> Path:
    return soak.ROOT / "build" / "release-checks" / f"{check.name}.{extension}"


def _clean_commit() -> str | None:
    return None if _is_dirty(EVERYTHING) else _git("rev-parse", "HEAD")


def _is_dirty(paths: Sequence[str]) -> bool:
    return bool(_git("status", "--porcelain", "--untracked-files=normal", "--", *paths))


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=soak.ROOT, text=True).strip()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the running check is stopped too
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit("Interrupted. Run the same command to resume.")
