"""`raftkv top`: a live view of the nodes, redrawn at each `--interval`. Rates and latencies cover the time
between two scrapes of each node's `/metrics`.

From top to bottom, the screen has the cluster's health and totals, three tables with a row for each node
(consensus, requests, and the machine), and sparklines of the recent samples.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Literal, NamedTuple

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from cluster.commands.arguments import Duration
from cluster.commands.connection import client_without_retries, connection_options
from cluster.commands.output import output_option, print_json, size
from cluster.diagnosis.activity import ClusterSample, NodeSample, Sampler
from cluster.diagnosis.survey import NODE_SECONDS

COLUMNS_WIDE = 90  # a narrower terminal has no space for wide gaps
_BARS = " ▁▂▃▄▅▆▇█"

# From these values on, a figure is highlighted.
FAILURES_PER_S = 0.05  # Anything less is printed as 0.
LAG_ENTRIES = 1000

_ROLE_STYLES = {"leader": "bold green", "follower": "cyan", "candidate": "bold yellow", "learner": "magenta"}


@click.command(
    epilog="""\b
Examples:
  raftkv top
  raftkv top --endpoints http://10.0.0.1:8400 --interval 5
  raftkv top --once -o json | jq '.nodes[].put_p99_s'

Press Ctrl-C to exit. Latencies are estimated from the nodes' histograms, so their precision depends on the
bucket size."""
)
@click.option("--once", is_flag=True, help="Print one sample after one interval, and exit.")
@click.option(
    "--interval",
    "interval_s",
    type=Duration(0.2, 60),
    default="1s",
    show_default=True,
    help="Time between samples.",
)
@output_option
@connection_options
def top(once: bool, interval_s: float, output: str, endpoints: tuple[str, ...], timeout_s: float) -> None:
    """Monitor node roles, replication lag, request rates, latencies, fsync times and load. A single endpoint
    is sufficient to discover the other nodes.

    With -o json, prints one line per sample. Without a terminal, prints a single sample.
    """
    once = once or (output != "json" and not sys.stdout.isatty())
    node_timeout_s = min(timeout_s, NODE_SECONDS)
    with suppress(KeyboardInterrupt):
        asyncio.run(_top(endpoints, node_timeout_s, interval_s, once=once, as_json=output == "json"))


async def _top(
    endpoints: tuple[str, ...], timeout_s: float, interval_s: float, *, once: bool, as_json: bool
) -> None:
    async with client_without_retries(endpoints, timeout_s) as client:
        sampler = Sampler(client, timeout_s)
        await sampler.sample()  # A rate needs an earlier scrape to compare with.
        if once or as_json:
            await _print_samples(sampler, interval_s, once=once, as_json=as_json)
        else:
            await _redraw_forever(sampler, interval_s)


async def _print_samples(sampler: Sampler, interval_s: float, *, once: bool, as_json: bool) -> None:
    while True:
        await asyncio.sleep(interval_s)
        cluster = await sampler.sample()
        if as_json:
            print_json(asdict(cluster))
        else:
            Console().print(render(cluster, sampler.history))
        if once:
            return


async def _redraw_forever(sampler: Sampler, interval_s: float) -> None:
    with Live(screen=True, auto_refresh=False) as live:
        while True:
            await asyncio.sleep(interval_s)
            cluster = await sampler.sample()
            live.update(render(cluster, sampler.history), refresh=True)


class _Thresholds(NamedTuple):
    yellow_s: float
    red_s: float


REQUEST_S = _Thresholds(yellow_s=0.05, red_s=0.25)
SYNC_S = LOOP_LAG_S = _Thresholds(yellow_s=0.025, red_s=0.1)


def render(cluster: ClusterSample, history: Sequence[ClusterSample]) -> RenderableType:
    return Panel(
        Group(*_parts(cluster, history)),
        title="[bold]raftkv top[/]",
        subtitle=f"[dim]cluster {cluster.cluster_id or 'not formed'}[/]",
        border_style="green" if cluster.state == "healthy" else "red",
        padding=(0, 1),
    )


def _parts(cluster: ClusterSample, history: Sequence[ClusterSample]) -> Iterator[RenderableType]:
    yield _heading(cluster)
    for table in (_consensus(cluster), _requests(cluster), _machines(cluster)):
        yield Text()
        yield table
    yield from _graphs(history)


def _heading(cluster: ClusterSample) -> Text:
    text = Text()
    text.append(
        cluster.summary,
        "bold green" if cluster.state == "healthy" else "bold red",
    )
    rates = f"{count(cluster.puts)} PUT/s   {count(cluster.gets)} GET/s   {count(cluster.others)} other/s"
    text.append(f"\n{rates}" if any(_reachable(cluster)) else "\nno metrics")
    if cluster.failures >= FAILURES_PER_S:
        text.append(f"   {count(cluster.failures)} failures/s", "bold red")
    text.append("   " + time.strftime("%H:%M:%S", time.localtime(cluster.time)), "dim")
    for problem in cluster.problems:
        text.append(f"\n{problem}", "bold red")
    return text


def _consensus(cluster: ClusterSample) -> Table:
    names = ("ROLE", "TERM", "APPLIED", "BEHIND", "REVISION", "KEYS", "SIZE", "JOURNAL", "FREE")
    table = _table(names)
    for node in cluster.nodes:
        if node.error:
            label = "unreachable" if node.role == "-" else "no metrics"
            table.add_row(Text(node.name or node.url, "bold"), Text(label, "bold red"))
            continue
        behind = "-" if node.lag is None else str(node.lag)
        table.add_row(
            Text(node.name, "bold"),
            Text(node.role if node.ready else f"{node.role}, not ready", _ROLE_STYLES.get(node.role, "")),
            str(node.term),
            str(node.applied_index),
            Text(behind, "yellow" if (node.lag or 0) > LAG_ENTRIES else ""),
            str(node.revision),
            str(node.keys),
            size(node.bytes),
            size(node.journal_bytes),
            "-" if node.disk_free_bytes is None else size(node.disk_free_bytes),
        )
    return table


def _requests(cluster: ClusterSample) -> Table:
    names = ("PUT/s", "p50", "p99", "GET/s", "p50", "p99", "OTHER", "FAIL", "ACTIVE", "CONNS")
    table = _table(names)
    for node in _reachable(cluster):
        table.add_row(
            Text(node.name, "bold"),
            count(node.puts),
            duration(node.put_p50_s),
            _highlighted(node.put_p99_s, REQUEST_S),
            count(node.gets),
            duration(node.get_p50_s),
            _highlighted(node.get_p99_s, REQUEST_S),
            count(node.others),
            Text(count(node.failures), "bold red" if node.failures >= FAILURES_PER_S else ""),
            f"{node.in_flight:.0f}",
            f"{node.connections:.0f}",
        )
    return table


def _machines(cluster: ClusterSample) -> Table:
    names = ("SYNC/s", "p50", "p99", "BATCH", "CPU", "MEMORY", "LATE p99")
    table = _table(names)
    for node in _reachable(cluster):
        table.add_row(
            Text(node.name, "bold"),
            count(node.syncs),
            duration(node.sync_p50_s),
            _highlighted(node.sync_p99_s, SYNC_S),
            "-" if node.batch_commands is None else count(node.batch_commands),
            f"{node.cpu_cores * 100:.0f}%",
            size(node.memory_bytes),
            _highlighted(node.late_p99_s, LOOP_LAG_S),
        )
    return table


def _graphs(history: Sequence[ClusterSample]) -> Iterator[RenderableType]:
    if len(history) < 2:
        return

    def slowest(latency_of: Callable[[NodeSample], float | None]) -> list[float]:
        return [max((latency_of(node) or 0.0 for node in each.nodes), default=0.0) for each in history]

    grid = Table.grid(padding=(0, 2))
    for title, values, formatted in (
        ("PUT/s", [each.puts for each in history], count),
        ("GET/s", [each.gets for each in history], count),
        ("PUT p99", slowest(lambda node: node.put_p99_s), duration),
        ("fsync p99", slowest(lambda node: node.sync_p99_s), duration),
    ):
        grid.add_row(
            Text(title, "dim"), Text(bars(values), "green"), Text(f"up to {formatted(max(values))}", "dim")
        )
    yield Text()
    yield grid


def _reachable(cluster: ClusterSample) -> Iterator[NodeSample]:
    return (node for node in cluster.nodes if not node.error)


def _table(names: Sequence[str]) -> Table:
    gap = 2 if shutil.get_terminal_size().columns >= COLUMNS_WIDE else 1
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, gap, 0, 0))
    table.add_column("NODE", min_width=6)
    for name in names:
        justify: Literal["left", "right"] = "left" if name == "ROLE" else "right"
        table.add_column(name, justify=justify, min_width=len(name), no_wrap=True)
    return table


def _highlighted(seconds: float | None, thresholds: _Thresholds) -> Text:
    if seconds is None or seconds < thresholds.yellow_s:
        return Text(duration(seconds))
    return Text(duration(seconds), "bold red" if seconds >= thresholds.red_s else "yellow")


def bars(values: Sequence[float]) -> str:
    """Returns a sparkline, scaled to the highest value."""
    peak = max(values, default=0.0)
    if peak <= 0:
        return _BARS[0] * len(values)
    # Heights are rounded up, so that low activity differs from none. Only a negligible value stays blank.
    tallest = len(_BARS) - 1
    return "".join(_BARS[int(tallest * value / peak + 0.999)] for value in values)


def count(value: float) -> str:
    if value < 10:
        return f"{value:.1f}".removesuffix(".0")
    return f"{value:,.0f}" if value < 100_000 else f"{value / 1000:,.0f}k"


def duration(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    return f"{seconds * 1000:.1f} ms" if seconds < 1 else f"{seconds:.1f} s"
