"""Makes an expensive request wait for a time slice on the event loop.

That keeps expensive requests from starving cheap ones and Raft's heartbeats. `Pipeline.scheduler`
(`scheduler.py`) decides the order.

A time slice needs no release. It ends with the current iteration of the loop, so take it right before the
work.

A write is applied on every node, so a short request such as a range delete can stall the whole cluster. Its
cost is estimated from this node's state before it is proposed. An expensive write waits for a time slice, and
the caller is charged afterwards, which delays its next expensive request while others are active.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv.api.pipeline.request import Request
from raftkv.api.wire.body import overload_error
from raftkv.errors import BadRequest, Overloaded
from raftkv.kv.operations import Command, Fenced, Transaction
from raftkv.service.reads.barrier import LINEARIZABLE, Freshness
from raftkv.system.clock import seconds_until

# Event loop time per byte that each node spends to receive, log, send and apply a large write.
SECONDS_PER_BYTE: Final = 4e-9
SECONDS_PER_KEY: Final = 0.7e-6  # the time to delete, read or search one key of a range
RANGE_KEYS_LONG: Final = 1_000  # a write that scans more keys waits for a time slice
# `--transaction-keys-max` applies to requests with up to this timeout. With a longer timeout, the limit rises
# in proportion.
KEYS_LIMIT_TIMEOUT_S: Final = 5.0


async def take(request: Request) -> None:
    """Waits for a time slice, for work that may produce a large response.

    Raises Overloaded if the wait times out, or if the caller's unread responses fill the memory. Raises
    ConnectionResetError if the client is gone.
    """
    await take_for_write(request)
    server = request.connection.server
    if server.memory.is_filled_by(request.client):
        raise overload_error(server)


async def take_for_write(request: Request) -> None:
    """Like `take`, for a write that is expensive on every node. Its response is small, so it needs no free
    memory."""
    try:
        async with asyncio.timeout(seconds_until(request.deadline)):
            await request.pipeline.scheduler.take(request.client)
    except TimeoutError:
        raise Overloaded(
            f"after {request.timeout_s:g} s, this request was still queued behind large requests and was not "
            "executed; try again shortly"
        ) from None
    if request.connection.gone:
        raise ConnectionResetError("the client is gone")


async def take_next(request: Request) -> None:
    """Waits for a time slice for the next part of a large response, without a timeout."""
    await request.pipeline.scheduler.take(request.client, continuation=True)


async def take_for_scan(request: Request) -> None:
    """Waits for a time slice for the next step through a range. Raises once nobody waits for the result any
    more, or the caller may no longer see it."""
    await take_next(request)
    request.recheck_rights()
    if request.connection.gone:
        raise ConnectionResetError("the client is gone")
    if not seconds_until(request.deadline):
        raise Overloaded(
            f"the keys were not counted within {request.timeout_s:g} s; use a longer timeout or prefix"
        )


def many_range_keys(request: Request, command: Command) -> int:
    """Returns the number of keys that every node will scan for this write, or 0 if they are few."""
    keys = command.range_keys(request.pipeline.service.consensus.machine)
    return keys if keys > RANGE_KEYS_LONG else 0


async def check_work(
    request: Request, command: Command, keys: int, freshness: Freshness = LINEARIZABLE
) -> int:
    """Raises BadRequest if a transaction would visit too many keys. Returns the number of keys.

    Other commands are not limited: they visit each key only once, and a slow range delete is better than a
    range that can't be deleted.

    `keys` is the estimate from `many_range_keys`, and is returned if it is within the limit. Otherwise the
    keys are counted more precisely after a read barrier, and that count is checked and returned.
    """
    limit = int(request.limits.transaction_keys_max * max(1.0, request.timeout_s / KEYS_LIMIT_TIMEOUT_S))
    transaction = command.command if isinstance(command, Fenced) else command
    if keys <= limit or not isinstance(transaction, Transaction):
        return keys
    await request.read_barrier(freshness)
    visited = await request.service.queries.visited_keys(
        transaction, limit, request.deadline, request.caller.id
    )
    if visited > limit:
        raise BadRequest(
            f"the ranges of this transaction count as at least {visited} keys, and the limit is {limit} "
            "(--transaction-keys-max); use fewer or smaller ranges, or a longer timeout"
        )
    return visited


async def take_for_range(request: Request, command: Command) -> int:
    """Waits for a time slice if the write scans many keys, and returns their number, or else 0. Raises
    like `check_work`, `take_for_write` and `Request.recheck_rights`."""
    keys = many_range_keys(request, command) if request.service.accepts_writes else 0
    if not keys:
        return 0
    keys = await check_work(request, command, keys)
    await take_for_write(request)
    request.recheck_rights()
    # Hold other expensive requests back while the nodes apply this write.
    request.pipeline.scheduler.keep(keys * SECONDS_PER_KEY)
    return keys


def charge(request: Request, *, keys: int, size_bytes: int = 0) -> None:
    """Charges the caller for an applied write of `size_bytes` that scanned `keys` keys."""
    request.pipeline.scheduler.spent(request.client, size_bytes * SECONDS_PER_BYTE + keys * SECONDS_PER_KEY)
