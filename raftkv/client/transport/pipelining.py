"""Makes the first attempt at a call, and combines concurrent ones into one `POST /v1/multiplex`.

An aiohttp request costs several times as much as the rest of a small call. So the calls that begin in one
iteration of the event loop share a request, a *flight*. No call waits on a timer, and none joins a flight
that has been sent. A flight with only one call is an ordinary request.

The node treats each call as a request of its own (`rest/keyspace/multiplex.py`), and each gets its own
`Response` or `NoResponse` here. Nothing is retried in this module: `requests.py` passes any attempt that has
not succeeded to the usual retry loop. A call is sent again, alone, only if it has certainly not run.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

import msgspec
from yarl import URL

from raftkv.client.responses import Response, problem_of
from raftkv.client.transport.connections import Connections, NoResponse, OpenAttempt, Span
from raftkv.client.transport.sessions import Link

# With two flights in the air, the client handles one while the node handles the other.
CALLS_MAX: Final = 32
CALL_BYTES_MAX: Final = 4 << 10  # of its target and body; on a slow link, more would delay the other calls
# After a flight has failed as a whole, calls go alone for a while, since a proxy may not allow the route.
PAUSE_S_FIRST: Final = 1.0
PAUSE_S_MAX: Final = 600.0

# A proxy that compresses would hold back the early responses.
_HEADERS: Final = {"Content-Type": "application/json", "Accept-Encoding": "identity"}


class Call(msgspec.Struct, omit_defaults=True, gc=False):
    """A request as a flight carries it. `target` is its path and query, percent-encoded."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes = b""


class _Line(msgspec.Struct, gc=False):
    index: int
    status: int = 0  # The node has declined a call without one.
    headers: str = ""
    body: bytes = b""


_decode_lines = msgspec.json.Decoder(_Line).decode_lines


class Pipeline:
    """Assigns the calls of one client to flights. Unless `is_enabled`, each flies alone."""

    def __init__(self, connections: Connections, *, is_enabled: bool) -> None:
        self.connections = connections
        self._is_enabled = is_enabled
        # Older nodes never see a flight, because they would count it as an error.
        self._capable: set[str] = set()
        self._boarding: dict[tuple[str, bool], _Flight] = {}  # by node, and by whether the calls are reads
        self._paused_until = -math.inf
        self._pause_s = PAUSE_S_FIRST

    def start(
        self, origin: str, call: Call, attempt: OpenAttempt, due_at: float, span: Span, *, may_share: bool
    ) -> None:
        """Sends the call. The attempt's waiter is woken when it ends, and at the latest at `due_at`."""
        if not (
            may_share
            and origin in self._capable
            and len(call.target) + len(call.body) <= CALL_BYTES_MAX
            and attempt.sent_at >= self._paused_until
        ):
            _Flight(self, origin, span).add(call, attempt, due_at)
            return
        kind = origin, call.method == "GET"  # If a proxy buffers the response, no read waits for a disk.
        flight = self._boarding.get(kind)
        if flight is None or not flight.has_room():
            flight = self._boarding[kind] = _Flight(self, origin, span)
        flight.add(call, attempt, due_at)

    def note_response(self, origin: str, response: Response) -> None:
        if self._is_enabled and "raftkv-multiplex" in response.headers:
            self._capable.add(origin)
        else:
            self._capable.discard(origin)

    def note_flight(self, *, has_succeeded: bool) -> None:
        now = asyncio.get_running_loop().time()
        if has_succeeded:
            self._pause_s = PAUSE_S_FIRST
        elif now >= self._paused_until:  # Flights that fail together count once.
            self._paused_until = now + self._pause_s
            self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)


class _Flight:
    """One HTTP request, and the task that makes it. Calls are added until that task first runs."""

    def __init__(self, pipeline: Pipeline, origin: str, span: Span) -> None:
        self._pipeline = pipeline
        self._origin = origin
        self._span = span
        self._link = Link()
        self._calls: dict[OpenAttempt, Call] = {}  # those that still wait for this flight
        self._sent: list[OpenAttempt] = []  # by their index in the request
        self._has_left = False
        self._due_at = math.inf  # One timer serves all calls. Those that it wakes early go on waiting.
        # The loop's task factory may be eager, and would then send the flight before its first call is added.
        self._task = asyncio.Task(self._run())
        self._task.add_done_callback(self._on_task_done)

    def has_room(self) -> bool:
        return not self._has_left and len(self._calls) < CALLS_MAX and not self._task.get_loop().is_closed()

    def add(self, call: Call, attempt: OpenAttempt, due_at: float) -> None:
        attempt.link, attempt.withdraw = self._link, self._withdraw
        self._calls[attempt] = call
        if due_at < self._due_at:
            self._due_at = due_at

    def _withdraw(self, attempt: OpenAttempt) -> None:
        """An attempt without a connection is reported as not sent. If the body contains it already, the other
        calls therefore move to a new flight."""
        del self._calls[attempt]
        if self._has_left and not (self._calls and self._link.established):
            self._task.cancel()
            for other in list(self._calls):
                self._move(other, may_share=True)

    def _move(self, attempt: OpenAttempt, *, may_share: bool = False) -> None:
        call = self._calls.pop(attempt)
        self._pipeline.start(self._origin, call, attempt, self._due_at, self._span, may_share=may_share)

    def _end_all(self, outcome: Response | Exception) -> None:
        calls, self._calls = self._calls, {}
        for attempt in calls:
            attempt.end(outcome)

    def _on_task_done(self, _task: object) -> None:
        """A program may cancel all tasks but its own, whose call must then not wait for ever."""
        self._has_left = True
        if self._calls:
            self._end_all(NoResponse(f"{self._origin}: cancelled", connected=self._link.established))

    def _wake_all(self) -> None:
        if self._sent and self._link.established and self._link.body is None:
            self._pipeline.note_flight(has_succeeded=False)
        for attempt in self._calls:
            attempt.wake()

    async def _run(self) -> None:
        for attempt in [each for each in self._calls if each.waiter.cancelled()]:
            attempt.abandon()
        self._has_left = True
        timer = asyncio.get_running_loop().call_at(self._due_at, self._wake_all)
        try:
            if len(self._calls) > 1:
                await self._send_together()
            elif self._calls:
                ((attempt, call),) = self._calls.items()
                response = await self._request(call)
                self._pipeline.note_response(self._origin, response)
                attempt.end(response)
                self._calls.clear()
        except Exception as error:  # noqa: BLE001 (each caller raises it)
            self._end_all(error)
        finally:
            timer.cancel()
            self._sent = []

    async def _request(self, call: Call) -> Response:
        url = URL(self._origin + call.target, encoded=True)
        return await self._pipeline.connections.request(
            call.method, url, call.body, call.headers, fresh=False, span=self._span, link=self._link
        )

    async def _send_together(self) -> None:
        self._sent = list(self._calls)
        try:
            body = msgspec.json.encode({"requests": list(self._calls.values())})
        except (TypeError, ValueError):  # One call has an invalid header, and only that one may fail.
            self._send_each_alone()
            return
        url = URL(f"{self._origin}/v1/multiplex", encoded=True)
        try:
            response = await self._pipeline.connections.multiplex(
                url, body, _HEADERS, calls=len(self._sent), link=self._link, on_lines=self._deliver
            )
        except NoResponse as failure:
            if failure.connected:
                self._pipeline.note_flight(has_succeeded=False)
            raise
        self._pipeline.note_flight(has_succeeded=not self._calls)
        if _has_run_no_call(response):
            self._send_each_alone()
        elif self._calls:
            raise NoResponse(f"POST {url}: status {response.status}, but no result", connected=True)

    def _send_each_alone(self) -> None:
        for attempt in list(self._calls):
            self._move(attempt)

    def _deliver(self, common_headers: Mapping[str, str], data: bytes) -> bool:
        """Ends the attempts whose lines have arrived. Returns whether any call is still waiting."""
        try:
            lines = [(self._sent[line.index], line) for line in _decode_lines(data)]
        except (msgspec.MsgspecError, IndexError) as error:
            raise NoResponse(f"POST {self._origin}: unreadable response: {error}", connected=True) from None
        for attempt, line in lines:
            if attempt not in self._calls:
                continue
            if not line.status:
                self._move(attempt)
                continue
            headers = {**common_headers}
            for field in line.headers.splitlines():
                name, _, value = field.partition(": ")
                headers[name.lower()] = value
            del self._calls[attempt]
            credentials = self._pipeline.connections.credentials
            is_outdated = credentials.are_outdated(self._link.credentials, line.status)
            attempt.end(Response(line.status, headers, line.body, None, is_outdated))
        return bool(self._calls)


def _has_run_no_call(response: Response) -> bool:
    """A node's internal error may have come after it started the calls, whatever outcome it reports."""
    if response.status < HTTPStatus.MULTIPLE_CHOICES or response.status == HTTPStatus.INTERNAL_SERVER_ERROR:
        return False
    return problem_of(response, write=True).outcome == "not_applied"
