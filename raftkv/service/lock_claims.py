"""Writes and removes a request's *claim*: its key in the queue of a lock. `locks.py` does the waiting.

A claim that nobody waits for would get the lock and keep it for as long as its lease lives. So when a request
fails or its client leaves, the node removes the claim, unless another request will take it over (`Comeback`).
It retries until that succeeds or the node shuts down.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from raftkv.errors import Draining, NoSuchLease, RaftkvError, TooManyLeases
from raftkv.kv import record
from raftkv.kv.operations import AbandonLock, ClaimLock, Command, EndLease, RepeatableClaim
from raftkv.kv.operations.leases import LeaseRefused
from raftkv.kv.operations.put import Written
from raftkv.kv.record import Key, Record
from raftkv.model import Applied, Result
from raftkv.service.kv_service import KVService
from raftkv.system.clock import Deadline, deadline_in, seconds_until

REMOVAL_WAIT_S: Final = 60.0  # for a request that has no deadline
RETRY_S: Final = 0.1  # while the cluster is unavailable
DRAINING_RETRIES_MAX: Final = 20  # of a removal, while a leader that is shutting down hands over
REMOVAL_RETRY_S: Final = 1.0  # once no client waits for the removal


class Comeback(Enum):
    """When a client comes back for its position in the queue, after a request that did not get the lock."""

    NEVER = auto()
    AFTER_ERRORS = auto()  # It repeats the request under its idempotency key, unless the error is final.
    ALWAYS = auto()  # It has its own lease, and resumes even after LockHeld.


@dataclass(frozen=True, slots=True)
class LockRequest:
    """One request for a lock. Its key is `key`, which begins with `prefix`."""

    prefix: bytes
    key: Key
    lease: int
    value: bytes
    deadline: Deadline  # of the response, if the request does not wait
    timeout_s: float  # of each write and read barrier while it waits
    wait_s: float = math.inf  # how long it may wait for the lock; infinity is no limit
    ttl_ms: int = 0  # of the lease to grant; 0 if the client manages its lease
    replaces_value: bool = False  # of a claim that an earlier request made
    comeback: Comeback = Comeback.NEVER
    owner: str = ""  # the id of the caller's token
    forwards: bool = True  # a follower may forward the writes

    @property
    def manages_lease(self) -> bool:
        """Whether the node grants the lease, and renews it while the request waits."""
        return self.ttl_ms != 0

    def step_deadline(self, seconds: float) -> Deadline:
        """Returns the deadline of a step that may take that long, but must not make the response late."""
        return Deadline(min(deadline_in(seconds), self.deadline + self.wait_s))


class ClaimState(Enum):
    ABSENT = auto()  # No write of this request can have taken effect.
    IN_DOUBT = auto()  # The key may exist, or may still be written.
    QUEUED = auto()  # This node has applied the key, and knows its token.


class Claim:
    """One request's claim. Every write can be repeated, on another node too.

    `older/lock_claims.py` overrides some steps while the cluster has members of an earlier release.
    """

    def __init__(self, service: KVService, request: LockRequest) -> None:
        self.state = ClaimState.ABSENT
        self.token = 0  # The key's `create_revision`, which orders the queue. It is 0 until QUEUED.
        self._service = service
        self._request = request
        self._waiter_id = secrets.token_bytes(8)  # It tells this request from others for the same key.

    @property
    def renews_lease(self) -> bool:
        """Whether `write` has also renewed the lease, and brought this node's state up to date."""
        return True

    @property
    def _retries_removal(self) -> bool:
        """Whether a late removal is harmless. It is, because it names this request."""
        return True

    async def write(self) -> int:
        """Joins the queue, and returns the store's revision at that point. Raises NoSuchLease, TooManyLeases,
        and the errors of any write."""
        revision = self._service.machine.revision
        result = await self._write()
        self.token = record.create_revision(self.stored())
        self.state = ClaimState.QUEUED
        return result.revision if isinstance(result, Written) else revision

    def stored(self) -> Record:
        """Returns the claim's record. Raises NoSuchLease if it is gone, even if a newer claim has its key."""
        stored = self._service.machine.lookup(self._request.key)
        if stored is None:
            raise self._lease_ended()
        if self.state is ClaimState.QUEUED and record.create_revision(stored) != self.token:
            raise self._lease_ended()
        return stored

    def ttl_ms(self) -> int:
        """Returns the TTL of the claim's lease, which may be older than the request. Raises NoSuchLease."""
        lease = self._service.machine.leases.get(self._request.lease)
        if lease is None:
            raise self._lease_ended()
        return lease.ttl_ms

    async def remove(self) -> None:
        """Leaves the queue. If the first attempt fails, the removal continues in the background."""
        if self.state is not ClaimState.ABSENT:
            await _Removal(
                self._service, self._request, self._removal(), retries=self._retries_removal
            ).wait()

    async def _write(self) -> Result | None:
        return await self._send(self._command(RepeatableClaim))

    def _command(self, kind: type[ClaimLock]) -> Command:
        request = self._request
        return kind(
            request.key,
            request.value,
            lease=request.lease,
            ttl_ms=request.ttl_ms,
            waiter=self._waiter_id,
            replaces=request.replaces_value,
        )

    def _removal(self) -> Command:
        request = self._request
        # Nobody else knows the lease of a client that won't come back, so it can end unconditionally.
        if request.manages_lease and request.comeback is Comeback.NEVER:
            return EndLease(request.lease)
        return AbandonLock(request.key, request.lease, self._waiter_id, revokes=request.manages_lease)

    async def _send(self, command: Command) -> Result:
        """Writes the command. The claim is then IN_DOUBT, unless the write was certainly not applied."""
        request = self._request
        before = self.state
        self.state = ClaimState.IN_DOUBT  # It is set first, because the request may be cancelled meanwhile.
        try:
            applied = await self._service.write(
                command,
                deadline=request.step_deadline(request.timeout_s),
                size_bytes=command.size_bytes,
                owner=request.owner,
                forward=request.forwards,
            )
        except RaftkvError as error:
            if error.outcome == "not_applied":
                self.state = before
            raise
        if applied.result == LeaseRefused("too_many"):
            raise TooManyLeases("the cluster has too many leases, or this lease has too many keys")
        return applied.result

    def _lease_ended(self) -> NoSuchLease:
        return NoSuchLease(
            f"lease {self._request.lease:x} does not exist, or ended while it waited for the lock"
        )


class _Removal:
    """Removes a claim. It runs on callbacks, so it outlives a request that is cancelled."""

    def __init__(self, service: KVService, request: LockRequest, command: Command, *, retries: bool) -> None:
        self._retries = retries  # whether a failed attempt is repeated
        self._service = service
        self._request = request
        self._command = command
        self._attempted = asyncio.Event()  # lets `wait` return
        self._draining_retries_left = DRAINING_RETRIES_MAX
        self._attempt()

    async def wait(self) -> None:
        """Returns after the first attempt, so that a client normally finds its claim gone. It does not wait
        beyond the request's deadline."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds_until(self._request.step_deadline(REMOVAL_WAIT_S))):
                await self._attempted.wait()

    def _attempt(self) -> None:
        deadline = deadline_in(max(self._request.timeout_s, REMOVAL_RETRY_S))
        self._service.writes.write_own(self._command, self._ended, deadline)

    def _ended(self, outcome: Sequence[Applied] | RaftkvError) -> None:
        """Schedules the next attempt after a failure. A node that is shutting down has no later chance, so it
        retries quickly, a limited number of times, before it lets `wait` return."""
        retries = self._retries and isinstance(outcome, RaftkvError)
        if retries and isinstance(outcome, Draining) and self._draining_retries_left:
            self._draining_retries_left -= 1  # the request stays open, which keeps the node running
            asyncio.get_running_loop().call_later(RETRY_S, self._attempt)
            return
        self._attempted.set()
        if retries and not isinstance(outcome, Draining):
            asyncio.get_running_loop().call_later(REMOVAL_RETRY_S, self._attempt)
