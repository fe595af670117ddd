"""etcd's health probes: `/health`, and the single checks below `/livez` and `/readyz`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final

from raftkv.api.etcd.messages_pb2 import CORRUPT, AlarmType
from raftkv.api.etcd.services.maintenance import local_alarms
from raftkv.api.etcd.transport.gateway import open_route, request_body
from raftkv.api.pipeline.parameters import EXCLUDE, VERBOSE
from raftkv.api.pipeline.request import Handler, Request
from raftkv.api.pipeline.routes import Route
from raftkv.api.wire.responses import Response, json_response
from raftkv.errors import NotReady, RaftkvError
from raftkv.kv.operations.parameter import Parameter

SERIALIZABLE: Final = Parameter("serializable", "boolean", "Check only this node, with or without a leader.")
_TEXT: Final = "text/plain; charset=utf-8"

Check = Callable[[Request], Awaitable[None]]  # raises the reason if it fails


def handlers() -> Iterator[tuple[Route, Handler]]:
    yield open_route("etcd/health", "/health", SERIALIZABLE, EXCLUDE), health
    for path, check in _CHECKS.items():
        _, _, name = path.rpartition("/")
        yield open_route(f"etcd{path}", path, VERBOSE, EXCLUDE), partial(_run, name, check)


async def health(request: Request) -> Response:
    await request_body(request)
    alarms = {AlarmType.Name(kind) for _, kind in local_alarms(request.service)}
    try:
        raised = alarms.difference(request.query.get("exclude", ()))
        if raised:
            raise NotReady(f"ALARM {min(raised)}")
        if not request.query.get("serializable"):
            await _linearizable_read(request)
    except RaftkvError as error:
        return json_response(503, {"health": "false", "reason": str(error)})
    return json_response(200, {"health": "true", "reason": ""})


async def _run(name: str, check: Check, request: Request) -> Response:
    await request_body(request)
    try:
        if name not in request.query.get("exclude", ()):
            await check(request)
    except RaftkvError as error:
        return Response(503, f"[-]{name} failed: {error}\n".encode(), _TEXT)
    details = f"[+]{name} ok\n" if request.query.get("verbose") else ""
    return Response(200, f"{details}ok\n".encode(), _TEXT)


async def _serializable_read(request: Request) -> None:
    """The data is in memory, so a node that responds can read it."""


async def _linearizable_read(request: Request) -> None:
    await request.service.check_ready(deadline=request.deadline)


async def _data_corruption(request: Request) -> None:
    if any(kind == CORRUPT for _, kind in local_alarms(request.service)):
        raise NotReady("alarm activated: CORRUPT")


async def _non_learner(request: Request) -> None:
    if request.service.leadership.role == "learner":
        raise NotReady("not supported for learner")


_CHECKS: Final[dict[str, Check]] = {
    "/livez/serializable_read": _serializable_read,
    "/readyz/serializable_read": _serializable_read,
    "/readyz/linearizable_read": _linearizable_read,
    "/readyz/data_corruption": _data_corruption,
    "/readyz/non_learner": _non_learner,
}
