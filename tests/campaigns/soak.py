"""Long-running campaigns that find what a single test run does not.

    smoke        tests/campaigns/test_soak.py: starts the other campaigns, so that a broken one shows early
    fast-tests   the linters and the fast tests as root on Debian's Python, where CI leaves them out
    simulation   scripts/campaigns/simulate.py with 3 and 5 nodes: membership changes, the whole program, and
                 watches and leases in turn
    planted-bugs tests/sim: the simulations must find each planted bug, and those of stock PySyncObj
    exhaustive   tests/exhaustive: the model checker of elections and membership changes, with deeper bounds
    backups      scripts/campaigns/simulate.py --backups: restores from a faulty store, without any disk
    checks       tests/campaigns/backup_checks.py: the tools for backups must agree about damaged stores
    ceph-18      scripts/campaigns/ceph: the tests that need Ceph, on Debian 13's; ceph-20 on Debian testing's
    ceph-faults  tests/campaigns/replicated_ceph: backups and offloaded values while a replicated Ceph fails
    runbook      tests/campaigns/test_runbook*.py: disaster recovery on systemd hosts and on pods
    rollbacks    tests/campaigns/test_rollbacks.py: disks are rolled back, on a replicated Ceph and on S3
    nightly      tests/campaigns/nightly.py: 200 nightly jobs on Ceph, under load, elections and restores
    auto-restore tests/campaigns/test_auto_restore.py: Compose and pods lose every volume, twice in a row
    helm         tests/campaigns/test_helm_*.py: pods lose their namespace or their values, and are upgraded
    operator     tests/campaigns/careless_operator: random mistakes during a quorum recovery
    load         tests/campaigns/backup_load.py: all disks are lost under heavy write load
    nemesis      scripts/campaigns/nemesis.py: real processes under load are killed, paused, partitioned,
                 added, removed and replaced
    endurance    tests/campaigns/endurance.py: a deployed cluster recovers from bursts of load, and its memory
                 stays flat. It runs until it can judge that, which takes about half an hour
    memory       tests/campaigns/memory.py: full nodes in cgroups of 256 and 512 MiB, while the store and a
                 follower are paused and nodes restart
    applications tests/applications: the manual's long-running examples recover from faults in random orders,
                 connected directly and behind each kind of proxy
    robustness   tests/campaigns/etcd_robustness: etcd's own traffic and validator, while nodes are killed
    kubernetes   tests/campaigns/etcd_suites: the tests of Kubernetes' storage layer; `npm` and `python` are
                 those of two etcd clients, and `jetcd` has ours for the Java client
    etcd-suite   tests/campaigns/etcd_suites/etcd: etcd's own tests, against etcd and against raftkv
    etcd         the tests in tests/etcd that are marked `soak`: etcd 3.7 as a peer, etcdctl, Kubernetes
    cluster      the other tests that are marked `soak`: real nodes under more kinds of faults, and every k6
                 script with its limits on latency
    console      tests/console: each view in a browser, also in outages, and what it costs a large cluster
    objects      tests/embedded: 2,000 random programs on replicated objects, and the cost of their digests
    releases     tests/releases: more upgrades, and the backup stores of every release
    dependencies tests/campaigns/test_dependencies.py: the oldest and newest libraries that raftkv allows
    platforms    scripts/campaigns/newcomer: the README's commands on every Python, and on newer Debians;
                 installations with pip and uv, without the lock files
    installation tests/campaigns/test_installation.py: the installation page, on new Debian systems
    docker-build tests/campaigns/test_docker_build.py: `docker build .`, and the build that Compose runs
    planned-work tests/campaigns/planned_work: what clients notice of restarts and handovers
    siege        scripts/campaigns/siege.py: abusive low-privilege clients alongside well-behaved ones
    failover     tests/campaigns/failover.py: PostgreSQL failover with Patroni on raftkv
    fuzz         scripts/campaigns/fuzz.py: coverage-guided fuzzing of every parser of untrusted input
    crashes      tests/fault: a crash at every operation of the journal, with new workloads
    examples     tests/unit: every Hypothesis test with new examples; tests/isolation with new seeds
    mutation     tests/campaigns/mutation: plants small bugs, and reports those that no test notices
    compiled-*   simulation, nemesis and fuzz on the compiled build, which robustness, kubernetes and
                 etcd-suite always use

Each campaign gets a share of the time and runs in rounds. It runs each of its modes at least once, even if
that takes longer, so --minutes 0 is the shortest complete run. One that has no random input then stops.

Each round's seeds are derived from --seed, so the same seed runs the same cases, as far as time allows. The
output of every round is saved in build/soak/, and a failed round is printed with the command that reproduces
it. Exits 1 if any round failed.

Many campaigns need the programs that `scripts/test --all` installs.

For the checks that a release must pass, see `scripts/soak --release --help`.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.applications.routes import ROUTES
from tests.campaigns.stores import installed_kinds
from tests.support.seeds import FIRST_SEED

ROOT = Path(__file__).resolve().parents[2]
SEEDS_MIN, SEEDS_MAX = 4, 400  # in one round
SEEDS_PER_MINUTE = 30  # of the slower simulations, on a busy machine
SIMULATIONS = (
    ("--nodes", "3"),
    ("--nodes", "5"),
    ("--members", "--nodes", "3"),
    ("--program", "--nodes", "3"),
    ("--members", "--nodes", "5"),
    ("--program", "--nodes", "5"),
    ("--read-lease",),
    ("--busy-writers",),
    ("--program", "--stores"),
    ("--program", "--recovery"),
    ("--program", "--histories"),
    ("--program", "--sites"),
    ("--program", "--retries"),
    ("--program", "--queues"),
    ("--program", "--slow"),
    ("--program", "--slow", "--read-lease", "--nodes", "5"),
)
INTERPRETED_SIMULATIONS = (*SIMULATIONS, ("--large-state",))  # The last one patches a compiled module.
NEMESES = (("--deployed",), ("--turn-on-tls",), ("--membership",), ("--queues",), ("--nodes", "5"))
APPLICATION_ROUTES = ((), *(("--route", route) for route in ROUTES))
ETCD_TRAFFIC = ("etcd", "kubernetes", "kubernetes-create-delete")
# These runs import every test, and run those that use real nodes or optional packages.
WITHOUT_LOCK_FILES = ("3.15", "-q", "-k", "test_main_job or test_readme or test_spans or test_s3")
PLATFORMS = (
    *((platform,) for platform in ("3.11", "3.12", "3.13", "3.14", "3.15", "trixie", "testing")),
    *((tool, *WITHOUT_LOCK_FILES) for tool in ("--pip", "--uv")),
)
MEMORY_LIMITS = (("--mib", "256"), ("--mib", "512"), ("--mib", "256", "--value-bytes", "200"))
FORMER_NAMES = {f"compiled-{name}": name for name in ("robustness", "kubernetes", "etcd-suite")}
WITH_SOAK_TESTS = ("-m", "soak or not soak")
NEMESIS_MINUTES_MAX = 5.0
FUZZ_INPUTS_PER_MINUTE = 60_000  # on a busy machine
FUZZ_INPUTS_MAX = 1_000_000
MUTANTS_PER_MINUTE = 5  # on a busy machine
MUTANTS_MIN = 200  # The score of a smaller sample would fail by chance.
ROUND_OVERRUN_S = 1800  # A round that overruns the campaign's time by this much counts as hung.
INTERRUPTED_S = 30  # to clean up after an interrupt


@dataclass(slots=True)
class Campaign:
    """`command(rng, number, minutes_left)` is the command line of one round.

    The rounds cycle through `modes`, which share the time. `is_random` is false if a second cycle would
    only repeat the first.
    """

    name: str
    share: float
    command: Callable[[random.Random, int, float], list[str]]
    overrun_s: float = ROUND_OVERRUN_S
    modes: int = 1
    is_random: bool = True
    rounds: int = 0
    seconds: float = 0.0
    failures: list[str] = field(default_factory=list)
    last_line: str = ""


def seed_options(rng: random.Random, minutes_left: float) -> list[str]:
    count = max(SEEDS_MIN, min(SEEDS_MAX, int(minutes_left * SEEDS_PER_MINUTE)))
    return ["--seeds", str(count), "--start", str(rng.randrange(1 << 31))]


def simulation(*modes: Sequence[str]) -> Callable[[random.Random, int, float], list[str]]:
    return lambda rng, number, minutes_left: [
        *(sys.executable, "scripts/campaigns/simulate.py", *modes[number % len(modes)]),
        *seed_options(rng, minutes_left),
        *("--jobs", str(os.cpu_count() or 1)),
    ]


def checks(rng: random.Random, _number: int, minutes_left: float) -> list[str]:
    return [sys.executable, "-m", "tests.campaigns.backup_checks", *seed_options(rng, minutes_left)]


def load(_rng: random.Random, number: int, _minutes_left: float) -> list[str]:
    """Uses each kind of store in turn, at a rate that a busy machine can sustain."""
    kinds = installed_kinds()
    return [
        *(sys.executable, "-m", "tests.campaigns.backup_load", "--store", kinds[number % len(kinds)]),
        *("--mib-per-second", "5", "--seconds", "60", "--round-trip", "5"),
    ]


def nightly(rng: random.Random, _number: int, _minutes_left: float) -> list[str]:
    seed = str(rng.randrange(1 << 31))
    return [sys.executable, "-m", "tests.campaigns.nightly", "--store", "ceph", "--seed", seed]


def nemesis(rng: random.Random, number: int, minutes_left: float) -> list[str]:
    """Cycles through a deployed cluster; three bare nodes that turn on TLS; membership changes; five."""
    return [
        *(sys.executable, "scripts/campaigns/nemesis.py"),
        *("--minutes", f"{max(0.5, min(NEMESIS_MINUTES_MAX, minutes_left)):.1f}"),
        *("--seed", str(rng.randrange(1 << 31))),
        *NEMESES[number % len(NEMESES)],
    ]


def endurance(rng: random.Random, _number: int, minutes_left: float) -> list[str]:
    options = ["--minutes", f"{minutes_left:.1f}", "--seed", str(rng.randrange(1 << 31))]
    return [sys.executable, "-m", "tests.campaigns.endurance", *options]


def memory(_rng: random.Random, number: int, _minutes_left: float) -> list[str]:
    return [sys.executable, "-m", "tests.campaigns.memory", *MEMORY_LIMITS[number]]


def applications(rng: random.Random, number: int, _minutes_left: float) -> list[str]:
    route = APPLICATION_ROUTES[number % len(APPLICATION_ROUTES)]
    return [sys.executable, "-m", "tests.applications", *route, "--seed", str(rng.randrange(1 << 31))]


def robustness(rng: random.Random, number: int, _minutes_left: float) -> list[str]:
    traffic = ETCD_TRAFFIC[number % len(ETCD_TRAFFIC)]
    seed = str(rng.randrange(1 << 31))
    return [sys.executable, "-m", "tests.campaigns.etcd_robustness", "--traffic", traffic, "--seed", seed]


def suite(name: str) -> Callable[[random.Random, int, float], list[str]]:
    return lambda *_: [sys.executable, "-m", "tests.campaigns.etcd_suites", name]


def platforms(_rng: random.Random, number: int, _minutes_left: float) -> list[str]:
    return ["scripts/campaigns/newcomer", *PLATFORMS[number]]


def siege(_rng: random.Random, _number: int, minutes_left: float) -> list[str]:
    return [sys.executable, "scripts/campaigns/siege.py", "--minutes", f"{max(1.0, minutes_left):.1f}"]


def failover(rng: random.Random, _number: int, _minutes_left: float) -> list[str]:
    return [sys.executable, "-m", "tests.campaigns.failover", "--seed", str(rng.randrange(1 << 31))]


def planned_work(_rng: random.Random, _number: int, _minutes_left: float) -> list[str]:
    return [sys.executable, "-m", "tests.campaigns.planned_work"]


def fuzz(rng: random.Random, number: int, minutes_left: float) -> list[str]:
    """Alternates the two engines, since random mutation reaches C decoders that coverage cannot see."""
    inputs = max(10_000, min(FUZZ_INPUTS_MAX, int(minutes_left * FUZZ_INPUTS_PER_MINUTE)))
    engine = [] if number % 2 == 0 else ["--engine", "mutation"]
    seed = str(rng.randrange(1 << 31))
    return [sys.executable, "scripts/campaigns/fuzz.py", "--inputs", str(inputs), "--seed", seed, *engine]


def mutation(rng: random.Random, _number: int, minutes_left: float) -> list[str]:
    mutants = max(MUTANTS_MIN, int(minutes_left * MUTANTS_PER_MINUTE))
    seed = str(rng.randrange(1 << 31))
    return [sys.executable, "-m", "tests.campaigns.mutation", "--mutants", str(mutants), "--seed", seed]


def pytest(*arguments: str) -> Callable[[random.Random, int, float], list[str]]:
    def command(rng: random.Random, _number: int, _minutes_left: float) -> list[str]:
        seed = str(rng.randrange(1 << 31))
        options = ["--all", "--hypothesis-profile=soak", f"--hypothesis-seed={seed}"]
        return ["env", f"{FIRST_SEED}={seed}", sys.executable, "-m", "pytest", "-q", *options, *arguments]

    return command


def compiled_fuzz(rng: random.Random, _number: int, minutes_left: float) -> list[str]:
    """Always uses random mutation, since coverage cannot see into compiled modules."""
    return fuzz(rng, 1, minutes_left)


def compiled(
    command: Callable[[random.Random, int, float], list[str]],
) -> Callable[[random.Random, int, float], list[str]]:
    return lambda *arguments: [
        "scripts/compiled" if word == sys.executable else word for word in command(*arguments)
    ]


def campaigns() -> list[Campaign]:
    return [
        Campaign(
            "smoke",
            0.005,
            pytest("-m", "soak", "tests/campaigns/test_soak.py"),
            overrun_s=3600,
            is_random=False,
        ),
        Campaign(
            "fast-tests",
            0.005,
            lambda *_: ["scripts/test", "--all", "-m", "not slow and not soak"],
            overrun_s=3600,
            is_random=False,
        ),
        Campaign(
            "simulation", 0.20, simulation(*INTERPRETED_SIMULATIONS), modes=len(INTERPRETED_SIMULATIONS)
        ),
        Campaign(
            "planted-bugs", 0.01, pytest("-m", "soak", "tests/sim"), overrun_s=3 * 3600, is_random=False
        ),
        Campaign("exhaustive", 0.005, pytest("-m", "soak", "tests/exhaustive"), is_random=False),
        Campaign("backups", 0.10, simulation(["--backups"])),
        Campaign("checks", 0.01, checks),
        Campaign(
            "ceph-18", 0.005, lambda *_: ["scripts/campaigns/ceph", "18"], overrun_s=3600, is_random=False
        ),
        Campaign(
            "ceph-20", 0.005, lambda *_: ["scripts/campaigns/ceph", "20"], overrun_s=3600, is_random=False
        ),
        Campaign(
            "ceph-faults",
            0.005,
            lambda *_: [sys.executable, "-m", "tests.campaigns.replicated_ceph"],
            overrun_s=3600,
            is_random=False,
        ),
        Campaign(
            "runbook",
            0.005,
            pytest("-m", "soak", "tests/campaigns/test_runbook.py", "tests/campaigns/test_runbook_pods.py"),
            overrun_s=7200,
            is_random=False,
        ),
        Campaign(
            "operator", 0.005, pytest("-m", "soak", "tests/campaigns/careless_operator"), overrun_s=7200
        ),
        Campaign("nightly", 0.005, nightly, overrun_s=4 * 3600, is_random=False),
        Campaign("load", 0.05, load, modes=len(installed_kinds())),
        Campaign("nemesis", 0.15, nemesis, modes=len(NEMESES)),
        Campaign("endurance", 0.10, endurance, overrun_s=2 * 3600),
        Campaign("memory", 0.005, memory, modes=len(MEMORY_LIMITS), is_random=False),
        Campaign("applications", 0.02, applications, modes=len(APPLICATION_ROUTES)),
        Campaign("robustness", 0.05, compiled(robustness), modes=len(ETCD_TRAFFIC)),
        Campaign("kubernetes", 0.005, compiled(suite("kubernetes")), is_random=False),
        *(Campaign(name, 0.005, suite(name), is_random=False) for name in ("npm", "python", "jetcd")),
        Campaign("etcd-suite", 0.005, compiled(suite("etcd")), overrun_s=2 * 3600, is_random=False),
        Campaign("etcd", 0.01, pytest("-m", "soak", "tests/etcd")),
        Campaign(
            "cluster",
            0.05,
            pytest(
                "-m",
                "soak",
                "tests/cluster",
                "tests/chart",
                "tests/applications",
                "tests/contract/test_h2spec.py",
                "tests/contract/test_http_repeated_over_tls.py",
            ),
            overrun_s=3 * 3600,
        ),
        Campaign("console", 0.005, pytest("-m", "soak", "tests/console"), is_random=False),
        Campaign("objects", 0.01, pytest("-m", "soak", "tests/embedded")),
        Campaign("releases", 0.01, pytest("-m", "soak", "tests/releases"), overrun_s=2 * 3600),
        Campaign(
            "dependencies",
            0.005,
            pytest("-m", "soak", "tests/campaigns/test_dependencies.py"),
            is_random=False,
        ),
        Campaign("platforms", 0.005, platforms, overrun_s=3600, modes=len(PLATFORMS), is_random=False),
        Campaign(
            "rollbacks",
            0.005,
            pytest("-m", "soak", "tests/campaigns/test_rollbacks.py"),
            overrun_s=3600,
            is_random=False,
        ),
        Campaign(
            "auto-restore",
            0.005,
            pytest("-m", "soak", "tests/campaigns/test_auto_restore.py"),
            overrun_s=3600,
            is_random=False,
        ),
        Campaign(
            "helm",
            0.005,
            pytest(
                "-m", "soak", "tests/campaigns/test_helm_pods.py", "tests/campaigns/test_helm_defaults.py"
            ),
            overrun_s=3600,
            is_random=False,
        ),
        Campaign(
            "docker-build",
            0.005,
            pytest("-m", "soak", "tests/campaigns/test_docker_build.py"),
            overrun_s=3600,
            is_random=False,
        ),
        Campaign(
            "installation",
            0.005,
            pytest("-m", "soak", "tests/campaigns/test_installation.py"),
            overrun_s=3600,
            is_random=False,
        ),
        Campaign("siege", 0.05, siege),
        Campaign("failover", 0.10, failover),
        Campaign("planned-work", 0.05, planned_work),
        Campaign("fuzz", 0.10, fuzz, modes=2),
        Campaign("crashes", 0.10, pytest(*WITH_SOAK_TESTS, "tests/fault")),
        Campaign(
            "examples",
            0.10,
            pytest(*WITH_SOAK_TESTS, "tests/unit", "tests/contract/test_delegation.py", "tests/isolation"),
        ),
        Campaign("mutation", 0.10, mutation, overrun_s=2 * 3600),
        Campaign("compiled-simulation", 0.10, compiled(simulation(*SIMULATIONS)), modes=len(SIMULATIONS)),
        Campaign("compiled-nemesis", 0.15, compiled(nemesis), modes=len(NEMESES)),
        Campaign("compiled-fuzz", 0.10, compiled(compiled_fuzz)),
    ]


def main() -> int:
    options = _options()
    chosen = [campaign for campaign in campaigns() if not options.only or campaign.name in options.only]
    if options.list:
        print(*(campaign.name for campaign in chosen), sep="\n")
        return 0
    total = sum(candidate.share for candidate in chosen)
    logs = ROOT / "build" / "soak" / time.strftime("%Y%m%d-%H%M%S")
    logs.mkdir(parents=True)
    print(f"soak: {options.minutes:g} minutes, seed {options.seed}, output in {logs}", flush=True)
    for campaign in chosen:
        run(
            campaign,
            options.minutes * campaign.share / total,
            random.Random(f"{options.seed}{campaign.name}"),
            logs,
        )
    return summary(chosen)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=60.0, help="total time for all campaigns (60)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 31), help="master seed (random)")
    parser.add_argument(
        "--only",
        action="append",
        type=lambda name: FORMER_NAMES.get(name, name),
        choices=[campaign.name for campaign in campaigns()],
        help="run only this campaign; can be repeated",
    )
    parser.add_argument("--list", action="store_true", help="only print the names of the campaigns")
    return parser.parse_args()


def run(campaign: Campaign, minutes: float, rng: random.Random, logs: Path) -> None:
    """Runs each mode once, and more rounds until the time is up."""
    started = time.monotonic()
    while campaign.rounds < campaign.modes or (
        campaign.is_random and time.monotonic() - started < minutes * 60
    ):
        left_s = max(0.0, minutes * 60 - (time.monotonic() - started))
        modes_left = campaign.modes - campaign.rounds % campaign.modes
        command = campaign.command(rng, campaign.rounds, left_s / 60 / modes_left)
        log = logs / f"{campaign.name}-{campaign.rounds}.log"
        failure = run_round(command, log, left_s + campaign.overrun_s)
        campaign.rounds += 1
        campaign.last_line = _last_line(log)
        print(f"{campaign.name} {campaign.rounds}: {campaign.last_line}", flush=True)
        if failure:
            campaign.failures.append(f"{failure}: {shlex.join(command)}   # {log}")
            print(f"FAILED {campaign.failures[-1]}", flush=True)
    campaign.seconds = time.monotonic() - started


def run_round(command: list[str], log: Path, timeout_s: float) -> str:
    """Runs one round, stops its processes, and returns the failure, if any."""
    # `nohup` and `&` ignore these signals, which the tests need. Unlike that, a handler is not inherited.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
        try:
            code = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return f"timed out after {timeout_s:.0f} s"
        finally:
            _end(process)
    return "" if code == 0 else f"exit code {code}"


def _end(process: subprocess.Popen[bytes]) -> None:
    """Sends SIGINT first, so that the campaign can stop its nodes and delete its namespaces."""
    for number in (signal.SIGINT, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(INTERRUPTED_S)


def _last_line(log: Path) -> str:
    lines = log.read_text(errors="replace").splitlines()
    return next((line for line in reversed(lines) if line.strip()), "no output")


def summary(done: list[Campaign]) -> int:
    print(f"\n{'campaign':19}  rounds  minutes  failed")
    for campaign in done:
        minutes = campaign.seconds / 60
        print(f"{campaign.name:19}  {campaign.rounds:6}  {minutes:7.1f}  {len(campaign.failures):6}")
        for failure in campaign.failures:
            print(f"    {failure}")
    failed = sum(len(campaign.failures) for campaign in done)
    print(f"soak: {sum(campaign.rounds for campaign in done)} rounds, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
