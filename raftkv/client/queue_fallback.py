"""Runs a queue with transactions, until every member of the cluster has been upgraded to 0.8.0.

This is deliberately simple: each claim lists all other claims, and every change wakes every worker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Final

from raftkv.client.coordination import WAIT_S, release_lease
from raftkv.client.encoding import Json
from raftkv.client.headroom import is_out_of_space
from raftkv.client.queue_protocol import (
    BACKING_OFF,
    Claim,
    JobKeys,
    QueueClient,
    RetryPolicy,
    is_absent,
    is_job,
    is_too_large,
    is_unreadable,
    log_dead_letter,
    next_keys,
    put_job,
    unused_keys,
)
from raftkv.client.responses import (
    NO_STATUS,
    BadRequest,
    ClientError,
    Compacted,
    LockLost,
    NotARaftkv,
    NotFound,
    Problem,
)
from raftkv.client.transactions import Compare, Delete, Increment, Operation, Put
from raftkv.client.transport.requests import requests_of
from raftkv.system.clock import now_s

TRIED_JOBS: Final = 32  # If other workers claim all of these first, the queue is listed again.
DEAD_LETTER_RETRY_S: Final = 60.0
UNREADABLE_RETRY_S: Final = 60.0

_LONGEST_LEASE: Final = "7fffffffffffffff"
_TTL_S_MIN: Final = 0.1
_DOUBLINGS_MAX: Final = 64
_JITTER_MIN: Final = 0.8
_NEEDS_UPGRADE: Final = "to drain a full queue, upgrade every member to 0.8.0, or free some space"
_ABANDONED: Final = "the worker stopped before it had finished the job"


class QueueTransactions:
    """Adds, claims and finishes jobs. It stands in for `QueueRequests`, which needs `/v1/queues`."""

    def __init__(self, client: QueueClient, name: str, ttl_s: float, policy: RetryPolicy) -> None:
        self.races_lost = 0
        self._client = client
        self._name = name
        self._ttl_s = ttl_s
        self._policy = policy
        self._may_read: bool | None = None  # whether the token may read the whole queue, once that is known

    async def add(self, value: bytes, delay_s: float) -> int:
        """Unlike a put, a transaction has the same size limit as `/v1/queues/add`."""
        client = self._client
        if self._may_read is None:
            self._may_read = await self._has_read_grant()
        while True:
            keys = await next_keys(client, self._name)
            # Naming the longest key of a claim makes the node reject a job that no worker could claim.
            can_be_claimed = Compare(keys.fence_prefix + _LONGEST_LEASE, "exists", "==", False)
            condition = [*keys.are_unused(), can_be_claimed] if self._may_read else []
            if not condition and not await is_absent(client, keys.job):
                continue
            delay = [Put(keys.claim, BACKING_OFF, ttl_s=max(_TTL_S_MIN, delay_s))] if delay_s else []
            try:
                if (await client.txn(condition, [*delay, put_job(keys.job, value)])).succeeded:
                    return int(keys.number)
            except BadRequest as error:
                if not condition or error.problem.code != "forbidden":
                    raise
                self._may_read = False

    async def _has_read_grant(self) -> bool:
        """Consults the token instead of just trying, because each denial counts toward an alert."""
        requests = requests_of(self._client)
        if not requests.connections.has_credentials:
            return True
        try:
            grants = (await requests.read("/v1/tokens/self")).json().get("grants")
        except (BadRequest, NotFound, NotARaftkv):
            return True
        return not grants or any(
            grant["role"] != "write" and f"{self._name}/".startswith(grant.get("prefix", ""))
            for grant in grants
        )

    async def claim(self, lease: str, wait_s: float) -> Claim | None:
        client, prefix = self._client, f"{self._name}/"
        revision = None
        while True:
            ready = await self._ready_jobs()
            if ready and (claim := await self._claim_first(ready, lease)):
                # If a worker died during the job's last attempt, the job must not run again.
                if not self._is_last(claim.attempt - 1):
                    return claim
                await self._set_aside(claim, claim.attempt - 1, claim.previous_error or _ABANDONED)
            elif not ready:
                if not wait_s:
                    return None
                if revision is not None:
                    with suppress(Compacted):
                        await client.changed(prefix, after=revision, timeout_s=min(wait_s, WAIT_S))
                    return None
                # List the jobs again before waiting from this revision, so that no change is missed.
                revision = await client.revision(prefix)

    async def _ready_jobs(self) -> list[JobKeys]:
        folders = JobKeys(self._name, "")
        claimed = {item.key async for item in self._client.list(folders.claim, keys_only=True) if item.lease}
        ready: list[JobKeys] = []
        async with aclosing(self._client.list(folders.job, keys_only=True)) as items:
            async for item in items:
                keys = JobKeys(self._name, item.key.removeprefix(folders.job))
                if keys.claim not in claimed and is_job(keys.number):
                    ready.append(keys)
                if len(ready) == TRIED_JOBS:
                    break
        return ready

    async def _claim_first(self, ready: list[JobKeys], lease: str) -> Claim | None:
        client, sent_at = self._client, now_s()
        try:
            await client.grant_lease(self._ttl_s, lease=lease)
            for keys in ready:
                is_ready = [Compare(keys.claim, "lease", "==", "0"), Compare(keys.job, "exists", "==", True)]
                claims = [Put(key, "", lease=lease) for key in (keys.claim, keys.fence_prefix + lease)]
                result = await client.txn(
                    is_ready,
                    [Increment(keys.attempts), Delete(keys.error, previous=True), *claims],
                )
                if result.succeeded:
                    attempts, deleted, *_ = result.responses
                    reason = deleted["prev"]["value"].decode(errors="replace") if deleted.get("prev") else ""
                    return Claim(keys, None, attempts["value"], result.revision, lease, reason, sent_at)
                self.races_lost += 1
        except asyncio.CancelledError:
            await release_lease(client, lease, self._ttl_s)
            raise
        except ClientError as error:
            if is_out_of_space(error):
                await release_lease(client, lease, self._ttl_s)
                detail = f"{_NEEDS_UPGRADE}: {error.problem.detail}"
                raise type(error)(replace(error.problem, detail=detail)) from None
            # The lease has expired, or is left from an earlier call that failed.
            if error.problem.code not in ("lease_not_found", "lease_exists"):
                raise
        await release_lease(client, lease, self._ttl_s)
        return None

    async def complete(self, claim: Claim) -> None:
        keys = claim.keys
        await self._finish(claim, [*map(Delete, (keys.job, keys.claim, keys.attempts, keys.error))])

    async def fail(self, claim: Claim, error: str) -> None:
        if self._is_last(claim.attempt):
            await self._set_aside(claim, claim.attempt, error)
            return
        key, policy = claim.keys.claim, self._policy.for_failure_of(claim)
        delay_s = min(policy.backoff_s * 2.0 ** min(claim.attempt - 1, _DOUBLINGS_MAX), policy.backoff_s_max)
        delay_s *= requests_of(self._client).random.uniform(_JITTER_MIN, 1.0)
        # The claim's key stays until its TTL expires, which keeps workers from the job during the backoff.
        delay = Put(key, BACKING_OFF, ttl_s=max(_TTL_S_MIN, delay_s)) if delay_s else Delete(key)
        await self._finish(claim, [delay], error)

    async def release(self, claim: Claim) -> None:
        await self._undo(claim, Delete(claim.keys.claim), claim.previous_error)

    async def postpone(self, claim: Claim, error: str) -> None:
        """Delays the job without counting the attempt. The claim may come from either protocol."""
        await self._undo(claim, Put(claim.keys.claim, BACKING_OFF, ttl_s=UNREADABLE_RETRY_S), error)

    async def _undo(self, claim: Claim, ending: Operation, error: str) -> None:
        keys, attempts = claim.keys, claim.attempt - 1
        count = Put(keys.attempts, str(attempts)) if attempts else Delete(keys.attempts)
        await self._finish(claim, [count, ending], error)

    def _is_last(self, attempt: int) -> bool:
        return self._policy.attempts_max is not None and attempt >= self._policy.attempts_max

    async def _set_aside(self, claim: Claim, attempts: int, error: str) -> None:
        """Handles a job without attempts left. If it can't be moved, it is delayed, or it would block the
        queue."""
        keys = claim.keys
        with suppress(LockLost):
            try:
                await self._move(claim, attempts, error)
            except NotFound:  # The job was deleted.
                await self.complete(claim)
            except ClientError as cause:
                if not (is_out_of_space(cause) or is_too_large(cause) or is_unreadable(cause)):
                    raise
                delay = Put(keys.claim, BACKING_OFF, ttl_s=DEAD_LETTER_RETRY_S)
                await self._finish(claim, [delay, Put(keys.attempts, str(attempts))], error)

    async def _move(self, claim: Claim, attempts: int, error: str) -> None:
        """Moves a job to the dead letters, without overwriting one that has the same ID."""
        client, keys = self._client, claim.keys
        value = (await client.get(keys.job)).value if claim.value is None else claim.value
        target = keys if await is_absent(client, keys.dead) else await unused_keys(client, self._name)
        removal = [Delete(keys.job), Delete(keys.claim)]
        if target is not keys and attempts < claim.attempt:
            # The count may be the dead letter's, since not every producer can see that an ID is in use. This
            # job may never have run, so it starts again under the new ID.
            requeued: list[Operation | Json] = [put_job(target.job, value), Put(keys.attempts, str(attempts))]
            await self._finish(claim, [*requeued, *removal], claim.previous_error)
            return
        moved: list[Operation | Json] = [put_job(target.dead, value), Put(target.attempts, str(attempts))]
        await self._finish(claim, [*moved, *removal], error, target.error)
        log_dead_letter(self._name, target.id, attempts)

    async def _finish(
        self, claim: Claim, operations: Sequence[Operation | Json], error: str = "", error_key: str = ""
    ) -> None:
        """Ends the attempt, and stores the error if there is space for it."""
        keys = claim.keys
        steps = [
            *operations,
            Delete(keys.fence_prefix + claim.lease),
            *([Put(error_key or keys.error, error)] if error else []),
        ]
        try:
            result = await self._client.txn([Compare(keys.claim, "lease", "==", claim.lease)], steps)
        except ClientError as rejection:
            if not (error and is_out_of_space(rejection)):
                raise
            await self._finish(claim, operations)
            return
        await release_lease(self._client, claim.lease, self._ttl_s)
        if not result.succeeded:
            raise LockLost(
                Problem(NO_STATUS, "lock_lost", "the claim has ended", "not_applied", retryable=False)
            )
