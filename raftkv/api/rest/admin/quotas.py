"""`/v1/usage`, which shows who uses what, and `/v1/quotas`, which limits it. See `kv/quotas.py`.

Only a cluster-wide administrator changes quotas, so that no team can lift its own.
"""

from __future__ import annotations

import asyncio
from dataclasses import asdict
from typing import Final, cast

import msgspec

from raftkv.access.caller import Caller
from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.reads import leader_read, linearizable_read, read_barrier
from raftkv.api.pipeline.request import Request, no_body, path_parameter, read_body
from raftkv.api.pipeline.routes.quotas import BY, DEPTH, FOLDERS, HEADROOM, LEASED
from raftkv.api.pipeline.telemetry.usage import usage_by_client
from raftkv.api.pipeline.writes import write
from raftkv.api.rest.admin.access import token_id_of
from raftkv.api.rest.schemas import quotas as schemas
from raftkv.api.wire.responses import Response, json_response
from raftkv.errors import BadRequest, DiskSpaceLow
from raftkv.kv.operations import SetPrefixQuota, SetTokenQuota
from raftkv.kv.operations.quotas import QuotaChanged
from raftkv.kv.quotas import PrefixQuota, TokenQuota
from raftkv.kv.tokens import Token
from raftkv.kv.usage import Breakdown, Usage, leased_in
from raftkv.model import Unsigned, key_fields
from raftkv.service.kv_service import KVService

# The most leases in one `SetTokenQuota`, which keeps its log entry below 1 MiB.
HELD_LEASES_MAX: Final = 100_000


class PrefixQuotaBody(msgspec.Struct, forbid_unknown_fields=True):
    """A limit that is left out or null does not apply. 0 permits nothing."""

    bytes_max: Unsigned | None = None
    """Maximum total size of the keys and values."""
    keys_max: Unsigned | None = None
    """Maximum number of keys."""


class TokenQuotaBody(msgspec.Struct, forbid_unknown_fields=True):
    """A limit that is left out or null does not apply."""

    leases_max: Unsigned | None = None
    """Maximum number of leases in the cluster."""
    watches_max: Unsigned | None = None
    """Maximum number of watches on each node."""


async def get_usage(request: Request) -> Response:
    """Counts a copy of the keys, block by block, so that writes and other reads continue meanwhile."""
    prefix = request.query.get("prefix", b"")
    keys = Reader(request).prefix(prefix)
    depth, limit, by = (request.query.get(each.name, each.missing) for each in (DEPTH, FOLDERS, BY))
    await no_body(request)
    await read_barrier(request)
    revision = request.service.machine.revision
    breakdown = Breakdown(prefix, depth=depth, limit=limit, by=by)
    for block in keys.blocks():
        await time_slices.take_for_scan(request)
        if counted := leased_in(block) if request.query.get(LEASED.name) else block:
            breakdown.add(counted)
    folders = [_described(folder, usage) for folder, usage in breakdown.finish()]
    request.revision = revision
    body = {**_described(prefix, breakdown.total), "folders": folders, "folders_total": breakdown.folders}
    return json_response(200, {"revision": revision, **body})


def _described(prefix: bytes, usage: Usage) -> schemas.PrefixUsage:
    fields = {**key_fields(prefix, "prefix"), "keys": usage.keys, "bytes": usage.bytes}
    return cast(schemas.PrefixUsage, fields)


async def get_client_usage(request: Request) -> Response:
    await no_body(request)
    await time_slices.take(request)  # It visits every connection.
    request.recheck_rights()
    machine, pipeline = request.service.machine, request.pipeline
    clients = []
    for client, usage in sorted(usage_by_client(machine, pipeline.accounting, pipeline.scheduler).items()):
        token = machine.tokens.get(client)
        if _sees_client(request.caller, token):
            clients.append({"client": client, "name": token and token.name, **asdict(usage)})
    return json_response(200, {"node": request.service.name, "clients": clients})


def _sees_client(caller: Caller, token: Token | None) -> bool:
    """`token` is None for an address, and for a token that was revoked."""
    return caller.is_operator or (token is not None and (token.id == caller.id or caller.administers(token)))


def _sees_prefix(caller: Caller, prefix: bytes) -> bool:
    """Whether the prefix lies within the caller's keys, or its quota limits the caller's writes."""
    is_within = caller.may_all("read", prefix) or caller.may_all("write", prefix)
    return caller.is_operator or is_within or any(own.startswith(prefix) for own in caller.writes)


async def list_quotas(request: Request) -> Response:
    await no_body(request)
    await time_slices.take(request)
    wants_headroom = request.query.get(HEADROOM.name)
    machine = await (leader_read if wants_headroom else linearizable_read)(request)
    caller = request.caller
    prefixes = [
        {**_described(prefix, account.used), "bytes_max": account.quota.bytes, "keys_max": account.quota.keys}
        for prefix, account in sorted(machine.quotas.accounts.items())
        if _sees_prefix(caller, prefix)
    ]
    tokens = [
        schemas.TokenQuota(
            token=token_id,
            name=None if token is None else token.name,
            leases=machine.leases.charged.counts[token_id] + machine.leases.noted.counts[token_id],
            leases_max=quota.leases,
            watches=request.pipeline.accounting.watches_of(token_id),
            watches_max=quota.watches,
        )
        for token_id, quota in sorted(machine.quotas.tokens.items())
        if _sees_client(caller, token := machine.tokens.get(token_id))
    ]
    body = {"revision": machine.revision, "prefixes": prefixes, "tokens": tokens}
    if wants_headroom and (headroom := _headroom_of(request.service)) is not None:
        body["room"] = headroom
    return json_response(200, body)


def _headroom_of(service: KVService) -> schemas.Headroom | None:
    """Returns how much more data the cluster accepts, or None if that is not certain.

    Clients rely on the result to reject their own writes, so it is never an estimate. It is 0 while a disk is
    low, and otherwise what remains of the quota. With tiered storage on, it is None, because offloading can
    free memory.
    """
    capacity, used_bytes = service.capacity, service.machine.bytes
    if (reason := capacity.shortages(used_bytes).get("disk")) is not None:
        return schemas.Headroom(bytes=0, code=DiskSpaceLow.code, detail=reason)
    if service.machine.objects.mode == "on" or not capacity.quota.limit_bytes:
        return None
    error = capacity.quota.error(used_bytes)
    return schemas.Headroom(bytes=capacity.quota.limit_bytes - used_bytes, code=error.code, detail=str(error))


async def set_prefix_quota(request: Request) -> Response:
    prefix = _prefix_of(request)
    body = await read_body(request, PrefixQuotaBody, '{"bytes_max": 1073741824, "keys_max": 100000}')
    if body == PrefixQuotaBody():
        raise BadRequest("body: needs bytes_max or keys_max; DELETE removes a quota")
    return await _change(request, SetPrefixQuota(prefix, PrefixQuota(body.bytes_max, body.keys_max)))


async def delete_prefix_quota(request: Request) -> Response:
    prefix = _prefix_of(request)
    await no_body(request)
    return await _change(request, SetPrefixQuota(prefix, None))


def _prefix_of(request: Request) -> bytes:
    """Returns the prefix. It is required, so that omitting it can't put a quota on all keys."""
    prefix: bytes | None = request.query.get("prefix")
    if prefix is None:
        raise BadRequest("query parameter prefix: missing; an empty prefix matches all keys")
    (request.audit_target,) = request.access_control.audit.render_keys([prefix])
    return prefix


async def set_token_quota(request: Request) -> Response:
    body = await read_body(request, TokenQuotaBody, '{"leases_max": 1000, "watches_max": 1000}')
    if body == TokenQuotaBody():
        raise BadRequest("body: needs leases_max or watches_max; DELETE removes a quota")
    token_id = await _token_in_path(request)
    held = () if body.leases_max is None else await _uncharged_leases(request, token_id)
    quota = TokenQuota(body.leases_max, body.watches_max)
    return await _change(request, SetTokenQuota(token_id, quota, held))


async def _token_in_path(request: Request) -> str:
    await leader_read(request)
    request.audit_target = token_id_of(request, path_parameter(request, "id"))
    return request.audit_target


async def _uncharged_leases(request: Request, token_id: str) -> tuple[int, ...]:
    """Returns the token's existing leases that a new quota must begin to count."""
    noted = request.service.machine.leases.noted
    if token_id not in noted.counts:
        return ()
    return tuple(await asyncio.to_thread(noted.copy().leases_of, token_id, HELD_LEASES_MAX))


async def delete_token_quota(request: Request) -> Response:
    await no_body(request)
    token_id = await _token_in_path(request)
    return await _change(request, SetTokenQuota(token_id, None))


async def _change(request: Request, command: SetPrefixQuota | SetTokenQuota) -> Response:
    result = await write(request, command)
    assert isinstance(result, QuotaChanged)
    return json_response(200, schemas.QuotaChanged(revision=result.revision))
