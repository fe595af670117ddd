"""Reads the facts on which `--auto-restore` decides (`raftkv/restore/automatic.py`)."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.backup.buckets.bucket import RECORD
from raftkv.backup.layout.markers import load_move
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import BackupHistory, Target
from raftkv.backup.reading.survey import Survey, read_survey
from raftkv.backup.reading.timeline import Timeline
from raftkv.backup.reading.tokens import staleness_of
from raftkv.backup.tiered.objects import parse_part_name
from raftkv.errors import RaftkvError
from raftkv.restore.automatic import LOST_MIRROR, Competing, Current, Empty, Incomplete, Inspection
from raftkv.restore.later_writes import OpenStore
from raftkv.restore.restore_plan import automatic_plan
from raftkv.restore.source_check import LossPolicy, SourceCheck


def inspect_store(url: str, open_store: OpenStore, *, mirror_url: str = "", instance: str = "") -> Inspection:
    """`instance` is the ID of this node's disk. Raises RaftkvError if the store can't be read."""
    with open_store(url) as store:
        survey = read_survey(store)
        clusters = _clusters_with_backups(store, survey, instance)
        reasons = list(_check_store(store, survey, has_backups=bool(clusters)))
        mirror_id = None
        if mirror_url:
            try:
                with open_store(mirror_url) as mirror:
                    mirror_id = mirror.id()
                    if not clusters and mirror.clusters():
                        reasons.append(
                            f"{store.url} has no backup, but its mirror {mirror.url} has: check that the "
                            "backup store is mounted"
                        )
                    elif not clusters:
                        mirror.check_mounted()
            except RaftkvError as error:
                reasons.append(f"the mirror may have later writes, but can't be read: {error}. {LOST_MIRROR}")
        if reasons:
            return Inspection(store.options, Incomplete(tuple(reasons)))
        if not clusters:
            store.check_mounted()
            return Inspection(store.options, Empty())
        branches = {each: _branches_of(survey, each) for each in clusters if not survey.successors(each)}
        current = [cluster for cluster, others in branches.items() if not others]
        if len(current) != 1:
            return Inspection(store.options, Competing(set(branches).union(*branches.values()) or clusters))
        if others := [each for each in clusters if survey.may_be_current(each, current[0])]:
            return Inspection(store.options, Competing({*current, *others}))
        found = _examine(store, current[0], url, open_store, mirror_url, is_mirror_empty=mirror_id is None)
        return Inspection(store.options, found)


def _branches_of(survey: Survey, cluster: str) -> list[str]:
    """Raises RaftkvError if a plan that matters can't be read."""
    for fork in survey.forks(cluster):
        if error := survey.facts[fork.cluster].plan_error:
            raise error
    return [each.cluster for each in survey.branches_of(cluster, lambda _: None)]


def _check_store(store: BackupStore, survey: Survey, *, has_backups: bool) -> Iterator[str]:
    if store.id() is not None:
        yield from _unfinished_copies(store, survey, has_backups=has_backups)
    elif not has_backups and store.bucket.load(RECORD) is not None:
        yield f"the list of clusters in {store.url} is damaged"


def _unfinished_copies(store: BackupStore, survey: Survey, *, has_backups: bool) -> Iterator[str]:
    """A move and a new mirror copy all offloaded values first, and only then does the store list the cluster.
    Beside a backup, values alone mean nothing, because a restore that has not finished leaves them too."""
    names = store.bucket.names("")
    moved = {name.removesuffix(".move") for name in names if name.endswith(".move")}
    with_values = set() if has_backups else {part.cluster for part in map(parse_part_name, names) if part}
    for cluster in sorted((moved | with_values) - set(survey.stored)):
        previous = load_move(store, cluster).document.needed
        if (previous or cluster in with_values) and not survey.successors(cluster):
            yield (
                f"{store.url} has an unfinished copy of cluster {cluster}. To restore that cluster, set "
                f"--snapshots to {previous[0].url if previous else 'the store that it came from'}. "
                f"Otherwise, delete the copy with `raftkv backup remove-cluster {cluster} {store.options} "
                "--delete-values`"
            )


def _clusters_with_backups(store: BackupStore, survey: Survey, instance: str) -> list[str]:
    return [
        cluster
        for cluster in survey.stored
        if survey.originals(cluster).isdisjoint(survey.stored)
        and not _is_unfinished_restore(store, survey.backup(cluster), instance)
    ]


def _is_unfinished_restore(store: BackupStore, backup: Timeline, instance: str) -> bool:
    """Whether an automatic restore was interrupted while it uploaded the cluster's first snapshot, so that
    the cluster has never run. Having no backup doesn't prove that, because the backup may have been lost."""
    plan = automatic_plan(store.bucket, backup.cluster)
    if plan is None or backup.last_index or backup.catalogue.log:
        return False
    is_for_this_disk = instance in dict(plan.membership.instances).values()
    return is_for_this_disk or any(upload.state == "uploading" for upload in backup.catalogue.uploads)


def _examine(
    store: BackupStore,
    cluster: str,
    url: str,
    open_store: OpenStore,
    mirror_url: str,
    *,
    is_mirror_empty: bool,
) -> Current:
    backup, warnings = BackupHistory(store, cluster), list[str]()
    if (membership := backup.last_membership()) is None:
        return Current(cluster)
    if backup.ambiguity:
        return Current(cluster, possible_losses=(backup.ambiguity,))
    policy = LossPolicy(other_stores=(mirror_url,), warn=warnings.append)
    check = SourceCheck(store, url, Target(cluster=cluster), lambda _: None, is_drill=False)
    check.find_possible_losses(url, policy, open_store)
    losses = filter(None, (*check.losses, *warnings, staleness_of(backup)))
    return Current(
        cluster,
        members=membership.members,
        membership=membership,
        is_mirror_missing=bool(mirror_url and is_mirror_empty and membership.copies),
        possible_losses=tuple(dict.fromkeys(losses)),
    )
