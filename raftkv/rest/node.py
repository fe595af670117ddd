"""Handlers for the node itself: status, limits, members, health, metrics and API docs.

Status and health come from the node's local state. Only `/readyz` waits for a read barrier.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from importlib import resources
from importlib.metadata import PackageNotFoundError, version
from typing import cast

import msgspec

from raftkv.api.request import Request
from raftkv.api.telemetry.alarms import alarms
from raftkv.config.limits import LIMITS
from raftkv.errors import NotReady, RaftkvError
from raftkv.metrics import CONTENT_TYPE, Metrics
from raftkv.net.tls.credentials import Security, time_text
from raftkv.raft.quorum import majority
from raftkv.raft.status import PeerStatus
from raftkv.rest import schemas
from raftkv.system.build import BUILD
from raftkv.system.clock import deadline_in
from raftkv.values.status import values_status
from raftkv.wire.problems import PROBLEM, problem
from raftkv.wire.responses import Response, encode_json, json_response

READY_TIMEOUT_S = 1.0  # how long probes wait by default, unless the node is only slow
CONTACT_MS = 800  # several heartbeats, but less than the above
CONTACT_POLL_S = 0.1

try:
    VERSION = version("raftkv")
except PackageNotFoundError:  # run from a checkout that is not installed
    VERSION = "0.0.0"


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


async def livez(request: Request) -> Response:
    checks = [("loop", "it responds")]
    if request.query.get("verbose", False):  # lets other members notice a URL that leads to another cluster
        checks.append(("cluster", request.service.consensus.status().cluster_id))
    return _healthy(request, checks)


async def readyz(request: Request) -> Response:
    if "linearizable_read" in request.query.get("exclude", ()) and not request.service.retiring:
        return await startupz(request)
    try:
        await _check_ready(request)
    except RaftkvError as error:
        check = "first_token" if request.service.lacks_token else "linearizable_read"
        return _unhealthy(request, error, check)
    return _healthy(request, [("linearizable_read", "it succeeded"), ("draining", "no")])


async def _check_ready(request: Request) -> None:
    """By default, a node that is cut off fails after `READY_TIMEOUT_S`. One that is in contact with its
    cluster is slow at worst, so a second check, which starts at the same time, gets as long as any read."""
    service = request.service
    if "timeout" in request.query:
        return await service.check_ready(deadline=deadline_in(request.query["timeout"]))
    patient = asyncio.create_task(service.check_ready(deadline=deadline_in(request.limits.timeout_seconds)))
    try:
        await service.check_ready(deadline=deadline_in(READY_TIMEOUT_S))
    except NotReady:
        while not patient.done() and _is_in_contact(
            service.consensus.status().peers, service.leadership.role
        ):
            await asyncio.wait((patient,), timeout=CONTACT_POLL_S)
        if not patient.done() or patient.exception():
            raise
    finally:
        if not patient.cancel():
            patient.exception()  # Otherwise asyncio would log it.


def _is_in_contact(members: Sequence[PeerStatus], role: str) -> bool:
    """Returns whether a follower has just heard its leader, or a leader a majority."""
    voters = [member for member in members if member.role != "learner"]
    heard = [
        each for each in voters if each.last_contact_ms is not None and each.last_contact_ms < CONTACT_MS
    ]
    if role == "leader":
        return len(heard) >= majority(len(voters))
    return any(member.role == "leader" for member in heard)


async def startupz(request: Request) -> Response:
    node_status = request.service.consensus.status()
    if not node_status.started:
        reason = node_status.ready_reason or "the node is still starting"
        return _unhealthy(request, NotReady(reason), "started")
    return _healthy(request, [("started", "recovered, and a member of its cluster")])


def _healthy(request: Request, checks: list[tuple[str, str]]) -> Response:
    body: schemas.Health = {"status": "ok"}
    if request.query.get("verbose", False):
        body["checks"] = [{"name": name, "ok": True, "detail": detail} for name, detail in checks]
    return json_response(200, body)


def _unhealthy(request: Request, error: RaftkvError, check: str) -> Response:
    """Returns a response that names the failed check if the request is verbose. Otherwise raises `error`."""
    if not request.query.get("verbose", False):
        raise error
    leader_url = request.service.leadership.leader_url
    body = msgspec.to_builtins(
        problem(error, request_id=request.request_id, leader_url=leader_url, write=False)
    )
    body["checks"] = [{"name": check, "ok": False, "detail": str(error)}]
    return Response(body["status"], encode_json(body), PROBLEM, (("Retry-After", "1"),))


def _api_description(tokens: bool) -> bytes:
    """Builds the OpenAPI document. Importing and building it eagerly would take a seventh of startup."""
    from raftkv.rest.openapi import document

    return encode_json(document(VERSION, tokens=tokens))


class NodeHandlers:
    """The handlers that need more than the request."""

    def __init__(self, metrics: Metrics, security: Security) -> None:
        self._metrics = metrics
        self._security = security
        self._document: bytes | None = None  # built on first use
        self._page = resources.files("raftkv.rest").joinpath("static/docs.html").read_bytes()

    async def status(self, request: Request) -> Response:
        service = request.service
        node_status = service.consensus.status()
        machine = service.machine
        capacity, refusing = service.capacity, service.capacity.refusing(machine.bytes)
        body: schemas.ServiceStatus = {
            "time": time.time(),
            "alarms": list(alarms(service, node_status, self._security, request.admission.audit)),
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
            "build": BUILD,
            "workers": 0,
            "acknowledged_means": schemas.ACKNOWLEDGED_MEANS,
            "security": _security_status(self._security),
        }
        draining = service.retiring or node_status.draining
        return json_response(200, {**msgspec.to_builtins(node_status), "draining": draining, **body})

    async def metrics(self, request: Request) -> Response:
        parts = []
        for part in self._metrics.parts():
            parts.append(part)
            await asyncio.sleep(0)  # lets other requests run
        return Response(200, b"".join(parts), CONTENT_TYPE)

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
