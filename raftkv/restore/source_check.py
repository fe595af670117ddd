"""Stops a restore that would discard writes without consent.

Those writes may be in another cluster (`branches.py`). If the source is a download or a mirror, they may also
be in the same cluster's backup store (`later_writes.py`).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from raftkv.backup.layout.markers import successor_of
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import Target, choose_cluster
from raftkv.backup.reading.survey import read_survey
from raftkv.backup.reading.timeline import Timeline
from raftkv.errors import BadRequest, MissingDriver, RaftkvError, StoreUnavailable
from raftkv.model import NO_MEMBERSHIP
from raftkv.restore.branches import advice
from raftkv.restore.later_writes import (
    OpenStore,
    OwnLog,
    in_backup,
    location_of,
    log_end_of,
    search_stores,
)


@dataclass(frozen=True, slots=True)
class LossPolicy:
    """Which writes a restore may discard, and where it looks for them."""

    accepted_revision: int | None = None
    other_stores: tuple[str, ...] = ()  # These are compared too, if they can be read.
    warn: Callable[[str], None] = lambda _: None  # It is told of the stores that could not be compared.


class SourceCheck:
    """Collects the writes that a restore of `target` from the store at `url` would discard."""

    def __init__(
        self, source: BackupStore, url: str, target: Target, report: Callable[[str], None], *, is_drill: bool
    ) -> None:
        self._source, self._url, self._report, self._is_drill = source, url, report, is_drill
        cluster = choose_cluster(source, target.cluster, only_reads=True)
        self._survey = read_survey(source)
        self._own, self._ancestors = self._survey.backup(cluster), self._survey.lineage(cluster) - {cluster}
        self._wants_newest = target == Target(cluster=target.cluster)
        if self._wants_newest and self._own.ambiguity:
            raise BadRequest(self._own.ambiguity)
        self.losses: dict[str, int] = {}  # the revision that accepts each
        self.discarded = self._own.as_discarded()  # the backups that the new cluster would replace

    def find_possible_losses(self, new_url: str, policy: LossPolicy, open_store: OpenStore) -> None:
        """Counts every branch and every later backup, in all stores that can be found.

        If the new cluster's store can't be read, that needs consent too. Any other only causes a warning,
        because the loss of the cluster's store is the usual reason to restore a download or a mirror.
        """
        own, searched = self._own, set[str]()

        def compare(store: BackupStore, url: str) -> None:
            if url.rstrip("/") not in searched:
                searched.add(url.rstrip("/"))
                self._compare(store, url, policy.warn)

        compare(self._source, self._url)
        try:  # If this restore has run before, its cluster has backed up there.
            with open_store(new_url) as store:
                compare(store, new_url)
        except (StoreUnavailable, MissingDriver) as error:
            self._add_unchecked(f"{location_of(new_url)} may have later writes, but can't be read: {error}")
        if moved_to := successor_of(own.store, own.cluster):
            self._add_unchecked(f"the cluster has moved to {moved_to}: restore from that backup store")
        membership = own.last_membership() or NO_MEMBERSHIP
        stores = membership.stores
        urls = [url for url in (self._url, new_url, *policy.other_stores) if url]
        primary = "" if stores is None else stores.primary.url
        if _can_locate(primary) and primary not in map(location_of, urls):
            urls.append(primary)
        missed = search_stores(own.cluster, stores, urls, open_store, compare)
        if stores is None or not (membership.has_backups and self._wants_newest):
            return
        # A mirror has only what the primary had. The two may have the same location, in two Ceph clusters.
        optional = {location_of(mirror.url) for mirror in stores.copies}
        if self._source.id() != stores.primary.id:
            optional.discard(location_of(stores.primary.url))
        for location in sorted(missed.keys() - optional):
            policy.warn(
                f"{location} may have later writes than this backup, but could not be compared. Unless it is "
                "lost, check it with `raftkv backup status --from URL` before you start a restored cluster"
            )

    def require_consent(self, accepted_revision: int | None) -> None:
        """Raises BadRequest unless the revision covers every loss that was found."""
        if not self.losses:
            return
        revision = max(self.losses.values())
        if accepted_revision is not None and accepted_revision >= revision:
            self._report(
                f"accepted: the loss of the writes that this backup is missing, up to revision {revision}"
            )
            return
        problem = "may be missing writes" if self._own.has_writes else "has no writes"
        raise BadRequest(
            f"the backup of cluster {self._own.cluster} {problem}:\n"
            + "".join(f"  {loss}\n" for loss in self.losses)
            + "To discard those writes, stop any clients that still write there, and add "
            f"--accept-loss {revision}\n"
            "To use this backup without replacing any cluster, add --copy. Nothing was changed."
        )

    def _compare(self, store: BackupStore, url: str, warn: Callable[[str], None]) -> None:
        only_warns = self._is_drill and store is not self._source  # A drill tests only its source.
        for branch, text in self._branches(store, url, warn if only_warns else self._add_unchecked):
            if only_warns:
                warn(f"a restore of this backup needs --accept-loss, because {text}")
            else:
                self.losses[text] = branch.last_revision
                self.discarded |= branch.as_discarded()
        cluster = self._own.cluster
        if store is self._source or cluster not in store.clusters():
            return
        try:
            # The source is read last. While the cluster runs, its mirror or the same store under another name
            # would otherwise seem to be ahead of it.
            other, source = Timeline(store, cluster), Timeline(self._source, cluster)
            own = OwnLog(log_end_of(source), source.last_index, source.last_revision, source.histories)
            # Whoever names a restore point has chosen to discard this cluster's writes after it.
            for later in in_backup(own, other, url, warn) if self._wants_newest else ():
                text = f"it ends at revision {own.revision}, but {store.url} {later.advice}"
                if self._is_drill:  # Every download and mirror of a cluster that accepts writes is behind.
                    warn(f"a restore of this backup needs --accept-loss, because {text}")
                else:
                    self.losses[text] = later.revision
            self.discarded |= other.as_discarded()
        except RaftkvError as error:  # That damage may be why another source was chosen.
            if self._wants_newest:
                warn(
                    f"{store.url} may have later writes than this backup, but could not be compared: {error}"
                )

    def _branches(
        self, store: BackupStore, url: str, on_unreadable: Callable[[str], None]
    ) -> Iterator[tuple[Timeline, str]]:
        own, survey = self._own, self._survey if store is self._source else read_survey(store)
        for other, relation, _ in survey.branches(
            own.cluster, self._ancestors, own.last_revision, on_unreadable, own
        ):
            branch = survey.backup(other)
            yield branch, f"cluster {other} {advice(relation, branch, url)}"

    def _add_unchecked(self, problem: str) -> None:
        self.losses[problem] = self._own.last_revision


def _can_locate(recorded_url: str) -> bool:
    """Whether this machine's settings complete the URL. A bucket's name alone may belong to any provider."""
    if recorded_url.startswith("s3:"):
        return bool(os.environ.get("AWS_ENDPOINT_URL"))
    return recorded_url.startswith("rados:")
