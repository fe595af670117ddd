#!/usr/bin/env python3
"""Simulates whole clusters in one process. A seed determines a run.

The real engine, journal, state machine and snapshots run on simulated time, networks and disks (tests/sim).
With --program, all of `raftkv serve` and its clients do (tests/sim/program).

    simulate.py --seeds 1000 --nodes 3    run seeds 0 to 999
    simulate.py --seed 4711 --trace       run one seed, and print every event
    simulate.py --members                 add and remove members, and wipe their disks
    simulate.py --read-lease              use leader leases for reads, with accurate clocks
    simulate.py --busy-writers            make leaders delay their commits, and interrupt those delays
    simulate.py --large-state             make the state far larger than the log in memory
    simulate.py --program                 run the whole program, including HTTP and clients
    simulate.py --program --stores        move, lose, fill and damage the store and its mirror
    simulate.py --program --slow          keep links, disks and name lookups slow for the whole run
    simulate.py --program --recovery      recover a cluster or copy it, and bring its old machines back
    simulate.py --program --histories     roll back some or all disks, during store outages and elections
    simulate.py --program --retries       repeat writes for days, through crashes and a restore
    simulate.py --program --queues        run a work queue through faults, a full quota and a restore
    simulate.py --program --sites         priorities, a distant voter, demotions, and rehearsed recoveries
    simulate.py --backups                 lose the disks, and restore from the store
    simulate.py --stock                   run unmodified PySyncObj, which must show violations
    simulate.py --mutant all              plant each known bug in turn, and expect a violation

The exit status is 0 if there was no violation or, with --stock or --mutant, if violations were found.
"""

from __future__ import annotations

import argparse
import collections
import functools
import gc
import itertools
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import TYPE_CHECKING

import installed  # noqa: F401  # so that the packages are found

if TYPE_CHECKING:
    from tests.sim.mutants import Mutant

MUTANT_SEEDS_MAX = 1000
SEEDS_PER_PROCESS = 200  # A process retains about 4 MB for each seed, so it is replaced after this many.


def main() -> int:
    options = _options()
    if os.environ.get("PYTHONHASHSEED") != "0":  # sets of names iterate in the order of their hashes
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, *sys.argv])
    prepare(options.program)
    if options.list_mutants:
        for mutant in _mutants(_program_kind(options)):
            print(f"{mutant.name:28} {mutant.description}")
        return 0
    if options.mutant is not None:
        return _find_mutants(options)
    return _simulate(options)


def prepare(program: bool) -> None:
    """Runs in each process before it imports raftkv."""
    gc.set_threshold(200_000)  # Imports and runs create many objects that stay.
    logging.disable(logging.CRITICAL)  # nodes log every fault; the transcript has them all in order
    if program:
        from tests.sim.program import system

        system.install()


def _program_kind(options: argparse.Namespace) -> str:
    """Returns which kind of whole-program run the options ask for, or ""."""
    if not options.program:
        return ""
    if options.slow:
        return "slow-read-lease" if options.read_lease else "slow"
    if options.sites:
        return "sites"
    if options.histories:
        return "histories"
    if options.queues:
        return "queues"
    if options.retries:
        return "retries"
    if options.recovery:
        return "recovery"
    return "stores" if options.stores else "program"


def _mutants(kind: str) -> Sequence[Mutant]:
    if kind == "stores":
        from tests.sim.program.store_mutants import MUTANTS
    elif kind == "sites":
        from tests.sim.program.sites_world import MUTANTS
    elif kind == "histories":
        from tests.sim.program.history_world import MUTANTS
    elif kind == "queues":
        from tests.sim.program.queue_world import MUTANTS
    elif kind == "retries":
        from tests.sim.program.retry_world import MUTANTS
    elif kind == "recovery":
        from tests.sim.program.recovery_world import MUTANTS
    elif kind.startswith("slow"):
        from tests.sim.program.slow_mutants import MUTANTS
    elif kind == "program":
        from tests.sim.program.mutants import MUTANTS
    else:
        from tests.sim.mutants import MUTANTS
    return MUTANTS


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, help="number of seeds (default: 100, or 1000 with --mutant)")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--start", type=int, help="first seed (default: 0, or one known to find the mutant)")
    parser.add_argument("--nodes", type=int, help="cluster size: 1, 3 or 5 (default: 3, or the mutant's)")
    parser.add_argument("--jobs", type=int, default=1, help="number of processes (default: 1)")
    parser.add_argument("--stock", action="store_true", help="run PySyncObj as released instead of raftkv")
    parser.add_argument("--program", action="store_true", help="run the whole program, and its clients")
    parser.add_argument(
        "--values", action="store_true", help="with --program: only seeds with values in the store"
    )
    parser.add_argument("--stores", action="store_true", help="with --program: an operator of the stores")
    parser.add_argument("--slow", action="store_true", help="with --program: slowness that never heals")
    parser.add_argument("--recovery", action="store_true", help="with --program: old machines return")
    parser.add_argument("--sites", action="store_true", help="with --program: placement and rehearsals")
    parser.add_argument("--histories", action="store_true", help="with --program: rolled-back disks")
    parser.add_argument("--queues", action="store_true", help="with --program: work queues")
    parser.add_argument("--retries", action="store_true", help="with --program: long-lived idempotency keys")
    parser.add_argument("--scenario", metavar="NAME", help="with --program: only seeds of this scenario")
    parser.add_argument("--members", action="store_true", help="add, promote, remove and wipe members")
    parser.add_argument("--read-lease", action="store_true", help="use leader leases for reads")
    parser.add_argument("--busy-writers", action="store_true", help="make leaders delay their commits")
    parser.add_argument("--large-state", action="store_true", help="let the state outgrow the log in memory")
    parser.add_argument("--backups", action="store_true", help="restore from a store that also has faults")
    parser.add_argument("--mutant", metavar="NAME", help="plant this bug; `all` plants each in turn")
    parser.add_argument("--list-mutants", action="store_true")
    parser.add_argument("--trace", action="store_true", help="print every event")
    parser.add_argument("--hashes", action="store_true", help="print each seed's trace hash")
    return parser.parse_args()


def run(job: tuple[int, int, str, str | None, bool]) -> object:
    """Runs one seed."""
    from tests.sim.mutants import find, planted

    seed, nodes, kind, mutant, trace = job
    transcript = print if trace else None
    with planted(None if mutant is None else find(mutant, _mutants(kind))):
        return _kind(kind)(seed, nodes, transcript)


def _kind(name: str) -> Callable[[int, int, Callable[[str], None] | None], object]:
    match name:
        case "stock":
            from tests.sim.stock import run_stock

            return run_stock
        case "members":
            from tests.sim.members import run_members

            return run_members
        case "read-lease":
            from tests.sim.read_lease import run_read_lease

            return run_read_lease
        case "busy-writers":
            from tests.sim.busy_writers import run_busy_writers

            return run_busy_writers
        case "large-state":
            from tests.sim.large_state import run_large_state

            return run_large_state
        case "backups":
            from tests.sim.backups import run_backups

            return run_backups
        case "stores":
            from tests.sim.program.store_world import run_stores

            return run_stores
        case "sites":
            from tests.sim.program.sites_world import run_sites

            return run_sites
        case "histories":
            from tests.sim.program.history_world import run_histories

            return run_histories
        case "queues":
            from tests.sim.program.queue_world import run_queues

            return run_queues
        case "retries":
            from tests.sim.program.retry_world import run_retries

            return run_retries
        case "recovery":
            from tests.sim.program.recovery_world import run_recovery

            return run_recovery
        case "slow" | "slow-read-lease":
            from tests.sim.program.slow_world import run_slow

            return functools.partial(run_slow, read_lease=name != "slow")
        case "program":
            from tests.sim.program.world import run_program

            return run_program
    from tests.sim.node import run_node

    return run_node


def _results(
    options: argparse.Namespace, seeds: Sequence[int], nodes: int, mutant: Mutant | None = None
) -> Iterator:
    kinds = {
        "stock": options.stock,
        _program_kind(options): options.program,
        "members": options.members or (mutant is not None and mutant.members),
        "read-lease": options.read_lease or (mutant is not None and mutant.read_lease),
        "busy-writers": options.busy_writers,
        "large-state": options.large_state,
        "backups": options.backups or (mutant is not None and mutant.backups),
    }
    kind = next((name for name, chosen in kinds.items() if chosen), "nodes")
    jobs = [(seed, nodes, kind, mutant and mutant.name, options.trace) for seed in seeds]
    if options.jobs == 1:
        yield from map(run, jobs)
        return
    context = multiprocessing.get_context("spawn")
    batch = SEEDS_PER_PROCESS * options.jobs
    for start in range(0, len(jobs), batch):
        # Unlike multiprocessing.Pool, this pool raises an error if one of its processes dies.
        with ProcessPoolExecutor(options.jobs, context, prepare, (options.program,)) as pool:
            yield from pool.map(run, jobs[start : start + batch])


def _seeds(options: argparse.Namespace, default: int, first: int = 0) -> range:
    if options.seed is not None:
        return range(options.seed, options.seed + 1)
    start = first if options.start is None else options.start
    return range(start, start + (options.seeds or default))


def _simulate(options: argparse.Namespace) -> int:
    seeds: Sequence[int] = _seeds(options, 100)
    nodes = options.nodes or 3
    if options.values or options.scenario:
        from tests.sim.program.shape import PLOTTED_SCENARIOS, SCENARIOS, Shape

        if options.scenario not in (None, *SCENARIOS, *PLOTTED_SCENARIOS):
            sys.exit(f"--scenario must be one of: {', '.join((*SCENARIOS, *PLOTTED_SCENARIOS))}")

        def is_wanted(shape: Shape) -> bool:
            return shape.scenario == options.scenario if options.scenario else shape.values is not None

        chosen = (seed for seed in itertools.count(seeds[0]) if is_wanted(Shape.of(seed)))
        seeds = list(itertools.islice(chosen, len(seeds)))
    started = time.monotonic()
    kinds: collections.Counter[str] = collections.Counter()
    counts: collections.Counter[str] = collections.Counter()
    operations = commits = undecided = violations = 0
    for result in _results(options, seeds, nodes):
        operations += result.operations
        commits += result.committed
        undecided += result.undecided
        counts.update(result.counts)
        if options.hashes:
            print(f"seed {result.seed} trace {result.trace}")
        if result.violation is not None:
            violations += 1
            kinds[result.violation] += 1
            print(f"seed {result.seed}: {result.violation}: {result.message}", flush=True)
    elapsed = time.monotonic() - started
    found = f" ({', '.join(f'{kind} {count}' for kind, count in kinds.most_common())})" if kinds else ""
    print(", ".join(f"{count} {what}" for what, count in sorted(counts.items())))
    what = "stock PySyncObj, " if options.stock else "with changing members, " if options.members else ""
    what = "the whole program, " if options.program else what
    what = "with leases for reads, " if options.read_lease else what
    print(
        f"{what}{nodes} nodes: {len(seeds)} seeds, {violations} violations{found},"
        f" {operations} operations, {commits} entries committed, {undecided} histories undecided,"
        f" {len(seeds) / elapsed:.1f} seeds/s"
    )
    if options.stock:
        return 0 if violations else 1
    if violations:
        return 1
    return 2 if undecided or not seeds else 0  # A run without a verdict is no success.


def _find_mutants(options: argparse.Namespace) -> int:
    from tests.sim.mutants import find

    known = _mutants(_program_kind(options))
    mutants = known if options.mutant == "all" else (find(options.mutant, known),)
    escaped = 0
    for mutant in mutants:
        started = time.monotonic()
        seeds = _seeds(options, MUTANT_SEEDS_MAX, mutant.seed)
        nodes = options.nodes or mutant.nodes
        likely = list(filter(mutant.can_show, seeds)) if options.program else seeds
        for result in _results(options, likely, nodes, mutant):
            if result.violation is not None:
                where = f"seed {result.seed:4} ({result.violation}: {result.message})"
                if "NameError" in result.message or "UnboundLocalError" in result.message:
                    where = f"OUTDATED, since it uses a name that the code no longer has: {where}"
                    escaped += 1
                break
        else:
            where = f"NOT FOUND in {len(seeds)} seeds"
            escaped += 1
        print(f"{mutant.name:28} {time.monotonic() - started:6.1f} s  {where}", flush=True)
    print(f"{len(mutants)} mutants, {len(mutants) - escaped} found")
    return 1 if escaped else 0


if __name__ == "__main__":
    sys.exit(main())
