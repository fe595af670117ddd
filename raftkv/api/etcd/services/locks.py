"""etcd's `Lock` and `Election` services. `service/locks.py` does the waiting.

A contender's claim is the key `NAME/LEASE`, with its lease ID in hex. etcd's client libraries and raftkv's
own API use the same keys, so a lock excludes its contenders however they ask for it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Final

from raftkv.access.guard import Superseded
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.conversions import header, key_value, signed, unsigned
from raftkv.api.etcd.errors import (
    CREDENTIALS_CHANGED,
    ELECTION_NO_LEADER,
    ELECTION_NOT_LEADER,
    NO_KEY,
    STALE_MEMBER,
    EtcdError,
)
from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.authorization import permit_lease
from raftkv.api.pipeline.leases import acquire_lock, random_lease_id
from raftkv.api.pipeline.reader import PrefixView, Reader
from raftkv.api.pipeline.request import Request
from raftkv.api.pipeline.writes import write
from raftkv.api.wire.parsing import check_key, check_value
from raftkv.backup.tiered.resolver import stream_deadline
from raftkv.errors import Compacted, Draining, NoLeader, NotLeader
from raftkv.kv import operations
from raftkv.kv.operations import Delete, LeasedPut, Step, Transaction
from raftkv.kv.operations.delete import Deleted
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.service import locks
from raftkv.service.lock_queue import lock_prefix
from raftkv.service.locks import LockRequest
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.system.clock import deadline_in

TTL_MS: Final = 60_000  # A client without a lease is granted one with this TTL.
RELAYED_WAIT_S: Final = 86_400.0  # the request has no time limit, but a relayed one needs a deadline


async def lock(request: Request, message: pb.LockRequest) -> pb.LockResponse:
    acquired = await _acquire(request, message.name, message.lease, value=None)
    return pb.LockResponse(header=header(request.service), key=acquired.item.key)


async def unlock(request: Request, message: pb.UnlockRequest) -> pb.UnlockResponse:
    if not message.key:
        raise EtcdError(NO_KEY)
    result = await write(request, Delete(message.key))
    assert isinstance(result, Deleted)
    return pb.UnlockResponse(header=header(request.service, result.revision))


async def campaign(request: Request, message: pb.CampaignRequest) -> pb.CampaignResponse:
    check_value(message.value, "value", request.limits)
    acquired = await _acquire(request, message.name, message.lease, message.value)
    item = acquired.item
    leader = pb.LeaderKey(name=message.name, key=item.key, rev=item.create_revision, lease=signed(item.lease))
    return pb.CampaignResponse(header=header(request.service, acquired.claimed), leader=leader)


async def _acquire(request: Request, name: bytes, lease: int, value: bytes | None) -> locks.Acquired:
    """Waits until the client holds the lock. If `lease` is 0, this node grants one and renews it during the
    wait. A client that supplies a lease renews it itself. If its key exists already, it is set to `value`,
    unless that is None."""
    prefix = lock_prefix(name)
    lease_id = lease or random_lease_id()
    lock_request = LockRequest(
        prefix=prefix,
        key=check_key(prefix + b"%x" % lease_id, "name", request.limits),
        lease=unsigned(lease_id),
        value=value or b"",
        deadline=request.deadline,
        timeout_s=request.timeout_s,
        ttl_ms=0 if lease else TTL_MS,
        replaces_value=value is not None,
        owner=request.caller.id,
        forwards=request.may_forward,
    )
    claims = Reader(request).prefix(prefix)  # As in etcd, a contender must be allowed to read the others.
    permit_lease(request, lock_request.lease)
    try:
        return await acquire_lock(request, claims, lock_request)
    except NotLeader:  # The request will be relayed to the leader.
        request.restart_deadline(RELAYED_WAIT_S)
        raise


async def leader(request: Request, message: pb.LeaderRequest) -> pb.LeaderResponse:
    claims = Reader(request).prefix(lock_prefix(message.name))
    await request.read_barrier(LINEARIZABLE)
    await time_slices.take(request)
    claim = claims.holder()
    if claim is None:
        raise EtcdError(ELECTION_NO_LEADER)
    claim_header = header(request.service)  # The revision may move on while an offloaded value is fetched.
    item = await request.service.resolver.items(claim, request.deadline)
    claims.recheck()
    return pb.LeaderResponse(header=claim_header, kv=key_value(item))


def observe(request: Request, message: pb.LeaderRequest) -> AsyncGenerator[pb.LeaderResponse, None]:
    """Yields the current leader, and then each new leader and each new value, however briefly they last. A
    client skips some only if they are compacted before it reads them. Raises Forbidden immediately."""
    claims = Reader(request).prefix(lock_prefix(message.name))
    return _leaders(request, claims)


async def _leaders(request: Request, claims: PrefixView) -> AsyncGenerator[pb.LeaderResponse, None]:
    service, prefix = request.service, claims.start
    await request.read_barrier(LINEARIZABLE)
    while not request.body.abandoned():
        if service.watches.closing:  # a stream that ends with OK would tell the client not to come back
            raise Draining("this node is shutting down; observe the election on another node")
        await time_slices.take_next(request)
        _recheck_observer(request, prefix)
        holders, position = claims.next_holders()
        for revision, holder in holders:
            item = await service.resolver.items(holder, stream_deadline())
            _recheck_observer(request, prefix)
            yield pb.LeaderResponse(header=header(service, revision), kv=key_value(item))
        _recheck_observer(request, prefix)
        try:
            # After Compacted, the next `next_holders` reads the current state, and needs no history.
            with suppress(Compacted), request.pipeline.accounting.waiting(request.client):
                await claims.changed(position, deadline_in(locks.RECHECK_S))
        except NoLeader as error:
            raise EtcdError(STALE_MEMBER) from error


def _recheck_observer(request: Request, prefix: bytes) -> None:
    """Raises if the observer's credentials or permissions no longer allow it to continue."""
    try:
        request.recheck_rights()
    # The credentials are outdated, but the user or token still exists. The client can sign in again and
    # resume.
    except Superseded as error:
        if error.successor.may_all("read", prefix):
            raise EtcdError(CREDENTIALS_CHANGED) from error
        raise


async def proclaim(request: Request, message: pb.ProclaimRequest) -> pb.ProclaimResponse:
    """Updates the leader's value without a new election."""
    check_value(message.value, "value", request.limits)
    # With `rev` 0, the comparison matches an absent key, so the put would create it.
    if message.leader.key and not message.leader.rev:
        check_key(message.leader.key, "leader.key", request.limits)
    put = LeasedPut(
        message.leader.key, message.value, DEFAULT_CONTENT_TYPE, lease=unsigned(message.leader.lease)
    )
    result = await _as_leader(request, message.leader, put)
    if not result.succeeded:
        raise EtcdError(ELECTION_NOT_LEADER)
    return pb.ProclaimResponse(header=header(request.service, result.revision))


async def resign(request: Request, message: pb.ResignRequest) -> pb.ResignResponse:
    """Does nothing if the client no longer leads."""
    result = await _as_leader(request, message.leader, Delete(message.leader.key))
    return pb.ResignResponse(header=header(request.service, result.revision))


async def _as_leader(request: Request, leader: pb.LeaderKey, step: Step) -> TransactionDone:
    """Runs the step if the leader's key is still the one that it was elected with."""
    if not leader.key:
        raise EtcdError(NO_KEY)
    is_same_claim = operations.Compare(leader.key, "create_revision", "==", leader.rev)
    result = await write(request, Transaction(compare=(is_same_claim,), success=(step,), failure=()))
    assert isinstance(result, TransactionDone)
    return result
