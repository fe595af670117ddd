"""One attempt at a job: the lease that keeps its claim, and the request that ends it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from enum import Enum, auto
from random import Random
from typing import Final

from raftkv.client.coordination import CANCELLED_S, Keepalive, new_lease_id, release_lease
from raftkv.client.log_errors import log
from raftkv.client.queue_protocol import Claim, QueueClient, QueueRequests
from raftkv.client.responses import NO_STATUS, ClientError, LockLost, NotFound, OutcomeUnknown, Problem
from raftkv.client.retry import cause_of
from raftkv.system.clock import now_s

ERROR_CHARACTERS_MAX: Final = 1000
PAUSE_S: Final = (0.5, 1.5)  # the range of delays after a failed request, which has had its own retries

_Complete = Callable[[Claim], Awaitable[None]]


class JobNotStarted(Exception):
    """A worker that can't run any job raises this inside `take` or `work`. The job is released, and the
    attempt is not counted."""


class ClaimEnded(OutcomeUnknown):
    """A retry has found the claim gone. Nothing is left to do, whether or not the result was recorded."""


class _Outcome(Enum):
    """What the handler has done so far, which decides how the attempt ends."""

    NOT_STARTED = auto()  # The job is released, and the attempt is not counted.
    INTERRUPTED = auto()  # The lease is revoked, so the job is ready again immediately.
    FAILED = auto()  # The job is delayed, or becomes a dead letter.
    SUCCEEDED = auto()  # The job is completed.


class _Report(Enum):
    """What has become of the request that sends the outcome. Unless it is DONE, `close` ends the claim."""

    PENDING = auto()  # It has not been sent, or its sender was interrupted.
    GIVEN_UP = auto()  # It has failed, and is not sent again.
    OVERDUE = auto()  # It was given up after a wait, so the revocation must not add another.
    DONE = auto()  # The cluster has recorded the outcome, or the attempt is closed.


class JobAttempt:
    """A job whose claim is renewed until `close`.

    The thread that runs the handler calls `start` and `finish`."""

    def __init__(self, claim: Claim, lease: JobLease, protocol: QueueRequests, random: Random) -> None:
        self.claim = claim
        self.lease = lease
        self._protocol = protocol
        self._random = random
        self._outcome = _Outcome.NOT_STARTED
        self._reason = ""
        self.refusal: JobNotStarted | None = None  # what the handler has raised, if it can't run any job
        self._report = _Report.PENDING
        lease.hold()

    @property
    def has_succeeded(self) -> bool:
        return self._outcome is _Outcome.SUCCEEDED

    def start(self) -> None:
        self._outcome = _Outcome.INTERRUPTED

    def finish(self, failure: BaseException | None) -> None:
        if failure is None:
            self._outcome = _Outcome.SUCCEEDED
        elif isinstance(failure, JobNotStarted):
            self.refusal, self._outcome = failure, _Outcome.NOT_STARTED
        else:
            self._reason, self._outcome = reason_of(failure), _Outcome.FAILED

    async def end(
        self, should_retry: Callable[[ClientError], bool] = lambda _: False, complete: _Complete | None = None
    ) -> None:
        """Sends the outcome, with `complete` if that is given and the job has succeeded. Raises LockLost, or
        the error after which it has given up."""
        self.lease.note_end()
        try:
            await self._send_with_retries(should_retry, complete)
        except LockLost:
            self.lease.note_loss("its lease has expired or was revoked, or its claim was deleted")
            key, cause = self.claim.keys.job, self.lease.cause
            detail = f"the job {key} was reassigned to another worker, or deleted: {cause}"
            raise LockLost(Problem(NO_STATUS, "lock_lost", detail, "not_applied", retryable=False)) from None
        self._report = _Report.DONE

    async def close(self, release_s: float = CANCELLED_S) -> None:
        """If the caller was interrupted after the handler ran, this briefly tries to send the outcome, or a
        finished job would run again. It waits up to `release_s` for the release of a job that never started.
        Revoking that job's lease would count the attempt, and could overtake the release."""
        has_finished = self._outcome in (_Outcome.FAILED, _Outcome.SUCCEEDED)
        try:
            if self._report is _Report.PENDING and has_finished:
                async with asyncio.timeout(CANCELLED_S):
                    await self._send_outcome(None)
                self._report = _Report.DONE
        except TimeoutError:
            self._report = _Report.OVERDUE
        except ClientError:
            self._report = _Report.GIVEN_UP
        finally:
            report, self._report = self._report, _Report.DONE
            self.lease.note_end()
            self.lease.pause()
            is_late = report is _Report.OVERDUE
            if report is not _Report.DONE and self._outcome is _Outcome.NOT_STARTED:
                await self._protocol.give_back(self.lease.id, self.claim, 0 if is_late else release_s)
            elif report is not _Report.DONE:
                await self.lease.revoke(is_late=is_late)

    async def _send_with_retries(
        self, should_retry: Callable[[ClientError], bool], complete: _Complete | None
    ) -> None:
        """A retry is harmless, because the first request that is applied ends the claim that they name."""
        ambiguous: ClientError | None = None
        has_retried = False
        failure_deadline = now_s() + self.lease.ttl_s
        while True:
            try:
                return await self._send_outcome(complete)
            except LockLost:
                self._report = _Report.GIVEN_UP
                if ambiguous is None:
                    raise
                detail = "the claim has ended, by expiring or through a request whose response was lost"
                raise ClaimEnded(replace(ambiguous.problem, detail=detail, fields={})) from None
            except ClientError as error:
                # A job that has failed will run again anyway, so a rejection must not hold up the worker. Nor
                # may a proxy that blocks only this request.
                is_brief_outage = cause_of(error) == "outage" and now_s() < failure_deadline
                is_worthwhile = self.has_succeeded or is_brief_outage
                if self.lease.is_gone or not (is_worthwhile and should_retry(error)):
                    is_overdue = has_retried and cause_of(error) == "outage"
                    self._report = _Report.OVERDUE if is_overdue else _Report.GIVEN_UP
                    raise
                has_retried = True
                if error.outcome == "unknown":
                    ambiguous = error
            await asyncio.sleep(self._random.uniform(*PAUSE_S))

    def _send_outcome(self, complete: _Complete | None) -> Awaitable[None]:
        if self.has_succeeded:
            return (complete or self._protocol.complete)(self.claim)
        if self._outcome is _Outcome.FAILED:
            return self._protocol.fail(self.claim, self._reason)
        return self._protocol.release(self.claim)


class _LeaseState(Enum):
    """A lease passes through these states in this order, and may skip some."""

    CLAIMING = auto()  # The lease may not exist yet, so a renewal that fails proves nothing.
    RUNNING = auto()  # The handler has the job. A renewal that fails or is late means that the claim is lost.
    ENDING = auto()  # A renewal may fail simply because the outcome has been recorded.
    GONE = auto()  # A renewal has found that the lease no longer exists.


class JobLease:
    """The lease of one claim. Only this class renews it, and has at most one renewal scheduled:

    from              until      it is renewed because
    `expect`          `pause`    the previous job's completion may have claimed a job, but is slow to respond
    `note_progress`   `pause`    the job is arriving, which can take longer than the TTL
    `hold`            `pause`    the job is running, or its outcome is being sent
    """

    def __init__(self, client: QueueClient, ttl_s: float) -> None:
        # The client chooses the ID, so that it can find, renew or release its claim without a response.
        self.id = id = new_lease_id()
        self.ttl_s = ttl_s
        self._client = client
        self._keepalive = Keepalive(lambda timeout_s: client.keep_lease(id, timeout_s=timeout_s), ttl_s)
        self._renewal: asyncio.Handle | asyncio.Task[None] | None = None
        self._on_progress: Callable[[], None] | None = None
        self._state = _LeaseState.CLAIMING
        self._key = ""  # the job's, once one has been claimed
        self._loss = ""  # why the claim was lost, which is logged once

    @property
    def is_gone(self) -> bool:
        return self._state is _LeaseState.GONE

    @property
    def is_renewing(self) -> bool:
        return self._renewal is not None

    @property
    def cause(self) -> str:
        """Why the claim is not held, or an empty string. Any thread may read this."""
        if self._state is not _LeaseState.RUNNING:
            return self._loss or "the attempt has ended"
        return self._loss or ("" if self._keepalive.held else self._keepalive.cause)

    def expect(self) -> None:
        self._renew_in(self._keepalive.interval_s)

    def note_progress(self) -> None:
        """Call this when a part of the job has arrived."""
        if self._renewal is None:
            self.expect()
        if self._on_progress is not None:
            self._on_progress()

    @contextmanager
    def reporting_progress(self, on_progress: Callable[[], None]) -> Iterator[None]:
        self._on_progress = on_progress
        try:
            yield
        finally:
            self._on_progress = None

    def pause(self) -> None:
        if self._renewal is not None:
            self._renewal.cancel()
            self._renewal = None

    async def accept(self, claim: Claim) -> bool:
        """Records the claim that was made under this lease. Returns like `refresh`."""
        self._key = claim.keys.job
        self._keepalive.confirm(claim.renewed_at)
        return await self.refresh()

    async def refresh(self) -> bool:
        """Renews the lease if the job has arrived late. Returns False if it has expired."""
        if self._keepalive.age_s <= self.ttl_s / 2:
            return True
        try:
            await self._keepalive.confirm_with(self._client.keep_lease(self.id))
        except NotFound:
            reason = "its lease expired before the job arrived"
            log.warning("job_lost key=%r reason=%s", self._key, reason)
            return False
        return True

    def hold(self) -> None:
        self._state = _LeaseState.RUNNING
        self._renew_in(self._keepalive.interval_s - self._keepalive.age_s)

    def note_end(self) -> None:
        """Call this before the outcome is sent. The renewals continue."""
        if self._state is _LeaseState.RUNNING:
            self._check_held()
            self._state = _LeaseState.ENDING

    def note_loss(self, cause: str) -> None:
        if not self._loss:
            self._loss = cause
            log.warning("job_lost key=%r reason=%s", self._key, cause)

    async def revoke(self, *, is_late: bool) -> None:
        await release_lease(self._client, self.id, self.ttl_s, is_late=is_late)

    def _check_held(self) -> None:
        if self._state is _LeaseState.RUNNING and not self._keepalive.held:
            self.note_loss(self._keepalive.cause)

    def _renew_in(self, delay_s: float) -> None:
        def start() -> None:
            self._renewal = asyncio.create_task(self._renew())

        # Most jobs end before their first renewal, and a timer costs less than a task.
        self._renewal = asyncio.get_running_loop().call_later(delay_s, start)

    async def _renew(self) -> None:
        if self._state is not _LeaseState.CLAIMING:
            await self._keepalive.until_lost()
            self._check_held()
        # The lease may exist although it is not confirmed yet, or has expired by the local clock in an
        # outage. Keep renewing it, so that no other worker gets the job.
        while True:
            due_at = now_s() + self._keepalive.interval_s
            try:
                await self._client.keep_lease(self.id)
            except ClientError as error:
                if isinstance(error, NotFound) and self._state is not _LeaseState.CLAIMING:
                    self._state = _LeaseState.GONE
                    return
                log.debug("job_not_renewed lease=%s reason=%s", self.id, error)
            await asyncio.sleep(max(0.0, due_at - now_s()))


def reason_of(error: BaseException) -> str:
    reason = type(error).__name__
    with suppress(Exception):  # A handler's error may have a faulty `__str__`.
        reason += f": {error}"
    return reason[:ERROR_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
