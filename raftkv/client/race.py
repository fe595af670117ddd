"""Lets a late response count: asking another node doesn't cancel the question to the first.

A node that is silent may be paused, or merely slow. If each attempt replaced the one before it, a request
that needs a little longer than an attempt would fail, however much of its timeout was left.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from http import HTTPStatus

from yarl import URL

from raftkv.client.connections import Connections, NoResponse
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
        link = Link()
        newest = asyncio.create_task(
            self._connections.request(method, url, body, headers, fresh=False, link=link)
        )
        self._open[newest] = link
        response = await self._first_response(newest, timeout_s)
        if response is not None:
            return response
        # An attempt without a connection is reported as not sent, so it must never get one.
        if link.established and self._connections.reserve_overdue():
            self._overdue += 1
        else:
            self._abandon(newest)
        raise NoResponse(f"{method} {url.origin()}: {CUT_OFF}", connected=link.established)

    def close(self) -> None:
        self._connections.release_overdue(self._overdue)
        for task in list(self._open):
            self._abandon(task)

    async def _first_response(self, newest: asyncio.Task[Response], timeout_s: float) -> Response | None:
        """Returns None after `timeout_s` of silence, or at the deadline. A response that is still arriving
        extends the wait, because another copy would only compete with it for the link."""
        clock = asyncio.get_running_loop().time
        received_bytes = self._received_bytes()
        until = clock() + timeout_s
        while True:
            await asyncio.wait(self._open, timeout=until - clock(), return_when=asyncio.FIRST_COMPLETED)
            ended = [task for task in self._open if task.done()]
            for task in ended:
                del self._open[task]
                # The caller has already counted each earlier attempt as lost, so its failure is no news.
                if task is newest or not _has_failed(task):
                    return task.result()
            if ended:
                continue
            if self._received_bytes() <= received_bytes or until >= self._deadline:
                return None
            received_bytes = self._received_bytes()
            until = min(clock() + timeout_s, self._deadline)

    def _received_bytes(self) -> int:
        return sum(link.received_bytes for link in self._open.values())

    def _abandon(self, task: asyncio.Task[Response]) -> None:
        del self._open[task]
        task.cancel()
        task.add_done_callback(_discard)


def _has_failed(attempt: asyncio.Task[Response]) -> bool:
    return attempt.exception() is not None or attempt.result().status >= HTTPStatus.INTERNAL_SERVER_ERROR


def _discard(task: asyncio.Task[Response]) -> None:
    """An attempt may have ended before it was cancelled. Nobody else would close its stream."""
    if not task.cancelled() and task.exception() is None and (stream := task.result().stream) is not None:
        stream.close()
