"""Describes a branch in a backup store (`backup/reading/survey.py`) to the operator. Blocks.

Each branch may have writes that the others are missing, and often only the operator knows which one the
clients have used.
"""

from __future__ import annotations

import shlex

from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.survey import Relation, Survey
from raftkv.backup.reading.timeline import Timeline


def describe_branches(survey: Survey, cluster: str) -> str:
    """Says why the cluster's backups may not have the latest state in their store, or returns ""."""
    found: list[str] = []
    for other, relation, _ in survey.branches_of(cluster, found.append):
        found.append(f"cluster {other} {relation.value} (--cluster {other})")
    if not found:
        return ""
    return (
        f"the backup of cluster {cluster} may be missing writes: {'; '.join(found)}. Use the cluster that "
        "your clients use, or omit --cluster to follow restores. Delete the backups of an abandoned one with "
        f"`raftkv backup remove-cluster ID {survey.backup(cluster).store.options}`"
    )


def advice(relation: Relation, branch: Timeline, url: str) -> str:
    """Completes a sentence that begins with the branch's ID."""
    condition = "need" if relation is Relation.SAME_ADDRESSES else "have moved to"
    return (
        f"{relation.value}, and its backup ends at {text_of(branch.last_time_ms)} with revision "
        f"{branch.last_revision}. If your clients {condition} that cluster, restore it (--from "
        f"{shlex.quote(url)} --cluster {branch.cluster}). If it was abandoned or was only a test, do NOT "
        "restore it, because it has none of this cluster's writes since the two diverged"
    )
