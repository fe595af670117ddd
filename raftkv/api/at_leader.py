"""Serves a request that may need the leader.

The handler runs on this node first, and raises NotLeader if only the leader can serve the request.
`Request.routing` says what happens then:

    forward    the whole request is relayed to the leader (`relay/`), whose response the client gets
    redirect   307, with the leader's URL
    local      503 not_leader
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftkv.api.relay.relay import Relay
from raftkv.api.request import Request, Streamed
from raftkv.api.steps import error_response
from raftkv.errors import NoLeader, NotLeader, RaftkvError
from raftkv.levels import WITH_HISTORY
from raftkv.service.consensus import Consensus
from raftkv.service.reads import LINEARIZABLE
from raftkv.system.clock import seconds_until
from raftkv.wire.parsing import origin_form
from raftkv.wire.responses import JSON, Response, encode_json

HISTORY_POLL_S: Final = 0.01  # between checks of `awaits_history`


async def serve_or_relay(request: Request, relay: Relay) -> Response | Streamed:
    """Returns this node's response or the leader's. Raises the errors of the handler and of the relay."""
    try:
        return await _serve_with_leader(request)
    except NotLeader as error:
        response = instead_of_relay(request, error)
    return response or await _relay(request, relay)


def instead_of_relay(request: Request, error: NotLeader) -> Response | None:
    """Returns a redirect or an error as `Request.routing` says, or None if the request is to be relayed."""
    routing = request.routing
    if routing == "forward":
        return None
    return error_response(request, error) if routing == "local" else _redirect(request.target, error)


def awaits_history(consensus: Consensus) -> bool:
    """Whether the cluster has a history, but this node has yet to apply the entry that begins it. That is
    so just after a start, when the node would reject every write but a plain put."""
    return consensus.machine.open_history.window is None and consensus.leadership.level >= WITH_HISTORY


async def _serve_with_leader(request: Request) -> Response | Streamed:
    """Runs the handler, and lets the request wait out an election or a handover.

    A write waits before its handler runs, which may consume the body. A read is repeated instead, because
    only its handler knows whether it needs a leader."""
    consensus, effect = request.pipeline.service.consensus, request.route.effect
    if effect == "write" and consensus.leadership_moves:
        await consensus.wait_for_leader(deadline=request.deadline)
    while effect == "write" and awaits_history(consensus) and seconds_until(request.deadline):
        if consensus.leadership.leader is None:
            break
        await asyncio.sleep(HISTORY_POLL_S)
    try:
        return await request.serve()
    except NoLeader as error:
        if effect != "read" or not consensus.leadership_moves:
            raise
        no_leader = error.bare()  # Compiled code must not await while it handles an exception.
    await consensus.wait_for_leader(deadline=request.deadline)
    if request.service.leadership.leader is None:
        raise no_leader
    return await request.serve()


async def _relay(request: Request, relay: Relay) -> Response | Streamed:
    """Relays the request to the leader.

    After a change of users or roles through etcd's API, this also waits until the change is applied here.
    etcd's clients expect it to be in effect on the member that acknowledged it.
    """
    response = await relay.relay(request)
    route = request.route
    if not request.endpoint.is_native and (route.access, route.effect) == ("cluster", "write"):
        with suppress(RaftkvError):  # the change is made in any case
            await request.service.read_barrier(LINEARIZABLE, deadline=request.deadline)
    return response


def _redirect(target: bytes, error: NotLeader) -> Response:
    """Redirects to the leader's advertised URL, with the path and query unchanged."""
    body = encode_json({"leader": error.leader, "location": error.leader_url})
    return Response(307, body, JSON, (("Location", error.leader_url + origin_form(target)),))
