"""Mutants that only the runs with the store's operator detect (`store_world.py`). Each reverts a bug fix."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.backup import stores
from raftkv.backup.buckets import timeouts
from raftkv.backup.expiry import agreed_retention, restorable
from raftkv.backup.layout import snapshots, stored_log
from raftkv.backup.reading import timeline
from raftkv.backup.repair import backups, migration, replica
from raftkv.backup.tiered import mirror_writer, offload, store
from raftkv.service import reservations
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
        (
            Edit(migration.Migration, "_copy", "sources=sources", "sources=()"),
            Edit(migration.Migration, "_check_loss", "set(lost) <= set(record.accepted)", "True"),
        ),
        episode="move",
        seed=18,
    ),
    Mutant(
        "mirror-reflects-the-store",
        "the mirror deletes the backups that the store lacks",
        (
            Edit(
                backups.StoredBackups,
                "prune",
                "keep, now_log_ms=now_log_ms",
                "type(keep)(0), now_log_ms=now_log_ms",
            ),
        ),
        episode="lose_the_store",
        seed=50,
    ),
    Mutant(
        "old-disks-reuse-numbers",
        "nodes that were started from older disks write objects under numbers that are taken",
        (
            *(
                Edit(
                    module, "reserving", "return ReserveUniqueObject(", "return ReserveObject(size, ttl_ms) #"
                )
                for module in (reservations, offload)
            ),
            Edit(store.ValueStore, "check_identity", "self.check_history()", "pass"),
            Edit(store.ValueStore, "wait_until_writable", "not backup.log_shipper.was_confirmed", "False"),
        ),
        episode="old_disks",
        seed=7,
    ),
    Mutant(
        "mover-ignores-the-mirror",
        "values leave memory while the mirror is down",
        (
            Edit(offload.Offloader, "_is_mirror_unavailable", "self._store.mirror.is_failing", "False"),
            Edit(offload.Offloader, "_pack", "self._store.stores.mirror is not None", "False"),
        ),
        episode="lose_the_store_while_the_mirror_is_down",
        seed=26,
    ),
    Mutant(
        "upload-skips-the-mirror",
        "a large value is acknowledged while only the store has it",
        (Edit(mirror_writer.MirrorWriter, "takes_uploads", "membership.copies", "False"),),
        episode="lose_the_store",
        seed=68,
    ),
    Mutant(
        "leader-forgets-the-mirror",
        "a node without --mirror takes no notice of the other members' mirror",
        (
            Edit(
                mirror_writer.MirrorWriter, "named_only_by_others", "self._stores.mirror is not None", "True"
            ),
        ),
        episode="forget_the_mirror",
        seed=435,
    ),
    Mutant(
        "one-node-moves-the-cluster",
        "a leader with outdated flags takes the cluster back to the old store",
        (
            Edit(migration.Migration, "_should_switch", "self._is_alias or", "True or"),
            Edit(migration.Migration, "_wait_until_found", "self._is_alias or", "True or"),
        ),
        episode="move_and_forget_a_node",
        seed=34,
    ),
    Mutant(
        "unreadable-part-is-an-outage",
        "a part that can't be read counts as a failure of the whole store",
        (Edit(timeouts.ObjectErrors, "read", "or not self._responds()", "or True"),),
        episode="bad_sectors",
        seed=206,
    ),
    Mutant(
        "full-store-frees-nothing",
        "a deleted value is freed only after a newer snapshot is in the store",
        (Edit(restorable.Restorable, "has_expired", "retired.time_ms < self.expired_ms", "False"),),
        episode="fill_the_store",
        seed=0,
    ),
    Mutant(
        "backup-shares-lost-chunks",
        "a new snapshot shares chunks without confirming that the store still has them",
        (Edit(snapshots.PublishedSnapshots, "_claim", "overlap is not None and not", "False and not"),),
        episode="back_up_after_a_loss",
        seed=36,
    ),
    Mutant(
        "leader-applies-its-own-window",
        "a member with a shorter --backup-window deletes backups when it leads",
        (Edit(agreed_retention.AgreedRetention, "update", "longest(list(by_member.values()))", "self.own"),),
        episode="shorten_one_window",
        seed=4,
    ),
    Mutant(
        "url-identifies-a-store",
        "a node takes its own store for the cluster's if the two have one URL",
        (Edit(stores.Stores, "_routes", "sorted(routes,", "sorted(routes[:1],"),),
        episode="fail_over_to_a_twin",
        seed=1,
    ),
    Mutant(
        "quiet-log-never-expires",
        "a range is sealed only when it is full",
        (Edit(stored_log.StoredLog, "add", "addition.snapshot", "None"),),
        episode="expire",
        seed=29,
    ),
    Mutant(
        "status-ignores-lost-values",
        "the restorable spans include moments whose values no store has",
        (Edit(timeline, "without", "not hole.overlaps(begin.index, end.index)", "True"),),
        episode="lose_a_value",
        seed=85,
    ),
    Mutant(
        "blocked-object-is-an-outage",
        "a request that times out always counts as a failure of the whole store",
        (Edit(timeouts.ObjectErrors, "_concerns_object", "self._responds()", "False"),),
        episode="block_an_object",
        seed=9,
    ),
    Mutant(
        "listing-proves-a-loss",
        "an object that a listing omits is recorded as lost without being read",
        (
            Edit(
                replica.Replica,
                "_supply_parts",
                "if reads or not",
                "if settings.is_primary and part not in self.objects.list_parts().get(number, ()):\n"
                "                raise self.objects.lost(number, part, 'missing', 'is missing')\n"
                "            if reads or not",
            ),
        ),
        episode="shorten_listings",
        seed=32,
    ),
    Mutant(
        "timeouts-are-fixed",
        "a transfer has the same timeout whatever its size",
        (Edit(timeouts.AdaptiveTimeout, "transfer", "size < MEASURED_BYTES_MIN", "True"),),
        episode="thin_a_link",
        seed=44,
    ),
)
read_sources(MUTANTS)
