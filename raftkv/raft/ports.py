"""The engine's interface to the outside world. The asyncio node and the simulation each implement it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from raftkv.errors import Fatal
from raftkv.raft.messages import Message


class Ports(Protocol):
    def send(self, peer: str, message: Message) -> None:
        """Sends a message, best effort. Messages arrive in order for as long as the connection lasts."""

    def run(self, worker: str, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """Runs `job` in the executor thread named `worker`, which runs its jobs in order.

        Afterwards, `done` is called on the event loop with the result or the exception.
        """

    def soon(self, callback: Callable[[], None]) -> None:
        """Schedules `callback` after everything that is ready to run now."""

    def fatal(self, error: Fatal) -> None:
        """Stops the node after an unrecoverable error."""
