"""Judges whether a branch in a backup store (`backup/reading/survey.py`) has the latest writes. Blocks.

Each branch may have writes that the others are missing, and often only the operator knows which one the
clients have used.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from raftkv.backup.layout.markers import successor_of
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.survey import Relation
from raftkv.backup.reading.timeline import Timeline
from raftkv.errors import RaftkvError
from raftkv.kv.history.bounds import Bounds, Gap
from raftkv.kv.image import Section
from raftkv.kv.operations.history import Adopt
from raftkv.kv.operations.quotas import SetPrefixQuota, SetTokenQuota
from raftkv.kv.operations.users import AuthCommand
from raftkv.model import BOOTSTRAP_INDEX
from raftkv.storage.snapshot.codec import time_of
from raftkv.storage.snapshot.loader import read_section

# These commands change the state, but don't advance the revision.
_WITHOUT_REVISION = (AuthCommand, SetPrefixQuota, SetTokenQuota)


def advice(relation: Relation, branch: Timeline, url: str) -> str:
    """Completes a sentence that begins with the branch's ID."""
    condition = "need" if relation is Relation.SAME_ADDRESSES else "have moved to"
    return (
        f"{relation.value}, and its backup ends at {text_of(branch.last_time_ms)} with revision "
        f"{branch.last_revision}. If your clients {condition} that cluster, restore it (--from "
        f"{shlex.quote(url)} --cluster {branch.cluster}). If it was abandoned or was only a test, do NOT "
        "restore it, because it has none of this cluster's writes since the two diverged"
    )


def has_taken_over(relation: Relation, branch: Timeline, own: Timeline) -> bool:
    """Whether the latest writes are evidently in the branch, and not in `own`."""
    return _supersedes(relation, branch, own) and _adds_writes(relation, branch, own)


def _supersedes(relation: Relation, branch: Timeline, own: Timeline) -> bool:
    """Whether the branch took over after this cluster had stopped, or this cluster started empty in its
    place."""
    if relation is Relation.SAME_ADDRESSES:
        return not own.has_writes
    snapshots_ms = (time_of(each.snapshot) for each in branch.catalogue.snapshots)
    began_ms = min(snapshots_ms, default=branch.last_time_ms)
    return relation is not Relation.PREDECESSOR and began_ms >= own.last_time_ms


def _adds_writes(relation: Relation, branch: Timeline, own: Timeline) -> bool:
    """False if the branch is known to have begun with data that `own` has too, and to be unchanged since."""
    if relation not in (Relation.SUCCESSOR, Relation.SIBLING):
        return True
    try:
        if (revision := _unchanged_since(branch)) is None:
            return True
        if relation is Relation.SUCCESSOR:
            return revision > own.last_revision
        return all(gap.before != revision for gap in _gaps(own))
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
