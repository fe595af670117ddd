"""Locks and elections. Their keys lie as etcd's own clients put them, and so as ours do
(`service/coordination.py`): all of them exclude each other.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final, TypeVar

from google.protobuf.message import Message

from raftkv.api.request import Call
from raftkv.api.writes import write
from raftkv.errors import Draining, NoSuchLease
from raftkv.etcd.answers import header, key_value, unsigned
from raftkv.etcd.errors import NO_KEY, NO_LEADER_OF_ELECTION, NOT_LEADER_OF_ELECTION, Refused
from raftkv.etcd.messages_pb2 import (
    CampaignRequest,
    CampaignResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    KeyValue,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LockRequest,
    LockResponse,
    ProclaimRequest,
    ProclaimResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResignRequest,
    ResignResponse,
    TxnRequest,
    TxnResponse,
    UnlockRequest,
    UnlockResponse,
)
from raftkv.kv import operations
from raftkv.kv.machine import prefix_end
from raftkv.kv.operations import Delete, GetRange, LeasedPut, Step, Transaction
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.service.coordination import claim_of, lock_prefix
from raftkv.service.reads import LINEARIZABLE
from raftkv.wire.responses import Answer

T = TypeVar("T", bound=Message)

RANGE: Final = "/etcdserverpb.KV/Range"
TXN: Final = "/etcdserverpb.KV/Txn"
DELETE: Final = "/etcdserverpb.KV/DeleteRange"
GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
TTL_S: Final = 60  # of the lease of a caller that brings none
LOOK_S: Final = 1.0  # between looks whether a caller still waits


async def lock(call: Call, asked: LockRequest) -> LockResponse:
    held = await _hold(call, asked.name, asked.lease)
    return LockResponse(header=header(call.service), key=held.key)


async def unlock(call: Call, asked: UnlockRequest) -> UnlockResponse:
    if not asked.key:
        raise Refused(NO_KEY)
    await write(call, Delete(asked.key))
    return UnlockResponse(header=header(call.service))


async def campaign(call: Call, asked: CampaignRequest) -> CampaignResponse:
    held = await _hold(call, asked.name, asked.lease, asked.value)
    leader = LeaderKey(name=asked.name, key=held.key, rev=held.create_revision, lease=held.lease)
    return CampaignResponse(header=header(call.service, held.mod_revision), leader=leader)


async def _hold(call: Call, name: bytes, lease: int, value: bytes | None = None) -> KeyValue:
    """Returns the caller's key once it holds the lock. The caller keeps its lease alive by itself. If it
    asked before, its key gets the `value`, unless that is None.

    Each step is a call of its own, as a client would make it: so a node that does not lead can wait as well.
    """
    prefix = lock_prefix(name)
    if not lease:
        lease = (await _ask(call, GRANT, LeaseGrantRequest(TTL=TTL_S), LeaseGrantResponse)).ID
    place = KeyValue(key=prefix + b"%x" % lease, value=value, lease=lease)
    absent = Compare(key=place.key, target=Compare.CREATE)
    put = RequestOp(request_put=PutRequest(key=place.key, value=value, lease=lease))
    get = RequestOp(request_range=RangeRequest(key=place.key))
    try:
        take = TxnRequest(compare=[absent], success=[put], failure=[get])
        came = await _ask(call, TXN, take, TxnResponse)
        first = came.responses[0].response_range.kvs  # if the caller asked before
        place.mod_revision = came.header.revision  # when it asked, which is what etcd's answer tells
        place.create_revision = first[0].create_revision if first else came.header.revision
        if first and value not in (None, first[0].value):
            same = Compare(key=place.key, target=Compare.CREATE, create_revision=place.create_revision)
            if not (await _ask(call, TXN, TxnRequest(compare=[same], success=[put]), TxnResponse)).succeeded:
                raise Refused(NOT_LEADER_OF_ELECTION)
        before = RangeRequest(
            key=prefix,
            range_end=prefix_end(prefix),
            limit=1,
            sort_target=RangeRequest.CREATE,
            sort_order=RangeRequest.DESCEND,
            max_create_revision=place.create_revision - 1,
        )
        watches = call.service.watches
        while (found := await _ask(call, RANGE, before, RangeResponse)).kvs:
            if call.body.abandoned():
                raise ConnectionResetError("the client is gone")
            if watches.closing:
                raise Draining("this node is shutting down; ask another one")
            key = found.kvs[0].key
            await watches.changed(((key, key + b"\0"),), found.header.revision, timeout_s=LOOK_S)
        if not (await _ask(call, RANGE, RangeRequest(key=place.key), RangeResponse)).kvs:
            raise NoSuchLease(f"lease {lease:x} ended while it waited for the lock")
    except BaseException:
        with suppress(Exception):  # then the place ends with its lease
            await asyncio.shield(_ask(call, DELETE, DeleteRangeRequest(key=place.key), DeleteRangeResponse))
        raise
    return place


class Refusal(Exception):
    """A call within a call was refused. Its answer is that of the whole."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(answer.body.decode())
        self.answer = answer


async def _ask(call: Call, path: str, asked: Message, kind: type[T]) -> T:
    """Raises Refusal."""
    made = await call.pipeline.serve_step(call, path, asked.SerializeToString())
    if made.status != 200:
        raise Refusal(made)
    return kind.FromString(made.body)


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


def observe(call: Call, asked: LeaderRequest) -> AsyncIterator[LeaderResponse]:
    """Who leads, and then each who follows, for as long as the caller listens. Raises Forbidden at once."""
    prefix = lock_prefix(asked.name)
    call.permit(GetRange(prefix, prefix_end(prefix), 1, 1))
    return _leaders(call, prefix)


async def _leaders(call: Call, prefix: bytes) -> AsyncIterator[LeaderResponse]:
    service, told = call.service, None
    await service.reach(LINEARIZABLE, timeout_s=call.timeout_s)
    while not (call.body.abandoned() or service.watches.closing):
        await call.next_turn()
        call.admission.still(call.caller)
        revision, found = service.machine.revision, claim_of(service.machine, prefix)
        if found not in (None, told):
            told = found
            yield LeaderResponse(header=header(service, revision), kv=key_value(told.item))
        await service.watches.changed(((prefix, prefix_end(prefix)),), revision, timeout_s=LOOK_S)


async def proclaim(call: Call, asked: ProclaimRequest) -> ProclaimResponse:
    """The leader announces another value."""
    put = LeasedPut(asked.leader.key, asked.value, DEFAULT_CONTENT_TYPE, lease=unsigned(asked.leader.lease))
    if not await _as_leader(call, asked.leader, put):
        raise Refused(NOT_LEADER_OF_ELECTION)
    return ProclaimResponse(header=header(call.service))


async def resign(call: Call, asked: ResignRequest) -> ResignResponse:
    """Who no longer leads has nothing to do."""
    await _as_leader(call, asked.leader, Delete(asked.leader.key))
    return ResignResponse(header=header(call.service))


async def _as_leader(call: Call, leader: LeaderKey, step: Step) -> bool:
    """Does it if that key is still the one that the leader was chosen by."""
    if not leader.key:
        raise Refused(NO_KEY)
    same = operations.Compare(leader.key, "create_revision", "==", leader.rev)
    result = await write(call, Transaction((same,), (step,), ()))
    assert isinstance(result, TransactionDone)
    return result.succeeded
