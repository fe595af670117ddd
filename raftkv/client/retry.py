"""Decides whether to retry a request, and numbers idempotency keys. PURE: no clock, no sockets.

A request that was certainly not applied can be retried. One that may have been applied is retried only if
that is harmless: a read, or a write with an idempotency key.

Once an attempt at a write may have been applied, a later rejection says nothing about that attempt. The
exception is a response that the node marks `settled`: its outcome holds for every attempt with that
idempotency key, usually because the state machine has stored it. After any other rejection the write is
retried until the deadline, and then its outcome is unknown.

For example, a put times out at n1, and its retry gets 401 from n2. The caller must not be told that the put
was rejected, because n1 may have committed it.

The client follows this rule, and so does a node that forwards a write to the leader.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from http import HTTPStatus
from random import Random
from urllib.parse import urlsplit

import msgspec

from raftkv.client.log_errors import log
from raftkv.client.responses import (
    NO_STATUS,
    ClientError,
    OutcomeUnknown,
    Problem,
    Response,
    Unavailable,
    deadline_exceeded,
    error_of,
    has_cause,
    is_proxy_outage,
    not_a_raftkv,
    problem_of,
    transient,
)
from raftkv.client.waiting import on_retry
from raftkv.errors import Outcome

IN_FLIGHT_MAX = 256  # the API's limit on one client's concurrent writes with idempotency keys
SPAN_MAX = 1000  # the cluster keeps a client's last 1,024 outcomes: no write may lag further behind than this
BACKOFF_SECONDS_FIRST = 0.02
BACKOFF_SECONDS_MAX = 0.5  # about an election timeout
BACKOFF_DOUBLINGS_MAX = 16  # A watch may retry for ever, and the power would overflow a float.
RETRY_AFTER_SECONDS_MAX = 5.0


class Accept(msgspec.Struct, frozen=True):
    """The response is final and successful."""


class Again(msgspec.Struct, frozen=True):
    """Retry after `delay_s`. The caller chooses the node."""

    delay_s: float


class Fail(msgspec.Struct, frozen=True):
    """Give up, and raise the error."""

    error: ClientError


Step = Accept | Again | Fail

REPEAT = Again(0)  # The client has corrected the request, so the same node can have it again.

ATTEMPT_TIMED_OUT = "no response in time"
CLIENT_LIMIT = "client_limit"  # the code of a request that a limit of its own process has held back


class Attempts:
    """The retry state of one request. `keyed` marks a write with an idempotency key. With `patient=False` the
    request is never retried."""

    def __init__(self, *, write: bool, keyed: bool, random: Random, patient: bool = True) -> None:
        self._write = write
        self.repeatable = keyed or not write  # whether it is harmless if the request arrives twice
        self._random = random
        self.patient = patient
        self.has_open_attempt = False  # whether another attempt has been sent and still awaits its response
        self._ambiguous_problem: Problem | None = None  # The latest failure that may have applied the write.
        self._last: Problem | None = None  # The latest failure of any kind.
        self._was_silent = False  # whether that attempt had a connection, and timed out
        self._last_response: Problem | None = None  # The latest error response from a node.
        self._retries = 0  # the exponent of the backoff

    def responded(self, response: Response) -> Step:
        """Returns the next step after a response."""
        if response.status < 300 or response.status == HTTPStatus.NOT_MODIFIED:
            return Accept()
        return self.unsuccessful(response)

    def unsuccessful(self, response: Response) -> Again | Fail:
        """Returns the next step after a redirect or an error response."""
        if response.status < HTTPStatus.BAD_REQUEST:
            return Fail(_redirected(response))
        problem = problem_of(response, write=self._write)
        if response.has_outdated_credentials and not self._may_be_applied:
            step = self._retry(replace(problem, retryable=True))
            # Resend with the new credentials, even if retries are disabled.
            return REPEAT if problem.outcome == "not_applied" else step
        return self.refused(problem, response.headers)

    def refused(self, problem: Problem, headers: Mapping[str, str]) -> Again | Fail:
        """Returns the next step after a rejection."""
        # The outcome "not applied" covers only this attempt. An earlier one may have been applied.
        hides_earlier_attempt = self._may_be_applied and problem.outcome != "unknown"
        is_final = not problem.retryable and not hides_earlier_attempt
        if problem.settled or is_final:
            return Fail(error_of(problem, headers))
        return self._retry(problem, _retry_after(problem, headers))

    def not_sent(self, detail: str, *, timed_out: bool = False) -> Again | Fail:
        """Handles a failure to connect: no node received the request."""
        last = self._last
        if timed_out and last is not None and last.code in ("unreachable", CLIENT_LIMIT):
            return self._retry(last)  # the earlier error is more informative than a timeout
        return self._retry(transient("unreachable", detail))

    def overdue(self, detail: str, *, connected: bool) -> Again | Fail:
        """Handles an attempt that has timed out, but stays open while another node is tried. The caller must
        report its outcome later."""
        if not connected:
            return self.not_sent(detail, timed_out=True)
        return self._retry(transient("connection_lost", detail), was_silent=True)

    def held_back(self, detail: str) -> Again | Fail:
        """Handles a request that a limit of this process has kept from being sent."""
        return self._retry(transient(CLIENT_LIMIT, detail))

    def lost(self, detail: str, *, timed_out: bool = False) -> Again | Fail:
        """Handles a request that may have been sent, but got no complete response."""
        outcome: Outcome = "unknown" if self._write else "not_applied"
        problem = Problem(NO_STATUS, "connection_lost", detail, outcome, retryable=True)
        return self._retry(problem, was_silent=timed_out)

    @property
    def has_unknown_outcome(self) -> bool:
        """Whether an attempt at a write may have been applied."""
        return self._ambiguous_problem is not None

    @property
    def _may_be_applied(self) -> bool:
        return self.has_unknown_outcome or (self._write and self.has_open_attempt)

    @property
    def is_unapplied_write(self) -> bool:
        """Whether the request is a write that has certainly not been applied so far."""
        return self._write and not self.has_unknown_outcome

    @property
    def is_at_limit(self) -> bool:
        """Whether the latest attempt has met a limit, of this process or of a node."""
        return self._last is not None and _is_limit(self._last)

    @property
    def is_unauthenticated(self) -> bool:
        """Whether a node has rejected the credentials of the latest attempt."""
        return self._last is not None and self._last.status == HTTPStatus.UNAUTHORIZED

    @property
    def awaits_upgrade(self) -> bool:
        """Whether the latest attempt was rejected because another member is too old for it."""
        return self._last is not None and has_cause(self._last, "upgrade_required")

    @property
    def last_outcome(self) -> Outcome | None:
        """The outcome of the last attempt that failed without a final rejection, or None if there is none."""
        return self._last.outcome if self._last is not None else None

    def out_of_time(self) -> ClientError:
        """Returns the error to raise when the deadline passes."""
        ambiguous, last, response = self._ambiguous_problem, self._last, self._last_response
        if ambiguous is not None:
            if response is not None and response is not ambiguous and response.code == "no_leader":
                ambiguous = _with_last_response(ambiguous, response)
            return OutcomeUnknown(ambiguous)
        if last is None:
            return deadline_exceeded()
        if response is None or not (last.code == "unreachable" or self._was_silent):
            return Unavailable(last)
        # Prefer the error of a node that responded, such as "no quorum". It explains more than a failure to
        # reach another node.
        if response.code == "no_leader":
            return Unavailable(replace(response, detail=f"{response.detail} (last attempt: {last.detail})"))
        return Unavailable(_with_last_response(last, response))

    def _retry(self, problem: Problem, delay_s_min: float = 0, *, was_silent: bool = False) -> Again | Fail:
        """Records a failed attempt. Returns a backoff with jitter, or Fail if the request must not be sent
        again."""
        self._last, self._was_silent = problem, was_silent
        if problem.status != NO_STATUS:
            self._last_response = problem
        if self._write and problem.outcome == "unknown":
            self._ambiguous_problem = problem
            if not self.repeatable:
                return Fail(OutcomeUnknown(problem))
        if not self.patient:
            return Fail(OutcomeUnknown(problem) if problem.outcome == "unknown" else Unavailable(problem))
        ceiling = min(BACKOFF_SECONDS_MAX, BACKOFF_SECONDS_FIRST * 2**self._retries)
        self._retries = min(self._retries + 1, BACKOFF_DOUBLINGS_MAX)
        log.debug("retry code=%s reason=%s", problem.code, problem.detail)
        on_retry.notify(problem)
        return Again(max(delay_s_min, ceiling * self._random.uniform(0.5, 1.0)))


def cause_of(error: Exception) -> str:
    """Classifies a failure of a task that retries indefinitely, and logs whenever the cause changes. An
    outage is one cause, although its errors vary from node to node and from one attempt to the next."""
    if not isinstance(error, ClientError):
        return type(error).__name__
    is_at_limit = _is_limit(error.problem) or error.problem.status == HTTPStatus.INSUFFICIENT_STORAGE
    is_unserved = isinstance(error, Unavailable | OutcomeUnknown) and not is_at_limit
    return "outage" if is_unserved or is_proxy_outage(error) else error.problem.code


def _is_limit(problem: Problem) -> bool:
    return problem.code == CLIENT_LIMIT or problem.status == HTTPStatus.TOO_MANY_REQUESTS


def _with_last_response(problem: Problem, response: Problem) -> Problem:
    detail = f"{problem.detail} (last response: {response.detail or response.code})"
    cause = {"cause": "no_quorum"} if has_cause(response, "no_quorum") else {}
    return replace(problem, detail=detail, fields={**problem.fields, **cause})


def _redirected(response: Response) -> ClientError:
    """Nodes redirect only clients that opt in, and this one doesn't. So the redirect comes from another
    server, which must not choose who receives the request and its token."""
    target = response.headers.get("location", "nowhere")[:200]
    return not_a_raftkv(f"status {response.status}, a redirect to {target}, which the client doesn't follow")


def _retry_after(problem: Problem, headers: Mapping[str, str]) -> float:
    """Honors Retry-After only if the node is overloaded. During an election, which takes about a second,
    whole seconds are too coarse, and another request costs the node almost nothing."""
    text = headers.get("retry-after", "")
    if problem.status != HTTPStatus.TOO_MANY_REQUESTS or not (text.isascii() and text.isdigit()):
        return 0
    return min(float(text), RETRY_AFTER_SECONDS_MAX)


@lru_cache(maxsize=64)  # Every response names the leader.
def origin_of(url: str) -> str | None:
    """Returns `scheme://host:port` for an absolute HTTP URL, and None for anything else."""
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.netloc:
        return None
    return f"{parts.scheme}://{parts.netloc}"


class KeyNumbers:
    """Allocates the sequence numbers of the idempotency keys `<client>/<n>`, starting at 1.

    At most IN_FLIGHT_MAX numbers are in use at once, and the newest is less than SPAN_MAX ahead of the
    oldest. So the cluster still has the outcome of each.
    """

    def __init__(self) -> None:
        self.done_count = 0
        self.acknowledged = 0  # the highest number up to which no write will be sent again
        self._next = 1
        self._in_flight: set[int] = set()

    def free(self) -> bool:
        """Whether `take` may be called now."""
        return len(self._in_flight) < IN_FLIGHT_MAX and self._next - self.acknowledged <= SPAN_MAX

    def take(self) -> int:
        assert self.free()
        number = self._next
        self._next += 1
        self._in_flight.add(number)
        return number

    def done(self, number: int) -> None:
        self._in_flight.remove(number)
        self.done_count += 1
        while (oldest := self.acknowledged + 1) < self._next and oldest not in self._in_flight:
            self.acknowledged = oldest
