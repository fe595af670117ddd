"""etcd's `Maintenance` service and gRPC's health check: status, snapshots, hashes and alarms.

In etcd an alarm is what rejects writes, until an operator clears it. raftkv rejects writes without one, so
its alarms only inform, and those that a node raises itself clear automatically once their cause is gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator
from contextlib import closing
from typing import Final, NamedTuple
from zlib import crc32

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.conversions import check_readable, compacted_revision, header, member_id
from raftkv.api.etcd.errors import NO_LEADER, NO_SERVICE, EtcdError
from raftkv.api.etcd.snapshot.file import SnapshotWriter
from raftkv.api.pipeline.reads import leader_read
from raftkv.api.pipeline.request import Request
from raftkv.backup.tiered.resolver import BATCH_BYTES
from raftkv.errors import BadRequest
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Table
from raftkv.service.kv_service import KVService
from raftkv.service.reads.past import table_at
from raftkv.system.clock import deadline_in

# The etcd release that raftkv reports. Clients use it to decide which features to request.
VERSION: Final = "3.6.5"
SERIES: Final = "3.6.0"  # etcd's versions of the cluster and the storage have no patch level
EMPTY_HASH: Final = 1  # etcd's clients take 0 for a missing hash
NEVER_COMPACTED: Final = -1  # the `compact_revision` of a complete history
KEYS_PER_FETCH: Final = 1_000  # A hash fetches the offloaded values of about this many keys at once.


async def status(request: Request, message: pb.StatusRequest) -> pb.StatusResponse:
    service = request.service
    node_status, machine = service.consensus.status(), service.machine
    errors = [] if node_status.leader else [NO_LEADER]
    if not node_status.ready:
        errors.append(node_status.ready_reason)
    errors += (
        f"memberID:{member} alarm:{pb.AlarmType.Name(kind)} " for member, kind in local_alarms(service)
    )
    # In etcd, this is never 0 and never exceeds `dbSize`. Tools divide one by the other.
    in_use = max(machine.bytes, 1)
    return pb.StatusResponse(
        header=header(service),
        version=VERSION,
        dbSize=max(node_status.journal.bytes + node_status.snapshot.bytes, in_use),
        dbSizeInUse=in_use,
        leader=0 if node_status.leader is None else member_id(service, node_status.leader),
        raftIndex=node_status.commit_index,
        raftTerm=node_status.term,
        raftAppliedIndex=node_status.applied_index,
        errors=errors,
        isLearner=node_status.role == "learner",
        storageVersion=SERIES,
        dbSizeQuota=service.capacity.quota.limit_bytes,
        downgradeInfo=pb.DowngradeInfo(),
    )


async def check_health(request: Request, message: pb.HealthCheckRequest) -> pb.HealthCheckResponse:
    """A liveness check. As in etcd, it needs no leader, since a restart would not bring one back."""
    if message.service:
        raise EtcdError(NO_SERVICE)
    return pb.HealthCheckResponse(status=pb.HealthCheckResponse.SERVING)


async def defragment(request: Request, message: pb.DefragmentRequest) -> pb.DefragmentResponse:
    """Does nothing: the data is in memory, and snapshots truncate the journal."""
    return pb.DefragmentResponse()  # etcd's has no header either


async def save_snapshot(
    request: Request, message: pb.SnapshotRequest
) -> AsyncGenerator[pb.SnapshotResponse, None]:
    """Streams this node's state, for `etcdctl snapshot save`. As in etcd it needs no quorum, so it works even
    on the only remaining member."""
    service = request.service
    service.consensus.check_readable()
    level = service.consensus.leadership.level
    with (
        service.exports.slot(request.client, request.connection),
        closing(
            SnapshotWriter(service.machine, tokens_required=request.access_control.required, level=level)
        ) as file,
    ):
        for _ in file.prepare():
            await asyncio.sleep(0)
        remaining = file.database_bytes
        async for chunk in file.chunks(service.resolver):
            request.recheck_rights()
            remaining = max(0, remaining - len(chunk))
            yield pb.SnapshotResponse(
                header=header(service, file.revision), remaining_bytes=remaining, blob=chunk, version=SERIES
            )
            await asyncio.sleep(0)


async def hash_store(request: Request, message: pb.HashRequest) -> pb.HashResponse:
    _, checksum = await _hash(request, revision=0)
    return pb.HashResponse(header=header(request.service), hash=checksum)


async def hash_keys(request: Request, message: pb.HashKVRequest) -> pb.HashKVResponse:
    """Nodes whose keys are equal at a revision have the same hash for it."""
    service = request.service
    check_readable(service.machine, message.revision, (b"", None))
    oldest = compacted_revision(service.machine)
    revision, checksum = await _hash(request, message.revision)
    return pb.HashKVResponse(
        header=header(service, revision),
        hash=checksum,
        compact_revision=oldest or NEVER_COMPACTED,
        hash_revision=revision,
    )


async def _hash(request: Request, revision: int) -> tuple[int, int]:
    """Returns the revision and the hash of all items at it. A `revision` of 0 means the current one."""
    service = request.service
    items = service.machine.items
    if 0 < revision < service.machine.revision:
        items = await table_at(lambda: service.machine, revision, b"", None, ALL_KEYS)
    else:
        revision = service.machine.revision
    checksum = 0
    # Keep offloaded values from being deleted from the backup store meanwhile.
    with service.holds.reading():
        for keys, records in _batches(items):
            # Some values are offloaded. Fetch them, since offloading must not change the hash.
            if items.extra_bytes is not None:
                # Each batch has its own deadline, since there may be many.
                deadline = deadline_in(request.timeout_s)
                records = await service.resolver.records(records, deadline, keep=False)
            checksum = crc32(_interleaved(keys, records), checksum)
            await asyncio.sleep(0)
    return revision, checksum or EMPTY_HASH


def _batches(items: Table) -> Iterator[tuple[list[Key], list[Record]]]:
    """Yields all items in key order, as they are when the first batch is read.

    A batch ends where a block of the table does, so that no block is sorted twice. A single block is hashed
    fastest. But if values may be offloaded, a batch takes further blocks, since each batch waits for the
    backup store.
    """
    copy = Table()
    copy.copy_from(items)
    further_keys = 0 if items.extra_bytes is None else KEYS_PER_FETCH
    start: Key | None = b""
    while start is not None:
        end = copy.bound_after(start, None, further_keys)
        keys, records, following = copy.read(start, end, ALL_KEYS, BATCH_BYTES)
        yield keys, records
        start = end if following is None else following


def _interleaved(keys: list[Key], records: list[Record]) -> bytes:
    """Returns each key followed by its record. Assigning slices is faster than `zip`."""
    pieces = [b""] * (2 * len(keys))
    pieces[::2], pieces[1::2] = keys, records
    return b"".join(pieces)


class Alarm(NamedTuple):
    member_id: int
    kind: pb.AlarmType


def local_alarms(service: KVService) -> list[Alarm]:
    """Returns the alarms that follow from this node's own state, without those that clients have raised."""
    capacity, state_bytes = service.capacity, service.machine.bytes
    member = member_id(service, service.name)
    alarms = []
    if capacity.shortages(state_bytes) or capacity.quota.has_rejected(state_bytes):
        alarms.append(Alarm(member, pb.NOSPACE))
    if service.consensus.status().agreement.divergence is not None:
        alarms.append(Alarm(member, pb.CORRUPT))
    return alarms


class Alarms:
    """The leader keeps the alarms that clients raise in memory, and lists them with its own.

    Such alarms last for the leader's term. The next leader does not know them, so nobody could clear them
    there, and they must not reappear if this node becomes the leader again.
    """

    def __init__(self) -> None:
        self._raised: dict[Alarm, None] = {}  # the alarms that clients have raised, oldest first
        self._term = 0  # the term in which they were raised

    async def alarm(self, request: Request, message: pb.AlarmRequest) -> pb.AlarmResponse:
        """Any caller may list alarms, which `etcdctl endpoint health` does. Changes need an operator."""
        service, named = request.service, Alarm(message.memberID, message.alarm)
        if message.action != pb.AlarmRequest.GET:
            request.caller.check_operator()
        await leader_read(request)
        if service.leadership.term != self._term:
            self._term = service.leadership.term
            self._raised.clear()
        if message.action == pb.AlarmRequest.GET:
            reported = [alarm for alarm in self._all(service) if message.alarm in (pb.NONE, alarm.kind)]
        elif message.action == pb.AlarmRequest.ACTIVATE:
            _audit(request)
            self._raised[named] = None
            reported = [named]
        elif message.action == pb.AlarmRequest.DEACTIVATE:
            _audit(request)
            reported = self._clear(service, named)
        else:
            raise BadRequest(f"action must be GET, ACTIVATE or DEACTIVATE, not {message.action}")
        alarms = [pb.AlarmMember(memberID=member, alarm=kind) for member, kind in reported]
        return pb.AlarmResponse(header=header(service), alarms=alarms)

    def _all(self, service: KVService) -> list[Alarm]:
        return list(dict.fromkeys((*self._raised, *local_alarms(service))))

    def _clear(self, service: KVService, alarm: Alarm) -> list[Alarm]:
        """Clears the alarm. Returns it in a list if it was active and no longer is, or else an empty list."""
        was_raised = alarm in self._all(service)
        self._raised.pop(alarm, None)
        if alarm == Alarm(member_id(service, service.name), pb.NOSPACE):
            service.capacity.quota.forget_rejection()
        return [alarm] if was_raised and alarm not in self._all(service) else []


def _audit(request: Request) -> None:
    """Audits a change of alarms. The pipeline does not audit this method, since every caller may use it."""
    audit, revision = request.access_control.audit, request.service.machine.revision
    audit.check()
    audit.done(
        request.caller.who, request.log_name, status=200, revision=revision, request_id=request.request_id
    )
