"""Relays a batch, whose response arrives while its body is being sent. It is sent only once.

The body waits for the leader's 100 Continue. A leader that is shutting down may close the connection before
that, and then it is certain that nothing was applied.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import closing
from enum import Enum, auto
from time import monotonic
from typing import Final, cast

from raftkv.api.relay.exchange import Exchange
from raftkv.api.relay.leader import GiveUp, Leader, NoResponse, unreachable, wait_unless
from raftkv.api.request import Request, Streamed
from raftkv.budget import Budget
from raftkv.errors import CommitTimeout, Overloaded, RaftkvError
from raftkv.wire.responses import Response

SILENCE_S: Final = 1.0  # how long the leader may be silent, beyond a line's timeout


async def relay_batch(request: Request, leader: Leader, slots: Budget) -> Response | Streamed:
    """Raises NoLeader, Overloaded (not applied), CommitTimeout (unknown), and errors of the body."""
    response = _Batch(request, leader).response(slots)
    head = cast(Response, await anext(response))  # starts the generator, so that closing it always cleans up
    if head.status == 200:
        return Streamed(head, cast(AsyncIterator[bytes], response))
    await response.aclose()
    return head


class _Sent(Enum):
    """How far the request has come, which decides what a failure means. It only moves forward."""

    HEAD = auto()  # The leader has not asked for the body, so it has applied nothing.
    NO_LINES = auto()  # It has asked, but the client has supplied nothing yet.
    LINES = auto()  # Some lines may have been applied.


class _Batch:
    """One relayed batch. It tracks how much has been sent, to tell the client what may have been applied."""

    def __init__(self, request: Request, leader: Leader) -> None:
        self._request = request
        self._leader = leader
        self._sent = _Sent.HEAD
        # Since when the leader owes a response. None while the body is on its way, because the leader's
        # silence may then be the client's fault.
        self._response_due_since: float | None = monotonic()
        self._client_error: Exception | None = None  # Why the client's body could not be read.

    async def response(self, slots: Budget) -> AsyncGenerator[Response | bytes, None]:
        """Yields the head of the leader's response, and then its body."""
        request = self._request
        slot = slots.take(request.connection.who, request.connection)
        if slot is None:  # It does not wait for a slot, since a batch may take hours.
            raise Overloaded(
                f"{slots.capacity} batches are already being forwarded to the leader; try again, or send it "
                "to the leader directly"
            )
        try:
            with closing(self._leader.exchange_for(request, self._body())) as exchange:
                reply = await self._leader.send(exchange, self._give_up(exchange))
                yield reply.response
                while chunk := await wait_unless(self._give_up(exchange), reply.read()):
                    yield chunk
        except NoResponse as lost:
            raise self._error_after(lost) from lost
        finally:
            slot.release()

    async def _body(self) -> AsyncIterator[bytes]:
        self._sent = _Sent.NO_LINES
        self._response_due_since = None
        try:
            async for piece in self._request.body.pieces():
                if piece:
                    self._sent = _Sent.LINES
                    yield piece
        except (RaftkvError, ConnectionError) as error:
            self._client_error = error
            raise
        self._response_due_since = monotonic()

    def _give_up(self, exchange: Exchange) -> GiveUp:
        """Returns the rule for one wait, which begins now. It also ends the wait for a silent leader that no
        other has replaced, or a paused one would hang the batch forever."""
        waits_since = monotonic()

        def reason() -> str | None:
            if self._client_error is not None:
                return str(self._client_error)
            if self._response_due_since is not None:
                silent_s = monotonic() - max(waits_since, self._response_due_since)
                if silent_s > self._request.timeout_s + SILENCE_S:
                    return "the leader is not responding"
            return self._leader.reason_if_replaced(exchange)

        return reason

    def _error_after(self, lost: NoResponse) -> Exception:
        """If the client's side failed first, that is the error. But rejecting the body implies that nothing
        was applied, which is true only if none of it was relayed."""
        error = self._client_error
        if self._sent is _Sent.HEAD:
            return unreachable(f"it received none of the batch: {lost}")
        if isinstance(error, ConnectionError) or (error is not None and self._sent is _Sent.NO_LINES):
            return error
        return CommitTimeout(
            f"the stream to or from the leader was interrupted ({error or lost}); lines without a response "
            "may have been applied"
        )
