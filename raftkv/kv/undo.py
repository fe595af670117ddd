"""The undo log, which lets a transaction be rolled back.

A transaction writes to the items at once, so that each of its operations sees the effects of the earlier
ones. The history and the leases learn of those writes only at the commit. So a rollback has just two things
to undo: the writes to the items, and the leases that were created for keys with a time to live.
"""

from __future__ import annotations

from raftkv.kv.changes import Changes
from raftkv.kv.history import History
from raftkv.kv.leases import LeaseTable
from raftkv.kv.table import Table


class UndoLog:
    """What one transaction has done so far. The machine fills it, and drops it when the transaction ends."""

    __slots__ = ("changes", "created_leases")

    def __init__(self) -> None:
        self.changes = Changes()
        self.created_leases: list[int] = []  # by `Machine.add_own_lease`; they have no keys before the commit

    def roll_back(self, items: Table, leases: LeaseTable) -> None:
        """Restores the old records. It goes backwards, because a key may have changed more than once."""
        for _, key, old, _ in reversed(list(self.changes)):
            if old is None:
                items.delete(key)
            else:
                items.set(key, old)
        for lease_id in self.created_leases:
            leases.remove(lease_id)

    def commit(self, history: History, leases: LeaseTable) -> None:
        """Passes the net change of each key on to the history and the leases."""
        changes = self.changes.net()
        history.new.extend(changes)
        if leases.count:
            leases.move_all(changes.lease_moves())
        for lease_id in self.created_leases:
            lease = leases.get(lease_id)
            if lease is not None and not lease.keys:  # A later operation has replaced or deleted its key.
                leases.remove(lease_id)
