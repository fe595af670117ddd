"""Writes a run's figures into README and the manual: `scripts/bench.py --publish`.

A page marks each place with `<!-- measured: NAME -->` and `<!-- end -->`. All places are written together, so
that no page mixes two runs. `loadtest/RESULTS.md` has the long tables, of which the manual shows excerpts.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from loadtest.bench import cases, verdicts
from loadtest.bench.cases import CPU, DURATION, ETCD, GRPC, HTTP, MEMORY, PEERS, RATE, Requests
from loadtest.bench.results import Comparison, Results, markdown

PLACE: Final = re.compile(r"(<!-- measured: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)
# The place `NAME-excerpt` has these columns of the first table in the place `NAME`.
EXCERPTS: Final = {
    "deployed": (0, 1, 4),
    "requests": (0, 1, 2, 3, 4, 5, 6),
    "python": (0, 1, 3),
    "queues": (0, 1, 3),
    "cpu": (0, 3),
    "framework": (0, 1, 4),
    "jobs": (0, 1, 3),
}


def pages(root: Path) -> list[Path]:
    return [root / "README.md", *root.glob("loadtest/*.md"), *sorted((root / "docs").rglob("*.md"))]


def publish(results: Results, root: Path) -> list[str]:
    """Writes nothing if there are objections to the run, and returns those."""
    if objections := list(verdicts.objections(results)):
        return objections
    filled = texts(results)
    filled |= excerpts(filled)
    for page in pages(root):
        page.write_text(PLACE.sub(lambda at: f"{at[1]}\n{filled[at[2]]}\n\n{at[3]}", page.read_text()))
    return []


def texts(results: Results) -> dict[str, str]:
    """Returns the text of each place. A figure that the run lacks is left empty."""
    return {name: write(results) for name, write in PLACES.items()}


def excerpts(full: Mapping[str, str]) -> dict[str, str]:
    def excerpt(text: str, columns: Sequence[int]) -> str:
        heading, _, *lines = text.partition("\n\n")[0].splitlines()
        cells = (line.split("|")[1:] for line in (heading, *lines))
        headings, *rows = ([row[column].strip() for column in columns] for row in cells)
        return markdown(headings, rows)

    return {f"{name}-excerpt": excerpt(full[name], columns) for name, columns in EXCERPTS.items()}


def _run(results: Results) -> str:
    about = results.about
    return f"Measured on {about.date} at commit {about.commit}, with {_versions(results)}.\n{about.machine}."


def _headlines(results: Results) -> str:
    def row(name: str, case: cases.WithRate, comparison: Comparison) -> list[str]:
        name += ", over gRPC" if comparison.side == GRPC else ""
        rates = _rates(results, case, (comparison.side, *PEERS))
        ours, etcds = (results.median(case.name, RATE, side) for side in (comparison.side, ETCD))
        to_etcd = cell(Comparison(case.name, RATE, comparison.side, ETCD), ours and etcds and ours / etcds)
        has_other_peers = any(rates[2:])
        return [name, *rates, to_etcd, cell(comparison) if has_other_peers else ""]

    def cell(comparison: Comparison, quotient: float | None = None) -> str:
        if (ratio := results.ratio(comparison)) is None:
            return ""
        return f"{quotient or ratio.median:.2f}" if verdicts.is_clear(ratio) else "unclear"

    bursts = (*cases.HEADLINES, cases.GET)
    rows = [
        *(row(case.name, case, cases.against_fastest_peer(results, case)) for case in bursts),
        *(row(case.name, case, case.against(ETCD)) for case in (cases.PYTHON_PUT, cases.PYTHON_BLOCKING_PUT)),
        row("put, 64 clients, sustained", cases.SUSTAINED, cases.against_etcd(cases.SUSTAINED.name, RATE)),
    ]
    table = markdown(["Requests per second", "raftkv", *PEERS, "Ratio to etcd", "To the fastest"], rows)
    return (
        f"{table}\n\n"
        "raftkv is measured over HTTP, unless the row names another protocol. The ratio to etcd is the "
        "quotient\nof the two rates. The ratio to the fastest other system is the median of the ratios in "
        "each round.\n\n"
        f"Each system has three nodes and syncs every write. {results.about.machine}.\n"
        "Only the last row has TLS, authentication and snapshots; the others are short bursts.\n"
        f"{_default_build(results)}"
    )


def _default_build(results: Results) -> str:
    ratios = (
        results.ratio(cases.against_compiled(case, RATE, cases.INTERPRETED))
        for case in (cases.PUT, cases.STALE_GET)
    )
    if not (shares := [ratio.median for ratio in ratios if ratio and verdicts.is_clear(ratio)]):
        return ""
    return (
        "The figures are for the [compiled build](docs/getting-started/install.md#the-compiled-build).\n"
        f"The interpreted build that `scripts/up` runs reaches {min(shares):.0%} to {max(shares):.0%} of its "
        f"gRPC throughput with {cases.PUT.clients} clients."
    )


def _deployed(results: Results) -> str:
    shown: dict[str, tuple[str, Callable[[float], str]]] = {
        cases.P99: ("p99 latency", _time),
        CPU: ("CPU time per request", _time),
        RATE: ("puts per second (higher is better)", _count),
        MEMORY: ("peak memory of the largest node", _mebibytes),
    }
    rows = [
        [case.name, about, *_beside_etcd(results, case.name, figure, show)]
        for case in cases.DEPLOYED_CASES
        for figure, (about, show) in shown.items()
        if figure in case.figures
    ]
    table = markdown([f"With {_deployed_data(results)}", "", "raftkv", ETCD, "Ratio to etcd"], rows)
    turns = [
        [
            case.name,
            _median(results, case.name, cases.SNAPSHOTS, GRPC, _count),
            *(_median(results, case.name, DURATION, side, "{:.0f} s".format) for side in (GRPC, ETCD)),
        ]
        for case in (cases.SNAPSHOTTING, cases.SUSTAINED)
    ]
    headings = ["Per round", "raftkv snapshots", "Duration, raftkv", "Duration, etcd"]
    return f"{table}\n\n{markdown(headings, turns)}"


def _deployed_data(results: Results) -> str:
    return f"{results.about.deployed_keys:,} values of {cases.DEPLOYED_VALUE_BYTES // 1000} KB"


def requests(results: Results, selected: Sequence[Requests] = cases.RATE_CASES) -> str:
    sides = (HTTP, GRPC, *PEERS)
    rows = [
        [case.name, *_rates(results, case, sides), _ratio(results, cases.against_fastest_peer(results, case))]
        for case in selected
    ]
    latencies = [
        [case.name, *(_median(results, case.name, cases.P99, side, _time) for side in sides)]
        for case in selected
    ]
    rates = markdown(["Requests per second", *sides, "Ratio of HTTP to the fastest other system"], rows)
    return f"{rates}\n\n{markdown(['p99 latency', *sides], latencies)}"


def _python(results: Results) -> str:
    rows = [
        [
            case.about,
            *_rates(results, case, (HTTP, ETCD)),
            _ratio(results, case.against(ETCD)),
            *(_median(results, case.name, cases.CLIENT_CPU, side, _time) for side in (HTTP, ETCD)),
        ]
        for case in cases.PYTHON_CASES
    ]
    cpu = ("Client CPU time, raftkv", "Client CPU time, etcd")
    return markdown(["Operations per second", "raftkv", ETCD, "Ratio to etcd", *cpu], rows)


def _queues(results: Results) -> str:
    rows = [
        [case.name, *_rates(results, case, (HTTP, cases.NATS)), _ratio(results, case.against_nats)]
        for case in cases.QUEUE_CASES
    ]
    return markdown(["Jobs per second", "raftkv", "NATS JetStream", "Ratio to NATS"], rows)


def _command(results: Results) -> str:
    row = [cases.COMMAND, *_beside_etcd(results, cases.COMMAND, DURATION, _time)]
    return markdown(["Time from start to exit", "raftkv", "etcdctl", "Ratio to etcdctl"], [row])


def _cpu(results: Results) -> str:
    rows = [[case.name, *_beside_etcd(results, case.name, CPU, _time)] for case in cases.CPU_CASES]
    return markdown(["CPU time per request", "raftkv", ETCD, "Ratio to etcd"], rows)


def _framework(results: Results) -> str:
    rows = [
        [
            case.name,
            "compiled" if each.side == HTTP else "interpreted",
            *(_median(results, case.name, CPU, side, _time) for side in (each.side, each.other)),
            _ratio(results, each),
        ]
        for case in cases.FRAMEWORK_CASES
        for each in cases.comparisons(results, case)
    ]
    return markdown(["CPU time per request", "Build", "raftkv", cases.AIOHTTP, "Ratio to aiohttp.web"], rows)


def _builds(results: Results) -> str:
    rows = [
        [build, *(_ratio(results, cases.against_compiled(case, RATE, build)) for case in cases.HEADLINES)]
        for build in cases.other_builds(results, cases.PUT)
    ]
    return markdown(
        ["Throughput relative to the compiled build", *(case.name for case in cases.HEADLINES)], rows
    )


def _jobs(results: Results) -> str:
    jobs, sides = cases.jobs(results.about.keys), (GRPC, ETCD)
    rows = [
        [
            job.about,
            *_beside_etcd(results, job.name, DURATION, _time),
            *(_median(results, job.name, cases.WAIT, side, _time) for side in sides),
        ]
        for job in jobs
    ]

    def totals(figure: str) -> list[str]:
        counts = (
            sum(sum(results.by_round(job.name, figure, side).values()) for job in jobs) for side in sides
        )
        return [f"{count:,.0f}" for count in counts]

    memory = [_median(results, "fill", MEMORY, side, _mebibytes) for side in sides]
    overall = [
        ["memory of the largest node after the first job", *memory],
        ["small requests that failed, in all rounds", *totals(cases.FAILURES)],
        ["elections, in all rounds", *totals(cases.ELECTIONS)],
    ]
    waits = ("Longest stall, raftkv", "Longest stall, etcd")
    headings = [f"With {results.about.keys:,} keys", "raftkv", ETCD, "Ratio to etcd", *waits]
    return f"{markdown(headings, rows)}\n\n{markdown(['', 'raftkv', ETCD], overall)}"


def _idle(results: Results) -> str:
    rows = [
        [about, *(_median(results, cases.IDLE, figure, side, show) for side in (GRPC, *PEERS))]
        for about, figure, show in (("CPU usage of one core", CPU, _percent), ("memory", MEMORY, _mebibytes))
    ]
    return markdown(["Idle, empty node", "raftkv", *PEERS], rows)


def _failover(results: Results) -> str:
    row = ["write downtime", *_beside_etcd(results, cases.FAILOVER, DURATION, _time)]
    return markdown(["After kill -9 of the leader", "raftkv", ETCD, "Ratio to etcd"], [row])


PLACES: Final[Mapping[str, Callable[[Results], str]]] = {
    "run": _run,
    "headlines": _headlines,
    "requests": requests,
    "python": _python,
    "queues": _queues,
    "command": _command,
    "cpu": _cpu,
    "framework": _framework,
    "builds": _builds,
    "deployed": _deployed,
    "jobs": _jobs,
    "idle": _idle,
    "failover": _failover,
}


def _versions(results: Results) -> str:
    return ", ".join(f"{system} {version}" for system, version in results.about.versions.items())


def _rates(results: Results, case: cases.WithRate, sides: Sequence[str]) -> list[str]:
    """Shows the highest in bold."""
    cells = {side: _median(results, case.name, RATE, side, _count) for side in sides}
    best = cases.fastest(results, case, tuple(sides))
    return [f"**{cell}**" if cell and side == best else cell for side, cell in cells.items()]


def _beside_etcd(results: Results, case: str, figure: str, show: Callable[[float], str]) -> list[str]:
    medians = (_median(results, case, figure, side, show) for side in (GRPC, ETCD))
    return [*medians, _ratio(results, cases.against_etcd(case, figure))]


def _median(results: Results, case: str, figure: str, side: str, show: Callable[[float], str]) -> str:
    turns, value = results.turns(case, side), results.median(case, figure, side)
    failed = sum(figure not in turn.figures for turn in turns)
    parts = [] if value is None else [show(value)]
    return ", ".join([*parts, f"failed in {failed} of {len(turns)} rounds"] if failed else parts)


def _ratio(results: Results, comparison: Comparison) -> str:
    if (ratio := results.ratio(comparison)) is None:
        return ""
    return str(ratio) if verdicts.is_clear(ratio) else f"unclear ({ratio.low:.2f} to {ratio.high:.2f})"


def _time(seconds: float) -> str:
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    return f"{seconds * 1e3:.{int(seconds < 0.01)}f} ms" if seconds < 1 else f"{seconds:.2f} s"


def _count(number: float) -> str:
    return f"{number:,.0f}"


def _mebibytes(size: float) -> str:
    return f"{size / 2**20:,.0f} MiB"


def _percent(share: float) -> str:
    return f"{share:.1%}"
