"""Lists the leases and lease keys that the caller may see. Both APIs use it, and it works in steps."""

from __future__ import annotations

from contextlib import closing
from typing import Final

from raftkv.api.request import Request
from raftkv.kv.leases import Lease
from raftkv.kv.record import Key

PER_STEP: Final = 1_000  # leases or keys


async def visible_leases(request: Request, after: int, count: int) -> list[Lease]:
    """Returns up to `count` leases whose ids follow `after`.

    Anyone who knows the id of an empty lease can revoke it, or attach keys so that its owner can no longer
    renew it. So only callers that may read everything see such leases, or get their ids as a page's cursor.
    """
    visible: list[Lease] = []
    while len(visible) < count:
        leases = request.service.machine.leases
        page = leases.after(after, PER_STEP)
        if not page:
            break
        for lease in page:
            keys = leases.keys_of(lease.id, 1)
            if request.caller.may("read", keys[0]) if keys else request.caller.may_all("read", b""):
                visible.append(lease)
        after = page[-1].id
        await request.turn()
        request.admission.recheck_token(request.caller)
    return visible[:count]


async def visible_keys(request: Request, lease: int) -> list[Key]:
    """Returns the keys that are attached to the lease now, in order."""
    visible: list[Key] = []
    with closing(request.service.machine.leases.keys_in_steps(lease, PER_STEP)) as steps:
        for keys in steps:
            visible += (key for key in keys if request.caller.may("read", key))
            await request.next_turn()
    return visible
