"""Reads the facts on which `--auto-restore` decides (`raftkv/backup/restore/automatic.py`)."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.backup.buckets.bucket import RECORD, layers_of
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.lineage import automatic_fork, original_of
from raftkv.backup.layout.markers import load_move
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.restore.automatic import StoredCluster, Survey
from raftkv.backup.restore.recovery import History, Lineages, Target
from raftkv.backup.restore.restore_plan import automatic_plan
from raftkv.backup.restore.timeline import Timeline
from raftkv.backup.restore.tokens import staleness_of
from raftkv.backup_restore.branches import find_branches
from raftkv.backup_restore.later_writes import OpenStore
from raftkv.backup_restore.source_check import LossPolicy, SourceCheck
from raftkv.errors import RaftkvError
from raftkv.tiered.objects import parse_part_name

_LOST_MIRROR = "If the mirror is permanently lost, start the nodes without --mirror"


def survey_store(url: str, open_store: OpenStore, *, mirror_url: str = "", instance: str = "") -> Survey:
    """`instance` is the ID of this node's disk. Raises RaftkvError if the store can't be read."""
    with open_store(url) as store:
        clusters, doubts, mirror_id = _clusters_with_backups(store, instance), [], None
        if not clusters and store.id() is None and store.bucket.load(RECORD) is not None:
            doubts.append(f"the list of clusters in {store.url} is damaged")
        if store.id() is not None:
            doubts += _unfinished_copies(store, has_backups=bool(clusters))
        if mirror_url:
            try:
                with open_store(mirror_url) as mirror:
                    mirror_id = mirror.id()
                    if not clusters and mirror.clusters():
                        doubts.append(
                            f"{store.url} has no backup, but its mirror {mirror.url} has: check that the "
                            "backup store is mounted"
                        )
                    elif not clusters:
                        _check_mounted(mirror)
            except RaftkvError as error:
                doubts.append(f"the mirror may have later writes, but can't be read: {error}. {_LOST_MIRROR}")
        if not clusters and not doubts:
            _check_mounted(store)
        reader = _Reader(store, url, open_store, mirror_url, is_mirror_empty=mirror_id is None)
        return Survey(store.options, tuple(map(reader.describe, clusters)), tuple(doubts))


def _unfinished_copies(store: BackupStore, *, has_backups: bool) -> Iterator[str]:
    """A move and a new mirror copy all offloaded values first, and only then does the store list the cluster.
    Beside a backup, values alone mean nothing, because a restore that has not finished leaves them too."""
    names, lineages = store.bucket.names(""), Lineages(store)
    moved = {name.removesuffix(".move") for name in names if name.endswith(".move")}
    with_values = set() if has_backups else {part.cluster for part in map(parse_part_name, names) if part}
    for cluster in sorted((moved | with_values) - set(store.clusters())):
        previous = load_move(store, cluster).document.needed
        if (previous or cluster in with_values) and not lineages.successors(cluster):
            source = previous[0].url if previous else "the store that it came from"
            yield (
                f"{store.url} has an unfinished copy of cluster {cluster}. To restore that cluster, set "
                f"--snapshots to {source}. Otherwise, delete the copy with `raftkv backup remove-cluster "
                f"{cluster} {store.options} --delete-values`"
            )


def _check_mounted(store: BackupStore) -> None:
    """A missing pool or bucket fails every read, whereas an unmounted directory reads as empty."""
    *_, bucket = layers_of(store.bucket)
    if isinstance(bucket, DirectoryBucket) and store.id() is None:
        bucket.check_mounted()


def _clusters_with_backups(store: BackupStore, instance: str) -> list[str]:
    stored, lineages = store.clusters(), Lineages(store)
    return [
        cluster
        for cluster in stored
        if not any(original_of(store, each) in stored for each in lineages.of(cluster))
        and not _is_unfinished_restore(store, cluster, instance)
    ]


def _is_unfinished_restore(store: BackupStore, cluster: str, instance: str) -> bool:
    """Whether an automatic restore was interrupted while it uploaded the cluster's first snapshot, so that
    the cluster has never run. Having no backup doesn't prove that, because the backup may have been lost."""
    plan = automatic_plan(store.bucket, cluster)
    if plan is None or (backup := Timeline(store, cluster)).last_index or backup.catalogue.log:
        return False
    is_for_this_disk = instance in dict(plan.membership.instances).values()
    return is_for_this_disk or any(upload.state == "uploading" for upload in backup.catalogue.uploads)


class _Reader:
    def __init__(
        self, store: BackupStore, url: str, open_store: OpenStore, mirror_url: str, *, is_mirror_empty: bool
    ) -> None:
        self._store, self._url, self._open_store = store, url, open_store
        self._mirror_url, self._is_mirror_empty = mirror_url, is_mirror_empty
        self._lineages = Lineages(store)

    def describe(self, cluster: str) -> StoredCluster:
        if self._lineages.successors(cluster):
            return StoredCluster(cluster, is_replaced=True)
        backup, doubts = History(self._store, cluster), list[str]()
        ancestors = self._lineages.of(cluster) - {cluster}
        branches = find_branches(self._store, cluster, ancestors, backup.last_revision, doubts.append, backup)
        rivals = {*(branch.backup.cluster for branch in branches), *self._undecided_rivals(cluster)}
        membership = backup.last_membership()
        if rivals or membership is None:
            return StoredCluster(cluster, rivals=tuple(sorted(rivals)))
        if self._mirror_url and self._is_mirror_empty and membership.copies:
            doubts.append(f"its mirror was not found: check that it is mounted. {_LOST_MIRROR}")
        doubts += filter(None, (*self._strict_findings(cluster), staleness_of(backup)))
        tokens = backup.newest_tokens()
        return StoredCluster(
            cluster,
            members=membership.members,
            needs_auth_flag=tokens.has_tokens and not tokens.state.enabled,
            doubts=tuple(dict.fromkeys(doubts)),
        )

    def _undecided_rivals(self, cluster: str) -> Iterator[str]:
        """Yields the branches that an automatic restore has left behind: a source that kept running, and its
        other successors. After a manual restore, the later branch prevails, because an operator has chosen
        it. Here nobody has, and the later one may be a staging cluster with production's settings."""
        lineage, stored = self._lineages.of(cluster), self._store.clusters()
        for _ in lineage:
            if (fork := automatic_fork(self._store, cluster)) is None:
                return
            cluster = fork.cluster
            if cluster in stored and Timeline(self._store, cluster).continues_after(fork):
                yield cluster
            yield from set(self._lineages.successors(cluster)) - lineage

    def _strict_findings(self, cluster: str) -> list[str]:
        """Returns what would stop a strict restore, and what it would warn of."""
        warnings: list[str] = []
        policy = LossPolicy(is_strict=True, other_stores=(self._mirror_url,), warn=warnings.append)
        check = SourceCheck(self._store, self._url, Target(cluster=cluster), lambda _: None, is_drill=False)
        check.find_possible_losses(self._url, policy, self._open_store)
        return [*check.losses, *warnings]
