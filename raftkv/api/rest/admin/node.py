"""Handlers that describe the node: its status, limits, members, metrics and API docs.

They read local state without confirming that it is up to date, so they respond even if there is no leader.
Only `/v1/cluster?view=leader` is served by the leader.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import cast

import msgspec

from raftkv.api.pipeline.request import Request
from raftkv.api.pipeline.telemetry.alarms import alarms
from raftkv.api.pipeline.telemetry.health import health_of, problems_of, with_local_status
from raftkv.api.pipeline.telemetry.usage import USAGE_METRICS
from raftkv.api.rest.openapi import document
from raftkv.api.rest.schemas import node as schemas
from raftkv.api.wire.responses import Response, encode_json, json_response
from raftkv.backup.tiered.status import values_status
from raftkv.config.limits import LIMITS
from raftkv.metrics import CONTENT_TYPE, Metrics
from raftkv.net.tls.credentials import Security, time_text
from raftkv.raft.health.grouping import group_problems
from raftkv.system.build import BUILD, VERSION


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
        "auth": "tokens" if security.requires_tokens else "off",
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


class NodeHandlers:
    """The handlers that need more than the request."""

    def __init__(self, metrics: Metrics, security: Security, cluster_name: str | None) -> None:
        self._cluster_name = cluster_name
        self._metrics = metrics
        self._security = security
        self._document: bytes | None = None  # built on first use

    async def status(self, request: Request) -> Response:
        service = request.service
        node_status = service.consensus.status()
        raised = list(alarms(service, node_status, self._security, request.access_control.audit))
        node_status = with_local_status(node_status, raised, self._security)
        machine, health = service.machine, health_of(node_status)
        capacity, shortages = service.capacity, service.capacity.shortages(machine.bytes)
        body: schemas.ServiceStatus = {
            "time": time.time(),
            "alarms": raised,
            "health": health,
            "problem_groups": group_problems(problems_of(node_status), node_status.members),
            "cluster_name": self._cluster_name,
            # The free capacity. `refusing` lists the exhausted resources, which cause rejected writes.
            "room": {
                "refusing": list(cast(Iterable[schemas.Resource], shortages)),
                "quota_bytes": capacity.quota.limit_bytes,
                "disk_free_bytes": capacity.reading.disk_free,
                "disk_free_bytes_min": capacity.disks.free_bytes_min,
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
            "acknowledged_means": schemas.ACKNOWLEDGED_MEANS,
            "security": _security_status(self._security),
        }
        draining = service.retiring or node_status.draining
        return json_response(200, {**msgspec.to_builtins(node_status), "draining": draining, **body})

    async def metrics(self, request: Request) -> Response:
        caller, parts = request.caller, []
        # A monitoring system that presents only a certificate has no token, and so no id.
        sees_usage = caller.is_operator or not caller.id
        for part in self._metrics.parts(without=() if sees_usage else USAGE_METRICS):
            parts.append(part)
            await asyncio.sleep(0)  # lets other requests run
        return Response(200, b"".join(parts), CONTENT_TYPE)

    async def openapi(self, request: Request) -> Response:
        if self._document is None:
            tokens = self._security.requires_tokens
            # Building it would block the event loop.
            self._document = await asyncio.to_thread(lambda: encode_json(document(VERSION, tokens=tokens)))
        return Response(200, self._document)
