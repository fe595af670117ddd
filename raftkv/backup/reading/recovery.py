"""Restores a state from a backup store into memory, or fails and names the nearest restorable states.

    a snapshot  ──►  every range of the log after it, in order  ──►  an entry, a revision or a time

`timeline.py` translates a time into a log entry, and `replay.py` reaches an entry or a revision. The normal
state machine replays the log, one command at a time, so that a restore can stop at a revision inside an
entry. An alternative that an error names has itself been restored, so the advice is known to work.

`recover` takes the access tokens from the latest state in the store, so that revoked ones stay revoked
(`tokens.py`). `BackupHistory.state` keeps those of the restore point.

A *state* is the cluster's data at one log index, and a restore turns one into a cluster with a new id. One
store may hold the backups of many clusters, and `survey.py` says which of them is current. If a cluster has
several histories (`histories.py`), the target must name one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Self, TypeVar

import msgspec

from raftkv.backup.layout.markers import successor_of
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.uploads import Upload
from raftkv.backup.reading.changes import Changes
from raftkv.backup.reading.histories import History, Point, precedes
from raftkv.backup.reading.moments import AmbiguousTime, NotRestorable, RestorePoint, text_of
from raftkv.backup.reading.replay import Base, Replay, Replayer, Reporter, StepProgress
from raftkv.backup.reading.survey import Survey, read_survey
from raftkv.backup.reading.timeline import Timeline
from raftkv.backup.reading.tokens import Download, staleness_of, tokens_at
from raftkv.errors import BadRequest, RaftkvError, SnapshotDamaged, SnapshotMissing
from raftkv.kv.machine import Machine
from raftkv.model import NO_MEMBERSHIP, Membership
from raftkv.storage.snapshot.codec import Manifest, time_of

LATEST: Final = "latest"
READS_MAX: Final = 3  # attempts, in case retention removes data while it is being read


@dataclass(frozen=True, slots=True)
class Target:
    """The state to restore: a snapshot, a revision, a time or a log index. The default is the latest state.
    `tokens_index` is the log index to take the tokens from, by default the last one in the store.
    """

    snapshot: str = LATEST
    cluster: str = ""  # the source cluster's id or a prefix of it; required if the store has several
    to_revision: int | None = None
    to_time_ms: int | None = None
    to_index: int | None = None
    tokens_index: int | None = None

    @property
    def is_point(self) -> bool:
        return (self.to_revision, self.to_time_ms, self.to_index) != (None, None, None)

    def names(self, upload: Upload) -> bool:
        return (
            self.snapshot == upload.snapshot
            or self.to_index == upload.index
            or self.to_revision == upload.revision
            or self.to_time_ms == time_of(upload.snapshot)
        )


@dataclass(frozen=True, slots=True)
class Recovered:
    """A restored state, and how it was reached."""

    machine: Machine
    term: int  # The term of the last restored entry.
    cluster: str
    snapshot: Manifest | None  # None if the log was replayed from its first entry
    entries: int  # how many were replayed after the snapshot
    ranges: int  # how many ranges they came from
    time_ms: int  # the Unix time by which the last of them was written, or 0 if there were none
    target: Target  # reproduces this state, even after the store has grown
    # The membership and the revision that the old cluster is known to have reached, even after this state.
    source: Membership = NO_MEMBERSHIP
    source_revision: int = 0
    is_from_own_store: bool = False  # It comes from that cluster's store or mirror, and not from a download.
    damage: tuple[str, ...] = ()  # what is wrong with each snapshot that was skipped

    @property
    def last_write_ms(self) -> int:
        """The Unix time of the last restored entry, or of the snapshot if no entry follows it."""
        return self.time_ms or (0 if self.snapshot is None else self.snapshot.time_ms)


_Result = TypeVar("_Result")


def recover(
    store: BackupStore,
    target: Target,
    report: Reporter = lambda _: None,
    progress: StepProgress = lambda *_: None,
    on_unreadable: Callable[[tuple[str, int]], None] = lambda _: None,
    *,
    new_cluster: str = "",
) -> Recovered:
    """`on_unreadable` gets the cluster and the index of each snapshot or entry that could not be read. Raises
    NotRestorable, BadRequest, SnapshotMissing, SnapshotDamaged, StoreUnavailable."""
    damage: list[str] = []  # from all attempts, each of which has a new BackupHistory

    def attempt(history: BackupHistory) -> Recovered:
        try:
            return history.recover(target)
        finally:
            damage.extend(history.damage)
            for index in history.unreadable:
                on_unreadable((history.cluster, index))

    recovered = read_history(store, target.cluster, attempt, report, progress, new_cluster=new_cluster)
    return replace(recovered, damage=tuple(damage))


def read_history(
    store: BackupStore,
    cluster: str,
    read: Callable[[BackupHistory], _Result],
    report: Reporter = lambda _: None,
    progress: StepProgress = lambda *_: None,
    *,
    new_cluster: str = "",
) -> _Result:
    """Calls `read` with the cluster's history, and retries if retention removed data meanwhile. Raises
    whatever `read` and `choose_cluster` raise.
    """
    cluster = choose_cluster(store, cluster, only_reads=True)
    warn_if_superseded(store, cluster, report, new_cluster)
    for retries_left in reversed(range(READS_MAX)):
        history = BackupHistory(store, cluster, report, progress)
        try:
            return read(history)
        except (NotRestorable, SnapshotDamaged, SnapshotMissing):
            if not retries_left or history.is_current():
                raise
            report("retention has removed some of what was being read: starting again")
    raise AssertionError("unreachable")


def clusters_in(store: BackupStore) -> list[str]:
    """Raises SnapshotMissing if there is none."""
    if clusters := store.clusters():
        return clusters
    if store.id() is None:
        raise SnapshotMissing(
            f"backup store not found at {store.url}, so there is no snapshot and no log: is the URL correct, "
            "and is the store mounted?"
        )
    raise SnapshotMissing(f"there is no snapshot and no log in {store.url}")


def choose_cluster(store: BackupStore, prefix: str, *, only_reads: bool = False) -> str:
    """Returns the one cluster whose id starts with `prefix`. Raises SnapshotMissing or BadRequest.

    A command that `only_reads` gets the current one of several (`Survey.defaults`). A command that writes
    must not guess: someone who is cleaning up after a copy would delete the original's backups.
    """
    clusters = clusters_in(store)
    named = [cluster for cluster in clusters if cluster.startswith(prefix)]
    if not named:
        raise SnapshotMissing(
            f"{store.url} has no backup of a cluster {prefix}; it has {', '.join(clusters)}"
        )
    if len(named) == 1:
        return named[0]
    survey = read_survey(store)
    named = [cluster for cluster in survey.stored if cluster.startswith(prefix)]
    if only_reads and len(defaults := survey.defaults(named)) == 1:
        return defaults[0]
    # Members that lost every disk may have started an empty cluster, whose backup must not head the list.
    backups = sorted(map(survey.backup, named), key=lambda each: not each.has_writes)
    listing = ", ".join(_describe(survey, each) for each in backups)
    raise BadRequest(
        f"{store.url} contains {len(named)} clusters: {listing}. Choose one with --cluster ID. `raftkv "
        f"backup status {store.options}` lists their backups"
    )


def _describe(survey: Survey, backup: Timeline) -> str:
    extent = f"until {text_of(backup.last_time_ms)}" if backup.has_writes and backup.last_time_ms else "empty"
    return f"{backup.cluster} ({extent})" + (" (a copy)" if survey.originals(backup.cluster) else "")


def warn_if_superseded(store: BackupStore, cluster: str, report: Reporter, new_cluster: str = "") -> None:
    """Reports each sign that the data in use is elsewhere. Otherwise, a scheduled drill that still names the
    old store or cluster after a recovery would keep passing silently.

    `new_cluster` is the one being restored. It is no such sign, although its first members may be running.
    """
    if url := successor_of(store.for_restore(), cluster):
        report(f"WARNING: the cluster has moved to {url}, and only that store has later changes")
    survey = read_survey(store)
    for other in survey.stored:
        original = survey.facts[other].original
        if other == cluster and original:
            report(f"note: cluster {cluster} is a copy of {original}")
        elif original == cluster and other != new_cluster:
            report(f"note: reading cluster {cluster}. For its copy, pass --cluster {other}")
    for other in survey.successors(cluster):
        if other != new_cluster:
            report(f"WARNING: cluster {cluster} has a successor. For its changes, pass --cluster {other}")


class BackupHistory(Timeline):
    """Restores any state in one cluster's backups. `report` gets remarks and warnings for the operator."""

    def __init__(
        self,
        store: BackupStore,
        cluster: str,
        report: Reporter = lambda _: None,
        progress: StepProgress = lambda *_: None,
    ) -> None:
        super().__init__(store, cluster)
        self._report = report
        self._progress = progress
        self.damage: list[str] = []  # what is wrong with each snapshot that was skipped so far

    def recover(self, target: Target) -> Recovered:
        """Restores the target with the latest tokens, for a new cluster. Raises like `state`."""
        view = self._select(target)
        if staleness := staleness_of(view):
            self._report(f"WARNING: the newest snapshot may be stale: {staleness}")
        recovered = view._state(target, view._replayer())
        if recovered.snapshot is not None and (omitted := " or ".join(recovered.snapshot.omitted)):
            self._report(f"WARNING: an older raftkv command saved this backup, without any {omitted}")
        machine, tokens_index = recovered.machine, target.tokens_index or view.last_index
        state, is_partial = Download.in_machine(machine), recovered.target.to_revision is not None
        tokens = self._tokens(view, state, tokens_index, machine, ends_inside_entry=is_partial)
        revoked = machine.tokens.replace(tokens.table())
        if revoked:
            self._report(f"tokens: {revoked} that were revoked since stay revoked")
        if machine.tokens.closes_cluster and not any(token.is_root for token in machine.tokens):
            self._report(
                'tokens: the backup has no valid administrator token. See "Recover from a lost administrator '
                'token" in docs/operate/credential-rotation.md'
            )
        last = view.last_membership() or NO_MEMBERSHIP
        return replace(
            recovered,
            target=replace(recovered.target, tokens_index=tokens_index),
            source=last,
            is_from_own_store=any(each.id == self.store.id() for each in (last.store, *last.copies) if each),
            source_revision=view.last_revision,
            damage=tuple(self.damage),
        )

    def state(self, target: Target, earlier: Recovered | None = None) -> Recovered:
        """Restores the target with the tokens of its own time, so use the result only for reading.

        If no snapshot lies between `earlier` and the target, the machine of `earlier` is advanced in place,
        so take a view of it first. Raises NotRestorable, BadRequest, SnapshotMissing, SnapshotDamaged or
        StoreUnavailable.
        """
        base, view = None, self._select(target)
        # With a revision it ends inside an entry, and with several histories it may belong to another.
        if earlier is not None and earlier.target.to_revision is None and view is self:
            base = Base(earlier.machine, earlier.term, earlier.snapshot)
        return view._state(target, view._replayer(base))

    def search(self, target: Target, changes: Changes) -> Iterator[Recovered]:
        """Replays the log before the target, one snapshot interval at a time, newest first.

        After each interval, `changes` has its changes. Raises like `state`. After the first interval,
        NotRestorable says why older ones can't be searched.
        """
        view = self._select(target)
        replayer = view._replayer(changes=changes)
        recovered = view._state(target, replayer)
        yield recovered
        while recovered.snapshot is not None:
            recovered = view._recovered(replayer.up_to_snapshot(recovered.snapshot.index))
            yield recovered

    def newest_tokens(self, snapshot: Manifest) -> Download:
        """Returns the latest tokens in the history of a snapshot. Raises like `state`."""
        view = next((self.within(each) for each in self.histories if precedes(snapshot, each)), self)
        tokens = self._tokens(view, snapshot, view.last_index, Machine())
        return msgspec.structs.replace(tokens, time_ms=tokens.time_ms or view.last_time_ms)

    def _tokens(
        self, view: Self, state: Point, last: int, earlier: Machine, *, ends_inside_entry: bool = False
    ) -> Download:
        """A state from before two histories diverged belongs to both, so a revocation in either counts."""
        read = partial(tokens_at, earlier=earlier, report=self._report, on_damage=self._note_damage)
        tokens = read(view, last, ends_inside_entry=ends_inside_entry)
        for other in (self.within(each) for each in self.histories if precedes(state, each)):
            if other.catalogue != view.catalogue:
                tokens = tokens.common_with(read(other, other.last_index))
        return tokens

    def target_of(self, history: History) -> Target:
        """Names the latest state of one of the `histories`."""
        if len(self.histories) == 1:
            return Target()
        last = history.backups[0].snapshot
        return Target(to_index=history.index) if last is None else Target(last.snapshot)

    def _select(self, target: Target) -> Self:
        """Returns the history that has the target. Raises BadRequest if that could mean several states."""
        if len(self.histories) < 2:
            return self
        if target.snapshot != LATEST:
            self.catalogue.snapshot(target.snapshot)  # raises if there is none
        log_end = 0 if self.newest is None else self.newest.last
        may_be_in_log = target.is_point and (target.to_index or 0) <= log_end
        meanings: dict[tuple[str, ...], History] = {}
        for history in self.histories:
            if history.has_log and target.to_index == log_end:  # The log's history has no other name.
                return self.within(history)
            named = tuple(each.snapshot for each in history.snapshots if target.names(each))
            if named or (history.has_log and may_be_in_log):
                meanings.setdefault(named, history)
        if len(meanings) != 1:
            raise BadRequest(self.ambiguity)
        return self.within(*meanings.values())

    def _replayer(self, earlier: Base | None = None, changes: Changes | None = None) -> Replayer:
        return Replayer(
            self, self._report, self._progress, on_damage=self._note_damage, earlier=earlier, changes=changes
        )

    def _note_damage(self, problem: str) -> None:
        self.damage.append(problem)
        self._report(f"DAMAGED: {problem}")

    def _state(self, target: Target, replayer: Replayer) -> Recovered:
        try:
            return self._recovered(self._reach(target, replayer))
        except NotRestorable as error:
            error.__traceback__ = None  # Its frames hold a whole state, and the next replay needs the memory.
            self._report("this state can't be restored: looking for the nearest ones that can")
            reason = error.reason + self._name_other_cluster(target)
            raise NotRestorable(reason, self._confirmed(error.nearest, replayer)) from error

    def _name_other_cluster(self, target: Target) -> str:
        """Returns a sentence on where else to find a revision or a time, or "". A restore splits the data's
        history between two clusters, and users rarely know which side of it they are asking for.

        Only a successor continues this history, and only a predecessor precedes it. A copy or an unrelated
        cluster may have the same time or revision, but with other data."""
        if target.to_revision is not None:
            is_later = target.to_revision > self.last_revision
        elif target.to_time_ms is not None:
            is_later = target.to_time_ms > self.last_time_ms
        else:
            return ""
        stored = self.store.clusters()
        related = read_survey(self.store).successors(self.cluster) if is_later else self.predecessors()
        for cluster in related:
            with suppress(RaftkvError):
                if cluster in stored:
                    other = BackupHistory(self.store, cluster)
                    other._reach(target, other._replayer())  # raises unless that state can be restored
                    relation = "successor" if is_later else "predecessor"
                    return f". Its {relation} has that state: pass --cluster {cluster}"
        if elsewhere := [cluster for cluster in related if cluster not in stored]:
            return f". For a state of its predecessor {elsewhere[0]}, use that cluster's backup store"
        return ""

    def _confirmed(self, nearest: Sequence[RestorePoint], replayer: Replayer) -> list[RestorePoint]:
        """Returns the states that really can be restored. The log before a candidate may have a gap
        or be damaged, and the failed attempt then yields further candidates.
        """
        confirmed = []
        indexes = [point.index for point in nearest] or [self.last_index]
        for index in indexes:  # the list grows during the loop
            if self.lacks_values(index):
                indexes += [point.index for point in self.around(index) if point.index not in indexes]
                continue
            try:
                point = _dated_point(replayer.at_index(index))
                confirmed.append(point if self.accepts(point.time_ms) else replace(point, time_ms=0))
            except NotRestorable as error:
                indexes += [point.index for point in error.nearest if point.index not in indexes]
            except (SnapshotDamaged, SnapshotMissing):
                continue
        return confirmed

    def _reach(self, target: Target, replayer: Replayer) -> Replay:
        snapshot = None if target.snapshot == LATEST else target.snapshot
        ways = (snapshot, target.to_revision, target.to_time_ms, target.to_index)
        if len([way for way in ways if way is not None]) > 1:
            raise BadRequest(
                "specify the state in only one way: a snapshot, a revision, a time or a log entry"
            )
        if snapshot is not None:
            return replayer.from_snapshot(snapshot)
        if target.to_revision is not None:
            return self._at_revision(target.to_revision, replayer)
        if target.to_time_ms is not None:
            return self._at_time(target.to_time_ms, replayer)
        if target.to_index is not None:
            return replayer.at_index(target.to_index)
        return self._latest(replayer)

    def _at_time(self, time_ms: int, replayer: Replayer) -> Replay:
        """If every position that a time may mean has the same revision, they all have the same keys. The
        first one is chosen, because it has nothing that was written later."""
        try:
            return replayer.at_index(self.index_at(time_ms))
        except AmbiguousTime as error:
            first, last = error.candidates
            with suppress(NotRestorable):
                if self.is_restorable(first) and self._revision_at(first) == self._revision_at(last):
                    return replayer.at_index(first)
            raise

    def _revision_at(self, index: int) -> int:
        """Returns the revision after an entry. If that state is lost, the next snapshot gives an upper bound.
        Raises NotRestorable."""
        for snapshot in self.snapshot_points():
            if snapshot.index == index or (snapshot.index > index and not self.is_restorable(index)):
                return snapshot.revision
        replayer = Replayer(self, lambda _: None, self._progress, on_damage=lambda _: None)
        return replayer.at_index(index).machine.revision

    def _at_revision(self, revision: int, replayer: Replayer) -> Replay:
        """Reaches a state with this revision, preferring one whose offloaded values still exist.

        Several log entries can have the same revision, because values move between the store's objects
        without a new one. The first such state may need an object that is gone, while a later one is
        restorable.
        """
        replay = replayer.at_revision(revision)
        if self.lacks_values(replay.machine.applied_index):
            for later in self.around(replay.machine.applied_index)[-1:]:
                if later.revision in (revision, 0):
                    with suppress(NotRestorable):
                        if (other := replayer.at_index(later.index)).machine.revision == revision:
                            return other
        return replay

    def _latest(self, replayer: Replayer) -> Replay:
        if self.last_index == 0:
            raise SnapshotMissing("the backup store contains no snapshot and no log of this cluster")
        replay = replayer.at_index(self.last_index)
        if replayer.skipped_index:
            raise BadRequest(
                "the backup store has two histories of this cluster, as after a rollback of its disks. "
                f"Choose one with --to-index {replayer.skipped_index} or --to-index {self.last_index}"
            )
        if self.end_is_unknown and self.catalogue.written_by_format > 1:  # Format 1 never records the end.
            gone = f"{self.cluster}.log is gone, so the end of the log is unknown"
            raise NotRestorable(f"{gone}: newer entries may have been there", [replay.point])
        if self.end_is_unknown:
            self._report("the release that wrote this store did not say where the log ends: it ends here")
        elif self.newest is not None and self.newest.range.head.format > 1 and not self.as_of_ms:
            self._report("WARNING: the leader had not sent all of its log yet: newer writes may be missing")
        return replay

    def _recovered(self, replay: Replay) -> Recovered:
        if replay.ends_inside_entry:
            target = Target(cluster=self.cluster, to_revision=replay.machine.revision)
        elif replay.snapshot is not None and not replay.entries and len(self.histories) > 1:
            target = Target(replay.snapshot.id, self.cluster)
        else:
            target = Target(cluster=self.cluster, to_index=replay.machine.applied_index)
        return Recovered(
            machine=replay.machine,
            term=replay.term,
            cluster=self.cluster,
            snapshot=replay.snapshot,
            entries=replay.entries,
            ranges=replay.ranges,
            time_ms=replay.time_ms,
            target=target,
            damage=tuple(self.damage),
        )


def _dated_point(replay: Replay) -> RestorePoint:
    """Returns where a replay has ended. If no entry gave it a time, the time is its snapshot's."""
    if not replay.time_ms and replay.snapshot is not None:
        return replace(replay.point, time_ms=time_of(replay.snapshot.id))
    return replay.point
