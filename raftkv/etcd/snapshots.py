"""The `Snapshot` method, which `etcdctl snapshot save` and most backup jobs call."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import closing

from raftkv.api.request import Request
from raftkv.etcd.cluster import SERIES
from raftkv.etcd.conversions import header
from raftkv.etcd.messages_pb2 import SnapshotRequest, SnapshotResponse
from raftkv.etcd.snapshot_writer import SnapshotWriter


async def save(request: Request, message: SnapshotRequest) -> AsyncGenerator[SnapshotResponse, None]:
    """Streams this node's state. As in etcd it needs no quorum, so a last survivor can still be saved."""
    service = request.service
    level = service.consensus.leadership.level
    with (
        service.exports.slot(request.connection.who, request.connection),
        closing(
            SnapshotWriter(service.machine, tokens_required=request.admission.required, level=level)
        ) as file,
    ):
        for _ in file.prepare():
            await asyncio.sleep(0)
        remaining = file.database_bytes
        async for chunk in file.chunks(service.resolver):
            request.admission.recheck_token(request.caller)
            remaining = max(0, remaining - len(chunk))
            yield SnapshotResponse(
                header=header(service, file.revision), remaining_bytes=remaining, blob=chunk, version=SERIES
            )
            await asyncio.sleep(0)
