"""Mutants that only the runs with the store's operator detect (`store_world.py`). Each reverts a bug fix."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.backup import mirror, restorable
from raftkv.service import reservations
from raftkv.values import move, mover, objects, store
from tests.sim import mutants
from tests.sim.mutants import Edit, read_sources
from tests.sim.program.store_world import Story


@dataclass(frozen=True, slots=True)
class Mutant(mutants.Mutant):
    episode: str = ""

    def can_show(self, seed: int) -> bool:
        return Story.of(seed).episodes[0] == self.episode


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        "move-copies-no-values",
        "the cluster adopts a store without copying the objects that it lacks",
        (Edit(move._Filler, "fill", "if number not in self._complete}", "if False}"),),
        episode="move",
    ),
    Mutant(
        "mirror-reflects-the-store",
        "the mirror deletes the backups that the store lacks",
        (
            Edit(
                mirror.BackupMirror,
                "prune",
                "self.snapshots.prune(keep,",
                "self.snapshots.prune(type(keep)(0),",
            ),
        ),
        episode="lose_the_store",
    ),
    Mutant(
        "old-disks-reuse-numbers",
        "nodes that were started from older disks write objects under numbers that are taken",
        (
            Edit(reservations.Reservation, "cover", "self._service.leadership.level", "5"),
            Edit(mover.Mover, "_pack", "RESERVATION_MS, self._store.level", "RESERVATION_MS, 5"),
            Edit(store.ValueStore, "check_identity", "self.check_history()", "pass"),
        ),
        episode="old_disks",
    ),
    Mutant(
        "mover-ignores-the-mirror",
        "values leave memory while the mirror is down",
        (
            Edit(mover.Mover, "_mirror_is_out_of_reach", "self._store.mirror_is_failing", "False"),
            Edit(mover.Mover, "_pack", "self._store.stores.mirror is not None", "False"),
        ),
        episode="lose_the_store_while_the_mirror_is_down",
    ),
    Mutant(
        "leader-forgets-the-mirror",
        "a node without --mirror takes no notice of the other members' mirror",
        (Edit(store.ValueStore, "missing_mirrors", "self.stores.mirror is not None", "True"),),
        episode="forget_the_mirror",
    ),
    Mutant(
        "one-node-moves-the-cluster",
        "a leader with outdated flags takes the cluster back to the old store",
        (
            Edit(move.Move, "_is_agreed", "2 * sum(in_favour) > len(in_favour)", "True"),
            Edit(move.Move, "_wait_until_found", "2 * len(blind) < len(membership.voters)", "True"),
        ),
        episode="move_and_forget_a_node",
    ),
    Mutant(
        "unreadable-part-is-an-outage",
        "a part that can't be read counts as a failure of the whole store",
        (Edit(objects.Objects, "__init__", "ObjectErrors(bucket)", "bucket"),),
        episode="bad_sectors",
    ),
    Mutant(
        "full-store-frees-nothing",
        "a deleted value is freed only after a newer snapshot is in the store",
        (Edit(restorable.Restorable, "has_expired", "retired.time_ms < self.expired_ms", "False"),),
        episode="fill_the_store",
    ),
)
read_sources(MUTANTS)
