"""Measures how 2,000 idle connections and 1,000 slowloris connections affect well-behaved clients.

    .venv/bin/python -m loadtest.bench.flood             over plain HTTP
    .venv/bin/python -m loadtest.bench.flood --tls       over TLS

The flood goes to the leader of three local nodes, and each slow connection sends one header byte per second.
wrk runs PUTs and then linearizable GETs on 64 connections, alternately with and without the flood.

The exit code is 1 unless clients keep 80% of their median rate, slow connections are closed within a second
of --header-seconds-max (10 s), no idle connection is lost, and the leader's memory grows by less than 128 KiB
per flood connection.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from cluster.local import LocalCluster, find_base_port
from loadtest.bench import load
from loadtest.bench.requests import Case, requests
from loadtest.bench.results import report_targets
from tests.campaigns.flood import flooding, resident_bytes

CASES = (Case("put", 128, 64), Case("get", 128, 64))
RATE_KEPT_MIN = 0.8
HEADER_SECONDS_MAX = 10.0
CUT_LATE_SECONDS_MAX = 1.0
CONNECTION_BYTES_MAX = 128 << 10


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tls", action="store_true", help="use TLS for all connections")
    parser.add_argument("--idle", type=int, default=2000, metavar="N")
    parser.add_argument("--dripping", type=int, default=1000, metavar="N")
    parser.add_argument("--rounds", type=int, default=3, metavar="N")
    parser.add_argument("--seconds", type=int, default=8, metavar="S", help="per load run; default: 8")
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-flood-") as directory,
        LocalCluster(Path(directory), base_port=find_base_port(), tls=options.tls) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        return run(cluster, options)


def run(cluster: LocalCluster, options: argparse.Namespace) -> int:
    leader = cluster.wait_leader()
    pid = cluster.pid(leader)
    assert pid is not None
    rates: dict[tuple[str, bool], list[float]] = {}
    cut_after_s: list[float] = []
    errors = idle_lost = connection_bytes = 0
    count = options.idle + options.dripping
    measure(cluster, leader, CASES[0], 2)  # warm-up
    for number in range(1, options.rounds + 1):
        for case in CASES:
            rate, failed = measure(cluster, leader, case, options.seconds)
            rates.setdefault((case.operation, False), []).append(rate)
            errors += failed
        before = resident_bytes(pid)
        ca_file = cluster.tls_dir / "ca.pem" if options.tls else None
        with flooding(
            cluster.api_url(leader), idle=options.idle, dripping=options.dripping, ca_file=ca_file
        ) as flood:
            time.sleep(HEADER_SECONDS_MAX + 2)  # by then, connections are being closed and replaced
            flooded_bytes = resident_bytes(pid)
            for case in CASES:
                rate, failed = measure(cluster, leader, case, options.seconds)
                rates.setdefault((case.operation, True), []).append(rate)
                errors += failed
            peak_bytes = max(flooded_bytes, resident_bytes(pid))
            result = flood.end()
        cut_after_s += result.cut_after_s
        idle_lost += result.idle_lost
        connection_bytes = max(connection_bytes, (peak_bytes - before) // count)
        print(
            f"round {number}: "
            + ", ".join(
                f"{case.operation} {rates[case.operation, False][-1]:.0f}/s alone, "
                f"{rates[case.operation, True][-1]:.0f}/s with the flood"
                for case in CASES
            )
            + f"; leader {before >> 20} MiB, {peak_bytes >> 20} MiB with {count} more connections",
            flush=True,
        )
        assert cluster.leader() == leader, "the leader changed: the results are invalid"
    return report(rates, cut_after_s, idle_lost, errors, connection_bytes)


def measure(cluster: LocalCluster, leader: str, case: Case, seconds: int) -> tuple[float, int]:
    result = load.wrk(
        cluster.api_url(leader), requests("raftkv", case, f"{time.monotonic():.3f}"), case, seconds
    )
    return result.requests / result.seconds, result.errors


def report(
    rates: dict[tuple[str, bool], list[float]],
    cut_after_s: list[float],
    idle_lost: int,
    errors: int,
    connection_bytes: int,
) -> int:
    targets: list[tuple[str, bool]] = []
    for case in CASES:
        alone, with_flood = (median(rates[case.operation, flooded]) for flooded in (False, True))
        text = f"{case.operation}: {with_flood:.0f}/s of {alone:.0f}/s, {with_flood / alone:.0%}"
        targets.append((f"{text} (target: {RATE_KEPT_MIN:.0%})", with_flood >= RATE_KEPT_MIN * alone))
    longest = max(cut_after_s, default=float("inf"))
    targets.append(
        (
            f"slow connections closed: {len(cut_after_s)}, median {median(cut_after_s or [0]):.2f} s after "
            f"their first byte, longest {longest:.2f} s (target: {HEADER_SECONDS_MAX:g} s, plus a second)",
            longest <= HEADER_SECONDS_MAX + CUT_LATE_SECONDS_MAX,
        )
    )
    targets.append((f"idle connections lost: {idle_lost} (target: 0)", idle_lost == 0))
    targets.append((f"failed client requests: {errors} (target: 0)", errors == 0))
    targets.append(
        (
            f"memory: {connection_bytes >> 10} KiB per connection (target: {CONNECTION_BYTES_MAX >> 10})",
            connection_bytes < CONNECTION_BYTES_MAX,
        )
    )
    return report_targets(targets)


if __name__ == "__main__":
    sys.exit(main())
