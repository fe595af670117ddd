"""A subprocess that holds idle connections, and slow ones that send one header byte per second.

    python -m tests.campaigns.flood URL --idle N --dripping N [--ca-file FILE]

It prints a line of JSON when all connections are open (`standing`), and their statistics when its stdin
closes. A slow connection that the node closes is replaced, so their number stays constant.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import resource
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, cast
from urllib.parse import urlsplit

import uvloop

from loadtest.bench.processes import die_with_parent
from raftkv.net.tls.contexts import client_context

CONNECTING_MAX = 64  # concurrent attempts; the test is about open connections, not handshakes
CONNECT_SECONDS = 20.0
DRIP_SECONDS = 1.0
TICK_SECONDS = 0.05
HEAD = b"PUT /v1/kv/dripping HTTP/1.1\r\nHost: example.org\r\nX-Never-Ending: "
FILES_RESERVED = 100


@dataclass
class Stats:
    """Connection statistics. `cut_after_s` runs from a slow connection's first byte to its close."""

    idle_lost: int = 0
    cut_after_s: list[float] = field(default_factory=list)
    dripping_longest_s: float = 0.0  # among those still open at the end
    failed: int = 0  # failed connection attempts, which are retried


class _Connection(asyncio.Protocol):
    """Sends nothing by itself, and calls `ended` when the node closes it."""

    def __init__(self, ended: Callable[[_Connection], None]) -> None:
        self._ended = ended
        self.first_byte_s: float | None = None
        self.sent = 0
        self.lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def drip(self, now_s: float) -> None:
        if self.first_byte_s is None:
            self.first_byte_s = now_s
        self._transport.write(HEAD[self.sent : self.sent + 1] or b"x")
        self.sent += 1

    def connection_lost(self, error: Exception | None) -> None:
        self.lost = True
        self._ended(self)


class _Flood:
    def __init__(self, url: str, idle: int, dripping: int, tls: ssl.SSLContext | None) -> None:
        parts = urlsplit(url)
        assert parts.hostname is not None
        assert parts.port is not None
        self._address = (parts.hostname, parts.port)
        self._tls = tls if parts.scheme == "https" else None
        self._idle = idle
        self._slots: list[_Connection | None] = [None] * dripping
        self._connecting = asyncio.Semaphore(CONNECTING_MAX)
        self.stats = Stats()

    async def run(self) -> None:
        """Uses few tasks and timers, so that it takes little CPU from the nodes under test."""
        loop = asyncio.get_running_loop()
        lines = asyncio.StreamReader()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
        await asyncio.gather(*(self._connect(self._idle_ended) for _ in range(self._idle)))
        async with asyncio.TaskGroup() as group:
            self._group = group
            ticking = group.create_task(self._tick())
            while None in self._slots:  # noqa: ASYNC110  # many tasks fill the slots
                await asyncio.sleep(TICK_SECONDS)
            print(json.dumps({"standing": self._idle + len(self._slots)}), flush=True)
            await lines.read()
            self.stats.dripping_longest_s = max(self._open_durations(loop.time()), default=0.0)
            print(json.dumps(asdict(self.stats)), flush=True)
            ticking.cancel()
            os._exit(0)  # the connections end with the process

    def _open_durations(self, now_s: float) -> Iterator[float]:
        for slot in self._slots:
            if slot is not None and slot.first_byte_s is not None:
                yield now_s - slot.first_byte_s

    async def _connect(self, ended: Callable[[_Connection], None]) -> _Connection:
        async with self._connecting, asyncio.timeout(CONNECT_SECONDS):
            _, protocol = await asyncio.get_running_loop().create_connection(
                lambda: _Connection(ended), *self._address, ssl=self._tls
            )
        return protocol

    def _idle_ended(self, _: _Connection) -> None:
        self.stats.idle_lost += 1

    async def _tick(self) -> None:
        """Sends one byte per second on each slow connection, in batches, and replaces closed ones."""
        loop = asyncio.get_running_loop()
        steps = round(DRIP_SECONDS / TICK_SECONDS)
        for step in itertools.count():
            for slot in range(step % steps, len(self._slots), steps):
                connection = self._slots[slot]
                if connection is not None:
                    connection.drip(loop.time())
                else:
                    self._group.create_task(self._fill(slot))
            await asyncio.sleep(TICK_SECONDS)

    async def _fill(self, slot: int) -> None:
        try:
            connection = await self._connect(lambda ended: self._cut(slot, ended))
            self._slots[slot] = None if connection.lost else connection
        except OSError:
            self.stats.failed += 1

    def _cut(self, slot: int, connection: _Connection) -> None:
        if connection.first_byte_s is not None:
            self.stats.cut_after_s.append(asyncio.get_running_loop().time() - connection.first_byte_s)
        if self._slots[slot] is connection:
            self._slots[slot] = None


def main() -> None:
    parser = argparse.ArgumentParser(description="See the module's docstring.")
    parser.add_argument("url")
    parser.add_argument("--idle", type=int, required=True)
    parser.add_argument("--dripping", type=int, required=True)
    parser.add_argument("--ca-file", type=Path)
    options = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if hard != resource.RLIM_INFINITY and hard < options.idle + options.dripping + FILES_RESERVED:
        sys.exit(f"the limit of {hard} open files is too low for this many connections: raise ulimit -Hn")
    tls = client_context(options.ca_file) if options.ca_file else None

    async def flood() -> None:
        await _Flood(options.url, options.idle, options.dripping, tls).run()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(flood())


class Flooding:
    """The parent's handle on the flood process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def end(self) -> Stats:
        """Stops the process and returns its statistics."""
        out, _ = self._process.communicate("", timeout=30)
        return Stats(**json.loads(out.splitlines()[-1]))

    def _wait_open(self) -> None:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if "standing" not in line:
            raise RuntimeError(f"the flood could not open its connections: {line or 'see above'}")


@contextmanager
def flooding(url: str, *, idle: int, dripping: int, ca_file: Path | None = None) -> Iterator[Flooding]:
    """Starts the flood process, and yields once all its connections are open."""
    args: list[Any] = [
        sys.executable,
        "-m",
        "tests.campaigns.flood",
        url,
        "--idle",
        idle,
        "--dripping",
        dripping,
    ]
    args += ["--ca-file", ca_file] if ca_file else []
    process = subprocess.Popen(
        [str(word) for word in args],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=die_with_parent(os.getpid()),
    )
    try:
        handle = Flooding(process)
        handle._wait_open()
        yield handle
    finally:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                with suppress(OSError):
                    pipe.close()


def resident_bytes(pid: int) -> int:
    """Returns the resident memory of the process."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


if __name__ == "__main__":
    main()
