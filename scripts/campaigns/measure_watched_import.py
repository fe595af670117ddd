#!/usr/bin/env python3
"""Measures how long an import under a watched prefix blocks a node's event loop.

    scripts/campaigns/measure_watched_import.py [--keys 100000] [--watchers 20]

Three nodes time every step of their event loops (`loadtest/bench/timed.py`). Keys are written in batches
while some watchers follow the prefix and others follow single keys. Then more watchers replay the history or
request the initial state, and past revisions are read. The exit code is 1 if a step took more than 10 ms of
CPU time, or if a watcher missed a change.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import socket
import sys
import tempfile
import threading
import time
from pathlib import Path

import installed  # noqa: F401  # switches to .venv if needed

from loadtest.bench.probes import LoadedCluster, PatchedCluster
from loadtest.bench.systems import http_request

STEP_MS_MAX = 10.0
DELIVERY_TIMEOUT_S = 120.0


class Watcher(threading.Thread):
    """Reads one stream and counts the keys in it."""

    def __init__(self, address: str, query: str, expected: int) -> None:
        super().__init__(daemon=True)
        host, _, port = address.partition(":")
        self.remaining = expected
        self.query = query
        self._socket = socket.create_connection((host, int(port)))
        head = f"GET /v1/watch?{query} HTTP/1.1\r\nHost: {address}\r\nAccept: application/x-ndjson\r\n\r\n"
        self._socket.sendall(head.encode())
        self.start()

    def run(self) -> None:
        with self._socket.makefile("rb") as lines:
            for line in lines:
                self.remaining -= line.count(b'"key":')
                if self.remaining <= 0:
                    return


def main() -> int:
    options = _options()
    with tempfile.TemporaryDirectory() as directory:
        cluster = PatchedCluster(Path(directory), "timed")
        with LoadedCluster(Path(directory), cluster) as loaded:
            late = follow_an_import(loaded, options.keys, options.watchers)
        steps = {name: longest_steps(cluster.last_log_lines(name, 5)) for name in cluster.names}
    for name, durations in steps.items():
        for step, longest in sorted(durations.items(), key=lambda each: -each[1]):
            print(f"{name}  {step:60} {longest:6.2f} ms")
    longest = max(max(durations.values(), default=0.0) for durations in steps.values())
    print(f"longest step {longest:.2f} ms (at most {STEP_MS_MAX:.0f})")
    for watcher in late:
        print(f"LATE: /v1/watch?{watcher.query} is missing {watcher.remaining:,} changes")
    return 1 if late or longest > STEP_MS_MAX else 0


def follow_an_import(loaded: LoadedCluster, keys: int, watchers: int) -> list[Watcher]:
    """Runs the import, and returns the watchers that did not receive every change."""
    address = loaded.url.partition("://")[2]
    streams = [Watcher(address, "prefix=bench/", keys) for _ in range(watchers)]
    streams += [Watcher(address, f"key=bench/{number:05d}", 1) for number in range(watchers)]
    time.sleep(1)  # a watcher that is not connected by then is reported as late
    started = time.monotonic()
    loaded.fill(keys)
    print(f"{keys:,} keys in {time.monotonic() - started:.1f} s with {len(streams)} watchers")
    streams += [Watcher(address, "prefix=bench/&after=1", keys) for _ in range(watchers)]
    streams += [Watcher(address, "prefix=bench/&initial=true", keys)]
    for target in ("/v1/kv?prefix=bench/&revision=2", "/v1/history?key=bench/00000", "/v1/kv?prefix=bench/"):
        http_request(address, "GET", target)
    deadline = time.monotonic() + DELIVERY_TIMEOUT_S
    for watcher in streams:
        watcher.join(max(0.0, deadline - time.monotonic()))
    return [watcher for watcher in streams if watcher.remaining > 0]


def longest_steps(lines: list[str]) -> dict[str, float]:
    for line in lines:
        with contextlib.suppress(ValueError, KeyError, TypeError):
            return dict(json.loads(line)["longest_steps_ms"])
    raise SystemExit(f"a node exited without reporting its step times: {lines}")


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Measures how long a watched import blocks the event loop.")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--watchers", type=int, default=20)
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
