"""Waits for a job, claims it and reads its value, for `Queue.take` and `Queue.work`."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from typing import Final

from raftkv.client.coordination import RETRY_S
from raftkv.client.log_errors import log
from raftkv.client.queue_attempt import JobAttempt, JobLease, reason_of
from raftkv.client.queue_protocol import Claim, QueueClient, QueueRequests, is_unreadable, may_be_intact
from raftkv.client.responses import (
    ClientError,
    LockLost,
    NotFound,
    OutcomeUnknown,
    QueueEmpty,
    Unavailable,
    deadline_exceeded,
    transient,
)
from raftkv.client.transport.downloads import UNCOMPRESSED, ValueReader
from raftkv.client.transport.requests import ANSWER_SECONDS, STALL_SECONDS, Request, at_key, requests_of

# After its timeout, `take` may still be claiming a job. It gives up once the cluster is silent for this long.
CLAIM_S: Final = 2 * ANSWER_SECONDS
PROBES_PER_CLAIM: Final = 4  # how many reads test for that silence within CLAIM_S

# A worker notices a frozen node only when its long poll is overdue, but short polls by many workers are
# expensive. So a poll has a random length, whose range grows with the number of workers that are waiting.
# The shortest one lets a worker recover within 10 s, even if a proxy sends its next claim to the same node.
POLL_S_MIN: Final = 3.0
POLL_S_PER_WAITER: Final = 0.5
# The longest one is overdue after 9.5 s. It also ends before proxies cut it off, which Envoy does after 15 s.
POLL_S_MAX: Final = 7.0
THROTTLED_S: Final = (0.5, 1.5)  # the range of delays after a rate limit, which refills within a second


class Claimer:
    """Claims the jobs of one queue. Each of these methods calls the next, and adds one thing to it:

    claim_with_value      downloads a job that did not come with its claim
    _claim_with_cleanup   gives back a job that was claimed for a caller who has given up
    _claim_with_polling   repeats long polls until there is a job
    """

    def __init__(self, client: QueueClient, name: str, ttl_s: float, protocol: QueueRequests) -> None:
        self.name = name
        self.protocol = protocol
        self.requests = requests_of(client)
        self._client = client
        self._ttl_s = ttl_s

    def new_lease(self) -> JobLease:
        return JobLease(self._client, self._ttl_s)

    async def claim_with_value(
        self, until: float, lease: JobLease | None = None, early: Claim | None = None
    ) -> JobAttempt:
        """Tries `lease` first, under which the job `early` may already be claimed. Raises like `take`."""
        clock = asyncio.get_running_loop().time
        while True:
            lease = lease or self.new_lease()
            try:
                claimed = await self._claim_with_cleanup(lease, early, max(until, clock()))
                claim = await self._read_value(claimed, lease)
            finally:
                lease.pause()
            if claim is not None:
                return JobAttempt(claim, lease, self.protocol, self.requests.random)
            lease = early = None

    async def _claim_with_cleanup(self, lease: JobLease, early: Claim | None, until: float) -> Claim:
        try:
            async with self._silence_timeout(until, lease):
                claimed = await self._claim_with_polling(lease, early, until)
        except asyncio.CancelledError:
            await self.protocol.give_back(lease.id, early)
            raise
        except (OutcomeUnknown, Unavailable) as error:
            was_arriving = lease.is_renewing
            if was_arriving and error.problem.code in ("connection_lost", "deadline"):
                # This attempt counts, or a job whose download always breaks off would block the queue.
                await lease.revoke(is_late=True)
            else:
                await self.protocol.give_back(lease.id, early, wait_s=0)
            raise
        if claimed is None:
            raise QueueEmpty(transient("queue_empty", f"the queue {self.name} has no job that is ready"))
        return claimed

    async def _claim_with_polling(self, lease: JobLease, early: Claim | None, until: float) -> Claim | None:
        if early is not None and await lease.accept(early):
            return early
        clock = asyncio.get_running_loop().time
        admitted_at = clock()
        while True:
            longest_s = min(POLL_S_MIN + POLL_S_PER_WAITER * self.protocol.waiters, POLL_S_MAX)
            poll_s = self.requests.random.uniform(max(POLL_S_MIN, 0.8 * longest_s), longest_s)
            wait_s = max(0.0, min(poll_s, until - clock()))
            try:
                claim = await self.protocol.claim(lease.id, wait_s, lease.note_progress)
            except (OutcomeUnknown, Unavailable) as error:
                if not wait_s:
                    raise
                if error.problem.code == "rate_limited":
                    if clock() >= admitted_at + self.requests.timeout_s:
                        raise
                    # Only a claim that waits is refunded, so immediate ones would keep the rate used up.
                    await asyncio.sleep(min(self.requests.random.uniform(*THROTTLED_S), until - clock()))
                    continue
                # A request that does not wait is retried on all nodes, so it detects an outage.
                await asyncio.sleep(RETRY_S)
                claim = await self.protocol.claim(lease.id, 0, lease.note_progress)
            if isinstance(claim, Claim) and await lease.accept(claim):
                return claim
            lease.pause()
            admitted_at = clock()
            if claim is None and clock() >= until:
                return None

    async def _read_value(self, claim: Claim, lease: JobLease) -> Claim | None:
        """Reads a job that did not come with its claim. If the job is at fault, this fails the attempt and
        returns None. An outage costs no attempt."""
        if claim.value is not None:
            return claim
        lease.note_progress()
        try:
            value = await self._download(claim.keys.job, lease)
            return claim._replace(value=value) if await lease.refresh() else None
        except NotFound:  # The job was deleted, so only its other keys are left.
            ending = self.protocol.complete(claim)
        except (ClientError, asyncio.CancelledError) as error:
            if not (isinstance(error, ClientError) and is_unreadable(error)):
                await self.protocol.give_back(claim.lease, claim)
                raise
            log.warning("job_lost key=%r reason=%s", claim.keys.job, error)
            end = self._postpone if may_be_intact(error) else self.protocol.fail
            ending = end(claim, reason_of(error))
        with suppress(LockLost):
            await ending
        return None

    async def _postpone(self, claim: Claim, error: str) -> None:
        try:
            await self.protocol.postpone(claim, error)
        except ClientError as rejection:  # For example, a quota has no space for the delay.
            await self.protocol.give_back(claim.lease, claim)
            raise Unavailable(transient("store_unavailable", error)) from rejection

    async def _download(self, key: str, lease: JobLease) -> bytes:
        """Unlike `get`, this has no time limit while the value is arriving, whatever its size."""
        request = Request("GET", *at_key(key, {}), headers=UNCOMPRESSED, on_progress=lease.note_progress)
        response = await self.requests.send_to_leader(request, None)
        with closing(ValueReader(self.requests, request, response, None)) as reader:
            return await reader.read()

    @asynccontextmanager
    async def _silence_timeout(self, until: float, lease: JobLease) -> AsyncIterator[None]:
        """Raises Unavailable if the cluster is silent for CLAIM_S after `until`.

        One write can take longer than that on slow disks. Reads wait for no disk, so they tell a slow cluster
        from a dead one. Each read that succeeds extends the time, in total by at most the client's timeout.
        A job that is arriving extends it without a limit.
        """
        if until == math.inf:
            yield
            return
        clock = asyncio.get_running_loop().time

        def deadline() -> float:
            silent_since = max(until, clock())
            return min(silent_since, until + self.requests.timeout_s) + CLAIM_S

        def extend_to(when: float) -> None:
            if not timeout.expired():
                timeout.reschedule(max(when, timeout.when() or when))

        async def extend_while_reads_succeed() -> None:
            while True:
                await asyncio.sleep(max(0.0, until - clock()) + CLAIM_S / PROBES_PER_CLAIM)
                with suppress(ClientError):
                    async for _ in self._client.list(f"{self.name}/taken/", keys_only=True, limit=1):
                        pass
                    extend_to(deadline())

        timeout = asyncio.timeout_at(deadline())
        probe_task = asyncio.create_task(extend_while_reads_succeed())
        try:
            async with timeout:
                with lease.reporting_progress(lambda: extend_to(clock() + STALL_SECONDS)):
                    yield
        except TimeoutError:
            if timeout.expired():
                raise deadline_exceeded() from None
            raise
        finally:
            probe_task.cancel()
