"""etcd's `Lock` and `Election` services. `service/locks.py` does the waiting.

The keys use the layout of etcd's own clients, so their locks, these and those of our API exclude each other.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv.api.request import Request
from raftkv.api.writes import check_history_and_leases, write
from raftkv.errors import Compacted, NoLeader, NotLeader
from raftkv.etcd.conversions import header, key_value, signed, unsigned
from raftkv.etcd.errors import NO_KEY, NO_LEADER_OF_ELECTION, NOT_LEADER_OF_ELECTION, STALE_MEMBER, Refused
from raftkv.etcd.messages_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    LockRequest,
    LockResponse,
    ProclaimRequest,
    ProclaimResponse,
    ResignRequest,
    ResignResponse,
    UnlockRequest,
    UnlockResponse,
)
from raftkv.kv import operations
from raftkv.kv.machine import prefix_end
from raftkv.kv.operations import Delete, Fenced, GetRange, LeasedPut, Step, Transaction
from raftkv.kv.operations.delete import Deleted
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.service import locks
from raftkv.service.coordination import claim_of, lock_prefix
from raftkv.service.reads import LINEARIZABLE
from raftkv.values.resolver import STREAM_FETCH_S
from raftkv.wire.parsing import check_key, check_value

TTL_MS: Final = 60_000  # of the lease that is granted if the client has none
RELAYED_WAIT_S: Final = 86_400.0  # the request has no time limit, but a relayed one needs a deadline


async def lock(request: Request, asked: LockRequest) -> LockResponse:
    acquired = await _acquire(request, asked.name, asked.lease, None)
    return LockResponse(header=header(request.service), key=acquired.item.key)


async def unlock(request: Request, asked: UnlockRequest) -> UnlockResponse:
    if not asked.key:
        raise Refused(NO_KEY)
    result = await write(request, Delete(asked.key))
    assert isinstance(result, Deleted)
    return UnlockResponse(header=header(request.service, result.revision))


async def campaign(request: Request, asked: CampaignRequest) -> CampaignResponse:
    item, claimed, _ = await _acquire(request, asked.name, asked.lease, asked.value)
    leader = LeaderKey(name=asked.name, key=item.key, rev=item.create_revision, lease=signed(item.lease))
    return CampaignResponse(header=header(request.service, claimed), leader=leader)


async def _acquire(current: Request, name: bytes, lease: int, value: bytes | None) -> locks.Acquired:
    """Waits until the client holds the lock. A client that supplies a lease renews it itself. If its key
    exists already, it is set to `value`, unless that is None."""
    prefix, lease_id = lock_prefix(name), lease or secrets.randbits(63) or 1
    request = locks.LockRequest(
        prefix,
        check_key(prefix + b"%x" % lease_id, "name", current.limits),
        unsigned(lease_id),
        check_value(value or b"", "value", current.limits),
        current.timeout_s,
        ttl_ms=0 if lease else TTL_MS,
        replaces_value=value is not None,
        owner=current.caller.id,
        forwards=current.may_forward,
    )
    claim = LeasedPut(request.key, request.value, lease=request.lease)
    current.permit(Transaction((), (claim, GetRange(prefix, prefix_end(prefix), 1, 1)), ()))
    client = locks.Client(
        current.body.abandoned, partial(current.admission.recheck_token, current.caller), current.waited
    )
    try:
        if current.service.leadership.leader is not None:  # otherwise the request waits for one
            check_history_and_leases(current, claim)
        current.wrote(0, await current.range_turn(Fenced(prefix, 0, claim)))
        return await locks.acquire(current.service, request, client)
    except NotLeader:
        current.timeout_s = RELAYED_WAIT_S
        raise


async def leader(request: Request, asked: LeaderRequest) -> LeaderResponse:
    prefix = lock_prefix(asked.name)
    request.permit(GetRange(prefix, prefix_end(prefix), 1, 1))
    await request.service.read_barrier(LINEARIZABLE, timeout_s=request.timeout_s)
    await request.turn()
    request.admission.recheck_token(request.caller)
    found = claim_of(request.service.machine, prefix)
    if found is None:
        raise Refused(NO_LEADER_OF_ELECTION)
    at, item = header(request.service), await request.service.resolver.items(found.item, request.timeout_s)
    return LeaderResponse(header=at, kv=key_value(item))


def observe(request: Request, asked: LeaderRequest) -> AsyncGenerator[LeaderResponse, None]:
    """Yields the leader and each successor, for as long as the client listens. Raises Forbidden at once."""
    prefix = lock_prefix(asked.name)
    request.permit(GetRange(prefix, prefix_end(prefix), 1, 1))
    return _leaders(request, prefix)


async def _leaders(request: Request, prefix: bytes) -> AsyncGenerator[LeaderResponse, None]:
    service, sent = request.service, None
    await service.read_barrier(LINEARIZABLE, timeout_s=request.timeout_s)
    while not (request.body.abandoned() or service.watches.closing):
        await request.next_turn()
        request.admission.recheck_token(request.caller)
        revision, found = service.machine.revision, claim_of(service.machine, prefix)
        if found is not None and (found.item.key, found.item.mod_revision) != sent:
            sent = found.item.key, found.item.mod_revision
            item = await service.resolver.items(found.item, STREAM_FETCH_S)
            yield LeaderResponse(header=header(service, revision), kv=key_value(item))
        try:
            with suppress(Compacted):  # the next round reads the state, and needs no history
                await service.watches.changed(
                    ((prefix, prefix_end(prefix)),), revision, timeout_s=locks.RECHECK_S
                )
        except NoLeader as error:
            raise Refused(STALE_MEMBER) from error


async def proclaim(request: Request, asked: ProclaimRequest) -> ProclaimResponse:
    """Updates the leader's value without a new election."""
    put = LeasedPut(asked.leader.key, asked.value, DEFAULT_CONTENT_TYPE, lease=unsigned(asked.leader.lease))
    result = await _as_leader(request, asked.leader, put)
    if not result.succeeded:
        raise Refused(NOT_LEADER_OF_ELECTION)
    return ProclaimResponse(header=header(request.service, result.revision))


async def resign(request: Request, asked: ResignRequest) -> ResignResponse:
    """Does nothing if the client no longer leads."""
    result = await _as_leader(request, asked.leader, Delete(asked.leader.key))
    return ResignResponse(header=header(request.service, result.revision))


async def _as_leader(request: Request, leader: LeaderKey, step: Step) -> TransactionDone:
    """Runs the step if the leader's key is still the one that it was elected with."""
    if not leader.key:
        raise Refused(NO_KEY)
    same = operations.Compare(leader.key, "create_revision", "==", leader.rev)
    result = await write(request, Transaction((same,), (step,), ()))
    assert isinstance(result, TransactionDone)
    return result
