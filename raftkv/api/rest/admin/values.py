"""Handlers that report the status of tiered storage, and enable or disable it."""

from __future__ import annotations

import msgspec

from raftkv.api.pipeline.reads import leader_read, linearizable_read
from raftkv.api.pipeline.request import Request, read_body
from raftkv.api.rest.schemas.node import Values
from raftkv.api.wire.responses import Response, json_response
from raftkv.kv.machine import Machine


class ValuesBody(msgspec.Struct, forbid_unknown_fields=True):
    in_store: bool
    """Whether tiered storage is enabled."""


async def get_values(request: Request) -> Response:
    return _state(await linearizable_read(request))


async def set_values(request: Request) -> Response:
    body = await read_body(request, ValuesBody, '{"in_store": true} or {"in_store": false}')
    await leader_read(request)
    values = request.service.stored_values
    await (values.turn_on if body.in_store else values.turn_off)(request.deadline)
    return _state(request.service.machine)


def _state(machine: Machine) -> Response:
    objects = machine.objects
    state = Values(
        mode=objects.mode,
        memory_bytes=machine.bytes,
        store_bytes=objects.live_bytes,
        garbage_bytes=objects.garbage_bytes,
        large_values=objects.large_count,
    )
    return json_response(200, state)
