"""The steps that all reads share: the read barrier and the long poll."""

from __future__ import annotations

from time import monotonic

from raftkv.api.request import Call
from raftkv.errors import BadRequest
from raftkv.service.past import check_after
from raftkv.service.reads import Freshness
from raftkv.wire.responses import Answer


async def reach(call: Call, *, is_long: bool = True) -> None:
    """Waits until this node's state is as fresh as the request requires. If the response may be large
    (`is_long`), also waits for the caller's turn."""
    freshness: Freshness = call.freshness()
    stale = freshness.consistency == "stale"
    if freshness.max_staleness_ms is not None and not stale:
        raise BadRequest(
            "query parameter max_staleness_ms: a linearizable read is never stale; "
            "allowed with consistency=stale"
        )
    call.add_header("Raftkv-Consistency", freshness.consistency)
    await call.service.reach(freshness, timeout_s=call.timeout_s)
    if is_long:
        await call.turn()
    call.admission.still(call.caller)
    if stale:
        call.add_header("Raftkv-Applied-Revision", str(call.service.machine.revision))


async def has_changed(call: Call, start: bytes, end: bytes | None) -> bool:
    """Waits for a change if the request is a long poll (`after`). Returns False if the wait times out."""
    after = call.query.get("after")
    if after is None:
        return True
    service = call.service
    after = check_after(service.machine, after, linearizable=call.freshness().consistency == "linearizable")
    began = monotonic()
    changed = await service.watches.changed(((start, end),), after, timeout_s=call.timeout_s)
    call.waited(monotonic() - began)
    if changed:  # the change may have woken many requests
        await call.turn()
    call.admission.still(call.caller)
    return changed


def not_changed(revision: int) -> Answer:
    """Returns a 304 response with `revision` as the ETag."""
    return Answer(304, headers=(("ETag", f'"{revision}"'),))
