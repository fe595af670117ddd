"""Says which of the clusters in a store is current, and how the others relate to it. PURE.

A restore or a recovery creates a cluster with a new ID. Normally that is a *successor*, which replaces its
*predecessor*. A *copy* (`--copy`) instead runs alongside its *original*. Members that all start on empty
disks create an unrelated cluster. After one disaster, a store may therefore have several *branches* of one
deployment's data, each with writes that the others are missing.

    question                                             answer
    Which cluster does a command read by default?        `defaults`
    Whose writes would a restore discard?                `branches`
    Which clusters may `--auto-restore` restore?         `candidates`
    Is a cluster's backup stale, with nobody to notice?  `replacement`
    Does a running cluster lack the writes of another?   `competitors`, `unrelated_to`
    Whose backups are only taking up space?              `leftovers`

`survey_reader.py` reads the facts, each of them once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from raftkv.backup.layout.lineage import Fork
from raftkv.errors import RaftkvError

# A cluster whose backup is this much newer than another's may have taken over from it.
OUTLIVED_MS: Final = 24 * 3600 * 1000


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """What a store says about a cluster. Even one without backups there may have a mark or a plan."""

    original: str | None = None  # It is marked as a copy of this cluster.
    fork: Fork | None = None  # `--auto-restore` has created it from this state.
    predecessors: tuple[str, ...] = ()  # the last few, the latest first
    has_backups: bool = False
    last_index: int = 0
    as_of_ms: int = 0  # its last heartbeat, or 0
    newest_ms: int = 0  # the time of that heartbeat or of its newest snapshot, whichever is later
    is_pinned: bool = False  # An operator has pinned one of its snapshots.
    error: RaftkvError | None = None  # why its mark or its backup can't be read
    plan_error: RaftkvError | None = None  # why `fork` is unknown

    @property
    def is_readable(self) -> bool:
        return not (self.error or self.plan_error)

    def continues_after(self, fork: Fork) -> bool:
        """Whether this cluster has run since another was restored from it. An idle leader adds no entries,
        but it still sends heartbeats."""
        return self.last_index > fork.index or self.as_of_ms > fork.as_of_ms


class Backup(Protocol):
    """The facts that are too costly to read for every cluster. Each may raise RaftkvError."""

    @property
    def last_revision(self) -> int: ...
    @property
    def last_time_ms(self) -> int: ...
    @property
    def has_writes(self) -> bool: ...
    @property
    def peer_addresses(self) -> frozenset[str]: ...


_Backup = TypeVar("_Backup", bound=Backup)


class Relation(Enum):
    SUCCESSOR = "is a successor of this one"
    SIBLING = "is another replacement of the same cluster"
    PREDECESSOR = "continued after this one was created from it"
    SAME_ADDRESSES = "has unrelated data from the same member addresses"


class Branch(NamedTuple):
    cluster: str
    relation: Relation


@dataclass(frozen=True)
class Survey(Generic[_Backup]):
    """One view of a store. Damage to a cluster's backups fails only the answers that depend on them."""

    stored: Sequence[str]  # the clusters that the store lists
    facts: Mapping[str, ClusterFacts]  # for those, and for every cluster that the facts name
    backup: Callable[[str], _Backup]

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
        """Returns those of the clusters that a reader may mean.

        It prefers an original to its copies, unless a copy has outlived it. It also leaves out each cluster
        whose whole log an automatic restore has carried on, because no operator was there to give the new ID
        to scheduled jobs.
        """
        originals = self.without_copies(clusters)
        matching = [each for each in clusters if each in originals or self._has_outlived(each, originals)]
        continued = {
            fork.cluster
            for each in matching
            if self.facts[each].has_backups
            for fork in self.forks(each)
            if self._ends_at(fork)
        }
        return [each for each in matching if each not in continued]

    def _has_outlived(self, copy: str, originals: Sequence[str]) -> bool:
        with suppress(RaftkvError):  # Damage to a copy's backups must not stop a restore of the original.
            copy_ms = self.backup(copy).last_time_ms
            return all(copy_ms > self.backup(each).last_time_ms + OUTLIVED_MS for each in originals)
        return False

    def _ends_at(self, fork: Fork) -> bool:
        source = self.facts[fork.cluster]
        return not source.error and not source.continues_after(fork)

    def automatic_successors(self, cluster: str) -> list[str]:
        """Returns the successors that `--auto-restore` has created, or may have if a read fails. An operator
        knows of any other, and may have meant it as a test."""
        by_snapshot = self.successors(cluster)
        return [
            each
            for each in self.stored
            if ((facts := self.facts[each]).has_backups or facts.error)
            and (self._fork_from(cluster, each) or (each in by_snapshot and (facts.fork or facts.plan_error)))
        ]

    def competitors(self, cluster: str, source: Fork | None = None) -> list[str]:
        """Returns the clusters whose writes this one is missing because of an automatic restore: its
        successors, and those that it was restored from if they have run since. `source` stands in for the
        cluster's plan, which is gone if its backups were removed."""
        forks = (self.forks(cluster) if cluster in self.facts else []) or ([source] if source else [])
        sources = (each for each in forks if each.cluster in self.stored)
        continued = [each.cluster for each in sources if self.facts[each.cluster].continues_after(each)]
        return [*self.automatic_successors(cluster), *continued]

    def replacement(self, cluster: str) -> str | None:
        """Returns the latest automatic successor, if there is one. That the cluster has run since then is no
        exception, because it is still missing the successor's writes."""
        found = self.automatic_successors(cluster)
        return max(found, key=lambda each: (len(self.forks(each)), self.facts[each].newest_ms), default=None)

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
        on_unreadable: Callable[[str], None],
        own: Backup | None = None,
    ) -> Iterator[Branch]:
        """Yields the branches that compete with `cluster` at `revision`. It need not be in this store.
        Predecessors and unrelated clusters are considered only with `own`, the cluster's backup, because they
        are compared by when their backups end."""
        for other in self.stored:
            if other == cluster or (own is None and other in ancestors):
                continue
            try:
                backup, lineage = self.backup(other), self.lineage(other)
                if cluster in lineage:
                    yield Branch(other, Relation.SUCCESSOR)
                elif own is not None and other in ancestors:
                    if backup.last_time_ms > own.last_time_ms:
                        yield Branch(other, Relation.PREDECESSOR)
                elif not lineage.isdisjoint(ancestors):
                    # A restore skips ahead to a revision that is derived from the wall clock, so an earlier,
                    # abandoned restore has lower revisions than this cluster.
                    if backup.last_revision > revision:
                        yield Branch(other, Relation.SIBLING)
                elif own is not None and backup.has_writes and backup.peer_addresses & own.peer_addresses:
                    # Whoever restored this cluster has already preferred it to those that came before.
                    was_rejected = bool(ancestors) and backup.last_time_ms <= own.last_time_ms
                    if not was_rejected:
                        yield Branch(other, Relation.SAME_ADDRESSES)
            except RaftkvError as error:
                on_unreadable(f"cluster {other} may have later writes, but its backup can't be read: {error}")

    def candidates(self, clusters: Sequence[str]) -> dict[str, set[str]]:
        """Returns those of the clusters that nothing has replaced, each with its *rivals*: the clusters that
        may have writes which it is missing. Raises RaftkvError if a plan that matters can't be read."""
        return {each: set(self._rivals(each)) for each in clusters if not self.successors(each)}

    def _rivals(self, cluster: str) -> Iterator[str]:
        own, lineage = self.backup(cluster), self.lineage(cluster)
        for branch in self.branches(cluster, lineage - {cluster}, own.last_revision, lambda _: None, own):
            yield branch.cluster
        # An automatic restore leaves branches behind too: a source that kept running, and its other
        # successors. After a manual restore, the later branch prevails, because an operator has chosen it.
        # Here nobody has, and the later one may be a staging cluster with production's settings.
        for fork in self.forks(cluster):
            if self.facts[fork.cluster].continues_after(fork):
                yield fork.cluster
            yield from set(self.successors(fork.cluster)) - lineage
            if error := self.facts[fork.cluster].plan_error:
                raise error
