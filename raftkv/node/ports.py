"""The engine's I/O on a real node. The simulation has its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from raftkv.errors import Fatal
from raftkv.node.links import Links
from raftkv.node.threads import Executors
from raftkv.raft.messages import Message


class LoopPorts:
    """Implements `raft.ports.Ports` with the running event loop."""

    def __init__(self, links: Links, executors: Executors, on_fatal: Callable[[Fatal], None]) -> None:
        self._links = links
        self._executors = executors
        self._on_fatal = on_fatal
        self._loop = asyncio.get_running_loop()  # On Python 3.11, each such call is a system call.

    def send(self, peer: str, message: Message) -> None:
        self._links.send(peer, message)

    def run(self, worker: str, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self._executors.run(worker, job, done)

    def soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(callback)

    def fatal(self, error: Fatal) -> None:
        self._on_fatal(error)
