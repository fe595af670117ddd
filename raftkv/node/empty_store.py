"""Lets members without `--auto-restore` bootstrap an empty cluster only beside an empty backup store.

Empty disks don't prove that a cluster is new: they may be lost, or merely not mounted. An empty cluster would
look healthy, have none of the keys, and issue the old fencing tokens again. A restore would discard whatever
the backup is missing. Waiting discards nothing, so the members wait for their operator.

Any backup counts, not only one with the same members, because a recovery often has new addresses.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftkv.backup.layout.store import BackupStore
from raftkv.backup.tiered.objects import clusters_with_values
from raftkv.errors import RaftkvError
from raftkv.node.peers.forming import NO_BACKUP, UNDECIDED, Action, Forming
from raftkv.node.threads import Executors
from raftkv.system.clock import now_s

log = logging.getLogger("raftkv.backup")

POLL_S: Final = 0.05
RECHECK_S: Final = 2.0


class EmptyStoreCheck:
    """Tells `forming` whether all `stores` are empty, and passes the actions that result to `act`."""

    def __init__(
        self,
        stores: Sequence[BackupStore],
        executors: Executors,
        forming: Forming,
        act: Callable[[Sequence[Action]], None],
    ) -> None:
        self._stores = stores
        self._executors = executors
        self._forming = forming
        self._act = act
        self._obstacle = ""  # what the latest check has found
        self._checked_disks: dict[str, str] = {}  # the members' disks when it began
        self._due_at = 0.0

    @property
    def waiting_for(self) -> str:
        """Describes what prevents the bootstrap, or is empty if the node waits for something else."""
        return self._obstacle if self._forming.all_are_empty else ""

    async def step(self) -> float | None:
        """A job for the supervisor. It ends once the node has a cluster."""
        forming, disks = self._forming, self._forming.connected_disks
        if not forming.is_empty:
            return None
        if not forming.all_are_empty:
            self._checked_disks = {}
            return POLL_S
        if disks == self._checked_disks and now_s() < self._due_at:
            return POLL_S
        obstacle = await self._executors.call("mark-store", partial(find_obstacle, self._stores))
        self._checked_disks, self._due_at = disks, now_s() + RECHECK_S
        # A member that was replaced meanwhile may have formed a cluster and made a backup.
        if forming.all_are_empty and disks == forming.connected_disks:
            if obstacle and obstacle != self._obstacle:
                log.error("bootstrap_blocked node=%s: waiting for %s", forming.identity.name, obstacle)
            self._obstacle = obstacle
            self._act(forming.inspected(UNDECIDED if obstacle else NO_BACKUP))
        return POLL_S


def find_obstacle(stores: Sequence[BackupStore]) -> str:
    """Returns what to wait for and how to resolve that, or "" if the stores are readable and empty. The first
    is the backup store, and any other its mirror. Blocks."""
    for flag, store in zip(("--snapshots", "--mirror"), stores, strict=False):
        try:
            # A store lists a cluster only after its offloaded values were copied there.
            clusters = store.clusters() or sorted(clusters_with_values(store.bucket))
            if not clusters:
                store.check_mounted()
        except RaftkvError as error:
            return (
                f"access to {store.url}, because a new cluster starts only if that has no backup: {error}. "
                f"Restore the access, or correct {flag}"
            )
        if clusters:
            return (
                f"its data: every member's data directory is empty, but {store.url} has a backup of cluster "
                f"{', '.join(clusters)}. If the members' disks still exist, mount them. To restore the "
                "backup, restart every node with --auto-restore, or stop the nodes, move their new data "
                f"directories aside, and run `raftkv backup restore {store.options}`. To start a new, empty "
                f"cluster, set {flag} to an empty location"
            )
    return ""
