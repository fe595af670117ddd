"""A job queue with retries and dead letters, made of keys, leases and transactions.

    NAME/last                     the number of the newest job
    NAME/jobs/000000000057        the job
    NAME/taken/000000000057       the claim: no worker takes the job while this key exists
    NAME/fence/000000000057/ID    a lock on the same lease, which fences the worker's writes
    NAME/attempts/000000000057    how often the job has been handed out
    NAME/errors/000000000057      why its last attempt failed
    NAME/dead/000000000057        the job, once it has used up its attempts

A worker's claim is attached to its lease. After a failure the claim stays, with the backoff as its TTL. So
the cluster measures the delay, and no worker's clock matters. Workers of older releases know fewer of
the keys, but respect all claims.

Every worker wants the oldest job. So that they don't take turns at losing, one transaction tries several jobs
in order, and claims the first that is still free.

An attempt is counted when the job is claimed, not when it fails, so a job that kills its workers also becomes
a dead letter.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, Final, Literal

from raftkv.client.compat import Compat
from raftkv.client.coordination import KEEPALIVES_PER_TTL, WAIT_S, Coordination
from raftkv.client.encoding import Json, bytes_of, fields_of_key
from raftkv.client.errors import (
    NO_STATUS,
    BadRequest,
    ClientError,
    Compacted,
    LockLost,
    NotFound,
    OutcomeUnknown,
    Problem,
    QueueEmpty,
    Unavailable,
    deadline_exceeded,
    transient,
)
from raftkv.client.reads import Reads
from raftkv.client.requests import ANSWER_SECONDS
from raftkv.client.responses import Item
from raftkv.client.transactions import Compare, Delete, Get, Increment, Operation, Put, Transactions, nested
from raftkv.client.watching import Watching
from raftkv.client.writes import Writes

log = logging.getLogger("raftkv.client")

LISTED_JOBS: Final = 32  # a worker that finds all of these claimed by others lists the queue again
TRIED_JOBS_MAX: Final = 8  # in one transaction, which a node lets nest this deep
CLAIM_S: Final = 2 * ANSWER_SECONDS  # the silence that ends a `take` whose timeout has passed
PROBES_PER_CLAIM: Final = 4  # Reads check for that silence this many times per CLAIM_S.
ATTEMPTS_MAX: Final = 10
BACKOFF_S: Final = 1.0
BACKOFF_S_MAX: Final = 300.0
ERROR_CHARACTERS_MAX: Final = 1000

_TTL_S_MIN: Final = 0.1  # the shortest that a node accepts
_TTL_S_MAX: Final = 365 * 86_400
_DEFAULT: Final[Any] = ...
_NO_LEASE: Final = "0"  # also true of a key that doesn't exist
_BACKING_OFF: Final = b"backoff"  # the value of a claim that no worker holds
_ABANDONED: Final = "the worker stopped before it had finished the job"

JobState = Literal["ready", "running", "delayed", "dead"]


def default_attempts_max() -> int | None:
    return None if Compat.ENDLESS_ATTEMPTS.enabled() else ATTEMPTS_MAX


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


@dataclass(frozen=True, slots=True)
class _JobKeys:
    job: str
    claim: str
    attempts: str
    error: str
    dead: str
    fence: str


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
        if attempts_max is not None and attempts_max < 1:
            raise ValueError(f"attempts_max must be at least 1, or None, not {attempts_max}")
        for parameter, seconds in (("backoff_s", backoff_s), ("backoff_s_max", backoff_s_max)):
            if not 0 <= seconds <= _TTL_S_MAX:
                raise ValueError(f"{parameter} must be between 0 and {_TTL_S_MAX}, not {seconds}")
        self._client = client
        self._name = f"{name}/"
        self._ttl_s = ttl_s
        self._attempts_max = attempts_max
        self._backoff_s = backoff_s
        self._backoff_s_max = backoff_s_max
        self._random = Random()
        self._tried_jobs_max = TRIED_JOBS_MAX
        # How many jobs the next transaction tries at least. It follows the recent races, because the number
        # of claims misses the rivals that are between two jobs.
        self._tried_jobs = 1
        self.races_lost = 0

    async def put(self, value: bytes | str) -> int:
        """Adds a job to the end, and returns its id."""
        data = bytes_of(value)
        deadline = self._client._requests.deadline()
        number = (await self._client.incr(self._name + "last")).value
        # Unlike a put, a transaction never stores a large value, which `take` could not return.
        timeout_s = max(0.001, deadline - asyncio.get_running_loop().time())
        await self._client.txn([], [_put(self._keys(number).job, data)], timeout_s=timeout_s)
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
        if timeout_s is not None and not timeout_s >= 0:
            raise ValueError(f"timeout_s must be at least 0, or None, not {timeout_s}")
        until = math.inf if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        while True:
            async with self._in_time(until):
                lease = await self._client.grant_lease(self._ttl_s)
            keepalive_task = asyncio.create_task(self._keep_alive(lease))
            is_late = False
            try:
                try:
                    async with self._in_time(until):
                        job, keys = await self._claim(lease, until)
                except NotFound:  # this process was paused for so long that its lease expired
                    continue
                except (OutcomeUnknown, Unavailable):
                    is_late = True
                    raise
                try:
                    yield job
                except Exception as error:
                    with suppress(ClientError):  # then the claim ends with the lease
                        await self._fail(job, keys, lease, f"{type(error).__name__}: {error}")
                    raise
                await self._finish(job, keys, lease)
                return
            finally:
                keepalive_task.cancel()
                await self._client._release_lease(lease, self._ttl_s, is_late=is_late)

    async def jobs(self, state: JobState | None = None) -> AsyncIterator[JobStatus]:
        """Yields the jobs in order and then the dead letters, or only those in `state`. The listing is not a
        snapshot of one revision."""
        claims = {number: item async for number, item in self._list("taken")}
        attempts = {number: int(item.value or 0) async for number, item in self._list("attempts")}
        errors = {number: item.value async for number, item in self._list("errors")}
        for folder in _folders_of(state):
            async for number, item in self._list(folder):
                job_state = "dead" if folder == "dead" else _state_of(claims.get(number))
                if state in (None, job_state) and number.isdecimal():
                    error = (errors.get(number) or b"").decode(errors="replace")
                    yield JobStatus(int(number), job_state, attempts.get(number, 0), error, item.value or b"")

    async def retry(self, id: int) -> None:
        """Moves a dead letter back into the queue, with all of its attempts ahead. Raises NotFound."""
        keys = self._keys(id)
        if (dead := await self._client.get(keys.dead, None)) is not None:
            unchanged = Compare(keys.dead, "mod_revision", "==", dead.revision)
            forget = map(Delete, (keys.dead, keys.attempts, keys.error))
            if (await self._client.txn([unchanged], [_put(keys.job, dead.value), *forget])).succeeded:
                return
        raise self._not_found(f"dead letter {id}")

    async def delete(self, id: int) -> None:
        """Deletes a job or a dead letter. A worker that is running it gets LockLost. Raises NotFound."""
        keys = self._keys(id)
        job_keys = (keys.job, keys.dead, keys.claim, keys.attempts, keys.error)
        fences = {"delete": fields_of_key(keys.fence + "/", "prefix")}
        job, dead, *_ = (await self._client.txn([], [*map(Delete, job_keys), fences])).responses
        if not job["deleted"] and not dead["deleted"]:
            raise self._not_found(f"job {id}")

    @asynccontextmanager
    async def _in_time(self, until: float) -> AsyncIterator[None]:
        """Raises Unavailable if the cluster is silent for CLAIM_S after `until`.

        One write can take longer than that on slow disks. Reads wait for no disk, so they tell a slow cluster
        from a dead one.
        """
        if until == math.inf:
            yield
            return
        clock = asyncio.get_running_loop().time

        def deadline() -> float:
            return min(max(until, clock()), until + self._client._requests.timeout_s) + CLAIM_S

        async def extend_while_reads_succeed() -> None:
            while True:
                await asyncio.sleep(max(0.0, until - clock()) + CLAIM_S / PROBES_PER_CLAIM)
                with suppress(ClientError):
                    async for _ in self._list("taken", keys_only=True, limit=1):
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

    async def _claim(self, lease: str, until: float) -> tuple[Job, _JobKeys]:
        clock = asyncio.get_running_loop().time
        revision = None
        while True:
            free, rivals = await self._free_jobs()
            if free:
                if claimed := await self._claim_oldest(free, rivals, lease):
                    return claimed
            elif (remaining_s := until - clock()) <= 0:
                raise QueueEmpty(
                    transient("queue_empty", f"the queue {self._name[:-1]} has no job that is ready")
                )
            else:
                # A wait must start from before the listing. A busy queue never needs that revision.
                if revision is not None:
                    # If the cluster is down, the next request fails too.
                    with suppress(Compacted, Unavailable):
                        await self._client.changed(
                            self._name, after=revision, timeout_s=min(WAIT_S, remaining_s)
                        )
                revision = await self._client.revision()

    async def _claim_oldest(self, free: list[str], rivals: int, lease: str) -> tuple[Job, _JobKeys] | None:
        """Returns None if other workers were faster, or if the job has become a dead letter."""
        count = max(rivals + 1, self._tried_jobs)
        while free:
            count = min(count, self._tried_jobs_max)
            try:
                result = await self._client.txn(*self._claiming(free[:count], lease))
            except BadRequest as error:
                if count == 1 or error.problem.code != "body_too_large":
                    raise
                self._tried_jobs_max = count // 2  # the cluster has a low --transaction-operations-max
                continue
            branch = _successful_branch(result.succeeded, result.responses)
            if branch is None:
                self.races_lost += 1
                free, count = free[count:], TRIED_JOBS_MAX
                continue
            position, responses = branch
            # The number shrinks slowly. After a race, it reaches one job beyond the one that was free.
            self._tried_jobs = max(count - 1, position + 2 if position else 1)
            keys = self._keys(free[position])
            stored, counted, previous, *_ = responses  # in the order of the operations in `_claiming`
            job = Job(keys.job, stored["value"], counted["value"], result.revision)
            if not self._is_last(job.attempt - 1):
                return job, keys
            # The job had used up its attempts before this claim, which therefore doesn't count.
            reason = previous["prev"]["value"] if previous.get("prev") else _ABANDONED
            await self._bury(replace(job, attempt=job.attempt - 1), keys, lease, reason)
            return None
        return None

    def _claiming(self, numbers: list[str], lease: str) -> tuple[list[Compare], list[Operation], list[Json]]:
        """Returns a transaction that claims the first of these jobs that is free."""
        keys = self._keys(numbers[0])
        is_free = [Compare(keys.claim, "lease", "==", _NO_LEASE), Compare(keys.job, "exists", "==", True)]
        claim: list[Operation] = [
            Get(keys.job),
            Increment(keys.attempts),
            Delete(keys.error, previous=True),
            Put(keys.claim, "", lease=lease),
            Put(f"{keys.fence}/{lease}", "", lease=lease),
        ]
        return is_free, claim, [nested(*self._claiming(numbers[1:], lease))] if numbers[1:] else []

    async def _free_jobs(self) -> tuple[list[str], int]:
        """Returns the oldest jobs without a claim, and the number of claims. Ignores claims without a lease,
        which an import leaves behind and which would never expire."""
        taken = {number async for number, claim in self._list("taken", keys_only=True) if claim.lease}
        first = self._list("jobs", keys_only=True, limit=len(taken) + min(LISTED_JOBS, 8 + 2 * len(taken)))
        return [number async for number, _ in first if number not in taken], len(taken)

    async def _finish(self, job: Job, keys: _JobKeys, lease: str) -> None:
        job_keys = (keys.job, keys.claim, keys.attempts)
        if not await self._if_claimed(keys, lease, list(map(Delete, job_keys))):
            detail = f"the job {job.key} was given to another worker, or deleted"
            raise LockLost(Problem(NO_STATUS, "lock_lost", detail, "not_applied", retryable=False))

    async def _fail(self, job: Job, keys: _JobKeys, lease: str, error: str) -> None:
        reason = error[:ERROR_CHARACTERS_MAX].encode(errors="backslashreplace")
        if self._is_last(job.attempt):
            await self._bury(job, keys, lease, reason)
            return
        delay_s = min(self._backoff_s * 2 ** min(job.attempt - 1, 64), self._backoff_s_max)
        # The jitter keeps jobs that failed together from being retried together.
        ttl_s = max(_TTL_S_MIN, delay_s * self._random.uniform(0.8, 1.0))
        release = Put(keys.claim, _BACKING_OFF, ttl_s=ttl_s) if delay_s else Delete(keys.claim)
        await self._if_claimed(keys, lease, [Put(keys.error, reason), release])

    async def _bury(self, job: Job, keys: _JobKeys, lease: str, reason: bytes | str) -> None:
        """Makes the job a dead letter. The warning omits the reason, which may quote the job."""
        dead_letter: list[Operation | Json] = [
            _put(keys.dead, job.value),
            Put(keys.attempts, str(job.attempt)),
            Put(keys.error, reason),
            Delete(keys.job),
            Delete(keys.claim),
        ]
        if await self._if_claimed(keys, lease, dead_letter):
            log.warning("dead_letter queue=%r id=%d attempts=%d", self._name[:-1], job.id, job.attempt)

    async def _if_claimed(self, keys: _JobKeys, lease: str, operations: list[Operation | Json]) -> bool:
        """Runs the operations that end an attempt, if the job is still this worker's."""
        ending = [*operations, Delete(f"{keys.fence}/{lease}")]
        return (await self._client.txn([Compare(keys.claim, "lease", "==", lease)], ending)).succeeded

    async def _keep_alive(self, lease: str) -> None:
        clock = asyncio.get_running_loop().time
        sent_at = clock()
        while True:  # The wait for a response counts towards the pause, as it does against the lease.
            await asyncio.sleep(sent_at + self._ttl_s / KEEPALIVES_PER_TTL - clock())
            sent_at = clock()
            with suppress(ClientError):
                await self._client.keep_lease(lease)

    async def _list(
        self, folder: str, *, keys_only: bool = False, limit: int | None = None
    ) -> AsyncIterator[tuple[str, Item]]:
        prefix = f"{self._name}{folder}/"
        async for item in self._client.list(prefix, keys_only=keys_only, limit=limit):
            yield item.key.removeprefix(prefix), item

    def _is_last(self, attempt: int) -> bool:
        return self._attempts_max is not None and attempt >= self._attempts_max

    def _keys(self, id: int | str) -> _JobKeys:
        number = id if isinstance(id, str) else f"{id:012}"
        folders = ("jobs", "taken", "attempts", "errors", "dead", "fence")
        return _JobKeys(*(f"{self._name}{folder}/{number}" for folder in folders))

    def _not_found(self, subject: str) -> NotFound:
        detail = f"the queue {self._name[:-1]} has no {subject}"
        return NotFound(Problem(404, "key_not_found", detail, "not_applied", retryable=False))


def _successful_branch(succeeded: bool, responses: Sequence[Json]) -> tuple[int, Sequence[Json]] | None:
    """Descends into the result of `_claiming`. Returns the position of the job that was claimed and the
    responses of its branch, or None if no job was free."""
    position = 0
    while not succeeded and responses:
        inner = responses[0]
        succeeded, responses = inner["succeeded"], inner["responses"]
        position += 1
    return (position, responses) if succeeded else None


def _folders_of(state: JobState | None) -> tuple[str, ...]:
    if state is None:
        return ("jobs", "dead")
    return ("dead",) if state == "dead" else ("jobs",)


def _state_of(claim: Item | None) -> JobState:
    if claim is None or not claim.lease:
        return "ready"
    return "delayed" if claim.value == _BACKING_OFF else "running"


def _put(key: str, value: bytes) -> Json:
    """Uses base64, because JSON escapes could make a job six times as large and exceed the request limit."""
    return {"put": {"key": key, "base64": base64.b64encode(value).decode()}}
