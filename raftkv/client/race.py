"""Lets a late response count: asking another node doesn't cancel the question to the first.

A node that is silent may be paused, or merely slow. If each attempt replaced the one before it, a request
that needs a little longer than an attempt would fail, however much of its timeout was left.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from yarl import URL

from raftkv.client.connections import OVERDUE_MAX, Connections, NoResponse
from raftkv.client.responses import Response
from raftkv.client.retry import CUT_OFF
from raftkv.client.sessions import Link


class Race:
    """The open attempts at one request, which must be harmless to run twice at once. Always call `close`."""

    def __init__(self, connections: Connections, deadline: float) -> None:
        self._connections = connections
        self._deadline = deadline
        self._open: dict[asyncio.Task[Response], Link] = {}
        self._overdue = 0  # this race's share of `connections.overdue`, which `close` gives back

    async def request(
        self, method: str, url: URL, body: bytes, headers: Mapping[str, str], *, timeout_s: float
    ) -> Response:
        """Returns the response to this attempt, or to an earlier one. Raises NoResponse if this one fails, or
        if no byte of any response has arrived for `timeout_s`."""
        loop = asyncio.get_running_loop()
        link = Link()
        newest = loop.create_task(
            self._connections.request(method, url, body, headers, fresh=False, link=link)
        )
        self._open[newest] = link
        received_bytes = self._received_bytes()
        until = loop.time() + timeout_s
        while True:
            await asyncio.wait(self._open, timeout=until - loop.time(), return_when=asyncio.FIRST_COMPLETED)
            ended = [task for task in self._open if task.done()]
            for task in ended:
                del self._open[task]
                # The caller has already counted each earlier attempt as lost, so its failure is no news.
                if task is newest or (task.exception() is None and task.result().status < 500):
                    return task.result()
            if ended:
                continue
            if self._received_bytes() <= received_bytes or until >= self._deadline:
                break
            received_bytes = self._received_bytes()
            until = min(loop.time() + timeout_s, self._deadline)
        # An attempt without a connection is reported as not sent, so it must never get one.
        if link.established and self._connections.overdue < OVERDUE_MAX:
            self._connections.overdue += 1
            self._overdue += 1
        else:
            self._abandon(newest)
        raise NoResponse(f"{method} {url.origin()}: {CUT_OFF}", connected=link.established)

    def close(self) -> None:
        self._connections.overdue -= self._overdue
        for task in list(self._open):
            self._abandon(task)

    def _received_bytes(self) -> int:
        return sum(link.received_bytes for link in self._open.values())

    def _abandon(self, task: asyncio.Task[Response]) -> None:
        del self._open[task]
        task.cancel()
        task.add_done_callback(_discard)


def _discard(task: asyncio.Task[Response]) -> None:
    """An attempt may have ended before it was cancelled. Nobody else would close its stream."""
    if not task.cancelled() and task.exception() is None and (stream := task.result().stream) is not None:
        stream.close()
