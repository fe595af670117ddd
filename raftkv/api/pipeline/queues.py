"""The steps of requests to work queues. `kv/operations/queues.py` has the commands.

A request for a job proposes `ClaimJob` only once this node sees a ready job, so an idle worker writes
nothing. If another node claims the job first, the request continues to wait.

A busy worker saves a commit by completing one job and claiming the next in the same request. A copy of that
request can arrive late, for example through a node that was paused, and must not claim a job that nobody will
run. So the claim is fenced by the lock of the previous job, and precedes the completion that ends that lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final, TypeVar

from msgspec.structs import replace

from raftkv.api.pipeline.authorization import permit, permit_another
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.request import Request
from raftkv.api.pipeline.writes import prepare, result_of, write
from raftkv.errors import Forbidden, OutOfSpace, RaftkvError, StoreUnavailable, ValueLost
from raftkv.kv.operations import Condition, Fenced, Get, LeasedPut
from raftkv.kv.operations.queues import (
    BACKING_OFF,
    ClaimJob,
    ClaimLost,
    CompleteJob,
    FailJob,
    JobClaimed,
    JobFinished,
    NoSpaceForClaim,
    ReleaseJob,
)
from raftkv.kv.queues import JobKeys
from raftkv.model import Applied, Result
from raftkv.raft.requests.proposals import Done
from raftkv.service.consensus import WriteOutcome
from raftkv.service.lock_queue import lock_prefix
from raftkv.service.queue_waiters import Worker
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.system.clock import Deadline, deadline_in
from raftkv.system.futures import outcome_of

SPACE_RETRY_S: Final = 1.0  # the retry interval while the cluster has no space for another claim
DEAD_LETTER_RETRY_MS: Final = 60_000
UNREADABLE_RETRY_MS: Final = 60_000
BACKOFF_MS: Final = 1_000
BACKOFF_MS_MAX: Final = 300_000
ERROR_CHARACTERS_MAX: Final = 1_000

_ABANDONED: Final = b"the worker stopped before it had finished the job"

_Command = TypeVar("_Command", bound=ClaimJob | FailJob | ReleaseJob)
_Result = TypeVar("_Result")


def stored_error(request: Request, text: str) -> bytes:
    return text[:ERROR_CHARACTERS_MAX].encode(errors="replace")[: request.limits.etcd_value_bytes_max]


def attempts_limit(request: Request, queue: bytes, attempts_max: int) -> int:
    """Returns the `attempts_max` for a `FailJob`. A worker without write permission on the dead letters can
    still delay a job, but the job then has no limit on attempts."""
    return attempts_max if request.caller.may_all("write", JobKeys(queue).dead) else 0


async def finish(request: Request, command: FailJob | ReleaseJob) -> Result:
    return await _despite_shortage(partial(write, request, size_bytes=command.size_bytes), command)


async def _despite_shortage(send: Callable[[_Command], Awaitable[_Result]], command: _Command) -> _Result:
    """Sends the command. If the cluster is out of space, sends it again in a form that stores only the
    minimum and is admitted anyway, so that workers can still empty a queue."""
    try:
        return await send(command)
    except OutOfSpace:
        return await send(replace(command, is_out_of_space=True))


class JobRequest:
    """One request for a job, which waits for up to `wait_s`.

    A job that has already had `attempts_max` attempts becomes a dead letter instead. 0 means no limit.

    With `accepts_invitation`, a request that has waited invites its worker instead of claiming a job
    (`service/queue_waiters.py`).
    """

    def __init__(
        self,
        request: Request,
        command: ClaimJob,
        *,
        wait_s: float,
        attempts_max: int,
        accepts_invitation: bool,
    ) -> None:
        self.dead_letters: list[tuple[JobClaimed, int]] = []  # each with the attempts that it has had
        self.is_invited = False
        self.waited_s = 0.0  # the time until the latest claim was proposed
        self.waiters = 0
        self._is_released = False
        self._request = request
        self._command = command
        self._attempts_max = attempts_max
        self._asked_at = request.arrived_at if accepts_invitation else None
        self._wait_ends = request.arrived_at + wait_s
        self._queue = Reader(request).queue(command.queue)
        permit(request, command)

    async def claim(self) -> JobClaimed | None:
        """Returns None if no job became ready in time. Raises ConnectionResetError if the client is gone."""
        while True:
            with self._queue.join(self._must_wake, self._asked_at) as worker:
                claimed = await self._claim_next(worker)
                self.waiters = worker.others_waiting
            if claimed is None:
                if not self.dead_letters:
                    self._request.refund_if_waited()
                return None
            permit_another(self._request, Get(claimed.job.key))  # This names the job in the audit log.
            if 0 < self._attempts_max < claimed.attempt:
                await self._make_dead_letter(claimed)
                continue
            try:
                return await self._with_value(claimed)
            except (StoreUnavailable, ValueLost) as error:
                if error.cause == "value_unreadable":
                    await self._postpone(claimed, error)
                elif isinstance(error, ValueLost):
                    await self._fail(claimed, error)
                else:
                    self._release(claimed)
                    raise

    async def claim_with(self, completion: CompleteJob) -> tuple[Result, JobClaimed | None]:
        """Completes a job, and claims another if that is possible immediately. It does not fetch an offloaded
        value. Raises only the errors of the completion, since the worker's next claim reports any others."""
        request = self._request
        permit(request, completion)
        with self._queue.join(self._must_wake, None) as worker:
            # Both are proposed in one iteration of the event loop, so they can share a log entry.
            claimed, completed = await asyncio.gather(
                self._claim_before(completion, worker), write(request, completion), return_exceptions=True
            )
        if isinstance(completed, BaseException):
            if isinstance(claimed, JobClaimed):
                self._release(claimed)
            raise completed
        with suppress(RaftkvError):
            if isinstance(claimed, BaseException):
                raise claimed
            if claimed is not None:
                permit_another(request, Get(claimed.job.key))
                if not 0 < self._attempts_max < claimed.attempt:
                    return completed, claimed
                await self._make_dead_letter(claimed)
        return completed, None

    async def _claim_before(self, completion: CompleteJob, worker: Worker) -> JobClaimed | None:
        # A retry is fenced by the job that the first attempt has claimed, and so returns that job or none.
        held = self._queue.held_job(self._command)
        if held is None:
            held = self._queue.held_job(completion)
            if held is None or held[1] != completion.token or not worker.sees_job():
                return None
        keys, token = held
        result = (await self._propose(Fenced(lock_prefix(keys.lock), token, self._command))).result
        return result if isinstance(result, JobClaimed) else None

    async def _claim_next(self, worker: Worker) -> JobClaimed | None:
        request = self._request
        # A new request lets the workers that already wait go first, unless it can't wait itself.
        may_claim = worker.has_priority or not self._remaining_s
        is_up_to_date = has_waited = False
        while True:
            if request.body.abandoned():
                raise ConnectionResetError("the client is gone")
            if self._is_retry() or (may_claim and worker.sees_job()):
                if has_waited and worker.needs_invitation:
                    self.is_invited = True
                    return None
                self.waited_s = monotonic() - request.arrived_at
                applied = await _despite_shortage(self._propose, self._command)
                is_full = isinstance(applied.result, NoSpaceForClaim)
                if not is_full and isinstance(result := result_of(request, applied), JobClaimed):
                    return result
                if not self._remaining_s:
                    return None
                if is_full or self._is_retry():  # A lease that is not renewable must expire first.
                    await self._wait(asyncio.sleep(min(SPACE_RETRY_S, self._remaining_s)))
                    has_waited = True
            elif self._remaining_s:
                await self._wait(worker.wait(self._remaining_s, request.body.hangup()))
                has_waited = True
            elif is_up_to_date:
                return None
            else:  # An empty response is a read, so it must reflect every acknowledged write.
                await request.read_barrier(LINEARIZABLE)
                is_up_to_date = True
            may_claim = True

    @property
    def _remaining_s(self) -> float:
        return max(0.0, self._wait_ends - monotonic())

    @property
    def _step_deadline(self) -> Deadline:
        return min(deadline_in(self._request.timeout_s), self._request.deadline)

    def _is_retry(self) -> bool:
        """Whether an earlier request, whose response was lost, has claimed a job under this lease."""
        return self._queue.has_lease(self._command.lease)

    def _must_wake(self) -> bool:
        return self._is_retry() or self._request.body.abandoned()

    async def _wait(self, event: Awaitable[None]) -> None:
        request, began = self._request, monotonic()
        try:
            with request.pipeline.accounting.waiting(request.client):
                await event
        finally:
            request.exclude_from_latency(monotonic() - began)

    async def _propose(self, command: ClaimJob | FailJob | ReleaseJob | LeasedPut | Fenced) -> Applied:
        """Proposes or forwards the command. Unlike `write`, this uses no idempotency key, and does not fetch
        the job's value if that is offloaded."""
        request = self._request
        results: Sequence[Applied] = await outcome_of(
            lambda done: request.service.writes.write_soon(
                (prepare(request, command),),
                partial(self._applied, done),
                deadline=self._step_deadline,
                owner=request.caller.id,
                forward=request.may_forward,
            )
        )
        if self._is_released:
            raise ConnectionResetError("the client is gone")
        return results[0]

    def _applied(self, done: Done, outcome: WriteOutcome) -> None:
        """Releases a job whose client has left. As a callback, it also runs if the request was canceled."""
        result = None if isinstance(outcome, RaftkvError) else outcome[0].result
        if isinstance(result, JobClaimed) and self._request.body.abandoned():
            asyncio.get_running_loop().call_soon(self._release, result)
            self._is_released = True
        done(outcome)

    def _release(self, claimed: JobClaimed) -> None:
        """Gives back a job that can't be delivered. If this fails, the claim expires."""
        # The worker may have retried and received the job from another node by now. With `unless_repeated`,
        # it keeps the job in that case.
        command = replace(self._undoing(claimed), unless_repeated=True)
        writes = self._request.service.writes

        def ended(outcome: WriteOutcome) -> None:
            if isinstance(outcome, OutOfSpace):
                writes.write_own(replace(command, is_out_of_space=True), lambda _: None)

        writes.write_own(command, ended)

    def _undoing(self, claimed: JobClaimed) -> ReleaseJob:
        """Returns the command that gives a claimed job back without counting the attempt."""
        return ReleaseJob(
            self._command.queue, claimed.token, claimed.previous_error, lease=self._command.lease
        )

    async def _with_value(self, claimed: JobClaimed) -> JobClaimed:
        """Fetches the job's value if it is offloaded. Raises StoreUnavailable or ValueLost."""
        if claimed.job.reference is None:
            return claimed
        claimed = await self._request.service.resolver.items(claimed, self._step_deadline)
        self._queue.recheck()
        return claimed

    async def _postpone(self, claimed: JobClaimed, cause: RaftkvError) -> None:
        """Lets later jobs pass one whose value may be intact, without counting the attempt. A partial outage
        of the backup store would otherwise turn healthy jobs into dead letters."""
        queue = self._command.queue
        keys = JobKeys(queue, claimed.job.key.removeprefix(JobKeys(queue).job))
        release = replace(self._undoing(claimed), error=stored_error(self._request, f"{cause.code}: {cause}"))
        delay = LeasedPut(
            keys.claim, BACKING_OFF, condition=Condition(exists=False), ttl_ms=UNREADABLE_RETRY_MS
        )
        # They are proposed together, so that a worker that the release wakes finds the job delayed.
        _, delayed = await asyncio.gather(
            _despite_shortage(self._propose, release), self._propose(delay), return_exceptions=True
        )
        if isinstance(delayed, BaseException) or delayed.result.failed:
            raise StoreUnavailable(str(cause), reason="io")  # The worker tries again.

    async def _fail(self, claimed: JobClaimed, cause: ValueLost) -> None:
        """Fails the attempt on the worker's behalf. If the worker got the error, it would retry or release
        the claim, and the job would block the queue forever."""
        request, queue = self._request, self._command.queue
        error = stored_error(request, f"{cause.code}: {cause}")
        attempts_max = attempts_limit(request, queue, self._attempts_max)
        command = FailJob(
            queue, claimed.token, error, attempts_max, BACKOFF_MS, BACKOFF_MS_MAX, lease=self._command.lease
        )
        result = (await _despite_shortage(self._propose, command)).result
        if isinstance(result, JobFinished) and result.state == "dead":
            self.dead_letters.append((claimed, claimed.attempt))

    async def _make_dead_letter(self, claimed: JobClaimed) -> None:
        error = claimed.previous_error or _ABANDONED
        command = replace(self._undoing(claimed), error=error, attempts_max=self._attempts_max)
        try:
            applied = await _despite_shortage(self._propose, command)
        except Forbidden:  # Leave the job to a worker that may write the dead letters.
            await _despite_shortage(self._propose, self._undoing(claimed))
            raise
        if isinstance(applied.result, JobFinished):
            if applied.result.state == "dead":  # Otherwise it was deleted or written again meanwhile.
                self.dead_letters.append((claimed, claimed.attempt - 1))
        elif not isinstance(applied.result, ClaimLost):
            # The dead letters are full. Delay this job, so that it does not block the queue.
            delay_ms = DEAD_LETTER_RETRY_MS
            delay = FailJob(command.queue, command.token, error, 0, delay_ms, delay_ms, lease=command.lease)
            await _despite_shortage(self._propose, delay)
