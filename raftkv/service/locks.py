"""Waits for locks and elections, for every protocol. `coordination.py` describes their keys.

A request joins the queue with one write, which any node can forward to the leader. It then
waits on the node that its client is connected to, by watching the key ahead of its own. Waiting needs no
leader, so it continues through elections and outages, and it takes nothing from other requests.

A claim that nobody waits for would get the lock and keep it for as long as its lease lives. So when a request
fails or its client leaves, the node removes the claim, and retries until that succeeds.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Final, NamedTuple

from raftkv.errors import (
    CommitTimeout,
    Compacted,
    Draining,
    LeaderChanged,
    LockHeld,
    NoLeader,
    NoSuchLease,
    NotLeader,
    NotReady,
    Overloaded,
    RaftkvError,
    StoreUnavailable,
    TooManyLeases,
    Unauthenticated,
    ValueLost,
)
from raftkv.kv import record
from raftkv.kv.operations import (
    AbandonLock,
    ClaimLock,
    Command,
    Compare,
    Condition,
    Delete,
    EndLease,
    GrantLease,
    LeasedPut,
    RepeatableClaim,
    Transaction,
)
from raftkv.kv.operations.leases import LeaseRefused
from raftkv.kv.operations.put import Written
from raftkv.kv.record import Key, Record
from raftkv.model import Applied, Item, Result
from raftkv.service.coordination import claim_records
from raftkv.service.kv_service import KVService
from raftkv.service.reads import LINEARIZABLE
from raftkv.system.clock import Deadline, deadline_in, seconds_until

RENEWALS_PER_TTL: Final = 3
RECHECK_S: Final = 1.0  # how often a waiter checks that its client is still there and still authorized
HOLDER_FETCH_S: Final = 1.0
REMOVAL_WAIT_S: Final = 60.0  # for a request that has no deadline
RETRY_S: Final = 0.1  # while the cluster is unavailable
UNAVAILABLE_GRACE_S: Final = 2.0  # an election takes less
CLOSING_GRACE_S: Final = 1.0  # on a node that stops; most locks are held for less, so the request succeeds
DRAINING_RETRIES_MAX: Final = 20  # of a removal, while a leader that is shutting down hands over

_UNAVAILABLE: Final = (NoLeader, LeaderChanged, CommitTimeout, NotReady)


@dataclass(frozen=True, slots=True)
class LockRequest:
    """One request for a lock. Its key is `key`, which begins with `prefix`."""

    prefix: bytes
    key: Key
    lease: int
    value: bytes
    deadline: Deadline  # of the response, if the request does not wait
    timeout_s: float  # of each write and read barrier while it waits
    wait_s: float = math.inf
    ttl_ms: int = 0  # if set, the node grants the lease and renews it while the request waits
    replaces_value: bool = False  # of a claim that an earlier request made
    returns: bool = False  # the client will resume its position in the queue, even after LockHeld
    repeats: bool = False  # the client will repeat this request after an error
    owner: str = ""  # the id of the caller's token
    forwards: bool = True  # a follower may forward the writes

    def step_deadline(self, seconds: float) -> Deadline:
        """Returns the deadline of a step that may take that long, but must not make the response late."""
        return Deadline(min(deadline_in(seconds), self.deadline + self.wait_s))


class Client(NamedTuple):
    """`recheck_token` raises Unauthenticated. `waited` is called with the seconds spent waiting."""

    is_gone: Callable[[], bool]
    recheck_token: Callable[[], None]
    waited: Callable[[float], None]


class Acquired(NamedTuple):
    """The fencing token is the item's `create_revision`. `claimed` is the store's revision when the request
    joined the queue. `ttl_ms` is the lease's, which may have existed before."""

    item: Item
    claimed: int
    ttl_ms: int


async def acquire(service: KVService, request: LockRequest, client: Client) -> Acquired:
    """Joins the queue, and returns once the request holds the lock.

    Raises LockHeld when `wait_s` is over, NoSuchLease, Draining, and ConnectionResetError if the client is
    gone. Raises NotLeader if this node can neither write nor forward; the claim then stays, so that the
    request can continue at the leader. After other errors it stays only if the client comes back for it.
    """
    waiter = _Waiter(service, request, client)
    keeps_claim = request.returns
    try:
        acquired = await waiter.run()
        keeps_claim = True
        return acquired
    except NotLeader:
        keeps_claim = True
        raise
    except (LockHeld, Unauthenticated):  # these are final, so the client does not repeat the request
        raise
    except (RaftkvError, ConnectionError) as error:
        keeps_claim = request.repeats
        if waiter.is_in_doubt and isinstance(error, NoLeader | NotReady | Overloaded):
            raise CommitTimeout(
                f"an earlier attempt to join the lock's queue may still be applied; the last got {error.code}"
            ) from error
        raise
    finally:
        if not keeps_claim and waiter.may_have_claimed:
            await _Removal(service, request, waiter.abandon(), retries=bool(service.machine.level)).wait()


class _Waiter:
    """Every step can be repeated, on another node too."""

    def __init__(self, service: KVService, request: LockRequest, client: Client) -> None:
        self.may_have_claimed = False
        self._service = service
        self._request = request
        self._client = client
        self._wait_ends = monotonic() + request.wait_s
        self._id = b""  # of this request in its claim; there is none below level 5
        self._token = 0
        self._ttl_ms = request.ttl_ms
        self._renew_at = math.inf
        self._unavailable_since = math.inf
        self._sent_away_at = math.inf

    @property
    def is_in_doubt(self) -> bool:
        """Whether the claim was sent, and its outcome is unknown."""
        return self.may_have_claimed and not self._token

    async def run(self) -> Acquired:
        claim_records(self._service.machine, self._request.prefix)  # raises if this cannot be a lock
        claimed = await self._claim_when_available()
        self._token = record.revisions(self._own_record())[0]
        confirmed = bool(self._id)  # the claim was this node's last write, and it renewed the lease
        predecessor: Key | None = None
        while True:
            self._check_client()
            own = self._own_record()
            predecessor = self._predecessor(predecessor)
            if predecessor is None and confirmed:
                return Acquired(record.item(self._request.key, own), claimed, self._ttl_ms)
            if predecessor is None:
                confirmed = await self._confirm()
            else:
                confirmed = False
                await self._wait_for(predecessor)

    def abandon(self) -> Command:
        """Returns the command that removes the claim."""
        request = self._request
        # Nobody else knows the lease of a client that won't repeat the request. Below level 6, `AbandonLock`
        # would spare it if this request had sent its claim twice.
        if self._id and (request.repeats or not request.ttl_ms):
            return AbandonLock(request.key, request.lease, self._id, revokes=bool(request.ttl_ms))
        if request.ttl_ms:
            return EndLease(request.lease)
        same = (Compare(request.key, "create_revision", "==", self._token),) if self._token else ()
        return Transaction(same, (Delete(request.key),), ())

    async def _claim_when_available(self) -> int:
        while True:
            try:
                return await self._claim()
            except _UNAVAILABLE:
                if not self.may_have_claimed or self._gives_up():
                    raise
            await asyncio.sleep(RETRY_S)
            self._check_client()

    async def _claim(self) -> int:
        """Returns the store's revision after the claim."""
        request, machine = self._request, self._service.machine
        began, revision = monotonic(), machine.revision
        result = await (self._claim_in_one_write() if machine.level else self._claim_below_level_5())
        lease = self._service.machine.leases.get(request.lease)
        if lease is None:
            raise self._lease_ended()
        self._renewed(began if self._id else -math.inf, lease.ttl_ms)  # only `ClaimLock` renews
        return result.revision if isinstance(result, Written) else revision

    async def _claim_in_one_write(self) -> Result:
        request = self._request
        self._id = self._id or secrets.token_bytes(8)
        kind = RepeatableClaim if self._service.leadership.level >= RepeatableClaim.since else ClaimLock
        claim = kind(
            request.key,
            request.value,
            lease=request.lease,
            ttl_ms=request.ttl_ms,
            waiter=self._id,
            replaces=request.replaces_value,
        )
        return await self._write(claim)

    async def _claim_below_level_5(self) -> Result | None:
        """Grants the lease and writes the key, unless an earlier request has. Returns None if it has."""
        request, machine = self._request, self._service.machine
        self._service.check_leads()  # only the leader can renew
        if request.ttl_ms and machine.leases.get(request.lease) is None:
            await self._write(GrantLease(request.ttl_ms, request.lease))
        put = partial(LeasedPut, request.key, request.value, lease=request.lease)
        old = machine.lookup(request.key)
        if old is None:
            return await self._write(put(condition=Condition(exists=False)))
        self.may_have_claimed = True
        if request.replaces_value and not record.has_value(old, request.value):
            await self._write(put())
        return None

    async def _write(self, command: Command) -> Result:
        request, earlier = self._request, self.may_have_claimed
        self.may_have_claimed = True
        try:
            applied = await self._service.write(
                command,
                deadline=request.step_deadline(request.timeout_s),
                size_bytes=command.size_bytes,
                owner=request.owner,
                forward=request.forwards,
            )
        except RaftkvError as error:
            self.may_have_claimed = earlier or error.outcome != "not_applied"
            raise
        if applied.result == LeaseRefused("too_many"):
            raise TooManyLeases("the cluster has too many leases, or this lease has too many keys")
        return applied.result

    def _own_record(self) -> Record:
        stored = self._service.machine.lookup(self._request.key)
        if stored is None or self._token not in (0, record.revisions(stored)[0]):
            raise self._lease_ended()
        return stored

    def _predecessor(self, previous: Key | None) -> Key | None:
        """Returns the claim just ahead of ours. Reads the whole queue only if the `previous` one has gone."""
        machine = self._service.machine
        stored = None if previous is None else machine.lookup(previous)
        if stored is not None and record.lease(stored) and record.revisions(stored)[0] < self._token:
            return previous
        queue = claim_records(machine, self._request.prefix)
        earlier = {token: key for token, key, _ in queue if token < self._token}
        return earlier[max(earlier)] if earlier else None

    async def _wait_for(self, predecessor: Key) -> None:
        """Returns when that key or our own has changed, and at the latest after `RECHECK_S`."""
        service, began = self._service, monotonic()
        if began >= self._wait_ends:
            raise await self._lock_held()
        is_closing = service.watches.closing
        if is_closing:
            self._sent_away_at = min(self._sent_away_at, began + CLOSING_GRACE_S)
        if began >= self._sent_away_at:
            raise Draining("this node is shutting down; try another node")
        if began >= self._renew_at:
            await self._confirm()
        else:
            keys = tuple((key, key + b"\0") for key in (predecessor, self._request.key))
            deadline = Deadline(min(self._wait_ends, self._renew_at, self._sent_away_at, began + RECHECK_S))
            try:
                await service.watches.changed(
                    keys, service.machine.revision, deadline=deadline, outlasts_close=is_closing
                )
            except Compacted:
                pass  # the caller reads the state, and needs no history
            except NoLeader:
                if self._request.repeats:
                    raise
        self._client.waited(monotonic() - began)

    async def _confirm(self) -> bool:
        """Brings this node's state up to date, and renews the lease if that is our job. Returns False if the
        cluster is unavailable."""
        service, request, began = self._service, self._request, monotonic()
        deadline = request.step_deadline(request.timeout_s)
        try:
            if request.ttl_ms:
                self._renewed(began, await service.leases.renew(request.lease, deadline=deadline))
            else:
                await service.read_barrier(LINEARIZABLE, deadline=deadline)
        except (*_UNAVAILABLE, Overloaded):
            if self._gives_up():
                raise
            await asyncio.sleep(RETRY_S)
            return False
        return True

    def _gives_up(self) -> bool:
        """Decides whether to fail while the cluster is unavailable. This node may be the partitioned one, so
        a client that can keep its queue position is sent to another node after a while. Others would lose
        theirs."""
        now = monotonic()
        self._unavailable_since = min(self._unavailable_since, now)
        return now >= self._wait_ends or (
            self._request.repeats and now - self._unavailable_since >= UNAVAILABLE_GRACE_S
        )

    def _renewed(self, began: float, ttl_ms: int) -> None:
        self._unavailable_since = math.inf
        self._ttl_ms = ttl_ms
        if self._request.ttl_ms:
            self._renew_at = began + ttl_ms / 1000 / RENEWALS_PER_TTL

    def _check_client(self) -> None:
        if self._client.is_gone():
            raise ConnectionResetError("the client is gone")
        self._client.recheck_token()

    def _lease_ended(self) -> NoSuchLease:
        return NoSuchLease(
            f"lease {self._request.lease:x} does not exist, or ended while it waited for the lock"
        )

    async def _lock_held(self) -> LockHeld:
        queue = claim_records(self._service.machine, self._request.prefix)
        token, key, stored = min(queue)
        holder = record.item(key, stored)
        with suppress(StoreUnavailable, ValueLost):  # locks work without the store; the holder is only a hint
            holder = await self._service.resolver.items(holder, self._request.step_deadline(HOLDER_FETCH_S))
        return LockHeld(
            f"the lock is held with token {token}, and {len(queue) - 2} others are waiting for it",
            token=token,
            holder=holder.value.decode(errors="replace"),
        )


class _Removal:
    """Removes a claim. It runs on callbacks, so it outlives a request that is cancelled.

    Below level 5 there are no `retries`, because a late removal could hit the claim of a newer request."""

    def __init__(self, service: KVService, request: LockRequest, command: Command, *, retries: bool) -> None:
        self._retries = retries
        self._service = service
        self._request = request
        self._command = command
        self._attempted = asyncio.Event()
        self._retries_while_draining = DRAINING_RETRIES_MAX
        self._attempt()

    async def wait(self) -> None:
        """Returns after the first attempt, so that a client normally finds its claim gone. It does not wait
        beyond the request's deadline."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds_until(self._request.step_deadline(REMOVAL_WAIT_S))):
                await self._attempted.wait()

    def _attempt(self) -> None:
        deadline = deadline_in(max(self._request.timeout_s, RECHECK_S))
        self._service.writes.write_own(self._command, self._ended, deadline)

    def _ended(self, outcome: Sequence[Applied] | RaftkvError) -> None:
        retries = self._retries and isinstance(outcome, RaftkvError)
        if retries and isinstance(outcome, Draining) and self._retries_while_draining:
            self._retries_while_draining -= 1  # the request stays open, which keeps the node running
            asyncio.get_running_loop().call_later(RETRY_S, self._attempt)
            return
        self._attempted.set()
        if retries and not isinstance(outcome, Draining):
            asyncio.get_running_loop().call_later(RECHECK_S, self._attempt)
