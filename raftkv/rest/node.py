"""Handlers for the node itself: status, limits, members, health, snapshots, metrics and API docs.

Status and health come from the node's local state. Only `/readyz` waits for a read barrier.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import re
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from importlib import resources
from importlib.metadata import PackageNotFoundError, version
from typing import Any, cast

import msgspec

from raftkv import metrics
from raftkv.access.audit import Audit
from raftkv.api.request import Request, Streamed, no_body
from raftkv.api.telemetry.alarms import alarms
from raftkv.api.telemetry.samples import samples
from raftkv.config.limits import LIMITS
from raftkv.errors import BadRequest, NotReady, Overloaded, RaftkvError
from raftkv.metrics import Metrics
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.net.tls.credentials import Security, time_text
from raftkv.rest import schemas
from raftkv.rest.schemas import describe_snapshot, inspect_snapshot
from raftkv.service.kv_service import KVService
from raftkv.snapshot.codec import encode_manifest
from raftkv.values.status import values_samples, values_status
from raftkv.wire.parsing import decoded, quoted
from raftkv.wire.problems import NoSuchOperation, problem
from raftkv.wire.responses import Response, encode_json, json_response

READY_TIMEOUT_S = 1.0  # how long probes wait by default
OPERATIONS_MAX = 100  # how many finished operations are remembered
CHUNKS_SENT_MAX = 4  # concurrently; each holds about 8 MiB until the client has read it
PIECE_BYTES = 256 << 10  # chunks are sent in pieces, so that a slow reader doesn't fill a second buffer
_NUMBER = re.compile(rb"[0-9]{1,9}")

try:
    VERSION = version("raftkv")
except PackageNotFoundError:  # run from a checkout that is not installed
    VERSION = "0.0.0"


# --- status ----------------------------------------------------------------------------------------------


async def limits(request: Request) -> Response:
    rows = [
        schemas.Limit(
            name=limit.name,
            value=getattr(request.limits, limit.name),
            default=limit.default,
            unit=limit.unit,
            flag=limit.flag,
            help=limit.help,
        )
        for limit in LIMITS
    ]
    return json_response(200, schemas.LimitList(limits=rows))


def _security_status(security: Security) -> schemas.Security:
    return {
        "tls": security.api is not None,
        "peer_tls": security.peer is not None,
        "auth": security.auth,
        "certificates": [
            {
                "use": certificate.use,
                "names": list(certificate.names),
                "not_after": time_text(certificate.not_after),
                "seconds_left": int(certificate.seconds_left()),
            }
            for port in security.ports
            for certificate in port.certificates
        ],
        "reload_problems": security.problems,
    }


async def cluster(request: Request) -> Response:
    if request.query.get("view") == "leader":
        request.service.check_leads()
    node_status = request.service.consensus.status()
    body: schemas.Cluster = {
        "cluster_id": node_status.cluster_id,
        "term": node_status.term,
        "leader": node_status.leader,
        "quorum": node_status.quorum.quorum,
        "voters": len(node_status.quorum.voters),
        "reachable": node_status.quorum.reachable,
        "failures_tolerated": max(0, node_status.quorum.tolerance),
        "members": list(node_status.peers),
    }
    return json_response(200, body)


# --- health ----------------------------------------------------------------------------------------------


async def livez(request: Request) -> Response:
    checks = [("loop", "it responds")]
    if request.query.get("verbose", False):  # lets other members notice a URL that leads to another cluster
        checks.append(("cluster", request.service.consensus.status().cluster_id))
    return healthy(request, checks)


async def readyz(request: Request) -> Response:
    if "linearizable_read" in request.query.get("exclude", ()) and not request.service.retiring:
        return await startupz(request)
    timeout_s = request.query.get("timeout", READY_TIMEOUT_S)
    try:
        await request.service.check_ready(timeout_s=timeout_s)
    except RaftkvError as error:
        return unhealthy(
            request, error, "first_token" if request.service.lacks_token else "linearizable_read"
        )
    return healthy(request, [("linearizable_read", "it succeeded"), ("draining", "no")])


async def startupz(request: Request) -> Response:
    node_status = request.service.consensus.status()
    if not node_status.started:
        return unhealthy(
            request, NotReady(node_status.ready_reason or "the node is still starting"), "started"
        )
    return healthy(request, [("started", "recovered, and a member of its cluster")])


def healthy(request: Request, checks: list[tuple[str, str]]) -> Response:
    body: schemas.Health = {"status": "ok"}
    if request.query.get("verbose", False):
        body["checks"] = [{"name": name, "ok": True, "detail": detail} for name, detail in checks]
    return json_response(200, body)


def unhealthy(request: Request, error: RaftkvError, check: str) -> Response:
    """Returns a response that names the failed check if the request is verbose. Otherwise raises `error`."""
    if not request.query.get("verbose", False):
        raise error
    body = msgspec.to_builtins(
        problem(
            error,
            request_id=request.request_id,
            leader_url=request.service.leadership.leader_url,
            write=False,
        )
    )
    body["checks"] = [{"name": check, "ok": False, "detail": str(error)}]
    return Response(body["status"], encode_json(body), "application/problem+json", (("Retry-After", "1"),))


# --- snapshots and operations ----------------------------------------------------------------------------


@dataclass(slots=True)
class Operations:
    """Long-running operations. Only one of each kind runs at a time; a second request joins it."""

    by_id: dict[str, schemas.Operation] = field(default_factory=dict)
    tasks: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    numbers: itertools.count[int] = field(default_factory=lambda: itertools.count(1))

    def start(self, kind: str, work: Coroutine[Any, Any, Any]) -> schemas.Operation:
        for operation in self.by_id.values():
            if (operation["kind"], operation["state"]) == (kind, "running"):
                work.close()
                return operation
        self._forget_old()
        name = f"{kind}-{next(self.numbers)}"
        self.by_id[name] = schemas.Operation(
            id=name, kind=kind, state="running", progress=0.0, result=None, detail=""
        )
        self.tasks[name] = asyncio.create_task(self._run(self.by_id[name], work))
        return self.by_id[name]

    async def _run(self, operation: schemas.Operation, work: Coroutine[Any, Any, Any]) -> None:
        try:
            operation.update({"result": await work, "state": "done", "progress": 1.0})
        except RaftkvError as error:
            operation.update({"state": "failed", "detail": str(error)})
        except asyncio.CancelledError:
            operation.update({"state": "failed", "detail": "the node shut down"})
            raise
        finally:
            if operation["state"] == "running":
                operation.update({"state": "failed", "detail": "internal error"})
            self.tasks.pop(operation["id"], None)

    def _forget_old(self) -> None:
        ended = [name for name, entry in self.by_id.items() if entry["state"] != "running"]
        for old in ended[: max(0, len(ended) - OPERATIONS_MAX + 1)]:
            del self.by_id[old]

    async def close(self) -> None:
        tasks = list(self.tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _snapshot_id(request: Request) -> str:
    assert request.rest is not None
    return decoded(request.rest, "path: id").decode()


def _chunk_address(request: Request) -> tuple[str, int]:
    assert request.rest is not None
    name, _, number = request.rest.partition(b"/")
    if not _NUMBER.fullmatch(number):
        raise BadRequest(f"path: the chunk number must be 0, 1, 2 and so on, not {quoted(number)}")
    return decoded(name, "path: id").decode(), int(number)


def _octets(data: bytes, sha256: str) -> Response:
    return Response(200, data, DEFAULT_CONTENT_TYPE, (("ETag", f'"{sha256}"'),))


def _api_description(tokens: bool) -> bytes:
    """Builds the OpenAPI document. Importing and building it eagerly would take a seventh of startup."""
    from raftkv.rest.openapi import document

    return encode_json(document(VERSION, tokens=tokens))


class NodeHandlers:
    """The handlers that need more than the call."""

    def __init__(
        self,
        service: KVService,
        counted: Metrics,
        operations: Operations,
        security: Security,
        audit: Audit,
        workers: Callable[[], int] = lambda: 0,
    ) -> None:
        """`workers` returns the current number of worker processes."""
        self._workers = workers
        self._service = service
        self._security = security
        self._metrics = counted
        self._operations = operations
        self._chunks_sent = 0
        counted.source(lambda: samples(service, VERSION, security, audit))
        counted.source(lambda: values_samples(service.machine, service.resolver.cache))
        self._audit = audit
        self._document: bytes | None = None  # built on first use
        self._page = resources.files("raftkv.rest").joinpath("static/docs.html").read_bytes()

    async def status(self, request: Request) -> Response:
        service = self._service
        node_status = service.consensus.status()
        machine = service.machine
        capacity, refusing = service.capacity, service.capacity.refusing(machine.bytes)
        body: schemas.ServiceStatus = {
            "time": time.time(),
            "alarms": list(
                alarms(
                    node_status,
                    machine.bytes,
                    self._security,
                    refusing,
                    capacity.quota_bytes,
                    self._audit.failure,
                    machine,
                )
            ),
            "room": {
                "refusing": list(cast(Iterable[schemas.Resource], refusing)),
                "quota_bytes": capacity.quota_bytes,
                "disk_free_bytes": capacity.reading.disk_free,
                "disk_free_bytes_min": capacity.disk_free_bytes_min,
                "memory_available_bytes": capacity.reading.memory_available,
                "memory_available_bytes_min": capacity.memory_available_bytes_min,
                "memory_resident_bytes": capacity.reading.memory_resident,
            },
            "revision": machine.revision,
            "keys": machine.keys,
            "bytes": machine.bytes,
            "values": values_status(machine, service.resolver.cache),
            "version": VERSION,
            "workers": self._workers(),
            "acknowledged_means": schemas.ACKNOWLEDGED_MEANS,
            "security": _security_status(self._security),
        }
        draining = service.retiring or node_status.draining
        return json_response(200, {**msgspec.to_builtins(node_status), "draining": draining, **body})

    async def list_snapshots(self, request: Request) -> Response:
        listed = await self._service.consensus.snapshots.listed()
        snapshots = [describe_snapshot(each.manifest, each.damage) for each in listed]
        snapshots.sort(key=lambda each: each["index"], reverse=True)
        return json_response(200, schemas.SnapshotList(snapshots=snapshots))

    async def create_snapshot(self, request: Request) -> Response:
        await no_body(request)
        base = ""
        if self._service.consensus.snapshots.publishes:
            self._service.check_leads()  # a follower relays this, so the operation may run on another node
            base = self._service.leadership.leader_url or ""
        return self._started("snapshot", self._create(), base)

    async def _create(self) -> schemas.Snapshot:
        return describe_snapshot(await self._service.consensus.snapshots.create())

    async def get_snapshot(self, request: Request) -> Response:
        manifest = await self._service.consensus.snapshots.manifest(_snapshot_id(request))
        return json_response(200, inspect_snapshot(manifest))

    async def get_snapshot_manifest(self, request: Request) -> Response:
        data = encode_manifest(await self._service.consensus.snapshots.manifest(_snapshot_id(request)))
        return _octets(data, hashlib.sha256(data).hexdigest())

    async def get_snapshot_chunk(self, request: Request) -> Streamed:
        name, number = _chunk_address(request)
        if self._chunks_sent >= CHUNKS_SENT_MAX:
            raise Overloaded(f"{self._chunks_sent} snapshot chunks are already being sent; try again shortly")
        chunk, data = await self._service.consensus.snapshots.chunk(name, number)
        return Streamed(_octets(b"", chunk.sha256), self._pieces(data))

    async def _pieces(self, data: bytes) -> AsyncIterator[bytes]:
        """Counts the chunk only from its first piece on, because a HEAD request reads none. Chunks that are
        still being loaded are limited by the node instead."""
        self._chunks_sent += 1
        try:
            for at in range(0, len(data), PIECE_BYTES):
                yield data[at : at + PIECE_BYTES]
        finally:
            self._chunks_sent -= 1

    async def delete_snapshot(self, request: Request) -> Response:
        name = _snapshot_id(request)
        await self._service.consensus.snapshots.delete(name)
        return json_response(200, schemas.SnapshotDeleted(deleted=name))

    async def verify_snapshot(self, request: Request) -> Response:
        await no_body(request)
        name = _snapshot_id(request)
        # Fail with 404 now, rather than start an operation that fails.
        await self._service.consensus.snapshots.manifest(name)
        return self._started(f"verify-{name}", self._verify(name))

    async def _verify(self, name: str) -> dict[str, Any]:
        return {**describe_snapshot(await self._service.consensus.snapshots.verify(name)), "verified": True}

    def _started(self, kind: str, work: Coroutine[Any, Any, Any], base: str = "") -> Response:
        operation = self._operations.start(kind, work)
        location = f"{base}/v1/operations/{operation['id']}"
        return json_response(202, operation, ("Location", location))

    async def get_operation(self, request: Request) -> Response:
        name = _snapshot_id(request)
        operation = self._operations.by_id.get(name)
        if operation is None:
            raise NoSuchOperation(
                f"no operation {quoted(name)} on this node; the last {OPERATIONS_MAX} are kept"
            )
        return json_response(200, operation)

    async def metrics(self, request: Request) -> Response:
        if self._metrics.gather is not None:
            await self._metrics.gather()
        parts = []
        for part in self._metrics.parts():
            parts.append(part)
            await asyncio.sleep(0)  # lets other requests run
        return Response(200, b"".join(parts), metrics.CONTENT_TYPE)

    async def openapi(self, request: Request) -> Response:
        if self._document is None:
            tokens = self._security.auth == "tokens"
            self._document = await asyncio.to_thread(_api_description, tokens)  # don't block the event loop
        return Response(200, self._document)

    async def docs(self, request: Request) -> Response:
        policy = (
            "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'"
        )
        return Response(200, self._page, "text/html; charset=utf-8", (("Content-Security-Policy", policy),))
