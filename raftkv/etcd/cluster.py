"""Maintenance and health methods: status, alarms and hashes."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Final
from zlib import crc32

from raftkv.api.request import Request
from raftkv.errors import Compacted
from raftkv.etcd.conversions import compacted, header, member_id
from raftkv.etcd.errors import (
    FUTURE_REVISION,
    NO_LEADER,
    NO_SERVICE,
    Refused,
)
from raftkv.etcd.messages_pb2 import (
    CORRUPT,
    NONE,
    NOSPACE,
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    DefragmentRequest,
    DefragmentResponse,
    DowngradeInfo,
    HashKVRequest,
    HashKVResponse,
    HashRequest,
    HashResponse,
    HealthCheckRequest,
    HealthCheckResponse,
    StatusRequest,
    StatusResponse,
)
from raftkv.service.kv_service import KVService
from raftkv.service.past import table_at
from raftkv.service.reads import LINEARIZABLE
from raftkv.values.resolver import BATCH_BYTES, STREAM_FETCH_S

# The etcd release that raftkv reports. Clients use it to decide which features to request.
VERSION: Final = "3.6.5"
SERIES: Final = "3.6.0"  # etcd's versions of the cluster and the storage have no patch level
ALL: Final = 1 << 62
HASHED_AT_ONCE: Final = 1_000  # keys


# --- the node --------------------------------------------------------------------------------------------


async def status(request: Request, asked: StatusRequest) -> StatusResponse:
    service = request.service
    known, machine = service.consensus.status(), service.machine
    return StatusResponse(
        header=header(service),
        version=VERSION,
        dbSize=known.journal.bytes + known.snapshot.bytes,
        dbSizeInUse=machine.bytes,
        leader=0 if known.leader is None else member_id(service, known.leader),
        raftIndex=known.commit_index,
        raftTerm=known.term,
        raftAppliedIndex=known.applied_index,
        errors=([] if known.leader else [NO_LEADER]) + ([] if known.ready else [known.ready_reason]),
        isLearner=known.role == "learner",
        storageVersion=SERIES,
        dbSizeQuota=service.capacity.quota_bytes,
        downgradeInfo=DowngradeInfo(),
    )


async def check_health(request: Request, asked: HealthCheckRequest) -> HealthCheckResponse:
    """A liveness check. As in etcd, it needs no leader, since a restart would not bring one back."""
    if asked.service:
        raise Refused(NO_SERVICE)
    return HealthCheckResponse(status=HealthCheckResponse.SERVING)


async def defragment(request: Request, asked: DefragmentRequest) -> DefragmentResponse:
    """Does nothing: the data is in memory, and snapshots truncate the journal."""
    return DefragmentResponse()  # etcd's has no header either


async def hash_all(request: Request, asked: HashRequest) -> HashResponse:
    _, found = await _hash(request.service, 0)
    return HashResponse(header=header(request.service), hash=found)


async def hash_keys(request: Request, asked: HashKVRequest) -> HashKVResponse:
    """Nodes whose keys are equal at a revision have the same hash for it."""
    service = request.service
    if asked.revision > service.machine.revision:
        raise Refused(FUTURE_REVISION)
    oldest = compacted(service.machine)
    if 0 < asked.revision < oldest:
        raise Compacted(asked.revision, oldest_revision=oldest)
    revision, found = await _hash(service, asked.revision)
    return HashKVResponse(
        header=header(service, revision), hash=found, compact_revision=oldest or -1, hash_revision=revision
    )


async def _hash(service: KVService, revision: int) -> tuple[int, int]:
    """Returns the revision and the hash of all items at it. A `revision` of 0 means the current one."""
    items = service.machine.items
    if 0 < revision < service.machine.revision:
        items = await table_at(lambda: service.machine, revision, b"", None, ALL)
    else:
        revision = service.machine.revision
    found = 0
    with service.holds.reading(), closing(items.view()) as view:
        while not view.is_over:
            keys, records = view.read(HASHED_AT_ONCE, BATCH_BYTES)
            if items.extra_bytes is not None:  # The hash must not change when a value becomes cold.
                records = await service.resolver.records(records, STREAM_FETCH_S, keep=False)
            for key, value in zip(keys, records, strict=True):
                found = crc32(value, crc32(key, found))
            await asyncio.sleep(0)
    return revision, found


class Alarms:
    """Alarms that clients raise and clear, as with `etcdctl alarm`. The leader keeps them in memory.

    They are only informational: raftkv rejects writes without an alarm. The problems that it detects itself
    are listed with them."""

    def __init__(self) -> None:
        self._raised: dict[tuple[int, AlarmType], None] = {}

    async def alarm(self, request: Request, asked: AlarmRequest) -> AlarmResponse:
        """Any caller may list alarms, which `etcdctl endpoint health` does. Changes need an operator."""
        changes = asked.action != AlarmRequest.GET
        if changes:
            request.caller.check_operator()
        request.service.check_leads()
        await request.service.read_barrier(LINEARIZABLE, timeout_s=request.timeout_s)
        request.admission.recheck_token(request.caller)
        if changes:
            audit, revision = request.admission.audit, request.service.machine.revision
            audit.check()
            audit.done(
                request.caller.who, request.what, status=200, revision=revision, request_id=request.request_id
            )
        if asked.action == AlarmRequest.ACTIVATE:
            self._raised[asked.memberID, asked.alarm] = None
            shown = [(asked.memberID, asked.alarm)]
        elif asked.action == AlarmRequest.DEACTIVATE:
            shown = [each for each in self._raised if each == (asked.memberID, asked.alarm)]
            for each in shown:
                del self._raised[each]
        else:
            shown = [
                each
                for each in (*self._raised, *own_alarms(request.service))
                if asked.alarm in (NONE, each[1])
            ]
        alarms = [AlarmMember(memberID=member, alarm=kind) for member, kind in dict.fromkeys(shown)]
        return AlarmResponse(header=header(request.service), alarms=alarms)


def own_alarms(service: KVService) -> list[tuple[int, AlarmType]]:
    machine = service.machine
    member = member_id(service, service.name)
    found = []
    if service.capacity.refusing(machine.bytes):
        found.append((member, NOSPACE))
    if service.consensus.status().agreement.divergence is not None:
        found.append((member, CORRUPT))
    return found
