"""Applies the faults in a random order, and fails if an example recovers too slowly."""

import argparse
import os
import random
import sys
import tempfile
from collections.abc import Callable
from itertools import product
from pathlib import Path

from tests.applications.catalog import Application
from tests.applications.deployment import Deployment, running_examples
from tests.applications.faults import FAULTS, RECOVERY_S, allowed_s, apply
from tests.applications.network import NETWORK_FAULTS, NODES, examples_behind
from tests.applications.routes import ROUTES


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.applications", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--only", action="append", metavar="FAULT", help="Apply only this fault.")
    parser.add_argument("--route", choices=ROUTES, help="Break each node behind this route. Needs root.")
    arguments = parser.parse_args()
    by_name = {fault.__name__: fault for fault in (NETWORK_FAULTS if arguments.route else FAULTS)}
    order, names = random.Random(arguments.seed), arguments.only or list(by_name)
    if not by_name.keys() >= set(names):
        parser.error(f"--only: choose from {', '.join(by_name)}")
    print(f"seed {arguments.seed}", flush=True)
    is_late = False
    with tempfile.TemporaryDirectory(prefix="raftkv-") as directory:
        if arguments.route:
            cases = list(product(names, NODES))
            with examples_behind(arguments.route, Path(directory)) as site:
                for name, node in order.sample(cases, len(cases)):
                    took_s = site.apply(by_name[name], node)
                    is_late |= report(f"{name} {node}", took_s, site.deployment, lambda _: RECOVERY_S)
        else:
            with running_examples(Path(directory)) as deployment:
                for name in order.sample(names, len(names)):
                    is_late |= report(name, apply(by_name[name], deployment), deployment, allowed_s)
    return int(is_late)


def report(
    fault: str,
    took_s: dict[Application, float],
    deployment: Deployment,
    limit_s: Callable[[Application], float],
) -> bool:
    """Prints the recovery times, and returns whether any is too long."""
    # With more runnable processes than cores, everything takes proportionally longer.
    slowdown = max(1, os.getloadavg()[0] / len(os.sched_getaffinity(0)))
    times = ", ".join(f"{each.name} {seconds:.1f} s" for each, seconds in took_s.items())
    print(f"{fault} (load factor {slowdown:.1f}): {times}", flush=True)
    late = [each for each, seconds in took_s.items() if seconds > limit_s(each) * slowdown]
    for each in late:
        print(deployment.instances[each.name].describe("recovered too slowly"), flush=True)
    return bool(late)


if __name__ == "__main__":
    sys.exit(main())
