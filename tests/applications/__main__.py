"""Applies the faults in a random order, and fails if an example recovers too slowly."""

import argparse
import os
import random
import sys
import tempfile
from pathlib import Path

from tests.applications.deployment import running_examples
from tests.applications.faults import FAULTS, allowed_s, apply


def main() -> int:
    by_name = {fault.__name__: fault for fault in FAULTS}
    parser = argparse.ArgumentParser(prog="python -m tests.applications", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--only", action="append", choices=by_name, help="Apply only this fault.")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}", flush=True)
    order, names = random.Random(arguments.seed), arguments.only or list(by_name)
    is_late = False
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-") as directory,
        running_examples(Path(directory)) as apps,
    ):
        for name in order.sample(names, len(names)):
            took_s = apply(by_name[name], apps)
            # With more runnable processes than cores, everything takes proportionally longer.
            slowdown = max(1, os.getloadavg()[0] / len(os.sched_getaffinity(0)))
            times = ", ".join(f"{each.name} {seconds:.1f} s" for each, seconds in took_s.items())
            print(f"{name} (load factor {slowdown:.1f}): {times}", flush=True)
            for each, seconds in took_s.items():
                if seconds > allowed_s(each) * slowdown:
                    is_late = True
                    print(apps.instances[each.name].describe("recovered too slowly"), flush=True)
    return int(is_late)


if __name__ == "__main__":
    sys.exit(main())
