"""What every read has in common: how fresh it is, and the long poll."""

from __future__ import annotations

from time import monotonic

from raftkv.api.request import Call
from raftkv.errors import BadRequest
from raftkv.service.past import check_after
from raftkv.service.reads import Freshness
from raftkv.wire.responses import Answer


async def reach(call: Call, *, is_long: bool = True) -> None:
    """Returns when this node's state is as fresh as the request asks. If the answer may be a long one, it is
    the caller's turn then."""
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
    """A long poll (with `after`) waits here for a change. False: nothing has changed in time."""
    after = call.query.get("after")
    if after is None:
        return True
    service = call.service
    after = check_after(service.machine, after, linearizable=call.freshness().consistency == "linearizable")
    began = monotonic()
    changed = await service.watches.changed(((start, end),), after, timeout_s=call.timeout_s)
    call.waited(monotonic() - began)
    if changed:  # perhaps for many others too
        await call.turn()
    call.admission.still(call.caller)
    return changed


def not_changed(revision: int) -> Answer:
    """The answer 304, with `revision` as the ETag."""
    return Answer(304, headers=(("ETag", f'"{revision}"'),))
