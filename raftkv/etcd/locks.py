"""etcd's `Lock` and `Election` services. `service/locks.py` does the waiting.

The keys use the layout of etcd's own clients, so their locks, these and those of our API exclude each other.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv.api.request import Call
from raftkv.api.writes import check_history_and_leases, write
from raftkv.errors import Compacted, NoLeader, NotLeader
from raftkv.etcd.answers import header, key_value, signed, unsigned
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
from raftkv.wire.parsing import check_key, check_value

TTL_MS: Final = 60_000  # of the lease that is granted if the client has none
RELAYED_WAIT_S: Final = 86_400.0  # the request has no time limit, but a relayed one needs a deadline


async def lock(call: Call, asked: LockRequest) -> LockResponse:
    acquired = await _acquire(call, asked.name, asked.lease, None)
    return LockResponse(header=header(call.service), key=acquired.item.key)


async def unlock(call: Call, asked: UnlockRequest) -> UnlockResponse:
    if not asked.key:
        raise Refused(NO_KEY)
    result = await write(call, Delete(asked.key))
    assert isinstance(result, Deleted)
    return UnlockResponse(header=header(call.service, result.revision))


async def campaign(call: Call, asked: CampaignRequest) -> CampaignResponse:
    item, claimed, _ = await _acquire(call, asked.name, asked.lease, asked.value)
    leader = LeaderKey(name=asked.name, key=item.key, rev=item.create_revision, lease=signed(item.lease))
    return CampaignResponse(header=header(call.service, claimed), leader=leader)


async def _acquire(call: Call, name: bytes, lease: int, value: bytes | None) -> locks.Acquired:
    """Waits until the client holds the lock. A client that supplies a lease renews it itself. If its key
    exists already, it is set to `value`, unless that is None."""
    prefix, lease_id = lock_prefix(name), lease or secrets.randbits(63) or 1
    request = locks.LockRequest(
        prefix,
        check_key(prefix + b"%x" % lease_id, "name", call.limits),
        unsigned(lease_id),
        check_value(value or b"", "value", call.limits),
        call.timeout_s,
        ttl_ms=0 if lease else TTL_MS,
        replaces_value=value is not None,
        owner=call.caller.id,
        forwards=call.may_forward,
    )
    claim = LeasedPut(request.key, request.value, lease=request.lease)
    call.permit(Transaction((), (claim, GetRange(prefix, prefix_end(prefix), 1, 1)), ()))
    client = locks.Client(call.body.abandoned, partial(call.admission.still, call.caller), call.waited)
    try:
        if call.service.leadership.leader is not None:  # otherwise the request waits for one
            check_history_and_leases(call, claim)
        call.wrote(0, await call.range_turn(Fenced(prefix, 0, claim)))
        return await locks.acquire(call.service, request, client)
    except NotLeader:
        call.timeout_s = RELAYED_WAIT_S
        raise


async def leader(call: Call, asked: LeaderRequest) -> LeaderResponse:
    prefix = lock_prefix(asked.name)
    call.permit(GetRange(prefix, prefix_end(prefix), 1, 1))
    await call.service.reach(LINEARIZABLE, timeout_s=call.timeout_s)
    await call.turn()
    call.admission.still(call.caller)
    found = claim_of(call.service.machine, prefix)
    if found is None:
        raise Refused(NO_LEADER_OF_ELECTION)
    return LeaderResponse(header=header(call.service), kv=key_value(found.item))


def observe(call: Call, asked: LeaderRequest) -> AsyncGenerator[LeaderResponse, None]:
    """Yields the leader and each successor, for as long as the client listens. Raises Forbidden at once."""
    prefix = lock_prefix(asked.name)
    call.permit(GetRange(prefix, prefix_end(prefix), 1, 1))
    return _leaders(call, prefix)


async def _leaders(call: Call, prefix: bytes) -> AsyncGenerator[LeaderResponse, None]:
    service, told = call.service, None
    await service.reach(LINEARIZABLE, timeout_s=call.timeout_s)
    while not (call.body.abandoned() or service.watches.closing):
        await call.next_turn()
        call.admission.still(call.caller)
        revision, found = service.machine.revision, claim_of(service.machine, prefix)
        if found not in (None, told):
            told = found
            yield LeaderResponse(header=header(service, revision), kv=key_value(told.item))
        try:
            with suppress(Compacted):  # the next round reads the state, and needs no history
                await service.watches.changed(
                    ((prefix, prefix_end(prefix)),), revision, timeout_s=locks.RECHECK_S
                )
        except NoLeader as error:
            raise Refused(STALE_MEMBER) from error


async def proclaim(call: Call, asked: ProclaimRequest) -> ProclaimResponse:
    """Updates the leader's value without a new election."""
    put = LeasedPut(asked.leader.key, asked.value, DEFAULT_CONTENT_TYPE, lease=unsigned(asked.leader.lease))
    result = await _as_leader(call, asked.leader, put)
    if not result.succeeded:
        raise Refused(NOT_LEADER_OF_ELECTION)
    return ProclaimResponse(header=header(call.service, result.revision))


async def resign(call: Call, asked: ResignRequest) -> ResignResponse:
    """Does nothing if the client no longer leads."""
    result = await _as_leader(call, asked.leader, Delete(asked.leader.key))
    return ResignResponse(header=header(call.service, result.revision))


async def _as_leader(call: Call, leader: LeaderKey, step: Step) -> TransactionDone:
    """Runs the step if the leader's key is still the one that it was elected with."""
    if not leader.key:
        raise Refused(NO_KEY)
    same = operations.Compare(leader.key, "create_revision", "==", leader.rev)
    result = await write(call, Transaction((same,), (step,), ()))
    assert isinstance(result, TransactionDone)
    return result
