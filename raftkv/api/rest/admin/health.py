"""The probes, as Kubernetes and load balancers use them.

/livez      the event loop responds. It never depends on other members, since a restart would not help.
/startupz   the node has recovered its data, and is a member of its cluster
/readyz     a linearizable read succeeds here, and the node is not about to stop
"""

from __future__ import annotations

import asyncio

import msgspec

from raftkv.api.pipeline.request import Request
from raftkv.api.rest.schemas import node as schemas
from raftkv.api.wire.problems import PROBLEM, problem
from raftkv.api.wire.responses import Response, encode_json, json_response
from raftkv.errors import NotReady, RaftkvError
from raftkv.raft.core.quorum import majority
from raftkv.service.kv_service import KVService
from raftkv.system.clock import deadline_in
from raftkv.system.futures import wait_for_any

READY_TIMEOUT_S = 1.0  # the timeout of the quick check in `_check_ready`
# A member counts as in contact for this long: several heartbeats, but less than READY_TIMEOUT_S.
CONTACT_MS = 800
CONTACT_POLL_S = 0.1


async def livez(request: Request) -> Response:
    if not request.query.get("verbose", False):
        return _healthy(request, {})
    # The cluster ID lets a caller detect a URL that leads to another cluster. `cluster recover`, which may
    # have no token, compares this node's last log entry with the one on the disk that it recovers.
    status = request.service.consensus.status()
    log_end = schemas.LogEnd(term=status.journal.last_term, index=status.journal.last_index)
    return _healthy(request, {"loop": "it responds", "cluster": status.cluster_id}, log_end)


async def readyz(request: Request) -> Response:
    """With `exclude=linearizable_read`, it needs no quorum, but still fails before the node stops."""
    if "linearizable_read" in request.query.get("exclude", ()) and not request.service.retiring:
        return await startupz(request)
    try:
        await _check_ready(request)
    except RaftkvError as error:
        check = "first_token" if request.service.lacks_token else "linearizable_read"
        return _unhealthy(request, error, check)
    return _healthy(request, {"linearizable_read": "it succeeded", "draining": "no"})


async def _check_ready(request: Request) -> None:
    """Raises unless a linearizable read succeeds.

    A node that is cut off should fail quickly, but one that is only slow should stay in service. So unless
    the probe names a timeout, two checks start together. If the quick one fails, the slow one may take as
    long as any read, provided that the node stays in contact with its cluster.
    """
    service = request.service
    if "timeout" in request.query:
        return await service.check_ready(deadline=deadline_in(request.query["timeout"]))
    slow_check = asyncio.create_task(
        service.check_ready(deadline=deadline_in(request.limits.timeout_seconds))
    )
    try:
        await service.check_ready(deadline=deadline_in(READY_TIMEOUT_S))
    except NotReady:
        while not slow_check.done() and _is_in_contact(service):
            await wait_for_any((slow_check,), CONTACT_POLL_S)
        if not slow_check.done() or slow_check.exception():
            raise
    finally:
        if slow_check.done():
            slow_check.exception()  # Otherwise asyncio would log it.
        else:
            slow_check.cancel()


def _is_in_contact(service: KVService) -> bool:
    """Returns whether this node has recently heard from its leader, or from a majority if it leads."""
    voters = [member for member in service.consensus.status().peers if member.role != "learner"]
    heard = [
        each for each in voters if each.last_contact_ms is not None and each.last_contact_ms < CONTACT_MS
    ]
    if service.leadership.role == "leader":
        return len(heard) >= majority(len(voters))
    return any(member.role == "leader" for member in heard)


async def startupz(request: Request) -> Response:
    node_status = request.service.consensus.status()
    if not node_status.started:
        reason = node_status.ready_reason or "the node is still starting"
        return _unhealthy(request, NotReady(reason), "started")
    return _healthy(request, {"started": "recovered, and a member of its cluster"})


def _healthy(request: Request, checks: dict[str, str], log_end: schemas.LogEnd | None = None) -> Response:
    """`checks` has the detail of each check, by its name."""
    body: schemas.Health = {"status": "ok"}
    if request.query.get("verbose", False):
        body["checks"] = [{"name": name, "ok": True, "detail": detail} for name, detail in checks.items()]
    if log_end is not None:
        body["log_end"] = log_end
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
