"""Starts a node's worker processes, and restarts them if they die or hang.

The node opens a listening socket for each of them and keeps it open. They share one port (SO_REUSEPORT), and
the kernel spreads connections over them. If a worker dies, new connections to its socket wait for its
replacement.

A worker runs the code that is installed when it starts. If that is another release by then, the two could be
incompatible. So the node continues with its remaining workers until it is restarted.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Iterable
from importlib import metadata
from time import monotonic
from typing import Final

from raftkv.http.app import ApiServer
from raftkv.http.listeners import BACKLOG
from raftkv.metrics import Sample
from raftkv.net.addresses import both_families
from raftkv.wire.pause_detector import AWAY_S
from raftkv.workers.links import Links
from raftkv.workers.port import open_worker_port

log = logging.getLogger("raftkv.http")

RESTART_S: Final = 1.0  # between two starts of the same worker, so that one that can't start costs little
LIVENESS_CHECK_S: Final = 5.0  # between liveness checks
HANGS_S: Final = AWAY_S  # after such a silence, a worker would reset all its connections anyway
EXIT_TIMEOUT_S: Final = 2.0  # for a worker to exit after its clients have their responses


def _installed() -> str | None:
    """Returns the installed release, or None during an upgrade or in an uninstalled checkout."""
    try:
        return metadata.version("raftkv")
    except metadata.PackageNotFoundError:
        return None


RELEASE: Final = _installed()  # the release that this process runs


class Workers:
    """Pass `start` to `ApiServer.open`. Call `close` after the server is closed."""

    def __init__(self, count: int, settings: Callable[[bytes, list[int]], bytes]) -> None:
        """`settings` returns what a worker reads from its stdin, for the node's address and the file
        descriptors of the worker's listening sockets."""
        self.count = count
        self.restarts = 0
        self._links = Links()
        self._settings = settings
        self._sockets: list[list[socket.socket]] = []
        self._processes: dict[int, asyncio.subprocess.Process] = {}  # by process ID
        self._tasks: list[asyncio.Task[None]] = []
        self._address = b""
        self._closing = False
        self._liveness_task: asyncio.Task[None] | None = None

    async def start(self, server: ApiServer, host: str, port: int) -> int:
        """Returns the port. Raises OSError if it can't be listened on."""
        self._sockets = listening_sockets(host, port, self.count)
        self._address = await open_worker_port(server, self._links, lambda pid: pid in self._processes)
        server.metrics.source(self._samples)
        server.service.takes_clients = lambda: self._links.count > 0
        loop = asyncio.get_running_loop()
        self._tasks = [loop.create_task(self._keep_running(number)) for number in range(self.count)]
        assert server.metrics.gather is not None
        self._liveness_task = loop.create_task(self._kill_hung(server.metrics.gather))
        return int(self._sockets[0][0].getsockname()[1])

    def _samples(self) -> Iterable[Sample]:
        yield Sample("workers", "Worker processes that serve clients.", float(self._links.count), {})
        help = "Worker processes that died and were replaced."
        yield Sample("worker_restarts", help, float(self.restarts), {}, counter=True)

    async def _keep_running(self, number: int) -> None:
        loop = asyncio.get_running_loop()
        while not self._closing:
            next_s = loop.time() + RESTART_S
            if _installed() not in (RELEASE, None):
                log.error("worker_of_other_release number=%d release=%s", number, _installed())
                for listener in self._sockets[number]:
                    listener.close()  # the kernel gives its connections to the others
                return
            try:
                await self._run(number)
            except OSError as error:  # such as too little memory for another process
                log.error("worker_not_started number=%d reason=%r", number, error)
            if not self._closing:
                self.restarts += 1
                await asyncio.sleep(next_s - loop.time())

    async def _run(self, number: int) -> None:
        """Runs one worker process until it exits."""
        files = [listener.fileno() for listener in self._sockets[number]]
        # With -P, Python imports no module from the current directory.
        command = sys.executable, "-P", "-m", "raftkv.server.worker_main"
        process = await asyncio.create_subprocess_exec(
            *command, stdin=asyncio.subprocess.PIPE, pass_fds=files
        )
        self._processes[process.pid] = process
        try:
            await process.communicate(self._settings(self._address, files))
        finally:
            del self._processes[process.pid]
        if not self._closing:
            log.error("worker_died number=%d pid=%d code=%s", number, process.pid, process.returncode)

    async def _kill_hung(self, gather: Callable[[], Awaitable[None]]) -> None:
        """Kills hung workers, to which the kernel would keep assigning connections. `gather` polls all
        workers."""
        while True:
            await asyncio.sleep(LIVENESS_CHECK_S)
            await gather()
            for link, reported_at in self._links.last_report.items():
                process = self._processes.get(self._links.processes[link])
                if process is not None and monotonic() - reported_at > HANGS_S:
                    log.error("worker_hangs pid=%d", process.pid)
                    self._links.last_report[link] = monotonic()  # it takes a moment to exit
                    with contextlib.suppress(ProcessLookupError):
                        process.kill()

    def hang_up(self) -> None:
        """Sends SIGHUP so that the workers reload their files. A worker that is still starting is skipped: it
        will read them anyway, and the signal would kill it."""
        for worker in self._links.processes.values():
            with contextlib.suppress(KeyError, ProcessLookupError):  # it has just exited
                self._processes[worker].send_signal(signal.SIGHUP)

    async def close(self) -> None:
        """Returns once all workers have exited."""
        self._closing = True
        if self._liveness_task is not None:
            self._liveness_task.cancel()
        for sockets in self._sockets:
            for listener in sockets:
                listener.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=EXIT_TIMEOUT_S)
            for process in self._processes.values():
                process.kill()
            await asyncio.gather(*self._tasks, return_exceptions=True)


def listening_sockets(host: str, port: int, count: int) -> list[list[socket.socket]]:
    """Returns `count` lists of listening sockets, each with one socket per address of the host. Port 0 picks
    a free port. Raises OSError, including when another process listens there."""
    addresses = socket.getaddrinfo(
        both_families(host), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    addresses = [entry for entry in addresses if _is_supported(entry[0])] or addresses
    by_worker: list[list[socket.socket]] = [[] for _ in range(count)]
    with contextlib.ExitStack() as stack:
        for family, _, _, _, address in dict.fromkeys(addresses):
            for sockets in by_worker:
                listener = stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                if sockets is not by_worker[0]:
                    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                listener.bind((address[0], port, *address[2:]))
                # Only after the first one is bound: otherwise a second node could take the same port.
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                port = listener.getsockname()[1]
                sockets.append(listener)
        for listener in [listener for sockets in by_worker for listener in sockets]:
            listener.listen(BACKLOG)
            listener.setblocking(False)
        stack.pop_all()
    return by_worker


def _is_supported(family: int) -> bool:
    """Returns whether the address family is supported, as `create_server` checks: IPv6 may be disabled."""
    try:
        socket.socket(family).close()
    except OSError as error:
        return error.errno != errno.EAFNOSUPPORT
    return True
