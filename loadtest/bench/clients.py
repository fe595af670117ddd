"""Checks that a crowd of clients at the leader causes no election, fails no write and ends no watch.

    .venv/bin/python -m loadtest.bench.clients [--seconds 15] [--watchers 5000]

It opens the watches, and adds 200 clients that make a new TLS connection for each write. Every write concerns
every watch.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import uvloop

from cluster.local import find_base_port
from raftkv.api.http.listeners import raise_open_files_limit
from tests.support.local_cluster import LocalCluster

WRITERS = 200
OPENING_MAX = 64  # watches that are opened at once
HANG_S = 300

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=int, default=15, metavar="S", help="of writes")
    parser.add_argument("--watchers", type=int, default=5000, metavar="N")
    options = parser.parse_args()
    raise_open_files_limit()
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-clients-") as directory,
        LocalCluster(Path(directory), nodes=3, base_port=find_base_port(3), tls=True, auth=True) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        leader, term = cluster.wait_leader(), term_of(cluster)
        writes, ended = uvloop.run(crowd(cluster, leader, options.watchers, options.seconds))
        elections = term_of(cluster) - term
    print(f"{elections} elections")
    print(f"{writes['failed']} of {writes.total():,} writes failed")
    print(f"{ended} of {options.watchers:,} watches ended")
    return int(bool(elections or writes["failed"] or ended or not writes))


async def crowd(cluster: LocalCluster, node: str, watchers: int, seconds: int) -> tuple[Counter[str], int]:
    """Returns the outcomes of the writes, and how many watches have ended."""
    opening, writes = asyncio.Semaphore(OPENING_MAX), Counter[str]()

    async def send(target: str, headers: str = "", body: str = "") -> Stream:
        address = cluster.host(node), cluster.api_port(node)
        reader, writer = await asyncio.open_connection(*address, ssl=cluster.client_tls)
        head = f"{target} HTTP/1.1\r\nHost: n\r\nAuthorization: Bearer {cluster.token}\r\n{headers}"
        writer.write(f"{head}\r\n{body}".encode())
        return reader, writer

    async def open_watch() -> Stream:
        async with opening:
            reader, writer = await send("GET /v1/watch?prefix=bench/", "Connection: close\r\n")
            await reader.readuntil(b"changes follow")
            return reader, writer

    async def read_to_end(reader: asyncio.StreamReader) -> None:
        while await reader.read(1 << 16):
            pass

    async def write_until(deadline: float, number: int) -> None:
        while time.monotonic() < deadline:
            try:
                reader, writer = await send(f"PUT /v1/kv/bench/{number}", "Content-Length: 1\r\n", "v")
                status = await reader.readline()
                writer.transport.abort()
            except OSError:
                status = b""
            writes["succeeded" if status.startswith(b"HTTP/1.1 20") else "failed"] += 1

    async with asyncio.timeout(HANG_S + seconds):
        streams = await asyncio.gather(*(open_watch() for _ in range(watchers)))
        reading = [asyncio.create_task(read_to_end(reader)) for reader, _ in streams]
        await asyncio.gather(*(write_until(time.monotonic() + seconds, number) for number in range(WRITERS)))
    ended = sum(task.done() for task in reading)
    for _, writer in streams:
        writer.transport.abort()
    await asyncio.gather(*reading, return_exceptions=True)
    return writes, ended


def term_of(cluster: LocalCluster) -> int:
    return max(int(status["term"]) for status in cluster.statuses().values() if status is not None)


if __name__ == "__main__":
    sys.exit(main())
