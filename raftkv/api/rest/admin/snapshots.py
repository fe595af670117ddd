"""`/v1/snapshots`, `/v1/backups`, and `/v1/operations`, which reports on snapshots being taken or verified.

Taking or verifying a snapshot may take longer than a request should, so they respond with 202 and a URL to
poll. An operation exists only in the memory of the node that runs it.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from raftkv.api.pipeline.reads import linearizable_read
from raftkv.api.pipeline.request import Request, Streamed, no_body, path_parameter
from raftkv.api.pipeline.routes.snapshots import LOCAL
from raftkv.api.rest.schemas import snapshots as schemas
from raftkv.api.rest.schemas.snapshots import describe_snapshot, inspect_snapshot
from raftkv.api.wire.parsing import decoded, quoted
from raftkv.api.wire.problems import NoSuchOperation
from raftkv.api.wire.responses import Response, json_response
from raftkv.backup.layout.catalogue import LOST_VALUES
from raftkv.errors import BadRequest, Draining, InternalError, Overloaded, RaftkvError
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.service.consensus import Snapshots
from raftkv.storage.snapshot.codec import encode_manifest, index_and_revision, is_snapshot_id
from raftkv.system.futures import cancel_all

OPERATIONS_MAX = 100  # how many finished operations are remembered
CHUNKS_SENT_MAX = 4  # the limit on concurrent chunks; each holds about 8 MiB until the client has read it
PIECE_BYTES = 256 << 10  # chunks are sent in pieces, so that a slow reader doesn't fill a second buffer
_NUMBER = re.compile(rb"[0-9]{1,9}")


async def list_snapshots(request: Request) -> Response:
    listed = await request.service.consensus.snapshots.listed()
    snapshots = [describe_snapshot(entry.manifest, entry.damage) for entry in listed]
    snapshots.sort(key=lambda snapshot: snapshot["index"], reverse=True)
    return json_response(200, schemas.SnapshotList(snapshots=snapshots))


async def list_backups(request: Request) -> Response:
    backups = await request.service.consensus.snapshots.timelines(schemas.describe_backups)
    return json_response(200, schemas.BackupList(backups=backups))


async def get_snapshot(request: Request) -> Response:
    manifest = await request.service.consensus.snapshots.manifest(path_parameter(request, "id"))
    return json_response(200, inspect_snapshot(manifest))


async def get_manifest(request: Request) -> Response:
    name, snapshots = path_parameter(request, "id"), _snapshots(request)
    data = encode_manifest(await snapshots.manifest(name))
    return _octets(data, hashlib.sha256(data).hexdigest())


async def delete_snapshot(request: Request) -> Response:
    name, snapshots = path_parameter(request, "id"), request.service.consensus.snapshots
    if snapshots.publishes:  # A partitioned node reaches the store, but doesn't hear of revocations.
        await linearizable_read(request)
    await snapshots.delete(name)
    return json_response(200, schemas.SnapshotDeleted(deleted=name))


class Downloads:
    """Sends the chunks of snapshots, a few at a time."""

    def __init__(self) -> None:
        self._chunks_in_flight = 0

    async def get_chunk(self, request: Request) -> Streamed:
        name, number = _chunk_address(request)
        if is_snapshot_id(name) and index_and_revision(name)[0] > request.service.machine.applied_index:
            await linearizable_read(request)  # The data must not be newer than the tokens that admit to it.
        if self._chunks_in_flight >= CHUNKS_SENT_MAX:
            raise Overloaded(
                f"{self._chunks_in_flight} snapshot chunks are already being sent; try again shortly"
            )
        chunk, data = await _snapshots(request).chunk(name, number)
        return Streamed(_octets(b"", chunk.sha256), self._pieces(data))

    async def _pieces(self, data: bytes) -> AsyncIterator[bytes]:
        """Yields the chunk in pieces. It counts toward `CHUNKS_SENT_MAX` only from its first piece on,
        because a HEAD request reads none. Chunks that are still being loaded count against the node's limit
        on calls to the backup store instead."""
        self._chunks_in_flight += 1
        try:
            for at in range(0, len(data), PIECE_BYTES):
                yield data[at : at + PIECE_BYTES]
        finally:
            self._chunks_in_flight -= 1


class Operations:
    """Long-running operations. Their kind is "snapshot", "local-snapshot", or "verify-" and a snapshot's id.
    Only one of each kind runs at a time, and a second request joins it.
    """

    def __init__(self) -> None:
        self._tasks: dict[str, asyncio.Task[None]] = {}  # the tasks of the running operations, by id
        self._by_id: dict[str, schemas.Operation] = {}  # running and ended ones, oldest first
        # A poll can reach another node, or this one after a restart. It must not find another operation.
        self._numbers = itertools.count(secrets.randbits(30))

    async def create_snapshot(self, request: Request) -> Response:
        await no_body(request)
        service, snapshots = request.service, _snapshots(request)
        base_url = ""  # A relative Location leads back to this node.
        # Only the leader takes snapshots that are uploaded to the backup store.
        if snapshots.publishes:
            service.check_leads()  # a follower relays this, so the operation may run on another node
            base_url = service.leadership.leader_url or ""

        async def create() -> schemas.Snapshot:
            manifest = await snapshots.create()
            # Lost offloaded values are found by the scrub.
            scrub = service.consensus.status().scrub
            return describe_snapshot(manifest, LOST_VALUES if scrub is not None and scrub.lost else "")

        kind = "local-snapshot" if request.query.get(LOCAL.name) else "snapshot"
        return self._join_or_start(kind, create, base_url)

    async def verify_snapshot(self, request: Request) -> Response:
        await no_body(request)
        name, snapshots = path_parameter(request, "id"), request.service.consensus.snapshots
        await snapshots.manifest(name)  # Fail with 404 now, rather than start an operation that fails.

        async def verify() -> dict[str, Any]:
            manifest = await snapshots.verify(name)
            result = {**describe_snapshot(manifest), "verified": True}
            if snapshots.publishes:  # Damage is no error, because the snapshot itself can be restored.
                result["log_damage"] = await snapshots.log_damage(manifest)
            return result

        return self._join_or_start(f"verify-{name}", verify)

    async def get_operation(self, request: Request) -> Response:
        name = path_parameter(request, "id")
        operation = self._by_id.get(name)
        if operation is None:
            raise NoSuchOperation(
                f"no operation {quoted(name)} on this node; the last {OPERATIONS_MAX} are kept"
            )
        if operation["state"] == "running":
            snapshots = request.service.consensus.snapshots
            _, _, verified = operation["kind"].partition("verify-")
            operation["progress"] = snapshots.verified_share(verified) if verified else snapshots.progress()
        return json_response(200, operation)

    async def close(self) -> None:
        await cancel_all(self._tasks.values())

    def _join_or_start(
        self, kind: str, work: Callable[[], Awaitable[object]], base_url: str = ""
    ) -> Response:
        running = {each["kind"]: each for each in self._by_id.values() if each["state"] == "running"}
        operation = running.get(kind) or self._start(kind, work)
        return json_response(202, operation, ("Location", f"{base_url}/v1/operations/{operation['id']}"))

    def _start(self, kind: str, work: Callable[[], Awaitable[object]]) -> schemas.Operation:
        ended = [name for name, entry in self._by_id.items() if entry["state"] != "running"]
        while len(ended) >= OPERATIONS_MAX:
            del self._by_id[ended.pop(0)]
        name = f"{kind}-{next(self._numbers)}"
        operation = schemas.Operation(
            id=name, kind=kind, state="running", progress=0.0, result=None, detail=""
        )
        self._by_id[name] = operation
        self._tasks[name] = asyncio.create_task(self._run(operation, work))
        return operation

    async def _run(self, operation: schemas.Operation, work: Callable[[], Awaitable[object]]) -> None:
        try:
            operation.update({"result": await work(), "state": "done", "progress": 1.0})
        except RaftkvError as error:
            operation.update({"state": "failed", "detail": str(error), "code": error.code})
        except asyncio.CancelledError:
            operation.update({"state": "failed", "detail": "the node shut down", "code": Draining.code})
            raise
        finally:
            if operation["state"] == "running":  # An unexpected exception is on its way.
                operation.update({"state": "failed", "detail": "internal error", "code": InternalError.code})
            self._tasks.pop(operation["id"], None)


def _snapshots(request: Request) -> Snapshots:
    snapshots = request.service.consensus.snapshots
    return snapshots.without_store() if request.query.get(LOCAL.name) else snapshots


def _chunk_address(request: Request) -> tuple[str, int]:
    assert request.path_argument is not None
    name, _, number = request.path_argument.partition(b"/")
    if not _NUMBER.fullmatch(number):
        raise BadRequest(f"path: the chunk number must be 0, 1, 2 and so on, not {quoted(number)}")
    return decoded(name, "path: id").decode(), int(number)


def _octets(data: bytes, sha256: str) -> Response:
    return Response(200, data, DEFAULT_CONTENT_TYPE, (("ETag", f'"{sha256}"'),))
