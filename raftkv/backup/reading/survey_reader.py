"""Reads the facts of a `Survey` from a store. Blocks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, partial

from raftkv.backup.layout.lineage import Fork, automatic_fork, original_of
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.survey import ClusterFacts, Survey
from raftkv.backup.reading.timeline import Timeline
from raftkv.errors import RaftkvError
from raftkv.storage.snapshot.codec import time_of


def read_survey(store: BackupStore, forks: Mapping[str, Fork] | None = None) -> Survey[Timeline]:
    """`forks` stand in for plans that are gone. Raises RaftkvError only if the store's list of clusters can't
    be read."""
    stored, backup = store.clusters(), cache(partial(Timeline, store))
    facts = defaultdict[str, ClusterFacts](ClusterFacts)
    named = list(stored)
    for cluster in named:  # The list grows during the loop.
        if cluster not in facts:
            found = facts[cluster] = _read_facts(store, cluster, backup if cluster in stored else None)
            named += [*found.predecessors, *([found.fork.cluster] if found.fork else [])]
    for cluster, fork in (forks or {}).items():
        facts[cluster] = replace(facts[cluster], fork=facts[cluster].fork or fork)
    return Survey(stored, facts, backup)


def _read_facts(store: BackupStore, cluster: str, read: Callable[[str], Timeline] | None) -> ClusterFacts:
    try:
        facts = ClusterFacts(fork=automatic_fork(store, cluster))
    except RaftkvError as error:
        facts = ClusterFacts(plan_error=error)
    try:
        facts = replace(facts, original=original_of(store, cluster))
        if read is None:
            return facts
        backup = read(cluster)
        snapshots = backup.catalogue.snapshots
        return replace(
            facts,
            predecessors=tuple(backup.predecessors()),
            has_backups=bool(snapshots or backup.catalogue.log),
            histories=backup.histories,
            as_of_ms=backup.as_of_ms,
            newest_ms=max([backup.as_of_ms, *(time_of(each.snapshot) for each in snapshots)]),
            is_pinned=any(each.pinned for each in snapshots),
        )
    except RaftkvError as error:
        return replace(facts, error=error)
