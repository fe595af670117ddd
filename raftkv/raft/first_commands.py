"""The commands that a new leader logs ahead of every client's write. Sans-IO.

The first one sets the history's window, the leader's clock and the cluster's level. If the state was restored
from another cluster, the leader then **adopts** it: revisions jump ahead (`kv/bounds.py`), and every lease
that holds a lock or waits for one is revoked. The restore may have rolled back the release of that lock, and
a former holder must not get it back. No linearizable read is served until the adoption is applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from raftkv.kv.history import Window
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Adopt, BeginTerm, Command, EndLease, KeepHistory
from raftkv.levels import WITH_LOGGED_LEASES

REVOKED_PER_ENTRY: Final = 100_000  # leases in one entry, which then has 2 MB


class FirstCommands:
    """`cluster` is the id of this node's cluster."""

    def __init__(self, machine: Callable[[], Machine], cluster: str) -> None:
        self._machine = machine
        self._cluster = cluster
        self.awaits_adoption = self._is_restored()
        # Finding them reads every leased key, which would cost a new leader its first heartbeats.
        self._locked_leases = machine().leases.with_locks() if self.awaits_adoption else []

    def entries_applied(self) -> None:
        if self.awaits_adoption and not self._is_restored():
            self.awaits_adoption = False
            self._locked_leases = []

    def entries(
        self, window: Window, lasting: Window | None, level: int, time_ms: int
    ) -> Iterator[list[Command]]:
        """Yields the commands of each entry to append. `lasting` is the history's window for etcd's clients,
        and `time_ms` the Unix time."""
        machine = self._machine()
        if level >= WITH_LOGGED_LEASES:
            yield [BeginTerm(*window, time_ms, lasting=lasting)]
        else:
            yield [KeepHistory(*window, time_ms)]
        if machine.history.cluster == self._cluster:
            return
        adopt = Adopt(self._cluster, machine.history.adoption_point(machine.revision, time_ms))
        leases = filter(None, map(machine.leases.get, self._locked_leases))
        commands: list[Command] = [adopt, *(EndLease(lease.id, granted=lease.granted) for lease in leases)]
        for at in range(0, len(commands), REVOKED_PER_ENTRY):
            yield commands[at : at + REVOKED_PER_ENTRY]

    def _is_restored(self) -> bool:
        return self._machine().open_history.cluster not in ("", self._cluster)
