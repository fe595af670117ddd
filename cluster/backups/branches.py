"""Finds the other clusters in a backup store whose writes a restore or a recovery would discard.

Every restore and recovery creates a cluster with a new ID, and so do members that all start on empty disks.
After one disaster, a store therefore has several *branches* of one deployment's data. Each may have writes
that the others are missing, and only the operator knows which one the clients have used.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum

from raftkv.backup.layout.store import BackupStore
from raftkv.backup.older.markers import successor_of
from raftkv.backup.restore.moments import text_of
from raftkv.backup.restore.recovery import Lineages, Target, choose_cluster
from raftkv.backup.restore.timeline import Timeline
from raftkv.errors import BadRequest, RaftkvError
from raftkv.kv.history.bounds import Bounds, Gap
from raftkv.kv.image import Section
from raftkv.kv.operations.history import Adopt
from raftkv.kv.operations.quotas import SetPrefixQuota, SetTokenQuota
from raftkv.kv.operations.users import AuthCommand
from raftkv.model import BOOTSTRAP_INDEX
from raftkv.snapshot.codec import time_of
from raftkv.snapshot.loader import read_section

# These commands change the state, but don't advance the revision.
_WITHOUT_REVISION = (AuthCommand, SetPrefixQuota, SetTokenQuota)


class Relation(Enum):
    SUCCESSOR = "is a successor of this one"
    SIBLING = "is another replacement of the same cluster"
    PREDECESSOR = "continued after this one was created from it"
    SAME_ADDRESSES = "has unrelated data from the same member addresses"


@dataclass(frozen=True, slots=True)
class Branch:
    relation: Relation
    backup: Timeline

    def advice(self, url: str) -> str:
        """Completes a sentence that begins with the cluster's ID."""
        condition = "need" if self.relation is Relation.SAME_ADDRESSES else "have moved to"
        return (
            f"{self.relation.value}, and its backup ends at {text_of(self.backup.last_time_ms)} with "
            f"revision {self.backup.last_revision}. If your clients {condition} that cluster, restore it "
            f"(--from {shlex.quote(url)} --cluster {self.backup.cluster}). If it was abandoned or was only a "
            "test, do NOT restore it, because it has none of this cluster's writes since the two diverged"
        )


@dataclass(frozen=True, slots=True)
class LossPolicy:
    """The options `--strict` and `--accept-loss` of a restore."""

    is_strict: bool = False
    accepted_revision: int | None = None


def find_branches(
    store: BackupStore,
    cluster: str,
    ancestors: Collection[str],
    revision: int,
    on_unreadable: Callable[[str], None],
    own: Timeline | None = None,
) -> Iterator[Branch]:
    """Yields the branches that compete with `cluster` at `revision`. Predecessors and unrelated clusters are
    considered only with `own`, the cluster's backup, because they are compared by when their backups end."""
    lineages = Lineages(store)
    for other in sorted(set(store.clusters()) - {cluster}):
        if own is None and other in ancestors:
            continue
        try:
            backup, lineage = Timeline(store, other), lineages.of(other)
            if cluster in lineage:
                yield Branch(Relation.SUCCESSOR, backup)
            elif own is not None and other in ancestors:
                if backup.last_time_ms > own.last_time_ms:
                    yield Branch(Relation.PREDECESSOR, backup)
            elif not lineage.isdisjoint(ancestors):
                # A restore skips ahead to a revision that is derived from the wall clock, so an earlier,
                # abandoned restore has lower revisions than this cluster.
                if backup.last_revision > revision:
                    yield Branch(Relation.SIBLING, backup)
            elif own is not None and backup.has_writes and _addresses(backup) & _addresses(own):
                # Whoever restored this cluster has already preferred it to those that came before.
                was_rejected = bool(ancestors) and backup.last_time_ms <= own.last_time_ms
                if not was_rejected:
                    yield Branch(Relation.SAME_ADDRESSES, backup)
        except RaftkvError as error:
            on_unreadable(f"cluster {other} may have later writes, but its backup can't be read: {error}")


def check_source(
    stores: Sequence[tuple[str, BackupStore]],
    target: Target,
    policy: LossPolicy,
    report: Callable[[str], None],
) -> None:
    """Raises BadRequest if restoring `target` would discard writes without consent. `stores` are the stores
    to search, with their URLs, and the first is the source.

    A strict restore stops for every branch. Any other stops only if it asks for the newest state, and this
    cluster evidently does not have it. A scheduled drill must not fail because of an abandoned restore.
    """
    _, source = stores[0]
    if not policy.is_strict and len(source.clusters()) < 2:
        return
    own = Timeline(source, choose_cluster(source, target.cluster, only_reads=True))
    ancestors = Lineages(source).of(own.cluster) - {own.cluster}
    wants_newest = target == Target(cluster=target.cluster)
    losses: dict[str, int] = {}  # the revision that accepts each
    unchecked: list[str] = []
    for url, store in stores:
        for branch in find_branches(store, own.cluster, ancestors, own.last_revision, unchecked.append, own):
            text = f"cluster {branch.backup.cluster} {branch.advice(url)}"
            if policy.is_strict or (wants_newest and _supersedes(branch, own) and _adds_writes(branch, own)):
                losses[text] = branch.backup.last_revision
            elif branch.relation is not Relation.SUCCESSOR:  # Every read of a backup warns of those.
                report(f"WARNING: {text}")
    if policy.is_strict:
        if moved_to := successor_of(own.store, own.cluster):
            unchecked.append(f"the cluster has moved to {moved_to}: restore from that backup store")
        losses |= dict.fromkeys(unchecked, own.last_revision)
    if not losses:
        return
    revision = max(losses.values())
    if policy.accepted_revision is not None and policy.accepted_revision >= revision:
        report(f"accepted: the loss of the writes that this backup is missing, up to revision {revision}")
        return
    problem = "may be missing writes" if own.has_writes else "has no writes"
    raise BadRequest(
        f"the backup of cluster {own.cluster} {problem}:\n"
        + "".join(f"  {each}\n" for each in losses)
        + "To discard those writes, stop any clients that still write there, and run `raftkv backup restore` "
        f"or `raftkv backup drill` with --accept-loss {revision}\n"
        "To use this backup without replacing any cluster, add --copy. Nothing was changed."
    )


def _supersedes(branch: Branch, own: Timeline) -> bool:
    """Whether the branch took over after this cluster had stopped, or this cluster started empty in its
    place."""
    if branch.relation is Relation.SAME_ADDRESSES:
        return not own.has_writes
    snapshots_ms = (time_of(each.snapshot) for each in branch.backup.catalogue.snapshots)
    began_ms = min(snapshots_ms, default=branch.backup.last_time_ms)
    return branch.relation is not Relation.PREDECESSOR and began_ms >= own.last_time_ms


def _adds_writes(branch: Branch, own: Timeline) -> bool:
    """False if the branch is known to have begun with data that `own` has too, and to be unchanged since."""
    own_has_revision: dict[Relation, Callable[[int], bool]] = {
        Relation.SUCCESSOR: lambda revision: revision <= own.last_revision,
        Relation.SIBLING: lambda revision: any(gap.before == revision for gap in _gaps(own)),
        Relation.PREDECESSOR: lambda _: False,
        Relation.SAME_ADDRESSES: lambda _: False,
    }
    try:
        revision = _unchanged_since(branch.backup)
        return revision is None or not own_has_revision[branch.relation](revision)
    except (RaftkvError, ValueError):
        return True


def _unchanged_since(backup: Timeline) -> int | None:
    """Returns the revision that the cluster was restored from, or None if it may have changed since."""
    if not _knows_last_revision(backup):
        return None
    revision = backup.last_revision
    for gap in reversed(_gaps(backup)):
        if gap.after == revision:
            revision = gap.before
    has_changed = revision >= backup.last_revision or any(
        isinstance(command, _WITHOUT_REVISION) for command in backup.commands_after(BOOTSTRAP_INDEX)
    )
    return None if has_changed else revision


def _knows_last_revision(backup: Timeline) -> bool:
    newest = backup.newest
    # An early release did not record the revision of its log.
    is_unrecorded = newest is not None and newest.range.entries and not newest.range.head.revision
    return not (backup.end_is_unknown or successor_of(backup.store, backup.cluster) or is_unrecorded)


def _gaps(backup: Timeline) -> Sequence[Gap]:
    """Returns the revisions that restores have skipped, without loading any keys."""
    upload, bounds = backup.catalogue.newest_intact, Bounds([])
    if upload is None:
        return ()
    manifest = backup.snapshots.manifest(upload.snapshot)
    for page in read_section(backup.snapshots, manifest, Section.HISTORY_BOUNDS):
        bounds.table.extend(page.keys, page.records)
    bounds.load_bounds()
    if bounds.cluster != backup.cluster:  # The restore itself wrote this snapshot.
        for command in backup.commands_after(upload.index):
            if isinstance(command, Adopt):
                bounds.adopt(command.cluster, upload.revision, command.point)
                break
    return bounds.gaps


def _addresses(backup: Timeline) -> set[str]:
    membership = backup.last_membership()
    return set() if membership is None else {member.peer for member in membership.members}
