"""A job queue with retries and dead letters, made of keys, leases and transactions.

    NAME/last                     the number of the newest job
    NAME/jobs/000000000057        the job
    NAME/taken/000000000057       the claim: no worker takes the job while this key exists
    NAME/attempts/000000000057    how often the job has been handed out
    NAME/errors/000000000057      why its last attempt failed
    NAME/dead/000000000057        the job, once it has used up its attempts

A worker's claim is attached to its lease. After a failure the claim stays, with the backoff as its TTL. So
the cluster measures the delay, and no worker's clock matters. Workers of older releases know only the first
three keys, and respect the backoff too.

An attempt is counted when the job is claimed, not when it fails, so a job that kills its workers also becomes
a dead letter.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from random import Random
from typing import Final, Literal

from raftkv.client.coordination import KEEPALIVES_PER_TTL, WAIT_S, Coordination
from raftkv.client.keys import Keys
from raftkv.client.responses import ClientError, Compacted, Item, Json, LockLost, NotFound, Problem, bytes_of
from raftkv.client.transactions import Compare, Delete, Get, Increment, Operation, Put, Transactions
from raftkv.client.watching import Watching

CANDIDATE_JOBS: Final = 16  # a worker chooses among these at random, or all would race for the same one
ATTEMPTS_MAX: Final = 10
BACKOFF_S: Final = 1.0
BACKOFF_S_MAX: Final = 300.0
ERROR_CHARACTERS_MAX: Final = 1000

_TTL_S_MIN: Final = 0.1  # the shortest that a node accepts
_TTL_S_MAX: Final = 365 * 86_400
_NO_LEASE: Final = "0"  # also true of a key that doesn't exist
_BACKING_OFF: Final = b"backoff"  # the value of a claim that no worker holds
_ABANDONED: Final = "the worker stopped before it had finished the job"

JobState = Literal["ready", "running", "delayed", "dead"]


class Queues(Keys, Transactions, Watching, Coordination):
    """The method of `Client` that returns a queue."""

    def queue(
        self,
        name: str,
        *,
        ttl_s: float = 10.0,
        attempts_max: int | None = ATTEMPTS_MAX,
        backoff_s: float = BACKOFF_S,
        backoff_s_max: float = BACKOFF_S_MAX,
    ) -> Queue:
        """Returns a queue. Each job goes to one worker at a time.

        >>> queue = client.queue("mail")
        >>> await queue.put("a letter")
        >>> async with queue.take() as job:
        ...     print(job.value, job.attempt)
        b'a letter' 1

        If the block raises an exception, the job is retried after about `backoff_s` seconds. The delay
        doubles with each attempt, up to `backoff_s_max`. If a worker dies, another one gets its job after
        `ttl_s` seconds. After `attempts_max` attempts the job becomes a dead letter; None retries forever.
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
    """A job that a worker has taken. `attempt` counts from 1."""

    key: str
    value: bytes
    attempt: int = 1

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


class Queue:
    """The jobs under one name. `Client.queue` returns it."""

    def __init__(
        self,
        client: Queues,
        name: str,
        *,
        ttl_s: float,
        attempts_max: int | None = ATTEMPTS_MAX,
        backoff_s: float = BACKOFF_S,
        backoff_s_max: float = BACKOFF_S_MAX,
    ) -> None:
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
        self.races_lost = 0

    async def put(self, value: bytes | str) -> None:
        """Adds a job to the end."""
        number = (await self._client.incr(self._name + "last")).value
        # Unlike a put, a transaction never stores a large value, which `take` could not return.
        await self._client.txn([], [_put(self._keys(number).job, bytes_of(value))])

    @asynccontextmanager
    async def take(self) -> AsyncIterator[Job]:
        """Waits for a job and gives it to the block. The job is done if the block ends normally.

        An exception propagates, after the job has been delayed or moved to the dead letters. If the block is
        cancelled or interrupted, the attempt counts, but another worker may take the job at once. Raises
        LockLost at the end if the claim expired during the block.
        """
        while True:
            lease = await self._client.grant_lease(self._ttl_s)
            keepalive_task = asyncio.create_task(self._keep_alive(lease))
            try:
                try:
                    job, keys = await self._claim(lease)
                except NotFound:  # this process was paused for so long that its lease expired
                    continue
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
                await self._client._release_lease(lease, self._ttl_s)

    async def jobs(self, state: JobState | None = None) -> AsyncIterator[JobStatus]:
        """Yields the jobs in order and then the dead letters, or only those in `state`. The listing is not a
        snapshot of one revision."""
        claims = {number: item async for number, item in self._list("taken")}
        attempts = {number: int(item.value or 0) async for number, item in self._list("attempts")}
        errors = {number: item.value async for number, item in self._list("errors")}
        for folder in ("jobs", "dead") if state is None else ("dead",) if state == "dead" else ("jobs",):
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
        job, dead, *_ = (await self._client.txn([], list(map(Delete, job_keys)))).responses
        if not job["deleted"] and not dead["deleted"]:
            raise self._not_found(f"job {id}")

    async def _claim(self, lease: str) -> tuple[Job, _JobKeys]:
        client = self._client
        while True:
            revision = await client.revision()
            free = await self._free_jobs()
            if not free:
                with suppress(Compacted):  # there have been many changes since
                    await client.changed(self._name, after=revision, timeout_s=WAIT_S)
                continue
            keys = self._keys(self._random.choice(free))
            result = await client.txn(
                [Compare(keys.claim, "lease", "==", _NO_LEASE), Compare(keys.job, "exists", "==", True)],
                [
                    Get(keys.job),
                    Increment(keys.attempts),
                    Delete(keys.error, previous=True),
                    Put(keys.claim, "", lease=lease),
                ],
            )
            if not result.succeeded:
                self.races_lost += 1
                continue
            stored, counted, error, _ = result.responses
            job = Job(keys.job, stored["value"], counted["value"])
            if not self._is_last(job.attempt - 1):
                return job, keys
            reason = error["prev"]["value"] if error.get("prev") else _ABANDONED
            await self._if_claimed(
                keys, lease, [Increment(keys.attempts, -1), *_dead_letter(job, keys, reason)]
            )

    async def _free_jobs(self) -> list[str]:
        """Ignores claims without a lease, which an import leaves behind and which would never expire."""
        taken = {number async for number, claim in self._list("taken", keys_only=True) if claim.lease}
        first = self._list("jobs", keys_only=True, limit=len(taken) + CANDIDATE_JOBS)
        return [number async for number, _ in first if number not in taken][:CANDIDATE_JOBS]

    async def _finish(self, job: Job, keys: _JobKeys, lease: str) -> None:
        job_keys = (keys.job, keys.claim, keys.attempts)
        if not await self._if_claimed(keys, lease, list(map(Delete, job_keys))):
            detail = f"the job {job.key} was given to another worker, or deleted"
            raise LockLost(Problem(0, "lock_lost", detail, "not_applied", False))

    async def _fail(self, job: Job, keys: _JobKeys, lease: str, error: str) -> None:
        reason = error[:ERROR_CHARACTERS_MAX].encode(errors="backslashreplace")
        if self._is_last(job.attempt):
            await self._if_claimed(keys, lease, _dead_letter(job, keys, reason))
            return
        delay_s = min(self._backoff_s * 2 ** min(job.attempt - 1, 64), self._backoff_s_max)
        # The jitter keeps jobs that failed together from being retried together.
        ttl_s = max(_TTL_S_MIN, delay_s * self._random.uniform(0.8, 1.0))
        release = Put(keys.claim, _BACKING_OFF, ttl_s=ttl_s) if delay_s else Delete(keys.claim)
        await self._if_claimed(keys, lease, [Put(keys.error, reason), release])

    async def _if_claimed(self, keys: _JobKeys, lease: str, operations: list[Operation | Json]) -> bool:
        return (await self._client.txn([Compare(keys.claim, "lease", "==", lease)], operations)).succeeded

    async def _keep_alive(self, lease: str) -> None:
        while True:
            await asyncio.sleep(self._ttl_s / KEEPALIVES_PER_TTL)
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
        folders = ("jobs", "taken", "attempts", "errors", "dead")
        return _JobKeys(*(f"{self._name}{folder}/{number}" for folder in folders))

    def _not_found(self, subject: str) -> NotFound:
        detail = f"the queue {self._name[:-1]} has no {subject}"
        return NotFound(Problem(404, "key_not_found", detail, "not_applied", retryable=False))


def _state_of(claim: Item | None) -> JobState:
    if claim is None or not claim.lease:
        return "ready"
    return "delayed" if claim.value == _BACKING_OFF else "running"


def _dead_letter(job: Job, keys: _JobKeys, reason: bytes | str) -> list[Operation | Json]:
    return [_put(keys.dead, job.value), Put(keys.error, reason), Delete(keys.job), Delete(keys.claim)]


def _put(key: str, value: bytes) -> Json:
    """Uses base64, because JSON escapes could make a job six times as large and exceed the request limit."""
    return {"put": {"key": key, "base64": base64.b64encode(value).decode()}}
