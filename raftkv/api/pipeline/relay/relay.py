"""Relays a request to the leader, and retries it until its outcome is certain or its deadline has passed.

- A relayed write carries an idempotency key, the client's or a generated one. So it can be retried after a
  lost response, even at a new leader, and is still applied once.
- The node acts as a client of the leader. `client/retry.py` decides on retries and on the final response.
- Some requests, such as membership changes, take no idempotency key. They are retried only if they certainly
  were not applied. The same goes for a write if the leader has no space for its generated key.
- The number of relayed requests is limited, and clients share those slots fairly (`raftkv/budget.py`). A
  request that loses its slot to another client is retried.

A `/v1/batch` request is the exception: its response arrives while its body is being sent, so it is sent only
once. The body waits for the leader's 100 Continue. A leader that is shutting down may close the connection
before that, and then it is certain that nothing was applied.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from enum import Enum, auto
from functools import partial
from random import Random
from time import monotonic
from typing import Final, cast

from raftkv.api.pipeline.relay.leader import (
    Exchange,
    GiveUp,
    Leader,
    NoResponse,
    identity_of,
    unreachable,
    wait_unless,
)
from raftkv.api.pipeline.request import Request, Streamed
from raftkv.api.wire.body import TooLarge
from raftkv.api.wire.parsing import body_too_large, value_too_large
from raftkv.api.wire.responses import Response
from raftkv.budget import Allocation, Budget
from raftkv.client.responses import Problem, has_cause, problem_of
from raftkv.client.responses import Response as Received
from raftkv.client.retry import ATTEMPT_TIMED_OUT, Again, Attempts, Fail, KeyNumbers
from raftkv.config.limits import Limits
from raftkv.errors import CommitTimeout, Draining, NoLeader, NotLeader, Overloaded, RaftkvError
from raftkv.service.kv_service import KVService
from raftkv.system.clock import deadline_in, seconds_until

# Limits on requests in flight to the leader. Their sum stays below the number of file descriptors that the
# node reserves for its own use (`http.listeners.FILES_RESERVED`).
REQUESTS_MAX: Final = 96  # any more wait for a slot
WAITERS_MAX: Final = 96  # Lock requests have their own slots, so that they don't block other requests.
BATCHES_MAX: Final = 64

# Error codes that mean that the node no longer leads: another one does, or soon will.
LEADERSHIP_MOVES: Final = frozenset({NotLeader.code, NoLeader.code, Draining.code})
# The routes that may wait for other clients, by the last part of their name in either API.
WAITING_ROUTES: Final = ("take_lock", "campaign", "lock", "claim_job")

OWN_CALL_S: Final = 5.0  # the timeout of a request that this node originates
END_LEASE_RETRY_S: Final = 0.2
SILENCE_S: Final = 1.0  # how long the leader may be silent during a batch, beyond the request's timeout


class Relay:
    """Sends requests to the leader on behalf of their clients."""

    def __init__(self, service: KVService, limits: Limits) -> None:
        self.leader = Leader(service)
        self._limits = limits
        self._keys = KeyGenerator()
        self._random = Random()
        self._slots = Budget(REQUESTS_MAX)
        self._waiter_slots = Budget(WAITERS_MAX)
        self._batch_slots = Budget(BATCHES_MAX)
        self._slot_freed = asyncio.Event()

    async def relay(self, request: Request) -> Response | Streamed:
        """Returns the leader's response, or this node's own if it leads by then.

        Raises rejections (not applied), CommitTimeout (unknown), and errors from reading the body."""
        if request.route.name == "batch":
            await request.body.verify_ahead()
            own_response = await _serve_if_leader(request)
            return own_response or await _relay_batch(request, self.leader, self._batch_slots)
        body = await request.body.read(*self._body_limit(request))
        began = monotonic()
        try:
            if _takes_idempotency_key(request) and not _is_keyed(request):
                original = request.head
                with self._keys.new_key() as key:
                    request.head = original.with_idempotency_key(key)
                    response = await self._retry_until_settled(request, body)
                if not _has_no_space_for_key(response):
                    return response
                request.head = original
            return await self._retry_until_settled(request, body)
        finally:
            if _may_wait_for_lock(request) and request.went_to_leader:
                request.exclude_from_latency(monotonic() - began)  # Waiting for a lock is not latency.

    async def call(self, method: str, target: str, headers: Mapping[str, str], body: bytes = b"") -> bool:
        """Sends a request of this node's own to the leader, once. Returns whether it succeeded."""
        deadline = deadline_in(OWN_CALL_S)
        with (
            suppress(NoResponse, NoLeader),
            closing(self.leader.exchange(method, target, headers, body)) as call,
        ):
            reply = await self.leader.send(
                call, lambda: None if seconds_until(deadline) else ATTEMPT_TIMED_OUT
            )
            return reply.response.status == 200
        return False

    def _body_limit(self, request: Request) -> tuple[int, TooLarge]:
        """Returns the same body limit as the route's handler uses."""
        limits = self._limits
        if request.route.name in ("put_key", "change_key"):
            return limits.value_bytes_max, partial(value_too_large, limits)
        return limits.body_bytes_max, partial(body_too_large, limits)

    async def _retry_until_settled(self, request: Request, body: bytes) -> Response | Streamed:
        """Tries again after a lost response or a change of leader. Other rejections go to the client.

        The exception is a write with an unknown outcome, because an earlier attempt may have been applied. A
        rejection of a later attempt does not rule that out, so only a response that determines the outcome
        ends the retries.
        """
        write = request.route.effect != "read"
        attempts = Attempts(write=write, keyed=_is_keyed(request), random=self._random)
        cause: str | None = None  # why the last attempt without a response had none
        while True:
            attempt = _Attempt(request, self.leader)
            try:
                response = await _serve_if_leader(request) or await self._send(attempt, body)
                if isinstance(response, Streamed) or response.status < 400:
                    return response
                problem = problem_of(_received(response), write=write)
                # `Attempts` tracks whether any attempt may have been applied. `refused`, `lost` and
                # `not_sent` each record one attempt, and return the next step, such as `Again` or `Fail`.
                step = attempts.refused(problem, headers={})
                is_worth_retrying = attempts.has_unknown_outcome or problem.code in LEADERSHIP_MOVES
                if isinstance(step, Fail) or not is_worth_retrying:
                    return response
            except NoResponse as lost:
                cause = str(lost)
                step = attempts.lost(cause) if attempt.is_sent else attempts.not_sent(cause)
            except RaftkvError as error:  # This node raised the error itself.
                step = attempts.refused(_problem(error), headers={})
                if isinstance(step, Fail) or not attempts.has_unknown_outcome:
                    raise
            if attempt.is_abandoned:
                await self._end_lease(request)
                raise ConnectionResetError("the client is gone")
            if not isinstance(step, Again) or step.delay_s >= seconds_until(request.deadline):
                if attempts.has_unknown_outcome:
                    raise _outcome_unknown(attempts.out_of_time().problem)
                raise unreachable(cause)
            await asyncio.sleep(step.delay_s)
            await request.service.consensus.wait_for_leader(deadline=request.deadline)

    async def _send(self, attempt: _Attempt, body: bytes) -> Response:
        """Waits for a slot, and returns the leader's response. Raises NoResponse or NoLeader."""
        slots = self._waiter_slots if _may_wait_for_lock(attempt.request) else self._slots
        slot = Allocation(slots, attempt.request.client, attempt)
        try:
            if not slot.resize(1):
                await wait_unless(attempt.reason_to_stop, self._wait_for(slot))
            return await attempt.send(body)
        finally:
            slot.release()
            self._slot_freed.set()

    async def _wait_for(self, slot: Allocation) -> None:
        while not slot.resize(1):
            self._slot_freed.clear()
            await self._slot_freed.wait()

    async def _end_lease(self, request: Request) -> None:
        """Revokes the lease of a lock request whose client is gone and can't resume it. If this fails, the
        lease expires.

        The leader can't do this when the relayed connection closes, because this node may be about to retry.
        """
        lease, deadline = request.lease_to_revoke, deadline_in(OWN_CALL_S)
        if lease is None:
            return
        while seconds_until(deadline):
            if await self.call("DELETE", f"/v1/leases/{lease:x}", identity_of(request)):
                return
            await asyncio.sleep(END_LEASE_RETRY_S)  # the leader may not have granted the lease yet


class _Attempt:
    """One attempt at a request, and the holder of its slot."""

    is_idle = False  # It never waits for its client, so it is not among the first to be evicted.

    def __init__(self, request: Request, leader: Leader) -> None:
        self.request = request
        self._leader = leader
        self._exchange: Exchange | None = None  # None while it waits for a slot
        self._is_evicted = False

    async def send(self, body: bytes) -> Response:
        self._exchange = self._leader.exchange_for(self.request, body)
        with closing(self._exchange):
            reply = await self._leader.send(self._exchange, self.reason_to_stop)
        return reply.response

    @property
    def is_sent(self) -> bool:
        """Whether the leader may have applied the request."""
        return self._exchange is not None and self._exchange.is_sent

    @property
    def repeatable(self) -> bool:
        return _is_keyed(self.request) or self.request.route.effect == "read"

    @property
    def is_abandoned(self) -> bool:
        """Whether the client of a lock request has left. The lock must not go to that client, while other
        requests are completed anyway."""
        return _may_wait_for_lock(self.request) and self.request.body.abandoned()

    def evict(self) -> bool:
        """Gives the slot up only if the request can be sent again."""
        self._is_evicted = self.repeatable
        return self._is_evicted

    def reason_to_stop(self) -> str | None:
        """Returns why the attempt is no longer worth waiting for, or None if it is."""
        if self._is_evicted:
            return "the node aborted this request to free capacity for another client"
        if self.is_abandoned:
            return "the client is gone"
        if not seconds_until(self.request.deadline):
            return ATTEMPT_TIMED_OUT
        # If a request was sent and can't be repeated, only its receiver can report the outcome. A leader that
        # has stepped down still responds, so keep waiting for it.
        needs_this_leader = self.is_sent and not self.repeatable
        if self._exchange is None or needs_this_leader:
            return None
        return self._leader.reason_if_replaced(self._exchange)


class KeyGenerator:
    """Generates idempotency keys of the form `<client>/<n>`, for writes that came without one.

    For each client id, the cluster keeps only the results of a limited window of the highest numbers. So a
    further id is added when the writes in flight fill the windows of all existing ones. The ids are random
    for each process."""

    def __init__(self) -> None:
        self._prefix = secrets.token_hex(8)  # Only a name of this form begins a sequence.
        self._clients: dict[str, KeyNumbers] = {}

    @contextmanager
    def new_key(self) -> Iterator[str]:
        """Yields a key, whose number counts as in flight until the block ends."""
        client = self._available_client()
        numbers = self._clients[client]
        number = numbers.take()
        try:
            yield f"{client}/{number}"
        finally:
            numbers.done(number)

    def _available_client(self) -> str:
        """Returns a client id whose window has a free number. It adds one if there is none."""
        for client, numbers in self._clients.items():
            if numbers.free():
                return client
        client = f"{self._prefix}-{len(self._clients)}"
        self._clients[client] = KeyNumbers()
        return client


async def _serve_if_leader(request: Request) -> Response | Streamed | None:
    """Serves the request here if this node leads by now. Returns None if another one does."""
    with suppress(NotLeader):
        request.service.check_leads()
        return await request.serve()
    return None


def _may_wait_for_lock(request: Request) -> bool:
    return request.route.name.rpartition("/")[2].lower() in WAITING_ROUTES


def _takes_idempotency_key(request: Request) -> bool:
    return "Idempotency-Key" in request.route.headers


def _is_keyed(request: Request) -> bool:
    return _takes_idempotency_key(request) and "Idempotency-Key" in request.headers


def _has_no_space_for_key(response: Response | Streamed) -> bool:
    if isinstance(response, Streamed) or response.status != 429:
        return False
    problem = problem_of(_received(response), write=True)
    return problem.outcome == "not_applied" and has_cause(problem, "idempotency_full")


def _received(response: Response) -> Received:
    return Received(response.status, {"content-type": response.content_type}, response.body)


def _problem(error: RaftkvError) -> Problem:
    """Describes an error of this node as a client would. Status 0 means that there was no response."""
    return Problem(
        status=0,
        code=error.code,
        detail=str(error),
        outcome=error.outcome,
        retryable=error.retryable,
        settled=error.settled,
        fields={"cause": error.cause},
    )


def _outcome_unknown(problem: Problem) -> CommitTimeout:
    return CommitTimeout(
        f"the request was forwarded to the leader, but no response arrived ({problem.detail}). It may have "
        "been applied, or may still be. Retry with your own idempotency key to determine the outcome"
    ).with_cause("no_quorum" if has_cause(problem, "no_quorum") else None)


async def _relay_batch(request: Request, leader: Leader, slots: Budget) -> Response | Streamed:
    """Raises NoLeader, Overloaded (not applied), CommitTimeout (unknown), and errors of the body."""
    response = _RelayedBatch(request, leader).response(slots)
    head = cast(Response, await anext(response))  # starts the generator, so that closing it always cleans up
    if head.status == 200:
        return Streamed(head, cast(AsyncIterator[bytes], response))
    await response.aclose()
    return head


class _Sent(Enum):
    """How far a batch has come, which decides what a failure means. It only moves forward."""

    HEAD = auto()  # The leader has not asked for the body, so it has applied nothing.
    NO_LINES = auto()  # It has asked, but the client has supplied nothing yet.
    LINES = auto()  # Some lines may have been applied.


class _RelayedBatch:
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
        slot = slots.take(request.client, request.connection)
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
            self._client_error = None  # Its traceback refers to this object.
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
        """Returns a function that says why to abandon a wait that begins now, or returns None to continue.

        It also gives up on a leader that stays silent without being replaced. Otherwise a suspended leader
        would hang the batch forever.
        """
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
        """Returns the error to report after the leader's response was lost.

        If reading the client's body failed first, that error is preferred. But such an error implies that
        nothing was applied, so a client that is still connected gets it only if no line was relayed.
        """
        error = self._client_error
        if self._sent is _Sent.HEAD:
            return unreachable(f"it received none of the batch: {lost}")
        if isinstance(error, ConnectionError) or (error is not None and self._sent is _Sent.NO_LINES):
            return error
        return CommitTimeout(
            f"the stream to or from the leader was interrupted ({error or lost}); lines without a response "
            "may have been applied"
        )
