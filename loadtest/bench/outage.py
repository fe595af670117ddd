"""Measures the write outage after the leader is killed: `scripts/bench.py --outage`.

Each round starts each system on fresh data, kills its leader with SIGKILL, and retries a write until another
member acknowledges it. Election timeouts are each system's default, unless `systems.py` sets them.
"""

from __future__ import annotations

import contextlib
import json
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from loadtest.bench.campaign import FAILURES
from loadtest.bench.results import markdown
from loadtest.bench.systems import SYSTEMS, Refused, System

SYSTEM_NAMES = ("raftkv", "etcd-json", "consul", "nats")
SETTLE_SECONDS = 2.0  # lets the followers hear from their leader
OUTAGE_SECONDS_MAX = 60.0


def run(rounds: int, directory: Path) -> int:
    """Prints the results and saves them as `outage.json`. Returns 1 if a system did not recover."""
    systems = [SYSTEMS[name](directory / "programs") for name in SYSTEM_NAMES]
    for system in list(systems):
        if missing := system.missing():
            print(f"skipping {system.name}: {missing}", file=sys.stderr)
            systems.remove(system)
    seconds: dict[str, list[float]] = {system.name: [] for system in systems}
    problems: list[str] = []
    with tempfile.TemporaryDirectory(prefix="data-", dir=directory) as data:
        for number in range(1, rounds + 1):
            for system in systems:
                try:
                    seconds[system.name].append(measure_outage(system, Path(tempfile.mkdtemp(dir=data))))
                    print(f"{number}  {system.name:10} {seconds[system.name][-1]:6.2f} s", flush=True)
                except FAILURES as error:
                    problems.append(f"{system.name}, round {number}: {error}")
    versions = {system.name: system.version() for system in systems}
    document = {"systems": versions, "seconds": seconds, "problems": problems}
    (directory / "outage.json").write_text(json.dumps(document, indent=1) + "\n")
    print(table(seconds), *problems, sep="\n")
    return 1 if problems else 0


def measure_outage(system: System, directory: Path) -> float:
    try:
        system.start(directory)
        system.store(0, "before")
        time.sleep(SETTLE_SECONDS)
        system.find_leader()
        system.kill_leader()
        return until_written(system)
    finally:
        system.stop()


def until_written(system: System) -> float:
    """Returns the seconds until a write is acknowledged. Raises Refused after OUTAGE_SECONDS_MAX."""
    started = time.monotonic()
    while time.monotonic() < started + OUTAGE_SECONDS_MAX:
        with contextlib.suppress(Refused):
            system.find_leader()
            system.store(0, "after")
            return time.monotonic() - started
    raise Refused(f"no write succeeded within {OUTAGE_SECONDS_MAX:g} s")


def table(seconds: Mapping[str, Sequence[float]]) -> str:
    rows = [
        (name, f"{median(each):.2f}", f"{min(each):.2f} to {max(each):.2f}")
        for name, each in seconds.items()
        if each
    ]
    return markdown(("leader killed", "seconds without writes", "range"), rows)
