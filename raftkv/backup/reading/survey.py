"""Says which of the clusters in a store is current, and how the others relate to it. Blocks.

A restore or a recovery creates a cluster with a new ID. Normally that is a *successor*, which replaces its
*predecessor*. A *copy* (`--copy`) instead runs alongside its *original*. Members that all start on empty
disks create an unrelated cluster. After one disaster, a store may therefore have several *branches* of one
deployment's data, each with writes that the others are missing.

The order of `histories.py` extends across a restore: a cluster *precedes* another if that has all of its
backups, or if the operator gave up the rest for it (`Survey.precedes`). A reader gets the cluster that all
others precede (`defaults`), or must name one. Related clusters that don't precede it are its `branches`. A
restore discards their writes only with consent, a check fails on them, `--auto-restore` waits, and a running
cluster raises an alarm.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from functools import cache, cached_property, partial
from typing import Final, NamedTuple

from raftkv.backup.layout.lineage import Fork, automatic_fork, original_of
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.histories import History, precedes
from raftkv.backup.reading.timeline import Timeline
from raftkv.errors import RaftkvError
from raftkv.model import DiscardedBackup
from raftkv.storage.snapshot.codec import time_of

# A copy whose backup is this much newer than its original's may have taken over, which nothing records.
OUTLIVED_MS: Final = 24 * 3600 * 1000


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """What a store says about a cluster. Even one without backups there may have a mark or a plan."""

    original: str | None = None  # It is marked as a copy of this cluster.
    fork: Fork | None = None  # `--auto-restore` has created it from this state.
    predecessors: tuple[str, ...] = ()  # the last few, the latest first
    discarded: tuple[DiscardedBackup, ...] = ()  # the backups that were given up for it
    has_backups: bool = False
    histories: Sequence[History] = ()
    as_of_ms: int = 0  # its last heartbeat, or 0
    newest_ms: int = 0  # the time of that heartbeat or of its newest snapshot, whichever is later
    is_pinned: bool = False  # An operator has pinned one of its snapshots.
    error: RaftkvError | None = None  # why its mark or its backup can't be read
    plan_error: RaftkvError | None = None  # why `fork` is unknown

    @property
    def is_readable(self) -> bool:
        return not (self.error or self.plan_error)


class Relation(Enum):
    SUCCESSOR = "is a successor of this one"
    SIBLING = "is another replacement of the same cluster"
    PREDECESSOR = "continued after this one was created from it"
    SAME_ADDRESSES = "has unrelated data from the same member addresses"


class Branch(NamedTuple):
    cluster: str
    relation: Relation
    is_automatic: bool = False  # `--auto-restore` has created one of the two, so nobody chose between them.


@dataclass(frozen=True)
class Survey:
    """One view of a store. Damage to a cluster's backups fails only the answers that depend on them."""

    stored: Sequence[str]  # the clusters that the store lists
    facts: Mapping[str, ClusterFacts]  # It has a default for any other cluster.
    backup: Callable[[str], Timeline]  # for the facts that are too costly to read for every cluster

    @property
    def is_settled(self) -> bool:
        """False while a read fails, or an automatic restore has not uploaded its first snapshot."""
        stored = (self.facts[each] for each in self.stored)
        return all(each.is_readable and (each.has_backups or not each.fork) for each in stored)

    def lineage(self, cluster: str) -> set[str]:
        """Returns the cluster and those that it has replaced. That ends at a copy, which replaced none.
        Raises RaftkvError if the cluster's backup can't be read."""
        if error := self.facts[cluster].error:
            raise error
        lineage = [cluster]
        for count, each in enumerate(lineage, 1):  # The list grows during the loop.
            if self.facts[each].original:
                return set(lineage[:count])
            # A membership names only the last few predecessors, so the oldest one is asked for the rest.
            if each == lineage[-1]:
                lineage += [older for older in self.facts[each].predecessors if older not in lineage]
        return set(lineage)

    @cached_property
    def _ancestors(self) -> dict[str, set[str]]:
        return {each: self.lineage(each) - {each} for each in self.stored if not self.facts[each].error}

    def successors(self, cluster: str) -> list[str]:
        """Returns the clusters in the store that have replaced this one, directly or in turn."""
        return [other for other, ancestors in self._ancestors.items() if cluster in ancestors]

    def originals(self, cluster: str) -> set[str]:
        """Is empty unless the cluster is a copy, or has replaced one."""
        return {original for each in self.lineage(cluster) if (original := self.facts[each].original)}

    def forks(self, cluster: str) -> list[Fork]:
        """Returns the unbroken series of automatic restores that led to the cluster, the latest first."""
        forks: list[Fork] = []
        while (fork := self.facts[cluster].fork) and fork not in forks:
            forks.append(fork)
            cluster = fork.cluster
        return forks

    def links_others(self, cluster: str) -> bool:
        """Whether the cluster's plan is part of the series from one stored cluster to another."""
        has_successor = any(self._fork_from(cluster, each) for each in self.stored)
        return has_successor and any(fork.cluster in self.stored for fork in self.forks(cluster))

    def without_copies(self, clusters: Sequence[str]) -> list[str]:
        """Leaves out each cluster whose original is among them too."""
        return [each for each in clusters if self.facts[each].original not in clusters]

    def defaults(self, clusters: Sequence[str]) -> list[str]:
        """Returns those of the clusters that a reader may mean: none that precedes another, and no copy
        unless it has outlived the others."""
        originals = self.without_copies(clusters)
        outlived_ms = max((self.facts[each].newest_ms for each in originals), default=0) + OUTLIVED_MS
        meant = [each for each in clusters if each in originals or self.facts[each].newest_ms > outlived_ms]
        readable = [each for each in meant if self.facts[each].has_backups]
        return [each for each in meant if not any(self.precedes(each, other) for other in readable)]

    def precedes(self, cluster: str, successor: str, histories: Sequence[History] = ()) -> bool:
        """Whether the successor is known to have everything in the cluster's backups that was not given up.
        `histories` are the successor's, if its backups are in another store.

        A restored cluster inherits the epochs of its source, unless 0.11.0 has restored it. The plan of an
        automatic restore also says where the source ended. An idle leader adds no entries, but its heartbeats
        show that it has run since.
        """
        facts, later = self.facts[cluster], histories or self.facts[successor].histories
        if self._is_discarded(cluster, self.facts[successor].discarded):
            return True
        if facts.error or len(facts.histories) > 1:
            return False
        known = [(own, each) for own in facts.histories for each in later if each.epoch_at(own.index)]
        if not all(precedes(own, each) for own, each in known):
            return False
        if fork := self._fork_from(cluster, successor):
            if not (known or facts.as_of_ms) and 0 < self.facts[successor].newest_ms < facts.newest_ms:
                return False  # Without epochs and heartbeats, only this shows that older disks have returned.
            return facts.as_of_ms <= fork.as_of_ms and all(own.index <= fork.index for own in facts.histories)
        is_successor = bool(histories) or cluster in self._ancestors.get(successor, ())
        return is_successor and any(own.epoch for own, _ in known)

    def _is_discarded(self, cluster: str, discarded: Sequence[DiscardedBackup]) -> bool:
        facts = self.facts[cluster]
        ends = [end for end in discarded if end.cluster == cluster and facts.as_of_ms <= end.as_of_ms]
        return bool(facts.histories) and all(
            any(each.index <= end.index and (each.epoch or "") in end.epochs for end in ends)
            for each in facts.histories
        )

    def may_be_current(self, other: str, latest: str) -> bool:
        """Whether `other` keeps an automatic restore from choosing `latest`. Times would only be a guess, and
        so would revisions, which a restore derives from its clock. Backups from before protocol level 13 have
        nothing better."""
        has_epochs = any(each.epoch for each in self.facts[other].histories)
        if other == latest or not has_epochs:
            return False
        # A restore by 0.11.0 inherited no epochs, so only an ancestor may know that it continues `other`.
        # One without backups knows only an index, which a rollback uses again.
        later = (
            each for each in self.lineage(latest) - {other} if each == latest or self.facts[each].has_backups
        )
        return not any(self.precedes(other, each) for each in later) and self.backup(other).has_writes

    def _fork_from(self, source: str, cluster: str) -> Fork | None:
        return next((fork for fork in self.forks(cluster) if fork.cluster == source), None)

    def leftovers(self, predecessors: Collection[str]) -> dict[str, int]:
        """Returns the stored predecessors and their ancestors, with the time at which each backup ends. A
        cluster with a pin is kept on purpose, and is left out."""
        replaced = set(predecessors).union(*(self._ancestors.get(each, ()) for each in predecessors))
        facts = {each: self.facts[each] for each in self._ancestors if each in replaced}
        return {each: found.newest_ms for each, found in facts.items() if not found.is_pinned}

    def unrelated_to(self, related: Collection[str]) -> list[str]:
        """Returns the stored clusters other than these, their ancestors, and declared copies of any of them.
        Raises like `lineage`."""
        known = set(related)
        if not known.issuperset(self.stored):  # A membership names only the last few predecessors.
            known = known.union(*(self.lineage(each) for each in self.stored if each in related))
        return [each for each in self.stored if known.isdisjoint((each, self.facts[each].original))]

    def branches(
        self,
        cluster: str,
        ancestors: Collection[str],
        revision: int,
        on_unreadable: Callable[[str], None] = lambda _: None,
        own: Timeline | None = None,
    ) -> Iterator[Branch]:
        """Yields the clusters that may have writes which `cluster` lacks at `revision`. It need not be in
        this store. Those that its operator may have given up are considered only with `own`, its backup."""
        for other in self.stored:
            try:
                if other != cluster and (branch := self._branch(other, cluster, ancestors, revision, own)):
                    yield branch
            except RaftkvError as error:
                on_unreadable(f"cluster {other} may have later writes, but its backup can't be read: {error}")

    def branches_of(self, cluster: str, on_unreadable: Callable[[str], None]) -> Iterator[Branch]:
        """Like `branches`, for the latest backup of a cluster in this store. Raises like `lineage`."""
        own = self.backup(cluster)
        return self.branches(
            cluster, self.lineage(cluster) - {cluster}, own.last_revision, on_unreadable, own
        )

    def _branch(
        self, other: str, cluster: str, ancestors: Collection[str], revision: int, own: Timeline | None
    ) -> Branch | None:
        if other in ancestors and own is None and not self._fork_from(other, cluster):
            return None
        facts, lineage = self.facts[other], self.lineage(other)
        if self._is_discarded(other, (self.facts[cluster] if own is None else own.origin).discarded):
            return None
        if cluster in lineage or (facts.has_backups and self._fork_from(cluster, other)):
            return Branch(other, Relation.SUCCESSOR, bool(facts.fork or facts.plan_error))
        if self._is_discarded(cluster, facts.discarded):
            return Branch(other, Relation.SUCCESSOR)
        sources = {fork.cluster for fork in self.forks(cluster)}
        if other in ancestors or other in sources:
            if self.precedes(other, cluster, () if own is None else own.histories):
                return None
            branch = Branch(other, Relation.PREDECESSOR, other in sources)
        elif not lineage.isdisjoint(sources):
            return Branch(other, Relation.SIBLING, is_automatic=True)
        elif not lineage.isdisjoint(ancestors):
            # A restore skips ahead to a much higher revision, so an earlier, abandoned one has lower ones.
            return Branch(other, Relation.SIBLING) if self.backup(other).last_revision > revision else None
        elif own and self.backup(other).has_writes and self.backup(other).peer_addresses & own.peer_addresses:
            branch = Branch(other, Relation.SAME_ADDRESSES)
        else:
            return None
        # The old cluster may have run until the clients had moved, and 0.11.0 recorded nothing. Neither is
        # then the latest, so the operator has named this one. Times only add a request for consent.
        if own is not None and ancestors and not branch.is_automatic:
            return branch if self.backup(other).last_time_ms > own.last_time_ms else None
        return branch


def read_survey(store: BackupStore, forks: Mapping[str, Fork] | None = None) -> Survey:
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
            discarded=backup.origin.discarded,
            has_backups=bool(snapshots or backup.catalogue.log),
            histories=backup.histories,
            as_of_ms=backup.as_of_ms,
            newest_ms=max([backup.as_of_ms, *(time_of(each.snapshot) for each in snapshots)]),
            is_pinned=any(each.pinned for each in snapshots),
        )
    except RaftkvError as error:
        return replace(facts, error=error)
