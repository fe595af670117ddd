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

from raftkv.backup.layout.markers import successor_of
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.restore.moments import text_of
from raftkv.backup.restore.recovery import Lineages
from raftkv.backup.restore.timeline import Timeline
from raftkv.errors import RaftkvError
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


def has_taken_over(branch: Branch, own: Timeline) -> bool:
    """Whether the latest writes are evidently in the branch, and not in `own`."""
    return _supersedes(branch, own) and _adds_writes(branch, own)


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
