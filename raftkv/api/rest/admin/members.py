"""Handlers for leadership transfers and membership changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import msgspec

from raftkv.api.pipeline.request import Request, no_body, path_parameter, read_body
from raftkv.api.rest.schemas import node as schemas
from raftkv.api.wire.parsing import quoted
from raftkv.api.wire.responses import Response, json_response
from raftkv.errors import BadRequest, without_credentials
from raftkv.model import Member
from raftkv.net.addresses import parse_client_url, parse_name, parse_peer
from raftkv.raft.membership import Add, Change, Demote, Promote, Remove, Substitute


class TransferBody(msgspec.Struct, forbid_unknown_fields=True):
    to: str | None = None
    """Name of the new leader."""
    among: Annotated[list[str], msgspec.Meta(min_length=1)] | None = None
    """Instead of `to`, the candidates from which the cluster selects one."""


async def transfer_leadership(request: Request) -> Response:
    body = await read_body(
        request, TransferBody, '{"to": NAME}, {"among": [NAME, …]}, or nothing for the best voter'
    )
    if body.to is not None and body.among is not None:
        raise BadRequest("body: `to` and `among` are mutually exclusive; send only one of them")
    leadership = await request.service.transfer_leadership(body.to, body.among or ())
    assert leadership.leader is not None
    return json_response(200, schemas.Leadership(leader=leadership.leader, term=leadership.term))


class MemberBody(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    """Name of the new member."""
    peer: str
    """Its Raft address, as HOST:PORT."""
    client_url: str
    """The URL to which clients are sent."""
    auto_promote: bool = False
    """Promote it to a voter once it has caught up."""


async def add_member(request: Request) -> Response:
    body = await read_body(
        request,
        MemberBody,
        '{"name": NAME, "peer": HOST:PORT, "client_url": URL, "auto_promote": true or false}',
    )
    member = Member(
        _parsed("name", parse_name, body.name, "1 to 63 of A-Z a-z 0-9 _ . -, a letter or digit first"),
        _parsed("peer", parse_peer, body.peer, "HOST:PORT or [IPv6]:PORT"),
        _parsed("client_url", parse_client_url, body.client_url, "http(s)://HOST[:PORT]"),
    )
    request.audit_target = member.name
    return await _change(request, Add(member, body.auto_promote))


async def change_member(kind: type[Remove | Promote | Demote], request: Request) -> Response:
    await no_body(request)
    return await _change(request, kind(path_parameter(request, "name")))


class ReplaceBody(msgspec.Struct, forbid_unknown_fields=True):
    by: str
    """Name of the learner to promote."""


async def replace_member(request: Request) -> Response:
    body = await read_body(request, ReplaceBody, '{"by": NAME}')
    by = _parsed("by", parse_name, body.by, "the name of a learner")
    return await _change(request, Substitute(path_parameter(request, "name"), by))


async def _change(request: Request, change: Change) -> Response:
    dry_run: bool = request.query.get("dry_run", False)
    result = await request.service.change_membership(change, dry_run=dry_run, deadline=request.deadline)
    body = schemas.MembershipChange(
        dry_run=dry_run,
        before=result.before,
        after=result.after,
        auto_restore=request.service.consensus.status().auto_restore.enabled,
    )
    return json_response(200, body)


def _parsed(field: str, parse: Callable[[str], str], text: str, allowed: str) -> str:
    try:
        return parse(text)
    except ValueError as error:
        shown, reason = quoted(without_credentials(text)), without_credentials(str(error))
        raise BadRequest(f"body.{field}: {shown}: {reason}; expected {allowed}") from None
