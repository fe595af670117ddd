"""Copies the latest results into the manual and README: `scripts/bench.py --write-docs`.

A page marks each place with `<!-- measured: NAME -->` and `<!-- end -->`. A place whose benchmark has left no
results stays as it is.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

from loadtest.bench import jobs, matrix
from loadtest.bench.chart import durations_svg

PAGES: Final = ("README.md", "docs/benchmarks.md")
CHART: Final = "images/jobs.svg"  # in docs/
SIDES: Final = ("compiled", "interpreted", "etcd")
REQUESTS: Final = {
    "put": "put, {}",
    "get": "linearizable get, {}",
    "update": "compare-and-put, {}",
    "list": "list of 500 values of {}",
}
HEADLINES: Final = {
    "put of 128 B, one client": matrix.etcd_case_name("put", 128, 1, "leader"),
    "put at the leader, 64 clients": matrix.etcd_case_name("put", 128, 64, "leader"),
    "put through a follower, 64 clients": matrix.etcd_case_name("put", 128, 64, "follower"),
    "transaction (compare-and-put of 2 KB), 64 clients": matrix.etcd_case_name("update", 2000, 64, "leader"),
    "linearizable get, 64 clients": matrix.etcd_case_name("get", 128, 64, "leader"),
    "list of 500 values of 2 KB, 8 clients": matrix.etcd_case_name("list", 2000, 8, "leader"),
}
_PLACE: Final = re.compile(r"(<!-- measured: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


def write(directory: Path, root: Path) -> list[str]:
    """Reads the results in `directory`, and returns the names of the places that it has filled."""
    texts: dict[str, str] = {}
    if (path := directory / matrix.RESULTS).exists():
        results = json.loads(path.read_text())
        texts |= _etcd_api(results) | {"own-api": _own_api(results), "failover": _failover(results)}
    run = jobs.saved(directory, jobs.KEYS)
    if run is not None and run.etcd:
        texts["jobs"] = _jobs(run, jobs.saved(directory, 10 * jobs.KEYS))
        durations = {
            job.about: (run.raftkv[name].seconds, run.etcd[name].seconds) for name, job in jobs.JOBS.items()
        }
        (root / "docs" / CHART).write_text(durations_svg(durations))

    def filled(place: re.Match[str]) -> str:
        begin, name, end = place.groups()
        return f"{begin}\n{texts[name]}\n\n{end}" if name in texts else place[0]

    for page in PAGES:
        (root / page).write_text(_PLACE.sub(filled, (root / page).read_text()))
    return list(texts)


def _etcd_api(results: Mapping[str, Any]) -> dict[str, str]:
    rates, cpu = [], []
    for operation, size, clients, node, *_ in matrix.ETCD_CASES:
        case = results[matrix.etcd_case_name(operation, size, clients, node)]
        request = REQUESTS[operation].format(f"{size} B" if size < 1000 else f"{size // 1000} KB")
        rate, us = _medians(case, "per_second"), _medians(case, "busiest_cpu_us")
        p99 = ", ".join(f"{ms:.1f}" if ms < 10 else f"{ms:.0f}" for ms in _medians(case, "p99_ms").values())
        rates.append(
            [request, str(clients), node, *_whole(rate), f"{rate['compiled'] / rate['etcd']:.2f}", p99]
        )
        cpu.append(
            [
                request,
                str(clients),
                node,
                *_whole(us),
                *(f"{us[side] / us['compiled']:.2f}" for side in SIDES[1:]),
            ]
        )
    headlines = [[text, *_whole(_medians(results[name], "per_second"))] for text, name in HEADLINES.items()]
    headings = ("request", "clients", "node", *SIDES)
    compiled = "raftkv, [compiled](docs/installing.md#the-compiled-build)"
    return {
        "rates": _table([*headings, "compiled against etcd", "p99 ms, in the same order"], rates),
        "cpu": _table([*headings, "against interpreted", "against etcd"], cpu),
        "headlines": _table(["", compiled, "raftkv, interpreted", "etcd"], headlines),
    }


def _own_api(results: Mapping[str, Any]) -> str:
    rows = []
    for name, case in results.items():
        if name.startswith(matrix.OWN_API):
            rate, us = _medians(case, "per_second"), _medians(case, "busiest_cpu_us")
            request, node = name.removeprefix(matrix.OWN_API).split(", ")
            rows.append(
                [request, node, *_whole(rate), *_whole(us), f"{us['interpreted'] / us['compiled']:.2f}"]
            )
    figures = ("requests/s, compiled", "interpreted", "busiest node's µs, compiled", "interpreted")
    return _table(["request", "node", *figures, "ratio of those"], rows)


def _failover(results: Mapping[str, Any]) -> str:
    case = dict(zip(("compiled", "etcd"), zip(*results["failover"], strict=True), strict=True))
    outages = [f"{seconds:.2f} s" for seconds in _medians(case, "outage_s").values()]
    memory = [f"{size / (1 << 20):.0f} MiB" for size in _medians(case, "idle_bytes").values()]
    rows = [
        ["time without writes through a follower, after kill -9 of the leader", *outages],
        ["memory of an idle, empty node", *memory],
    ]
    return _table(["", "raftkv, compiled", "etcd"], rows)


def _jobs(run: jobs.Run, large: jobs.Run | None) -> str:
    columns = {"raftkv": run.raftkv, "etcd": run.etcd}
    if large is not None:
        columns[f"raftkv with {large.keys:,} keys"] = large.raftkv

    def cell(outcome: jobs.Outcome) -> str:
        return f"{jobs.duration(outcome.seconds)} ({outcome.longest_wait_s * 1000:,.0f} ms)"

    rows = [[job.about, *(cell(each[name]) for each in columns.values())] for name, job in jobs.JOBS.items()]
    outcomes = [list(each.values()) for each in columns.values()]
    rows += [
        [
            "the leader's memory after the first job",
            *(f"{each[0].memory_bytes >> 20:,} MiB" for each in outcomes),
        ],
        [
            "failed small requests in all jobs",
            *(f"{sum(job.failed_requests for job in each):,}" for each in outcomes),
        ],
        ["elections in all jobs", *(str(sum(job.elections for job in each)) for each in outcomes)],
    ]
    return (
        f"![The duration of each job with raftkv and with etcd]({CHART})\n\n"
        "Each job ran once. The other client's longest wait is in parentheses.\n\n"
        + _table(["job", *columns], rows)
    )


def _medians(case: Mapping[str, Sequence[Mapping[str, float]]], figure: str) -> dict[str, float]:
    return {side: median(sample[figure] for sample in case[side]) for side in SIDES if side in case}


def _whole(figures: Mapping[str, float]) -> list[str]:
    return [f"{figure:,.0f}" for figure in figures.values()]


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Its cells are not padded, so that a new figure changes only its own line."""
    first, *rest = (f"| {' | '.join(cells)} |" for cells in (headings, *rows))
    return "\n".join([first, "|---" * len(headings) + "|", *rest])
