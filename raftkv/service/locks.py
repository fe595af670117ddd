"""Waits for locks and elections, for every protocol. `coordination.py` describes their keys.

1. A request joins the lock's queue by writing a key, its *claim* (`lock_claims.py`). Any node can forward
   that write to the leader.
2. It waits on the node that its client is connected to, by watching the claim just ahead of its own. Waiting
   needs no leader, so it continues through elections and outages.
3. Once its claim is the first, it confirms that with the cluster. This node's state may be stale, and the
   claim's lease may have ended meanwhile.

If the node has granted the lease for this request, it also renews the lease during the wait.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Final, NamedTuple

from raftkv.errors import (
    CommitTimeout,
    Compacted,
    Draining,
    LeaderChanged,
    LockHeld,
    NoLeader,
    NotLeader,
    NotReady,
    Overloaded,
    RaftkvError,
    StoreUnavailable,
    Unauthenticated,
    ValueLost,
)
from raftkv.kv import record
from raftkv.kv.record import Key
from raftkv.model import Item
from raftkv.service.coordination import claim_records
from raftkv.service.kv_service import KVService
from raftkv.service.lock_claims import RETRY_S, Claim, ClaimState, Comeback, LockRequest
from raftkv.service.older.lock_claims import claim_for
from raftkv.service.reads import LINEARIZABLE
from raftkv.system.clock import Deadline

RENEWALS_PER_TTL: Final = 3
RECHECK_S: Final = 1.0  # how often a waiter checks that its client is still there and still authorized
HOLDER_FETCH_S: Final = 1.0  # to fetch the holder's value for LockHeld, if that value is cold
UNAVAILABLE_GRACE_S: Final = 2.0  # an election takes less
CLOSING_GRACE_S: Final = 1.0  # on a node that stops; most locks are held for less, so the request succeeds

_LONG_AGO: Final = -math.inf  # as the time of the last renewal, it makes the next one due at once
_UNAVAILABLE: Final = (NoLeader, LeaderChanged, CommitTimeout, NotReady)


class Client(NamedTuple):
    """What a waiter needs from the connection of its request."""

    is_gone: Callable[[], bool]
    recheck_token: Callable[[], None]  # raises Unauthenticated
    waited: Callable[[float], None]  # is told the seconds that were spent waiting


class Acquired(NamedTuple):
    """A lock that the request now holds."""

    item: Item  # the claim; its `create_revision` is the fencing token
    claimed: int  # the store's revision when the request joined the queue
    ttl_ms: int  # of the lease, which may have existed before with another TTL


async def acquire(service: KVService, request: LockRequest, client: Client) -> Acquired:
    """Joins the queue, and returns once the request holds the lock.

    Raises LockHeld when `wait_s` is over, NoSuchLease, Draining, and ConnectionResetError if the client is
    gone. Raises NotLeader if this node can neither write nor forward; the claim then stays, so that the
    request can continue at the leader. After other errors it stays only if the client comes back for it.
    """
    claim = claim_for(service, request)
    try:
        return await _Waiter(service, request, client, claim).run()
    except BaseException as error:  # A cancelled request must not leave its claim behind either.
        if not _comes_back(request.comeback, error):
            await claim.remove()
        if claim.state is ClaimState.IN_DOUBT and isinstance(error, NoLeader | NotReady | Overloaded):
            # These errors would promise the client that nothing was applied.
            raise CommitTimeout(
                f"an earlier attempt to join the lock's queue may still be applied; the last got {error.code}"
            ) from error
        raise


def _comes_back(comeback: Comeback, error: BaseException) -> bool:
    """Whether another request will take over the claim after this error."""
    if comeback is Comeback.ALWAYS or isinstance(error, NotLeader):
        return True
    if comeback is Comeback.NEVER or isinstance(error, LockHeld | Unauthenticated):  # These are final.
        return False
    return isinstance(error, RaftkvError | ConnectionError)


class _Waiter:
    """Takes one request through the three steps above."""

    def __init__(self, service: KVService, request: LockRequest, client: Client, claim: Claim) -> None:
        self._service = service
        self._request = request
        self._client = client
        self._claim = claim
        self._ttl_ms = request.ttl_ms  # the lease's, as of its last renewal
        # Such a client keeps its position if the request fails, so it can be sent to another node.
        self._client_can_move = request.comeback is not Comeback.NEVER
        self._move_at = math.inf  # when that happens; set by the first failure since the last renewal

        # The waiter sleeps until the earliest of these, on the monotonic clock. Infinity means never.
        self._wait_ends = monotonic() + request.wait_s  # then it raises LockHeld
        self._renew_at = math.inf  # then it renews the lease, if that is this node's job
        self._grace_ends = math.inf  # then it raises Draining; set once, when this node begins to stop

    async def run(self) -> Acquired:
        claim_records(self._service.machine, self._request.prefix)  # raises if this cannot be a lock
        claimed = await self._join_queue()
        # A write that has renewed the lease is a confirmation too, so a free lock costs only that write.
        confirmed = self._claim.renews_lease
        predecessor: Key | None = None
        while True:
            self._check_client()
            own = self._claim.stored()
            predecessor = self._predecessor(predecessor)
            if predecessor is None and confirmed:
                return Acquired(record.item(self._request.key, own), claimed, self._ttl_ms)
            if predecessor is None:
                confirmed = await self._confirm()
            else:
                confirmed = False
                await self._wait_for(predecessor)

    async def _join_queue(self) -> int:
        """Writes the claim, again and again while its outcome is unknown. Returns the store's revision."""
        claim = self._claim
        while True:
            began = monotonic()
            try:
                revision = await claim.write()
            except _UNAVAILABLE:
                self._note_unavailable()
                if claim.state is ClaimState.ABSENT or self._gives_up():
                    raise
            else:
                renewed_at = began if claim.renews_lease else _LONG_AGO
                self._note_renewal(renewed_at, claim.ttl_ms())
                return revision
            await asyncio.sleep(RETRY_S)
            self._check_client()

    def _predecessor(self, previous: Key | None) -> Key | None:
        """Returns the claim just ahead of ours, or None if ours is the first. Reads the whole queue only if
        the `previous` one has gone."""
        if previous is not None and self._is_ahead(previous):
            return previous  # New claims join at the end, so none can have come between.
        queue = claim_records(self._service.machine, self._request.prefix)
        earlier = {token: key for token, key, _ in queue if token < self._claim.token}
        return earlier[max(earlier)] if earlier else None

    def _is_ahead(self, key: Key) -> bool:
        """Whether the key is still a claim, and older than ours."""
        stored = self._service.machine.lookup(key)
        if stored is None or not record.lease(stored):
            return False
        return record.create_revision(stored) < self._claim.token

    async def _wait_for(self, predecessor: Key) -> None:
        """Returns when that key or our own has changed, and at the latest after `RECHECK_S`."""
        service, began = self._service, monotonic()
        if began >= self._wait_ends:
            raise await self._lock_held()
        if service.watches.closing:
            self._grace_ends = min(self._grace_ends, began + CLOSING_GRACE_S)
        if began >= self._grace_ends:
            raise Draining("this node is shutting down; try another node")
        if began >= self._renew_at:
            await self._confirm()
        else:
            next_duty_at = min(self._wait_ends, self._renew_at, self._grace_ends, began + RECHECK_S)
            await self._watch(predecessor, Deadline(next_duty_at))
        self._client.waited(monotonic() - began)

    async def _watch(self, predecessor: Key, deadline: Deadline) -> None:
        watches, revision = self._service.watches, self._service.machine.revision
        keys = tuple((key, key + b"\0") for key in (predecessor, self._request.key))
        try:
            # The start of a shutdown wakes the waiter once. After that, it waits out its grace period.
            await watches.changed(keys, revision, deadline=deadline, outlasts_close=watches.closing)
        except Compacted:
            pass  # The caller reads the state, and needs no history.
        except NoLeader:  # This node is cut off.
            if self._client_can_move:
                raise

    async def _confirm(self) -> bool:
        """Brings this node's state up to date, and renews the lease if that is our job. Returns False if the
        cluster is unavailable."""
        service, request, began = self._service, self._request, monotonic()
        deadline = request.step_deadline(request.timeout_s)
        try:
            if request.manages_lease:
                self._note_renewal(began, await service.leases.renew(request.lease, deadline=deadline))
            else:
                await service.read_barrier(LINEARIZABLE, deadline=deadline)
        except (*_UNAVAILABLE, Overloaded):
            self._note_unavailable()
            if self._gives_up():
                raise
            await asyncio.sleep(RETRY_S)
            return False
        return True

    def _note_unavailable(self) -> None:
        self._move_at = min(self._move_at, monotonic() + UNAVAILABLE_GRACE_S)

    def _gives_up(self) -> bool:
        """Whether the request fails now, because the cluster is unavailable.

        This node may be the partitioned one, so a client that can move is sent to another node after a while.
        Any other client would lose its position in the queue, so its request goes on waiting.
        """
        now = monotonic()
        if now >= self._wait_ends:
            return True
        return self._client_can_move and now >= self._move_at

    def _note_renewal(self, began: float, ttl_ms: int) -> None:
        self._move_at = math.inf
        self._ttl_ms = ttl_ms
        if self._request.manages_lease:
            self._renew_at = began + ttl_ms / 1000 / RENEWALS_PER_TTL

    def _check_client(self) -> None:
        if self._client.is_gone():
            raise ConnectionResetError("the client is gone")
        self._client.recheck_token()

    async def _lock_held(self) -> LockHeld:
        """Returns the error for a wait that has timed out. It names the holder."""
        queue = claim_records(self._service.machine, self._request.prefix)
        token, key, stored = min(queue)
        holder = record.item(key, stored)
        with suppress(StoreUnavailable, ValueLost):  # locks work without the store; the holder is only a hint
            holder = await self._service.resolver.items(holder, self._request.step_deadline(HOLDER_FETCH_S))
        others = len(queue) - 2  # without the holder and this request
        return LockHeld(
            f"the lock is held with token {token}, and {others} others are waiting for it",
            token=token,
            holder=holder.value.decode(errors="replace"),
        )
