"""Checks that the CPU time and the memory of bulk operations grow no faster than their data.

Run it with `scripts/bench.py --growth`. Each size has a new, interpreted cluster, and the two alternate.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from loadtest.bench import cases
from loadtest.bench.clusters import Raftkv
from loadtest.bench.costs import VALUE, Target, consume, keys_of, serving
from loadtest.bench.processes import take_peak_bytes
from loadtest.bench.results import markdown

SIZES: Final = (20_000, 200_000)
# How much more a key may cost in the larger case. This allows for sorting, for the processor's caches, and
# for the snapshot that only a large import causes.
EXCESS_MAX: Final = 1.5
CASE_S_MAX: Final = 6.0  # A case begins no further round after this time.
PREFIX: Final = "keys/"


class Sample(NamedTuple):
    client_cpu_s: float
    nodes_cpu_s: float
    command_peak_bytes: float  # 0 if the case runs no command
    node_peak_bytes: float  # of the largest node


FIGURES: Final = (
    ("client's CPU, ms", 1e3),
    ("nodes' CPU, ms", 1e3),
    ("command's memory, MB", 1e-6),
    ("node's memory, MB", 1e-6),
)


def operations(target: Target, count: int) -> dict[str, Callable[[], int | None]]:
    """Writes the keys and their files. An operation returns the peak memory of its command, if it has one."""
    keys, command = keys_of(PREFIX, count), target.raftkv
    target.fill(keys)
    document, lines = target.directory / "keys.json", target.directory / "keys.ndjson"
    document.write_text(json.dumps(dict.fromkeys(keys, VALUE)))
    lines.write_text("".join(json.dumps({"key": key, "value": VALUE}) + "\n" for key in keys))

    def back_up() -> int:
        target.fill(["key"])  # After a write, the previous snapshot can't be reused.
        return command("backup", "create", target.new_path())

    return {
        "paged list": lambda: consume(target.client.list(PREFIX), count),
        "kv list": partial(command, "kv", "list", PREFIX),
        "kv export": partial(command, "kv", "export", "--prefix", PREFIX),
        "watch --initial": partial(command, "watch", "--prefix", PREFIX, "--initial", f"--count={count}"),
        "gets in a batch": partial(target.get_in_batch, keys),
        "backup create DIR": back_up,
        "kv import --dry-run": partial(command, "kv", "import", document, "--dry-run"),
        "kv import of NDJSON": partial(command, "kv", "import", lines),
        "kv import of JSON": partial(command, "kv", "import", document),
    }


def run(directory: Path, text: str, rounds: int, sizes: Sequence[int] = SIZES) -> int:
    """Measures the cases whose name contains `text`. Returns 1 if a figure grows too fast."""
    limit, has_missed = EXCESS_MAX * sizes[1] / sizes[0], False
    with (
        serving(Raftkv(cases.INTERPRETED), directory) as small,
        serving(Raftkv(cases.INTERPRETED), directory) as large,
    ):
        sides = [(each, operations(each, count)) for each, count in zip((small, large), sizes, strict=True)]
        if not (names := [name for name in sides[0][1] if text in name]):
            sys.exit(f"no case contains {text!r}")
        print(f"From {sizes[0]:,} to {sizes[1]:,} keys, a figure may grow {limit:g} times.\n")
        print(markdown(("", *(title for title, _ in FIGURES)), ()), flush=True)
        for name in names:
            figures = take_rounds([(target, work[name]) for target, work in sides], rounds)
            cells = [name]
            for (_, scale), few, many in zip(FIGURES, *figures, strict=True):
                verdict = " MISSED" if many > few * limit else ""
                has_missed |= bool(verdict)
                cells.append(
                    f"{few * scale:,.0f} to {many * scale:,.0f}: {many / few:.1f}{verdict}" if few else ""
                )
            print(f"| {' | '.join(cells)} |", flush=True)
    return int(has_missed)


def take_rounds(sides: Sequence[tuple[Target, Callable[[], int | None]]], rounds: int) -> list[Sample]:
    """Returns the medians of each side."""
    deadline = time.monotonic() + CASE_S_MAX
    samples: list[list[Sample]] = []
    while not samples or (len(samples) < rounds and time.monotonic() < deadline):
        samples.append([take_sample(*side) for side in sides])
    return [Sample(*map(median, zip(*side, strict=True))) for side in zip(*samples, strict=True)]


def take_sample(target: Target, work: Callable[[], int | None]) -> Sample:
    peaks: list[int] = []
    for pid in target.cluster.pids:
        take_peak_bytes(pid)
    cost = target.measure(lambda: peaks.append(work() or 0))
    node_peak_bytes = max(map(take_peak_bytes, target.cluster.pids))
    return Sample(cost.command_cpu_s or cost.client_cpu_s, cost.nodes_cpu_s, peaks[0], node_peak_bytes)
