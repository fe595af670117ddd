"""`raftkv top`: a live view of the nodes, redrawn at each `--interval`. Rates and latencies cover the time
between two scrapes of each node's `/metrics`."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from dataclasses import asdict

import click
from rich.console import Console
from rich.live import Live

from cluster.commands.connection import client_settings, connection_options
from cluster.commands.duration import Duration
from cluster.commands.output import output_option, print_json
from cluster.commands.top_screen import render
from cluster.diagnosis.activity import Sampler
from cluster.diagnosis.survey import NODE_SECONDS
from raftkv.client import Client


@click.command(
    epilog="""\b
Examples:
  raftkv top
  raftkv top --endpoints http://10.0.0.1:8400 --interval 5
  raftkv top --once -o json | jq '.nodes[].put_p99_s'

Ctrl-C ends it. Latencies come from the nodes' histograms, and are as coarse as their buckets."""
)
@click.option("--once", is_flag=True, help="Print one sample after one interval, and exit.")
@click.option(
    "--interval",
    "interval_s",
    type=Duration(0.2, 60),
    default=1.0,
    show_default=True,
    metavar="DURATION",
    help="Time between samples.",
)
@output_option
@connection_options
def top(once: bool, interval_s: float, output: str, endpoints: tuple[str, ...], timeout_s: float) -> None:
    """Monitor the nodes: roles, lag, rates, latencies, fsync and load. One node's address is enough.

    With -o json, print one line per sample. Without a terminal, print a single sample.
    """
    once = once or (output != "json" and not sys.stdout.isatty())
    node_timeout_s = min(timeout_s, NODE_SECONDS)
    with suppress(KeyboardInterrupt):
        asyncio.run(_top(endpoints, node_timeout_s, interval_s, once=once, as_json=output == "json"))


async def _top(
    endpoints: tuple[str, ...], timeout_s: float, interval_s: float, *, once: bool, as_json: bool
) -> None:
    async with Client(endpoints, timeout_s=timeout_s, patient=False, **client_settings()) as client:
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
