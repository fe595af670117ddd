"""Handlers that report and switch whether the cluster keeps values in the store."""

from __future__ import annotations

import msgspec

from raftkv.api.request import Request, read_body
from raftkv.rest.schemas import Values
from raftkv.service.reads import LINEARIZABLE
from raftkv.wire.responses import Response, json_response


class ValuesBody(msgspec.Struct, forbid_unknown_fields=True):
    in_store: bool


async def get_values(request: Request) -> Response:
    await request.service.read_barrier(LINEARIZABLE, timeout_s=request.timeout_s)
    return _state(request)


async def set_values(request: Request) -> Response:
    body = await read_body(request, ValuesBody, '{"in_store": true} or {"in_store": false}')
    service = request.service
    service.check_leads()
    await service.read_barrier(LINEARIZABLE, timeout_s=request.timeout_s)
    await (service.stored_values.turn_on if body.in_store else service.stored_values.turn_off)(
        request.timeout_s
    )
    return _state(request)


def _state(request: Request) -> Response:
    machine = request.service.machine
    objects = machine.objects
    state = Values(
        mode=objects.mode,
        memory_bytes=machine.bytes,
        store_bytes=objects.live_bytes,
        garbage_bytes=objects.garbage_bytes,
        large_values=objects.large_count,
    )
    return json_response(200, state)
