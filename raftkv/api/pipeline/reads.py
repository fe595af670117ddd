"""The steps that all reads share: the read barrier and the long poll."""

from __future__ import annotations

from time import monotonic

from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.reader import RangeView
from raftkv.api.pipeline.request import Request
from raftkv.api.wire.responses import Response
from raftkv.errors import BadRequest
from raftkv.kv.machine import Machine
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.service.reads.past import check_after
from raftkv.service.watch_feeds import Range

LONG_POLL_GRACE_S = 0.25  # extra time to respond with a change that arrives just before the deadline


async def read_barrier(request: Request, *, is_long: bool = True) -> None:
    """Waits until this node's state is as fresh as the request requires. If the response may be large
    (`is_long`), also waits for a time slice."""
    freshness = request.parsed.freshness
    stale = freshness.consistency == "stale"
    if freshness.max_staleness_ms is not None and not stale:
        raise BadRequest(
            "query parameter max_staleness_ms: a linearizable read is never stale; it requires "
            "consistency=stale"
        )
    request.add_header("Raftkv-Consistency", freshness.consistency)
    await request.read_barrier(freshness)
    if is_long:
        await time_slices.take(request)
    request.recheck_rights()
    if stale:
        request.add_header("Raftkv-Applied-Revision", str(request.service.machine.revision))


async def linearizable_read(request: Request) -> Machine:
    """Returns the state after a read barrier, whatever the query says. Raises Unauthenticated if the caller's
    token was revoked meanwhile."""
    await request.read_barrier(LINEARIZABLE)
    request.recheck_rights()
    return request.service.machine


async def leader_read(request: Request) -> Machine:
    """Like `linearizable_read`, on the leader. A follower raises NotLeader, which causes the request to be
    relayed to the leader."""
    request.service.check_leads()
    return await linearizable_read(request)


async def has_changed(request: Request, keys: RangeView, within: Range) -> bool:
    """Waits for a change of those `keys` that are `within` a range, if the request is a long poll (`after`).
    Returns False if the wait times out, and True immediately for any other request."""
    after = request.query.get("after")
    if after is None:
        return True
    linearizable = request.parsed.freshness.consistency == "linearizable"
    after = check_after(keys.machine, after, *within, linearizable=linearizable)
    began = monotonic()
    changed = await request.wait(keys.changed(after, request.deadline, within, request.query.get("glob")))
    request.exclude_from_latency(monotonic() - began)
    if changed:  # the change may have woken many requests
        request.extend_deadline(LONG_POLL_GRACE_S)
        await time_slices.take(request)
    else:
        request.refund_if_waited()
    request.recheck_rights()
    return changed


def name_cluster(request: Request) -> None:
    """Tells a client that will come back with a revision which cluster that revision belongs to."""
    if cluster := request.service.leadership.cluster:
        request.add_header("Raftkv-Cluster", cluster)


def not_changed(revision: int) -> Response:
    """Returns a 304 response with `revision` as the ETag."""
    return Response(304, headers=(("ETag", f'"{revision}"'),))
