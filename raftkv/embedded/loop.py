"""The event loop of an embedded node, which must leave the application's process as it found it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any, Final

import uvloop

from raftkv.config.load import Config
from raftkv.net.resolver import is_numeric
from raftkv.system.threads import DaemonExecutor

THREADS_MAX: Final = 8  # for the short jobs that a node takes off its event loop


@contextmanager
def runner_for(config: Config) -> Iterator[asyncio.Runner]:
    """Gives the block a runner that also works once the main thread has returned."""
    # uvloop is built on libuv, which would affect the application in two cases. It installs a SIGCHLD handler
    # for child processes, such as a drill. And it looks up host names on a thread pool (see `_Loop`).
    suits_libuv = not config.drill_interval and all(is_numeric(host) for host, _ in listeners_of(config))
    runner = asyncio.Runner(loop_factory=_Loop if suits_libuv else asyncio.SelectorEventLoop)
    executor = _DefaultExecutor(THREADS_MAX, "raftkv-job")
    try:
        runner.get_loop().set_default_executor(executor)
        yield runner
    finally:
        # Closing starts a thread to wait for the executor, which Python 3.12 forbids in an `atexit` handler.
        with suppress(RuntimeError):
            runner.close()
        executor.shutdown()


def listeners_of(config: Config) -> list[tuple[str, int]]:
    addresses = (config.api, *config.extra_api, config.raft, config.ops_listen)
    return [address for address in addresses if address is not None]


class _Loop(uvloop.Loop):
    """Never starts libuv's thread pool, on which uvloop would look up even a numeric address to listen on.
    libuv joins those threads at exit, which crashes a forked child, since it doesn't have them."""

    async def create_server(  # type: ignore[override]  # a node passes everything else by keyword
        self, factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        if port is not None:
            family = socket.AF_INET6 if not host or ":" in host else socket.AF_INET
            options["sock"] = socket.create_server(
                (host or "::", port), family=family, dualstack_ipv6=not host
            )
        return await super().create_server(factory, **options)


class _DefaultExecutor(DaemonExecutor, ThreadPoolExecutor):
    """asyncio accepts only a ThreadPoolExecutor as a loop's default."""
