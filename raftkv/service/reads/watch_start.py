"""Chooses where a linearizable watch begins if its client names no revision.

The watch must not report a write that was acknowledged before its request, so it first passes a read barrier.
But it should report a write that its client sends right after the request, without waiting for the response.
That write can be applied before the barrier ends. So the starting point depends on the node's role:

    leader     its revision when the request arrived, provided that the barrier confirms its leadership
    follower   its revision after the barrier, or just before the first write that it has forwarded since
               the request arrived, if that write is already applied
"""

from __future__ import annotations

from raftkv.service.kv_service import KVService


class WatchStart:
    """Create it when the request arrives, and ask for the `position` after the read barrier."""

    def __init__(self, service: KVService) -> None:
        self._service = service
        self._arrived_at = service.machine.revision
        # A new leader is up to date once it has applied the first entry of its term, `inherited_index`.
        has_all_writes = service.leads and service.machine.applied_index >= service.consensus.inherited_index
        self._led_in_term = service.leadership.term if has_all_writes else None
        # Its `revision` is set once the next write that this node forwards has been applied.
        self._next_write = service.writes.next_forwarded()

    def position(self, start: bytes, end: bytes | None) -> int:
        """Returns the revision after which the changes of a watch on [start, end) begin."""
        machine = self._service.machine
        if self._led_in_term == self._service.leadership.term:
            position = self._arrived_at
        elif self._next_write.revision is not None:
            position = max(self._arrived_at, self._next_write.revision - 1)
        else:
            return machine.revision
        # If changes after `position` have been compacted already, the watch begins now.
        return machine.history.position_for(position, [(start, end)]) or machine.revision
