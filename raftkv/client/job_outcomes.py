"""Ends a worker's attempt at a job: deletes the job, delays it for a retry, or makes it a dead letter.

Each of these is one transaction, which applies only while the job's claim key has the worker's lease. So a
worker whose lease has expired can't change a job that another worker has taken since.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from random import Random
from typing import Final

from raftkv.client.encoding import Json
from raftkv.client.job_claims import Claim
from raftkv.client.jobs import BACKING_OFF, put_job
from raftkv.client.responses import NO_STATUS, ClientError, LockLost, Problem
from raftkv.client.transactions import Compare, Delete, Operation, Put, Transactions

log = logging.getLogger("raftkv.client")

ERROR_CHARACTERS_MAX: Final = 1000

_TTL_S_MIN: Final = 0.1  # the shortest that a node accepts
_TTL_S_MAX: Final = 365 * 86_400
_DOUBLINGS_MAX: Final = 64  # of the backoff; with endless attempts, it would overflow a float
_JITTER_MIN: Final = 0.8  # A delay is shortened at random, so that jobs that failed together drift apart.
_ABANDONED: Final = "the worker stopped before it had finished the job"


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How often and how soon a job is retried. Attempts count from 1. Raises ValueError."""

    attempts_max: int | None  # None means no limit
    backoff_s: float
    backoff_s_max: float

    def __post_init__(self) -> None:
        if self.attempts_max is not None and self.attempts_max < 1:
            raise ValueError(f"attempts_max must be at least 1, or None, not {self.attempts_max}")
        for parameter, seconds in (("backoff_s", self.backoff_s), ("backoff_s_max", self.backoff_s_max)):
            if not 0 <= seconds <= _TTL_S_MAX:
                raise ValueError(f"{parameter} must be between 0 and {_TTL_S_MAX}, not {seconds}")

    def is_last(self, attempt: int) -> bool:
        return self.attempts_max is not None and attempt >= self.attempts_max

    def delay_s(self, attempt: int) -> float:
        """Returns the delay after this attempt has failed, without jitter."""
        return min(self.backoff_s * 2.0 ** min(attempt - 1, _DOUBLINGS_MAX), self.backoff_s_max)


class Outcomes:
    """Records what has become of the claimed jobs of the queue `name`."""

    def __init__(self, name: str, policy: RetryPolicy, *, transactions: Transactions) -> None:
        self._name = name
        self._policy = policy
        self._transactions = transactions
        self._random = Random()

    @asynccontextmanager
    async def attempt(self, claim: Claim) -> AsyncIterator[None]:
        """Records whether the block has succeeded. If the block is cancelled, this writes nothing, and the
        claim ends with its lease. Raises LockLost if the block succeeds after the claim has ended."""
        try:
            yield
        except Exception as error:
            with suppress(ClientError):  # The block's own error matters more.
                await self._fail(claim, f"{type(error).__name__}: {error}")
            raise
        await self._finish(claim)

    def may_run(self, claim: Claim) -> bool:
        """Whether the job had an attempt left. It has none if a worker has died during the last one."""
        return not self._policy.is_last(claim.attempt - 1)

    async def give_up(self, claim: Claim) -> None:
        """Makes a dead letter of a job that may not run. This claim does not count as an attempt."""
        reason = _ABANDONED if claim.previous_error is None else claim.previous_error
        await self._make_dead_letter(claim, claim.attempt - 1, reason)

    async def _finish(self, claim: Claim) -> None:
        """Deletes a job that is done. Raises LockLost."""
        keys = claim.keys
        if not await self._end_attempt(claim, [Delete(keys.job), Delete(keys.claim), Delete(keys.attempts)]):
            detail = f"the job {keys.job} was given to another worker, or deleted"
            raise LockLost(Problem(NO_STATUS, "lock_lost", detail, "not_applied", retryable=False))

    async def _fail(self, claim: Claim, error: str) -> None:
        """Delays a job whose attempt has failed, or makes it a dead letter."""
        keys, attempt = claim.keys, claim.attempt
        reason = error[:ERROR_CHARACTERS_MAX].encode(errors="backslashreplace")
        if self._policy.is_last(attempt):
            await self._make_dead_letter(claim, attempt, reason)
            return
        # A delayed job keeps its claim key, so that no worker takes it until that key expires.
        delay_s = self._policy.delay_s(attempt) * self._random.uniform(_JITTER_MIN, 1.0)
        release = (
            Put(keys.claim, BACKING_OFF, ttl_s=max(_TTL_S_MIN, delay_s)) if delay_s else Delete(keys.claim)
        )
        await self._end_attempt(claim, [Put(keys.error, reason), release])

    async def _make_dead_letter(self, claim: Claim, attempts: int, reason: bytes | str) -> None:
        keys = claim.keys
        operations: list[Operation | Json] = [
            put_job(keys.dead, claim.value),
            Put(keys.attempts, str(attempts)),
            Put(keys.error, reason),
            Delete(keys.job),
            Delete(keys.claim),
        ]
        if await self._end_attempt(claim, operations):
            # The reason is not logged, because it may quote the job.
            log.warning("dead_letter queue=%r id=%d attempts=%d", self._name, int(keys.number), attempts)

    async def _end_attempt(self, claim: Claim, operations: list[Operation | Json]) -> bool:
        """Runs the operations and removes the fence. Returns False, and changes nothing, if the job is no
        longer this worker's."""
        is_ours = Compare(claim.keys.claim, "lease", "==", claim.lease)
        remove_fence = Delete(claim.keys.fence_prefix + claim.lease)
        return (await self._transactions.txn([is_ours], [*operations, remove_fence])).succeeded
