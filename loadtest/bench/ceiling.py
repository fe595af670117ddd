"""The upper bound on raftkv's request rate: one Python process that returns constant responses.

    python -m loadtest.bench.ceiling PORT VALUE_BYTES

It is a node's unchanged HTTP stack on uvloop: every request is parsed, checked against the limits, given an
id and timed. Only the service is a stub, so the gap between raftkv and this process is the cost of
replication, the journal and the state machine.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import uvloop

from raftkv.config.limits import Limits
from raftkv.http.app import ApiServer
from raftkv.kv import collector, record
from raftkv.kv.objects import ObjectTable
from raftkv.kv.operations import Command
from raftkv.kv.operations.put import Written
from raftkv.kv.tokens import TokenTable
from raftkv.model import DEFAULT_CONTENT_TYPE, Applied
from raftkv.raft.requests.proposals import Done
from raftkv.raft.status import Leadership
from raftkv.service.kv_service import KVService
from raftkv.service.reads.barrier import Freshness
from raftkv.values.resolver import Resolver

REVISION = 123456


class ConstantService:
    """A stub `KVService` that ignores the request and returns constants."""

    name = "n1"
    leads = True
    in_flight = 0
    draining = False
    leadership_moves = False
    leadership = Leadership("leader", 1, "n1", "http://127.0.0.1:8400")

    def __init__(self, value_bytes: int) -> None:
        packed = record.pack(1, REVISION, 1, DEFAULT_CONTENT_TYPE, b"x" * value_bytes)
        self.machine = SimpleNamespace(
            revision=REVISION, lookup=lambda key: packed, tokens=TokenTable(), objects=ObjectTable([])
        )
        self.values = None
        self.resolver = Resolver(None)
        self.reads = self.writes = self.consensus = self
        self._applied = Applied(REVISION, Written(REVISION, False))

    def read_barrier_soon(self, freshness: Freshness, done: Callable[[Any], None], **options: object) -> None:
        done(None)

    def write_soon(self, commands: Sequence[Command], done: Done, **options: object) -> int:
        done((self._applied,))
        return 1

    def on_forwarded(self, accept: object) -> None:
        """No other member forwards writes."""

    def on_tunnel(self, accept: object) -> None:
        """No other member connects."""

    def retire(self) -> None:
        """The server calls this when it closes."""


async def serve(port: int, value_bytes: int) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    api = ApiServer(cast(KVService, ConstantService(value_bytes)), limits=Limits())
    await api.open("127.0.0.1", port)
    collector.freeze_startup_objects()  # as a node does
    await stop.wait()
    await api.close()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1]), int(sys.argv[2])))
