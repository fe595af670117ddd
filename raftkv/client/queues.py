"""A job queue with retries and dead letters, made of keys, leases and transactions.

The cluster knows nothing about queues. `jobs.py` describes the keys, `job_claims.py` how a worker claims a
job, and `job_outcomes.py` how its attempt ends. A job moves through these states:

    from      when                                       to
    ready     a worker claims it                         running
    running   the worker's block ends normally           deleted
              the block raises an exception              delayed, or dead after the last attempt
              the worker's lease ends                    ready
    delayed   the backoff has passed                     ready
    dead      somebody calls `retry`                     ready

An attempt is counted when the job is claimed, not when it fails. So a job that kills its workers also becomes
a dead letter: the next worker finds that it has no attempts left.

`Job` and `JobStatus` must stay in this module: their pickles name it, and other releases must load those.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from raftkv.client.compat import Compat
from raftkv.client.coordination import KEEPALIVES_PER_TTL, WAIT_S, Coordination, release_lease
from raftkv.client.encoding import bytes_of, fields_of_key
from raftkv.client.job_claims import Claim, Claimer, list_folder
from raftkv.client.job_outcomes import Outcomes, RetryPolicy
from raftkv.client.jobs import JobKeys, JobState, folders_of, number_of, put_job, state_of
from raftkv.client.reads import Reads
from raftkv.client.requests import ANSWER_SECONDS, TIMEOUT_SECONDS_MIN, requests_of
from raftkv.client.responses import (
    ClientError,
    Compacted,
    NotFound,
    OutcomeUnknown,
    Problem,
    QueueEmpty,
    Unavailable,
    deadline_exceeded,
    transient,
)
from raftkv.client.transactions import Compare, Delete, Transactions
from raftkv.client.watching import Watching
from raftkv.client.writes import Writes

# After its timeout, `take` may still be claiming a job. It gives up once the cluster is silent for this long.
CLAIM_S: Final = 2 * ANSWER_SECONDS
PROBES_PER_CLAIM: Final = 4  # how many reads test for that silence within CLAIM_S
ATTEMPTS_MAX: Final = 10
BACKOFF_S: Final = 1.0
BACKOFF_S_MAX: Final = 300.0

_DEFAULT: Final[Any] = ...  # stands for `default_attempts_max()`, since None means no limit


def default_attempts_max() -> int | None:
    return None if Compat.ENDLESS_ATTEMPTS.enabled() else ATTEMPTS_MAX


@dataclass(frozen=True, slots=True)
class Job:
    """A job that a worker has taken. `attempt` counts from 1.

    A job is also a lock with a `name` and a fencing `token`, which is higher for each attempt. A write with
    `lock=job` raises LockLost once the worker no longer has the job.
    """

    key: str
    value: bytes
    attempt: int = 1
    token: int = field(default=0, compare=False)

    @property
    def name(self) -> str:
        queue, _, number = self.key.rpartition("/jobs/")
        return f"{queue}/fence/{number}"

    @property
    def id(self) -> int:
        return int(self.key.rpartition("/")[2])


@dataclass(frozen=True, slots=True)
class JobStatus:
    """A job in a listing. `error` says why its last attempt failed, and is empty if none has."""

    id: int
    state: JobState
    attempts: int
    error: str
    value: bytes


class Queues(Reads, Writes, Transactions, Watching, Coordination):
    """The method of `Client` that returns a queue."""

    def queue(
        self,
        name: str,
        *,
        ttl_s: float = 10.0,
        attempts_max: int | None = _DEFAULT,
        backoff_s: float = BACKOFF_S,
        backoff_s_max: float = BACKOFF_S_MAX,
    ) -> Queue:
        """Returns a queue. Jobs are handed out oldest first, each to one worker at a time.

        >>> queue = client.queue("mail")
        >>> await queue.put("a letter")
        1
        >>> async with queue.take() as job:
        ...     print(job.value, job.attempt)
        b'a letter' 1

        If the block raises an exception, the job is retried after about `backoff_s` seconds. The delay
        doubles with each attempt, up to `backoff_s_max`. If a worker dies, another one gets its job after
        `ttl_s` seconds. After `attempts_max` attempts, 10 by default, the job becomes a dead letter; None
        retries forever.
        """
        return Queue(
            self,
            name,
            ttl_s=ttl_s,
            attempts_max=attempts_max,
            backoff_s=backoff_s,
            backoff_s_max=backoff_s_max,
        )


class Queue:
    """The jobs under one name. `Client.queue` returns it."""

    def __init__(
        self,
        client: Queues,
        name: str,
        *,
        ttl_s: float,
        attempts_max: int | None = _DEFAULT,
        backoff_s: float = BACKOFF_S,
        backoff_s_max: float = BACKOFF_S_MAX,
    ) -> None:
        if attempts_max is _DEFAULT:
            attempts_max = default_attempts_max()
        policy = RetryPolicy(attempts_max, backoff_s, backoff_s_max)
        self._client = client
        self._requests = requests_of(client)
        self._name = name
        self._ttl_s = ttl_s
        self._outcomes = Outcomes(name, policy, transactions=client)
        self._claimer = Claimer(name, reads=client, transactions=client)

    @property
    def races_lost(self) -> int:
        """How often other workers had already claimed all the jobs that one transaction tried."""
        return self._claimer.races_lost

    @races_lost.setter
    def races_lost(self, count: int) -> None:
        self._claimer.races_lost = count

    async def put(self, value: bytes | str) -> int:
        """Adds a job to the end, and returns its id."""
        data = bytes_of(value)
        deadline = self._requests.deadline()
        number = (await self._client.incr(f"{self._name}/last")).value
        # Unlike a put, a transaction never stores a large value, which `take` could not return.
        timeout_s = max(TIMEOUT_SECONDS_MIN, deadline - asyncio.get_running_loop().time())
        await self._client.txn(success=[put_job(self._keys(number).job, data)], timeout_s=timeout_s)
        return number

    @asynccontextmanager
    async def take(self, *, timeout_s: float | None = None) -> AsyncIterator[Job]:
        """Waits for a job and gives it to the block. The job is done if the block ends normally.

        With `timeout_s`, raises QueueEmpty if no job is ready within that time; 0 does not wait. If no node
        responds, it raises Unavailable at most two seconds later. A cluster that is merely slow gets the
        client's timeout on top of that.

        An exception propagates, after the job has been delayed or moved to the dead letters. If the block is
        cancelled or interrupted, the attempt counts, but another worker may take the job at once. Raises
        LockLost at the end if the claim expired during the block.
        """
        if timeout_s is not None and (timeout_s < 0 or math.isnan(timeout_s)):
            raise ValueError(f"timeout_s must be at least 0, or None, not {timeout_s}")
        until = math.inf if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        claim, lease = await self._claim(until)
        try:
            async with self._outcomes.attempt(claim):
                yield Job(claim.keys.job, claim.value, claim.attempt, claim.token)
        finally:
            await lease.release()

    async def jobs(self, state: JobState | None = None) -> AsyncIterator[JobStatus]:
        """Yields the jobs in order and then the dead letters, or only those in `state`. The listing is not a
        snapshot of one revision."""
        list_of = partial(list_folder, self._client, self._name)
        claims = {number: item async for number, item in list_of("taken")}
        attempts = {number: int(item.value or 0) async for number, item in list_of("attempts")}
        errors = {number: item.value async for number, item in list_of("errors")}
        for folder in folders_of(state):
            async for number, item in list_of(folder):
                job_state = "dead" if folder == "dead" else state_of(claims.get(number))
                if state in (None, job_state) and number.isdecimal():
                    error = (errors.get(number) or b"").decode(errors="replace")
                    yield JobStatus(int(number), job_state, attempts.get(number, 0), error, item.value or b"")

    async def retry(self, id: int) -> None:
        """Moves a dead letter back into the queue, with all of its attempts ahead. Raises NotFound."""
        keys = self._keys(id)
        dead = await self._client.get(keys.dead, default=None)
        if dead is not None:
            unchanged = Compare(keys.dead, "mod_revision", "==", dead.revision)
            forget = map(Delete, (keys.dead, keys.attempts, keys.error))
            if (await self._client.txn([unchanged], [put_job(keys.job, dead.value), *forget])).succeeded:
                return
        raise self._not_found(f"dead letter {id}")

    async def delete(self, id: int) -> None:
        """Deletes a job or a dead letter. A worker that is running it gets LockLost. Raises NotFound."""
        keys = self._keys(id)
        job_keys = (keys.job, keys.dead, keys.claim, keys.attempts, keys.error)
        fences = {"delete": fields_of_key(keys.fence_prefix, "prefix")}
        job, dead, *_ = (await self._client.txn(success=[*map(Delete, job_keys), fences])).responses
        if not job["deleted"] and not dead["deleted"]:
            raise self._not_found(f"job {id}")

    async def _claim(self, until: float) -> tuple[Claim, _RenewedLease]:
        """Claims a job under a new lease, which the caller must release. Raises like `take`."""
        while True:
            async with self._silence_timeout(until):
                lease_id = await self._client.grant_lease(self._ttl_s)
            lease = _RenewedLease(self._client, lease_id, self._ttl_s)
            try:
                async with self._silence_timeout(until):
                    return await self._wait_for_job(lease_id, until), lease
            except NotFound:  # this process was paused for so long that its lease expired
                await lease.release()
            except BaseException as error:
                # If the cluster is not responding, the release must not wait for it again.
                await lease.release(is_late=isinstance(error, OutcomeUnknown | Unavailable))
                raise

    @asynccontextmanager
    async def _silence_timeout(self, until: float) -> AsyncIterator[None]:
        """Raises Unavailable if the cluster is silent for CLAIM_S after `until`.

        One write can take longer than that on slow disks. Reads wait for no disk, so they tell a slow cluster
        from a dead one. Each read that succeeds extends the time, in total by at most the client's timeout.
        """
        if until == math.inf:
            yield
            return
        clock = asyncio.get_running_loop().time

        def deadline() -> float:
            silent_since = max(until, clock())
            return min(silent_since, until + self._requests.timeout_s) + CLAIM_S

        async def extend_while_reads_succeed() -> None:
            while True:
                await asyncio.sleep(max(0.0, until - clock()) + CLAIM_S / PROBES_PER_CLAIM)
                with suppress(ClientError):
                    async for _ in list_folder(self._client, self._name, "taken", keys_only=True, limit=1):
                        pass
                    if not timeout.expired():
                        timeout.reschedule(deadline())

        timeout = asyncio.timeout_at(deadline())
        probe_task = asyncio.create_task(extend_while_reads_succeed())
        try:
            async with timeout:
                yield
        except TimeoutError:
            if timeout.expired():
                raise deadline_exceeded() from None
            raise
        finally:
            probe_task.cancel()

    async def _wait_for_job(self, lease: str, until: float) -> Claim:
        """Claims the next job that has an attempt left. Raises QueueEmpty if there is none by `until`."""
        # A wait must start from a revision before the listing, or it could miss a job. A busy queue never
        # waits, so that revision is read only after an empty listing, which is then repeated.
        revision = None
        while True:
            free, rivals = await self._claimer.free_jobs()
            if not free:
                remaining_s = until - asyncio.get_running_loop().time()
                if remaining_s <= 0:
                    detail = f"the queue {self._name} has no job that is ready"
                    raise QueueEmpty(transient("queue_empty", detail))
                if revision is not None:
                    await self._wait_for_change(revision, min(WAIT_S, remaining_s))
                revision = await self._client.revision()
                continue
            claim = await self._claimer.claim_oldest(free, rivals, lease)
            if claim is None:
                continue
            if self._outcomes.may_run(claim):
                return claim
            await self._outcomes.give_up(claim)

    async def _wait_for_change(self, revision: int, timeout_s: float) -> None:
        with suppress(Compacted, Unavailable):  # If the cluster is down, the next request fails too.
            await self._client.changed(f"{self._name}/", after=revision, timeout_s=timeout_s)

    def _keys(self, id: int) -> JobKeys:
        return JobKeys(self._name, number_of(id))

    def _not_found(self, subject: str) -> NotFound:
        detail = f"the queue {self._name} has no {subject}"
        return NotFound(Problem(404, "key_not_found", detail, "not_applied", retryable=False))


class _RenewedLease:
    """A worker's lease, which a task renews until `release`. Unlike the loss of a lock, the loss of this
    lease does not cancel the worker's block."""

    def __init__(self, client: Coordination, id: str, ttl_s: float) -> None:
        self._client = client
        self._id = id
        self._ttl_s = ttl_s
        self._keepalive_task = asyncio.create_task(self._keep_alive())

    async def release(self, *, is_late: bool = False) -> None:
        self._keepalive_task.cancel()
        await release_lease(self._client, self._id, self._ttl_s, is_late=is_late)

    async def _keep_alive(self) -> None:
        """Renews the lease until cancelled. The interval counts from when the last renewal was sent, because
        a slow response has used up part of the TTL."""
        clock = asyncio.get_running_loop().time
        sent_at = clock()
        while True:
            await asyncio.sleep(sent_at + self._ttl_s / KEEPALIVES_PER_TTL - clock())
            sent_at = clock()
            with suppress(ClientError):
                await self._client.keep_lease(self._id)
