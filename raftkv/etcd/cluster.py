"""Maintenance and health methods: status and hashes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final
from zlib import crc32

from raftkv.api.request import Request
from raftkv.etcd import messages_pb2 as pb
from raftkv.etcd.alarms import local_alarms
from raftkv.etcd.conversions import check_readable, compacted, header, member_id
from raftkv.etcd.errors import NO_LEADER, NO_SERVICE, Refused
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Table
from raftkv.service.past import table_at
from raftkv.system.clock import deadline_in
from raftkv.values.resolver import BATCH_BYTES

# The etcd release that raftkv reports. Clients use it to decide which features to request.
VERSION: Final = "3.6.5"
SERIES: Final = "3.6.0"  # etcd's versions of the cluster and the storage have no patch level
EMPTY_HASH: Final = 1  # etcd's clients take 0 for a missing hash
NEVER_COMPACTED: Final = -1  # as a `compact_revision`
KEYS_PER_FETCH: Final = 1_000  # A hash fetches the cold values of about this many keys at once.


async def status(request: Request, message: pb.StatusRequest) -> pb.StatusResponse:
    service = request.service
    node_status, machine = service.consensus.status(), service.machine
    errors = [] if node_status.leader else [NO_LEADER]
    if not node_status.ready:
        errors.append(node_status.ready_reason)
    errors += (
        f"memberID:{member} alarm:{pb.AlarmType.Name(kind)} " for member, kind in local_alarms(service)
    )
    return pb.StatusResponse(
        header=header(service),
        version=VERSION,
        dbSize=node_status.journal.bytes + node_status.snapshot.bytes,
        dbSizeInUse=machine.bytes,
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
        raise Refused(NO_SERVICE)
    return pb.HealthCheckResponse(status=pb.HealthCheckResponse.SERVING)


async def defragment(request: Request, message: pb.DefragmentRequest) -> pb.DefragmentResponse:
    """Does nothing: the data is in memory, and snapshots truncate the journal."""
    return pb.DefragmentResponse()  # etcd's has no header either


async def hash_store(request: Request, message: pb.HashRequest) -> pb.HashResponse:
    _, checksum = await _hash(request, revision=0)
    return pb.HashResponse(header=header(request.service), hash=checksum)


async def hash_keys(request: Request, message: pb.HashKVRequest) -> pb.HashKVResponse:
    """Nodes whose keys are equal at a revision have the same hash for it."""
    service = request.service
    check_readable(service.machine, message.revision)
    oldest = compacted(service.machine)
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
    with service.holds.reading():
        for keys, records in _batches(items):
            if items.extra_bytes is not None:  # The hash must not change when a value becomes cold.
                deadline = deadline_in(request.timeout_s)  # for each batch, since there may be many
                records = await service.resolver.records(records, deadline, keep=False)
            checksum = crc32(_interleaved(keys, records), checksum)
            await asyncio.sleep(0)
    return revision, checksum or EMPTY_HASH


def _batches(items: Table) -> Iterator[tuple[list[Key], list[Record]]]:
    """Yields all items in key order, as they are when the first batch is read.

    A batch ends where a block of the table does, so that no block is sorted twice. A single block is hashed
    fastest. But if values may be cold, a batch takes further blocks, since each batch waits for the store."""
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
