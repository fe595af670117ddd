"""The retry loop: takes one request from node to node until it succeeds, fails or runs out of time.

The decisions are made elsewhere. `retry.py` says whether to try again, `timeouts.py` how long an attempt may
take, and `nodes.py` which node is next. This loop supplies the clock, and tells them what has happened.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from raftkv.client.connections import NoResponse
from raftkv.client.nodes import Nodes
from raftkv.client.retry import Again, Attempts, Fail
from raftkv.client.timeouts import Pace, Timeouts

SUSPECT_SECONDS: Final = 0.05  # A node may be paused if it has been silent this long when its caller cancels.

T = TypeVar("T")


async def fail_over(
    attempt: Callable[[str, float], Awaitable[T | Again | Fail]],
    attempts: Attempts,
    timeouts: Timeouts,
    nodes: Nodes,
    *,
    to_leader: bool = False,
    only: str | None = None,
) -> T:
    """Returns the result of the first attempt that succeeds. Raises ClientError.

    `attempt` takes a node's URL and a timeout. It returns its result, or the next step after a rejection, or
    raises NoResponse. With `to_leader`, the first attempt goes to the leader if that is known. With `only`,
    all attempts go to the node with that URL.
    """
    clock = asyncio.get_running_loop().time
    origin = only or nodes.choose(to_leader=to_leader)
    while (sent_at := clock()) < timeouts.deadline:
        try:
            result = await attempt(origin, timeouts.next_s(sent_at))
        except NoResponse as failure:
            timeouts.double()
            result = note_no_response(failure, origin, attempts, nodes)
        except asyncio.CancelledError:
            _note_cancellation(origin, sent_at, timeouts.pace, nodes)
            raise
        if isinstance(result, Fail):
            raise result.error
        if not isinstance(result, Again):
            return result
        nodes.skip_node(origin)
        origin = only or nodes.current
        await back_off(result.delay_s, timeouts.deadline)
        if not attempts.repeatable and timeouts.is_nearly_over(clock()):
            break  # So far nothing was applied. An attempt that is cut off would leave that unknown.
    raise attempts.out_of_time()


def note_no_response(failure: NoResponse, origin: str, attempts: Attempts, nodes: Nodes) -> Again | Fail:
    """Records that the node at `origin` has not responded, and returns the next step."""
    nodes.note_silence(origin, asyncio.get_running_loop().time())
    return attempts.lost(str(failure)) if failure.connected else attempts.not_sent(str(failure))


async def back_off(delay_s: float, deadline: float) -> None:
    """Sleeps between two attempts, but not beyond the deadline."""
    remaining_s = max(0.0, deadline - asyncio.get_running_loop().time())
    await asyncio.sleep(min(delay_s, remaining_s))


def _note_cancellation(origin: str, sent_at: float, pace: Pace, nodes: Nodes) -> None:
    """Moves on from a node that had not responded when the caller gave up. Otherwise a caller whose own
    timeout is shorter than an attempt would never leave a paused node."""
    now = asyncio.get_running_loop().time()
    if now - sent_at >= SUSPECT_SECONDS:
        nodes.skip_node(origin)
        if pace is Pace.PROMPT:
            nodes.note_silence(origin, now)
