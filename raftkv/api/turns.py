"""Makes a request wait for its turn before it blocks the event loop. `scheduler.py` decides the order.

A turn is not returned. It ends with the current iteration of the loop, so take it right before the work.
"""

from __future__ import annotations

import asyncio

from raftkv.api.request import Request
from raftkv.errors import Overloaded
from raftkv.system.clock import seconds_until
from raftkv.wire.carrier import no_room


async def take(request: Request) -> None:
    """Waits for the caller's turn, for work that may produce a large response.

    Raises Overloaded if the wait times out, or if the caller's unread responses fill the memory. Raises
    ConnectionResetError if the client is gone."""
    await take_for_write(request)
    server = request.connection.server
    if server.memory.is_filled_by(charged_to(request)):
        raise no_room(server)


async def take_for_write(request: Request) -> None:
    """Like `take`, for a write that is expensive on every node. Its response is small, so it needs no free
    memory."""
    try:
        async with asyncio.timeout(seconds_until(request.deadline)):
            await request.pipeline.turns.take(charged_to(request))
    except TimeoutError:
        raise Overloaded(
            f"after {request.timeout_s:g} s, this request was still queued behind large ones; nothing was "
            "done, try again shortly"
        ) from None
    if request.connection.gone:
        raise ConnectionResetError("the client is gone")


async def take_next(request: Request) -> None:
    """Waits for the turn of a further part of a large response, without a timeout."""
    await request.pipeline.turns.take(charged_to(request), continuation=True)


def charged_to(request: Request) -> str:
    """Returns whose turns the request uses: the token's id, or without a token the client's address."""
    return request.caller.id or request.connection.who
