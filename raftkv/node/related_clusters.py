"""Watches the other clusters in a backup store, for the status.

Nobody is present at an automatic restore, so nobody cleans up after it or keeps the old disks away. The store
is then the only evidence. `raftkv doctor` and `raftkv backup create` may have no access to it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final

from raftkv.backup.expiry.retention import DEFAULT_RETENTION, Retention, horizon_ms
from raftkv.backup.layout.damage import NO_END
from raftkv.backup.layout.lineage import Fork
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.survey import Relation, read_survey
from raftkv.backup.status import RelatedBackup, RestoreSource
from raftkv.errors import RaftkvError
from raftkv.model import Membership

log = logging.getLogger("raftkv.backup")

# The list of clusters costs one read, and a survey a few for each cluster. Stores may charge for each.
LIST_INTERVAL_S: Final = 30.0
REMOVAL_INTERVAL_S: Final = 5.0  # while the status advises an operator to remove a cluster
SURVEY_INTERVAL_S: Final = 600.0
RETRY_S: Final = 30.0


class RelatedClusters:
    """What the store had at the last survey. `refresh` blocks, and replaces the public fields, which any
    thread may read. `copy_of` is the original's ID if `own` was restored as a copy."""

    def __init__(
        self,
        store: BackupStore,
        own: Membership,
        keep: Callable[[], Retention],
        copy_of: str = "",
        *,
        auto_restore: bool = False,
    ) -> None:
        self._auto_restore = auto_restore
        self._store, self._cluster, self._keep, self._copy_of = store, own.cluster, keep, copy_of
        self._predecessors = {each.cluster for each in own.predecessors}
        self._source: Fork | None = None
        if own.restored is not None:  # The membership has no index, so only later heartbeats count.
            self._source = Fork(own.predecessors[0].cluster, NO_END, own.restored.source_as_of_ms)
        self._listed: list[str] = []
        self._survey_at = -math.inf
        self._leftovers: dict[str, int] = {}
        self.unrelated: tuple[str, ...] = ()
        self.competitors: tuple[RelatedBackup, ...] = ()
        self.sources: tuple[RestoreSource, ...] = ()

    @property
    def expired(self) -> tuple[RelatedBackup, ...]:
        """The replaced clusters whose backups end before the backup window. Retention by count has no window,
        so the default one applies."""
        now_ms = self._store.now_ms()
        before_ms = horizon_ms(self._keep(), now_ms) or horizon_ms(DEFAULT_RETENTION, now_ms)
        return self._backups([each for each, end_ms in self._leftovers.items() if end_ms < before_ms])

    def refresh(self, now_s: float) -> float:
        """Returns the seconds until the next call. It reports no failure, because the probes do."""
        try:
            listed = self._store.clusters()
            has_changed = listed != self._listed
            # An unmounted store lists nothing, which must not clear the alarm.
            if listed and (has_changed or now_s >= self._survey_at):
                self._listed, self._survey_at = listed, now_s + RETRY_S
                # A new cluster is listed before its first snapshot is complete, or its mark as a copy.
                if self._survey() and not has_changed:
                    self._survey_at = now_s + SURVEY_INTERVAL_S
        except RaftkvError:
            return RETRY_S
        return REMOVAL_INTERVAL_S if self.competitors or self.expired else LIST_INTERVAL_S

    def _survey(self) -> bool:
        """Returns whether the findings are complete."""
        if self._listed == [self._cluster] and not self._predecessors:
            self.unrelated, self.competitors = (), ()
            return True
        survey = read_survey(self._store, {self._cluster: self._source} if self._source else {})
        branches = survey.branches(self._cluster, self._predecessors, NO_END)
        found = {each.cluster for each in branches if each.is_automatic and each.relation != Relation.SIBLING}
        if self._auto_restore and any(each.snapshots for each in survey.facts[self._cluster].histories):
            # A manual restore can make the next automatic one wait too, which must be known beforehand.
            found |= {each for each in self._predecessors if survey.may_be_current(each, self._cluster)}
        # A failed read neither raises the alarm nor clears it.
        before = {each.cluster for each in self.competitors}
        competitors = [
            each for each in survey.stored if each in (found if survey.facts[each].is_readable else before)
        ]
        for cluster in sorted(set(competitors) - before):
            log.error(
                "competing_cluster cluster=%s store=%s: it has diverged from this cluster through a "
                "restore, and may have writes that are missing here",
                cluster,
                self._store.url,
            )
        self.competitors = self._backups(competitors)
        if self._cluster in survey.stored:
            forks = (each for each in survey.forks(self._cluster) if each is not self._source)
            self.sources = tuple(RestoreSource(each.cluster, each.index, each.as_of_ms) for each in forks)
        self.unrelated = tuple(survey.unrelated_to({self._cluster, self._copy_of, *self._predecessors}))
        self._leftovers = survey.leftovers(self._predecessors)
        return survey.is_settled

    def _backups(self, clusters: list[str]) -> tuple[RelatedBackup, ...]:
        return tuple(RelatedBackup(each, self._store.options) for each in clusters)
