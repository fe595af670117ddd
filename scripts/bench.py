#!/usr/bin/env python3
"""Benchmarks raftkv and comparable systems under the same load, in alternating rounds.

    scripts/bench.py                 all systems and cases
    scripts/bench.py --bars          only the cases that have a target ratio
    scripts/bench.py --quick         the same, with three rounds of two seconds per case
    scripts/bench.py --matrix        both builds and etcd: rates, CPU time, failover, memory; about 8 minutes
    scripts/bench.py --jobs [KEYS]   heavy jobs on 500,000 keys, and how long others wait, against etcd
    scripts/bench.py --release       the CPU time of small requests, against the latest release
    scripts/bench.py --flat-cost     cost and memory as the data grows: about 3 minutes
    scripts/bench.py --values-in-store GIB   this many GiB of values in a real Ceph
    scripts/bench.py --write-docs    copies the latest results of --matrix and --jobs into README and docs/

The script starts and stops every system itself, on loopback, with fresh data on the same disk. It skips a
system that is not installed; --install installs the missing packages and needs root. Results are written to
--output as JSON after every round, and the tables are printed at the end. The exit code is 1 if a sample
failed, and 2 if nothing could be measured. docs/benchmarks.md explains the cases.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from installed import ROOT

from loadtest.bench import flat_cost, jobs, matrix, pages, regression, results, values_in_store
from loadtest.bench.builds import Compiled
from loadtest.bench.campaign import run_round, sync_ms
from loadtest.bench.requests import Case
from loadtest.bench.systems import SYSTEMS, System
from scripts.wheel_build.environment import compiled_packages

PACKAGES = ("wrk", "etcd-server", "golang-go", "golang-etcd-server-dev")
CONNECTIONS = (1, 16, 64, 256)
VALUE_BYTES = (128, 4096)
START_SECONDS = 8  # per system and round: start, warm-up, fill and stop
CASE_SECONDS = 1  # overhead per case, excluding the load


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, help="default: 5, or 3 with --quick or --matrix")
    parser.add_argument("--seconds", type=int, help="per case; default: 5, or 2 with --quick or --matrix")
    parser.add_argument("--quick", action="store_true", help="a short trial run of --bars")
    parser.add_argument("--bars", action="store_true", help="only cases with a target ratio")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), metavar="NAME")
    parser.add_argument(
        "--operations", nargs="+", choices=["put", "get", "stale", "mix", "batch"], metavar="NAME"
    )
    parser.add_argument("--connections", nargs="+", type=int, default=CONNECTIONS, metavar="N")
    parser.add_argument("--value-bytes", nargs="+", type=int, default=VALUE_BYTES, metavar="N")
    parser.add_argument(
        "--directory", type=Path, default=ROOT / "build" / "bench", help="directory for data and results"
    )
    parser.add_argument("--output", type=Path, help="results file; default: results.json in --directory")
    parser.add_argument(
        "--matrix",
        nargs="?",
        const="",
        metavar="TEXT",
        help="run the cases of matrix.py, or only those whose name contains TEXT",
    )
    parser.add_argument(
        "--jobs",
        nargs="?",
        type=int,
        const=jobs.KEYS,
        metavar="KEYS",
        help="run heavy jobs, without etcd if --systems is raftkv; writes jobs-KEYS.json",
    )
    parser.add_argument(
        "--release",
        type=int,
        nargs="?",
        const=regression.KEYS,
        metavar="KEYS",
        help="compare small requests on random keys with the latest release",
    )
    parser.add_argument(
        "--flat-cost",
        nargs="*",
        choices=flat_cost.PARTS,
        metavar="PART",
        help=f"measure cost and memory as data grows; the parts are {', '.join(flat_cost.PARTS)}",
    )
    parser.add_argument("--values-in-store", type=float, metavar="GIB", help="store values in a real Ceph")
    parser.add_argument("--write-docs", action="store_true", help="copy the latest results into the manual")
    parser.add_argument("--install", action="store_true", help=f"first apt-get install {' '.join(PACKAGES)}")
    options = parser.parse_args()
    if options.jobs is not None and (options.jobs <= 0 or options.jobs % 100):
        parser.error("--jobs takes a positive multiple of 100")
    options.bars = options.bars or options.quick
    short = options.quick or options.matrix is not None
    options.rounds = options.rounds or (3 if short else 5)
    options.seconds = options.seconds or (2 if short else 5)
    options.output = options.output or options.directory / "results.json"
    return options


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as after Ctrl-C
    if options.install:
        install()
    options.directory.mkdir(parents=True, exist_ok=True)
    if options.write_docs:
        written = pages.write(options.directory, ROOT)
        print(f"wrote {', '.join(written)}" if written else f"{options.directory} has no results")
        return 0 if written else 2
    if options.matrix is not None:
        return matrix.run(
            compiled(options), options.rounds, options.seconds, options.directory, options.matrix
        )
    if options.release:
        return regression.run(options.release, options.rounds, options.directory)
    if options.jobs:
        with_etcd = any(name.startswith("etcd") for name in options.systems)
        return jobs.run(compiled(options), options.jobs, options.directory, with_etcd=with_etcd)
    if options.flat_cost is not None:
        return flat_cost.run(options.directory, options.flat_cost or flat_cost.PARTS, quick=options.quick)
    if options.values_in_store:
        return values_in_store.run(options.directory, options.values_in_store)
    plan = make_plan(options)
    if not plan:
        print("nothing to measure", file=sys.stderr)
        return 2
    samples, metadata = run(options, plan)
    return report(samples, metadata)


def compiled(options: argparse.Namespace) -> Compiled:
    return Compiled(options.directory / "programs", compiled_packages())


def install() -> None:
    # Do not start services.
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "RUNLEVEL": "1"}
    command = ["apt-get", "install", "-y", "--no-install-recommends", *PACKAGES]
    subprocess.run(["apt-get", "update", "-qq"], check=True, timeout=600)
    subprocess.run(command, check=True, timeout=1800, env=environment)


def make_plan(options: argparse.Namespace) -> list[tuple[System, list[Case]]]:
    plan: list[tuple[System, list[Case]]] = []
    for name in options.systems:
        system = SYSTEMS[name](options.directory / "programs")
        missing = system.missing()
        if missing is not None:
            print(f"skipping {name}: {missing}", file=sys.stderr)
        elif cases := select_cases(system, options):
            plan.append((system, cases))
    return plan


def select_cases(system: System, options: argparse.Namespace) -> list[Case]:
    operations = [each for each in system.operations if each in (options.operations or system.operations)]
    cases = [
        Case(operation, size, connections)
        for operation in operations
        for size in options.value_bytes
        for connections in (options.connections if operation != "batch" else [results.BATCH_CONNECTIONS])
    ]
    if not options.bars:
        return cases
    wanted = {side for bar in results.BARS for side in (bar.over, bar.under)}
    return [case for case in cases if (system.name, case) in wanted]


def run(
    options: argparse.Namespace, plan: list[tuple[System, list[Case]]]
) -> tuple[list[results.Sample], dict[str, Any]]:
    count = sum(len(cases) for _, cases in plan)
    estimate = options.rounds * (count * (options.seconds + CASE_SECONDS) + len(plan) * START_SECONDS)
    print(
        f"{len(plan)} systems, {count} cases, {options.rounds} rounds: about {estimate / 60:.0f} minutes",
        flush=True,
    )
    metadata = describe_run(options, [system for system, _ in plan])
    samples: list[results.Sample] = []
    with tempfile.TemporaryDirectory(prefix="data-", dir=options.directory) as directory:
        for number in range(1, options.rounds + 1):
            median, p99 = sync_ms(Path(directory))
            metadata["sync_ms"].append({"round": number, "median": median, "p99": p99})
            print(f"{number}  fdatasync of 4 KiB: median {median:.2f} ms, p99 {p99:.2f} ms", flush=True)
            samples += run_round(
                number, plan, Path(directory), options.seconds, lambda text: print(text, flush=True)
            )
            save(options.output, samples, metadata)
    return samples, metadata


def describe_run(options: argparse.Namespace, systems: list[System]) -> dict[str, Any]:
    memory = Path("/proc/meminfo").read_text().split()[1]
    models = [
        line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")
    ]
    file_system = subprocess.run(
        ["findmnt", "-no", "FSTYPE", "-T", str(options.directory)],
        capture_output=True,
        text=True,
        check=False,
    )
    return {
        "date": time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime()),
        "command": shlex.join(["scripts/bench.py", *sys.argv[1:]]),
        "cores": os.cpu_count(),
        "processor": models[0].partition(":")[2].strip() if models else platform.machine(),
        "memory_gib": round(int(memory) / 2**20),
        "kernel": platform.release(),
        "file_system": file_system.stdout.strip(),
        "python": platform.python_version(),
        "load_average_before": os.getloadavg()[0],
        "systems": {system.name: {"about": system.about, "version": system.version()} for system in systems},
        "sync_ms": [],
    }


def save(path: Path, samples: list[results.Sample], metadata: dict[str, Any]) -> None:
    document = {
        "about": metadata,
        "bars": [asdict(each) for each in results.verdicts(samples)],
        "samples": [each.document() for each in samples],
    }
    scratch = path.with_suffix(".new")
    scratch.write_text(json.dumps(document, indent=1) + "\n")
    scratch.replace(path)


def report(samples: list[results.Sample], metadata: dict[str, Any]) -> int:
    date, cores = metadata["date"], metadata["cores"]
    print(f"\n{date}, {cores} cores ({metadata['processor']}), {metadata['file_system']}")
    print(f"{metadata['command']}\n")
    print(results.table(samples), "\n\nCPU seconds are per 1,000 operations.\n", sep="")
    print(results.bars_table(samples))
    neighbours = sorted(each.neighbours_cpu_share for each in samples if not each.problem)
    if neighbours:
        print(f"\nother processes used {neighbours[len(neighbours) // 2]:.0%} of the machine (median)")
    return report_failures(samples)


def report_failures(samples: list[results.Sample]) -> int:
    failed = results.problems(samples)
    print(
        "\n".join(["", "FAILED", *failed])
        if failed
        else "every request succeeded and every sampled key was correct"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
