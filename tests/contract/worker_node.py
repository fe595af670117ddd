"""A node whose clients are served as with `raftkv serve --workers 1`, but in this process."""

from __future__ import annotations

import os
from typing import Any

from raftkv.http.app import ApiServer
from raftkv.workers.links import Links
from raftkv.workers.port import open_worker_port
from raftkv.workers.processes import listening_sockets
from raftkv.workers.server import WorkerServer, start_worker

NODE_ONLY_OPTIONS = ("audit", "issuers", "metrics", "ops", "other")  # `worker_main.py` has none of these


class InProcessWorker:
    """Pass `listen` to `ApiServer.open`. `options` are those of `ApiServer`."""

    server: WorkerServer

    def __init__(self, name: str, **options: Any) -> None:
        self._name = name
        self._options = {key: value for key, value in options.items() if key not in NODE_ONLY_OPTIONS}

    async def listen(self, server: ApiServer, host: str, port: int) -> int:
        address = await open_worker_port(server, Links(), lambda pid: pid == os.getpid())
        ((listening,),) = listening_sockets(host, port, 1)
        self.server = await start_worker(
            address, [listening], name=self._name, on_lost=WorkerServer.start_closing, **self._options
        )
        return int(listening.getsockname()[1])

    async def wait_closed(self) -> None:
        """Call this after closing the node's server."""
        await self.server.closed.wait()
