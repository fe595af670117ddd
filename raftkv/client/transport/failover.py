"""The retry loop: takes one call from node to node until it succeeds, fails or runs out of time.

A paused node accepts a connection but never responds, and looks like a slow one. So an attempt that has been
silent for its timeout is *overdue*, and another node is asked. If the request is safe to run twice at once,
the overdue attempt stays open and the first result counts, which is known as *hedging*. Otherwise a call that
needs a little longer than an attempt would fail, however much of its timeout was left.

For example, a read goes to n1, which is paused. After 2.5 s it is also sent to n2, which responds. The client
returns that result, abandons the attempt at n1, and starts later reads at n2.

`Attempts` says whether to try again (`client/retry.py`), and `Nodes` remembers the outcome for later calls.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from typing import Final

import msgspec

from raftkv.client.responses import NotARaftkv, OutcomeUnknown, Response, Unavailable, is_proxy_outage
from raftkv.client.retry import ATTEMPT_TIMED_OUT, REPEAT, Accept, Again, Attempts, Fail, Step
from raftkv.client.transport.attempt import Attempt
from raftkv.client.transport.connections import NoResponse
from raftkv.client.transport.nodes import Nodes
from raftkv.client.transport.sessions import Link

ATTEMPT_SECONDS_MAX: Final = 20.0  # where the doubling of the timeout stops
OPEN_ATTEMPTS_MAX: Final = 3  # A call can wait for two silent nodes and ask a third.
# When the client is rate limited, a lease renewal is retried this long before the client's other calls.
RENEWAL_LEAD_S: Final = 0.1


class Pace(Enum):
    """How soon a call fails over from a silent node to another one."""

    RELAXED = auto()  # The silence may be legitimate, or the request can't be repeated.
    PROMPT = auto()  # A healthy node responds immediately.
    URGENT = auto()  # A late response is worthless, as for the renewal of a lease.


class Policy(msgspec.Struct, kw_only=True):
    """Where and when one call makes its attempts."""

    deadline: float
    pace: Pace
    attempt_s: float  # the timeout of the first attempt; it doubles whenever one is overdue
    hedges: bool = False
    keeps_identity: bool = False  # whether retries use the same token, as an idempotency key requires
    only: str | None = None  # the URL of the node that gets all attempts
    queued_s: float = 0.0  # how long the call has waited because of the client's concurrency limit
    needed_s: float = 0.0  # an attempt with less time than this is unlikely to get its response
    limit_deadline: float = math.inf  # A request that a limit rejects is retried until this time.


class Failover:
    """The attempts at one call. `send` makes an attempt at a node, and returns its response or raises
    NoResponse or NotARaftkv. `on_response` returns the step that follows a response."""

    def __init__(
        self,
        method: str,
        send: Callable[[str, Link], Awaitable[Response]],
        on_response: Callable[[Attempt, Response], Awaitable[Step]],
        attempts: Attempts,
        policy: Policy,
        nodes: Nodes,
    ) -> None:
        self._method = method
        self._send = send
        self._on_response = on_response
        self._attempts = attempts
        self._policy = policy
        self._nodes = nodes
        self._loop = asyncio.get_running_loop()
        self._attempt_s = policy.attempt_s
        self._open: list[Attempt] = []  # oldest first
        # None during the backoff, after the newest attempt has ended or is overdue
        self._newest: Attempt | None = None
        self._retry_at = math.inf  # when the backoff ends
        # The node with the lowest rank is tried next. Untried nodes come first.
        self._rank: dict[str, float] = {}

    async def run(self, first: Attempt) -> tuple[Response, str]:
        """Returns the successful response and the URL of its node. Raises ClientError."""
        self._add(first)
        try:
            while True:
                if (ended := await self._next_ended()) is not None:
                    if (response := await self._on_ended(ended)) is not None:
                        return response, ended.origin
                elif self._due_at() >= self._policy.deadline or self._loop.time() >= self._policy.deadline:
                    raise self._out_of_time()
                elif self._newest is not None:
                    self._on_overdue(self._newest)
                else:
                    self._retry()
        finally:
            for attempt in self._open:
                give_up(attempt, self._nodes, was_due=self._policy.pace is not Pace.RELAXED)

    def _add(self, attempt: Attempt) -> None:
        self._open.append(attempt)
        self._newest = self._previous = attempt
        self._rank[attempt.origin] = self._loop.time()

    async def _next_ended(self) -> Attempt | None:
        """Waits for an attempt to end. Returns None once it is time for the next step."""
        waited_until = -math.inf
        while True:
            for attempt in self._open:
                if attempt.outcome is not None:
                    return attempt
            due_at = min(self._due_at(), self._policy.deadline)
            if due_at <= waited_until:
                return None
            waiter = self._loop.create_future()
            for attempt in self._open:
                attempt.waiter = waiter
            if not await _is_woken_before(waiter, due_at):
                waited_until = due_at

    def _due_at(self) -> float:
        """Returns when the backoff ends, or when the newest attempt is overdue. A response that is arriving
        postpones that, because another copy would only compete with it for bandwidth."""
        if self._newest is None:
            return self._retry_at
        return max(each.link.active_at for each in self._open) + self._timeout_s(self._newest)

    def _timeout_s(self, attempt: Attempt) -> float:
        """Returns how long the attempt may be silent before it is overdue. A hedged call saves half of its
        time for other nodes, so that a paused one can't use it all up. But it waits longer for a node that is
        usually that slow, because a duplicate request would only add load."""
        policy = self._policy
        if not policy.hedges or policy.pace is Pace.RELAXED:
            return self._attempt_s
        remaining_s = policy.deadline - attempt.link.started_at
        if policy.pace is Pace.URGENT:
            return min(self._attempt_s, remaining_s / 2) if remaining_s > policy.needed_s else math.inf
        timeout_s = self._attempt_s
        if policy.only is None and len(self._rank) < len(self._nodes.endpoints):
            timeout_s = min(timeout_s, (remaining_s + policy.queued_s) / 2)
        normal_s = self._nodes.normal_silence_s(attempt.origin)
        return max(timeout_s, normal_s) if normal_s / 2 < remaining_s else timeout_s

    async def _on_ended(self, attempt: Attempt) -> Response | None:
        """Returns the response if it is the call's result, and raises an error that is final."""
        earlier = self._open[: self._open.index(attempt)]
        self._open.remove(attempt)
        self._attempts.has_open_attempt = any(each.link.established for each in self._open)
        try:
            response = attempt.take()
            step = await self._on_response(attempt, response)
        except NoResponse as failure:
            step = note_no_response(failure, attempt.origin, self._attempts, self._nodes)
            # The process may be out of file descriptors, so free that of the oldest attempt.
            if failure.at_limit and self._open:
                self._drop(self._open[0])
        except NotARaftkv:
            self._nodes.skip_node(attempt.origin)
            raise
        else:
            is_from_proxy = isinstance(step, Fail) and is_proxy_outage(step.error)
            if is_from_proxy or response.is_unavailable:
                attempt.link.avoid()
            if _is_result(step) and not is_from_proxy:
                self._supersede(earlier, attempt.origin)
            elif step is not REPEAT:
                self._nodes.skip_node(attempt.origin)
            if isinstance(step, Accept):
                return response
        if isinstance(step, Fail):
            raise step.error
        if attempt is self._newest:
            self._rank[attempt.origin] = -math.inf if step is REPEAT else self._loop.time()
            self._back_off(step.delay_s)
        return None

    def _supersede(self, earlier: list[Attempt], origin: str) -> None:
        """Ends the other attempts, because the node at `origin` has returned the result. Later calls avoid
        the nodes that were asked `earlier` and have not responded."""
        for attempt in earlier:
            attempt.is_superseded = True
            if attempt.origin != origin:
                self._nodes.avoid(attempt.origin, self._loop.time())
                self._nodes.skip_node(attempt.origin, origin)
        while self._open:
            self._open.pop().abandon()

    def _on_overdue(self, attempt: Attempt) -> None:
        now = self._loop.time()
        attempt.link.avoid()
        if self._policy.hedges:
            step = self._attempts.overdue(self._describe(attempt), connected=attempt.link.established)
        else:
            step = self._drop(attempt)
            self._nodes.avoid(attempt.origin, now)
            self._nodes.skip_node(attempt.origin)
        if isinstance(step, Fail):
            raise step.error
        # For a while, rank the silent node behind even those that have rejected the call, because they may
        # only be electing a leader.
        self._rank[attempt.origin] = now + min(self._attempt_s, (self._policy.deadline - now) / 2)
        self._attempt_s = max(self._attempt_s, min(2 * self._attempt_s, ATTEMPT_SECONDS_MAX))
        self._back_off(step.delay_s)

    def _back_off(self, delay_s: float) -> None:
        now, policy = self._loop.time(), self._policy
        if delay_s:  # Otherwise the client has only corrected the request.
            self._nodes.last_failure = now, str(self._attempts.out_of_time())
        if self._attempts.is_at_limit:
            if now >= policy.limit_deadline:
                raise self._out_of_time()
            if policy.pace is Pace.URGENT:  # This client's other calls may be using up its rate limit.
                delay_s = min(delay_s, max(RENEWAL_LEAD_S, (policy.deadline - now) / 4))
                self._nodes.reserved_until = now + delay_s + RENEWAL_LEAD_S
        self._newest, self._retry_at = None, now + delay_s

    def _retry(self) -> None:
        now, policy, nodes = self._loop.time(), self._policy, self._nodes
        is_throttled = self._attempts.is_at_limit and policy.pace is not Pace.URGENT
        if is_throttled and self._retry_at < nodes.reserved_until:
            self._retry_at = nodes.reserved_until
            return
        if not self._open and self._attempts.is_unapplied_write and policy.deadline - now < policy.needed_s:
            # Fail now, while the write is certainly not applied. Another attempt would probably time out, and
            # leave the outcome unknown.
            raise self._out_of_time()
        if len(self._open) == OPEN_ATTEMPTS_MAX:
            self._drop(self._open[-1])
        origin = policy.only or min(nodes.in_order(), key=lambda each: self._rank.get(each, -1.0))
        attempt = Attempt.in_task(origin, self._send)
        if policy.keeps_identity and (self._open or self._attempts.has_unknown_outcome):
            attempt.link.credentials = self._previous.link.credentials
        self._add(attempt)

    def _drop(self, attempt: Attempt) -> Again | Fail:
        """Ends an open attempt, which counts as lost if it had a connection."""
        self._open.remove(attempt)
        give_up(attempt, self._nodes, was_due=True)
        record = self._attempts.lost if attempt.link.established else self._attempts.not_sent
        return record(self._describe(attempt), timed_out=True)

    def _out_of_time(self) -> Exception:
        while self._open:
            if self._policy.pace is Pace.RELAXED:  # A long poll is never overdue before its deadline.
                self._open[0].link.avoid()
            self._drop(self._open[0])
        return self._attempts.out_of_time()

    def _describe(self, attempt: Attempt) -> str:
        return f"{self._method} {attempt.origin}: {ATTEMPT_TIMED_OUT}"


async def _is_woken_before(waiter: asyncio.Future[None], due_at: float) -> bool:
    """Like `asyncio.wait`, which needs a second future and one more iteration of the event loop."""
    is_due = False

    def expire() -> None:
        nonlocal is_due
        if is_due := not waiter.done():
            waiter.set_result(None)

    timer = waiter.get_loop().call_at(due_at, expire)
    try:
        await waiter
    finally:
        timer.cancel()
    return not is_due


def _is_result(step: Step) -> bool:
    """Whether the node has dealt with the call, even if the result is an error such as NotFound."""
    if isinstance(step, Fail):
        return not isinstance(step.error, Unavailable | OutcomeUnknown)
    return isinstance(step, Accept)


def give_up(attempt: Attempt, nodes: Nodes, *, was_due: bool) -> None:
    """Abandons an attempt, and switches to the next node if this one seems paused. With `was_due`, writes
    also avoid the node for a while. Pass False if the silence was expected, as during a long poll."""
    if attempt.outcome is None and not attempt.waiter.get_loop().is_closed():
        now = attempt.waiter.get_loop().time()
        if nodes.note_unanswered(attempt.origin, attempt.link.active_at, now):
            attempt.link.avoid()
            nodes.skip_node(attempt.origin)
            if was_due:
                nodes.avoid(attempt.origin, now)
    attempt.abandon()


def note_no_response(failure: NoResponse, origin: str, attempts: Attempts, nodes: Nodes) -> Again | Fail:
    """Records that an attempt at `origin` has failed without a response, and returns the next step."""
    if failure.at_limit and not failure.connected:
        return attempts.held_back(str(failure))
    nodes.avoid(origin, asyncio.get_running_loop().time())
    nodes.skip_node(origin)
    record = attempts.lost if failure.connected else attempts.not_sent
    return record(str(failure), timed_out=failure.timed_out)
