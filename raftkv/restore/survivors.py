"""Counts what a restored cluster will serve, which is less than the state that was read if locks were held.

After a manual restore, its first leader revokes every lease that holds a lock or waits for one
(`raftkv/raft/requests/first_commands.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftkv.kv.machine import Machine


class Survivors(NamedTuple):
    keys: int
    leases: int


def count_survivors(machine: Machine, report: Callable[[str], None]) -> Survivors:
    """Also reports what will be revoked, if anything."""
    revoked = list(filter(None, map(machine.leases.get, machine.leases.with_locks())))
    revoked_keys = sum(lease.keys for lease in revoked)
    if revoked:
        report(
            f"not restored: the leases that held or awaited a lock ({len(revoked)}), and the keys attached "
            f"to them ({revoked_keys})"
        )
    return Survivors(machine.keys - revoked_keys, machine.leases.count - len(revoked))
