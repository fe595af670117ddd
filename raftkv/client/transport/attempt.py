"""One attempt at a call, which another task makes so that the caller can wait for several at once."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

from raftkv.client.responses import Response
from raftkv.client.transport.connections import NoResponse
from raftkv.client.transport.sessions import Link


class Attempt:
    """One try of a request at the node with the URL `origin`.

    The sending task sets `link`, which tracks the progress of the HTTP request, and `withdraw`, which cancels
    the attempt. It calls `end` with the result. The caller awaits `waiter`, and then calls `take` or
    `abandon`.
    """

    __slots__ = ("deadline", "is_superseded", "link", "origin", "outcome", "waiter", "withdraw")

    link: Link

    def __init__(self, origin: str, deadline: float = math.inf) -> None:
        self.deadline = deadline
        self.origin = origin
        self.waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.outcome: Response | Exception | None = None
        self.withdraw: Callable[[Attempt], object] | None = None  # None once it has ended or is abandoned
        self.is_superseded = False  # whether a later attempt has got the call's result first

    @classmethod
    def in_task(cls, origin: str, send: Callable[[str, Link], Awaitable[Response]]) -> Attempt:
        """Starts an attempt that has an HTTP request to itself."""

        async def run() -> None:
            attempt.link.start()
            try:
                attempt.end(await send(origin, attempt.link))
            except Exception as error:  # noqa: BLE001 (the caller raises it)
                attempt.end(error)

        attempt = cls(origin)
        task = asyncio.Task(run())  # An eager task factory would run it before the next line.
        attempt.link, attempt.withdraw = Link(), lambda _: task.cancel()
        task.add_done_callback(lambda _: attempt.end_if_orphaned())
        return attempt

    def wake(self) -> None:
        if not self.waiter.done():
            self.waiter.set_result(None)

    def end(self, outcome: Response | Exception) -> None:
        self.outcome = outcome
        if self.withdraw is None:  # It has ended just as it was abandoned.
            self.abandon()
        else:
            self.withdraw = None
            self.wake()

    def end_if_orphaned(self) -> None:
        """Call this once the sending task is done. If a program cancels all tasks except the caller's, the
        sending task never calls `end`, and the caller would otherwise wait forever."""
        if self.withdraw is not None:
            self.end(NoResponse(f"{self.origin}: cancelled", connected=self.link.established))

    def take(self) -> Response:
        """Returns the response of an attempt that has ended, or raises its error."""
        assert self.outcome is not None
        try:
            if isinstance(self.outcome, Exception):
                raise self.outcome
            return self.outcome
        finally:
            self.outcome = None

    def abandon(self) -> None:
        """Ensures that an attempt without a connection never gets one, and closes a stream that nobody has
        taken. Idempotent."""
        withdraw, outcome, self.withdraw, self.outcome = self.withdraw, self.outcome, None, None
        if withdraw is not None:
            withdraw(self)
        if isinstance(outcome, Response) and outcome.stream is not None:
            outcome.stream.close()
