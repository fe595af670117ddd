"""Restores a state from a backup store into memory, or fails and names the nearest restorable states.

    a snapshot  ──►  every range of the log after it, in order  ──►  an entry, a revision or a time

Every target is a log entry. The newest snapshot before it is loaded; if that one is damaged, an older
one takes longer and gives the same result. The normal state machine replays the log, one command at a time,
so that a restore can stop at a revision inside an entry. If a part of the log is missing before the requested
entry, the restore fails.

Tokens always come from the latest state in the store (`stored_tokens.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise, product
from typing import Final, TypeVar

from raftkv.backup import ranges
from raftkv.backup.catalogue import Section, Stretch, Upload
from raftkv.backup.changes import Changes
from raftkv.backup.moments import Block, Moment, NotRestorable, Span, index_at, spans, text_of
from raftkv.backup.replay import FOUNDED_INDEX, Replay
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.store import BackupStore
from raftkv.backup.stored_log import StoredLog
from raftkv.backup.stored_tokens import StoredTokens
from raftkv.errors import BadRequest, SnapshotDamaged, SnapshotMissing
from raftkv.kv.machine import Machine
from raftkv.kv.tokens import TokenTable
from raftkv.snapshot.codec import Manifest, time_of
from raftkv.snapshot.loader import load_machine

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


@dataclass(frozen=True, slots=True)
class Recovered:
    """A restored state. `entries` entries from `ranges` ranges were replayed after `snapshot`. The last was
    written by `time_ms`, which is 0 if there were none. `target` reproduces this state even after the store
    has grown. `source_level` and `source_revision` are the protocol level and the revision that the old
    cluster is known to have reached, even after this state.
    """

    machine: Machine
    term: int
    cluster: str
    snapshot: Manifest | None
    entries: int
    ranges: int
    time_ms: int
    target: Target
    source_level: int = 1
    source_revision: int = 0


Reporter = Callable[[str], None]
Progress = Callable[[str, int, int], None]  # (current step, amount done, total)
_Result = TypeVar("_Result")


def recover(
    store: BackupStore,
    target: Target,
    report: Reporter = lambda _: None,
    progress: Progress = lambda *_: None,
) -> Recovered:
    """Raises NotRestorable, BadRequest, SnapshotMissing, SnapshotDamaged, StoreUnavailable."""
    return read_history(store, target.cluster, lambda history: history.recover(target), report, progress)


def read_history(
    store: BackupStore,
    cluster: str,
    read: Callable[[History], _Result],
    report: Reporter = lambda _: None,
    progress: Progress = lambda *_: None,
) -> _Result:
    """Calls `read` with the cluster's history, and retries if retention removed data meanwhile. Raises
    whatever `read` and `choose_cluster` raise.
    """
    cluster = choose_cluster(store, cluster)
    for retries_left in reversed(range(READS_MAX)):
        history = History(store, cluster, report, progress)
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
            f"this machine can't see a store at {store.url}, so it finds no snapshot and no log: is that the "
            "store, and is it mounted?"
        )
    raise SnapshotMissing(f"there is no snapshot and no log in {store.url}")


def choose_cluster(store: BackupStore, prefix: str) -> str:
    """Returns the one cluster whose id starts with `prefix`. Raises SnapshotMissing or BadRequest."""
    clusters = clusters_in(store)
    matching = [cluster for cluster in clusters if cluster.startswith(prefix)]
    if not matching:
        raise SnapshotMissing(
            f"{store.url} holds nothing of a cluster {prefix}; it has {', '.join(clusters)}"
        )
    if len(matching) > 1:
        newest_first = sorted(
            ((_last_time_ms(store, cluster_id), cluster_id) for cluster_id in matching), reverse=True
        )
        listing = ", ".join(
            f"{cluster_id} (until {text_of(time_ms)})" if time_ms else f"{cluster_id} (empty)"
            for time_ms, cluster_id in newest_first
        )
        raise BadRequest(
            f"{store.url} holds {len(matching)} clusters: {listing}. Choose one with --cluster ID. `raftkv "
            f"backup status --from {store.url}` shows what each has"
        )
    return matching[0]


def _last_time_ms(store: BackupStore, cluster: str) -> int:
    """Returns the approximate time of the cluster's latest data in the store."""
    history = History(store, cluster)
    in_log = 0 if history.newest is None else history.newest.range.head.bounds_ms[1]
    snapshot_times = (time_of(snapshot.snapshot) for snapshot in history.catalogue.snapshots)
    return max([history.as_of_ms, in_log, *snapshot_times])


class History:
    """One cluster's backups, as of the creation of this object. Its methods block."""

    def __init__(
        self,
        store: BackupStore,
        cluster: str,
        report: Reporter = lambda _: None,
        progress: Progress = lambda *_: None,
    ) -> None:
        self._report = report
        self._progress = progress
        self.cluster = cluster
        self._store = store = store.with_object_errors()
        self.snapshots = PublishedSnapshots(store, cluster)
        self.log = StoredLog(store, cluster)
        # Read the register before the catalogue: ranges sealed in between are then found after the newest
        # range.
        self.newest = self.log.newest()
        self.catalogue = self.snapshots.catalogue()

    @property
    def as_of_ms(self) -> int:
        """The time up to which the stored log is complete, or 0 if unknown."""
        return 0 if self.newest is None else self.newest.range.head.as_of_ms

    def is_current(self) -> bool:
        """Whether the store still lists everything that it had when this object was created."""
        before, now = self.catalogue, self.snapshots.catalogue()
        names = {snapshot.name for snapshot in now.snapshots}
        same_log = [old.first for old in before.log] == [new.first for new in now.log[: len(before.log)]]
        return same_log and all(snapshot.name in names for snapshot in before.snapshots)

    # --- the target --------------------------------------------------------------------------------

    def recover(self, target: Target) -> Recovered:
        """Restores the target with the latest tokens, for a new cluster. Raises like `state`."""
        if successor := self._store.successor(self.cluster):
            self._report(
                f"WARNING: the cluster has moved to {successor}, and only that store has later changes"
            )
        recovered = self._with_newest_tokens(self.state(target), target.tokens_index)
        return replace(recovered, source_level=self._last_level(), source_revision=self.last_revision)

    def state(self, target: Target, earlier: Recovered | None = None) -> Recovered:
        """Restores the target with the tokens of its own time, so use the result only for reading.

        If no snapshot lies between `earlier` and the target, the machine of `earlier` is advanced in place,
        so take a view of it first. Raises NotRestorable, BadRequest, SnapshotMissing, SnapshotDamaged or
        StoreUnavailable.
        """
        return self._state(target, _Replayer(self, self._report, self._progress, earlier=earlier))

    def _state(self, target: Target, replayer: _Replayer) -> Recovered:
        try:
            return self._reach(target, replayer)
        except NotRestorable as error:
            self._report("this state can't be restored: looking for the nearest ones that can")
            raise NotRestorable(error.reason, self._confirmed(error.nearest, replayer)) from error

    def _confirmed(self, nearest: Sequence[Moment], replayer: _Replayer) -> list[Moment]:
        """Returns the moments that really can be restored. The log before a candidate may have a gap or be
        damaged, and the failed attempt then yields further candidates.
        """
        confirmed, indexes = [], [moment.index for moment in nearest] or [self._last_index]
        for index in indexes:  # the list grows during the loop
            try:
                confirmed.append(_moment(replayer.at_index(index)))
            except NotRestorable as error:
                indexes += [moment.index for moment in error.nearest if moment.index not in indexes]
            except (SnapshotDamaged, SnapshotMissing):
                continue
        return confirmed

    def _reach(self, target: Target, replayer: _Replayer) -> Recovered:
        ends = [end for end in (target.to_revision, target.to_time_ms, target.to_index) if end is not None]
        if len(ends) + (target.snapshot != LATEST) > 1:
            raise BadRequest(
                "specify the state in only one way: a snapshot, a revision, a time or a log entry"
            )
        if target.snapshot != LATEST:
            return replayer.from_snapshot(target.snapshot)
        if target.to_revision is not None:
            return replayer.at_revision(target.to_revision)
        if target.to_time_ms is not None:
            return replayer.at_index(self.index_at(target.to_time_ms))
        if target.to_index is not None:
            return replayer.at_index(target.to_index)
        return self._latest(replayer)

    @property
    def _last_index(self) -> int:
        """The highest log index in the store."""
        newest, snapshots = self.newest, self.catalogue.snapshots
        return max(0 if newest is None else newest.last, snapshots[-1].index if snapshots else 0)

    @property
    def last_revision(self) -> int:
        in_log = 0 if self.newest is None else self.newest.range.head.revision
        return max([in_log, *(snapshot.revision for snapshot in self.catalogue.snapshots)])

    def _last_level(self) -> int:
        """Returns the highest protocol level in the readable part of the store."""
        level, index = 1, FOUNDED_INDEX
        for upload in reversed(self.catalogue.snapshots):
            with suppress(SnapshotDamaged, SnapshotMissing):
                level, index = self.snapshots.manifest(upload.snapshot).membership.level, upload.index
                break
        for log_range in self.log.ranges_after(self.catalogue, index, self.newest):
            level = max([level, *log_range.levels()])
        return level

    @property
    def _end_is_unknown(self) -> bool:
        """Whether the store may have had a log whose newest part is lost."""
        log_expected = bool(self.catalogue.log) or self.catalogue.rebuilt
        return log_expected and (self.newest is None or not self.newest.stated)

    def _latest(self, replayer: _Replayer) -> Recovered:
        last = self._last_index
        if not last:
            raise SnapshotMissing("the store holds no snapshot and no log of this cluster")
        recovered = replayer.at_index(last)
        if self._end_is_unknown:
            if self.catalogue.written_by_format > 1:
                raise NotRestorable(
                    f"{self.cluster}.log is gone, which says where the log ends: newer entries may have been "
                    "there",
                    (Moment(recovered.machine.applied_index, recovered.machine.revision, recovered.time_ms),),
                )
            self._report("the release that wrote this store did not say where the log ends: it ends here")
        return recovered

    def index_at(self, time_ms: int) -> int:
        """Returns the last log index of the state at `time_ms`. Raises NotRestorable."""
        snapshot_times = {moment.index: moment.time_ms for moment in self.snapshot_moments()}
        blocks, newest = list(self.blocks()), self.newest
        for stretch in self.catalogue.log:  # A snapshot's state may be much older than the snapshot.
            if stretch.pruned_ms and stretch.first - 1 in snapshot_times:
                snapshot_times[stretch.first - 1] = stretch.pruned_ms
        # The whole log of an idle cluster may have expired.
        if newest and not blocks and snapshot_times.get(newest.last, time_ms + 1) <= time_ms <= self.as_of_ms:
            return newest.last
        has_end = newest is not None and blocks and blocks[-1].last >= newest.last
        try:
            last = index_at(time_ms, blocks, self.as_of_ms if has_end else 0, self._times, snapshot_times)
            self._check_gaps(time_ms, blocks, last)
            return last
        except NotRestorable as error:
            raise NotRestorable(error.reason, (*error.nearest, *self._snapshots_around(time_ms))) from None
        except SnapshotDamaged as error:
            raise NotRestorable(str(error), self._snapshots_around(time_ms)) from error

    def _check_gaps(self, time_ms: int, blocks: Sequence[Block], last: int) -> None:
        """Raises NotRestorable if later entries that never reached the store may have been written by
        `time_ms`. That can happen if a leader's clock was behind its predecessor's. One that is ahead is
        harmless, and every clock seems so after an outage, during which log time stands still.
        """
        for before, after in pairwise(blocks):
            if after.first == before.last + 1 or after.first <= last + 1:
                continue
            pairs = product(self.log.leaders_at(after.first, self.newest), repeat=2)
            setbacks_ms = [ms - later_ms for (term, ms), (later, later_ms) in pairs if term <= later]
            if setbacks_ms and before.latest_ms - max(setbacks_ms) <= time_ms:
                raise NotRestorable(
                    f"entries {before.last + 1} to {after.first - 1} are not in the store, and may have been "
                    f"made before {text_of(time_ms)}: a leader's clock was behind another's",
                    [Moment(last)],
                )

    def _snapshots_around(self, time_ms: int) -> list[Moment]:
        moments = self.snapshot_moments()
        before = [moment for moment in moments if moment.time_ms <= time_ms]
        after = [moment for moment in moments if moment.time_ms > time_ms]
        return before[-1:] + after[:1]

    def snapshot_moments(self) -> list[Moment]:
        return [
            Moment(snapshot.index, snapshot.revision, time_of(snapshot.snapshot))
            for snapshot in self.catalogue.intact
        ]

    def blocks(self) -> Iterator[Block]:
        """Yields the whole log in order, without the entries that are known to be lost."""
        ended = 0
        for stretch in self.catalogue.log:
            for part in self._parts(stretch):
                if not self.catalogue.has_lost(part.first, part.last):
                    yield Block(part.first, part.last, *part.bounds_ms, part.revision, ended, part.raw_bytes)
                    ended = part.last

    def _parts(self, stretch: Stretch) -> Iterator[Section | ranges.Head]:
        """Yields the sections that are whole, and the ranges of everything else."""
        for section in stretch.sections:
            if self.catalogue.has_lost(section.first, section.last):
                yield from self.log.heads(Stretch(section.first, last=section.last), None)
            else:
                yield section
        yield from self.log.heads(stretch, self.newest)

    def spans(self, blocks: Sequence[Block]) -> list[Span]:
        """Returns the restorable spans, considering only damage that the catalogue has recorded."""
        return spans(blocks, self.snapshot_moments(), FOUNDED_INDEX, self.catalogue.values_floor)

    def _times(self, block: Block) -> Iterator[tuple[int, tuple[int, int]]]:
        stretch = self.stretch_with(block.first)
        assert stretch is not None
        for log_range in self.log.walk(stretch, block.first - 1, self.newest):
            for index, times in enumerate(log_range.times(), log_range.head.first):
                if index >= block.first:
                    yield index, times
                if index == block.last:  # The next range may be lost.
                    return

    def stretch_with(self, index: int) -> Stretch | None:
        """Returns the stretch that has this entry, or will have it next."""
        return next((stretch for stretch in reversed(self.catalogue.log) if stretch.covers(index)), None)

    # --- changes -----------------------------------------------------------------------------------

    def search(self, target: Target, changes: Changes) -> Iterator[Recovered]:
        """Replays the log before the target, one snapshot interval at a time, newest first.

        After each interval, `changes` has its changes. Raises like `state`. After the first interval,
        NotRestorable says why older ones can't be searched.
        """
        replayer = _Replayer(self, self._report, self._progress, changes=changes)
        recovered = self._state(target, replayer)
        yield recovered
        while recovered.snapshot is not None:
            recovered = replayer.up_to_snapshot(recovered.snapshot.index)
            yield recovered

    # --- tokens ------------------------------------------------------------------------------------

    def _with_newest_tokens(self, recovered: Recovered, index: int | None) -> Recovered:
        machine, last = recovered.machine, index or self._last_index
        revoked = machine.tokens.replace(self._stored_tokens().at(last, machine))
        if revoked:
            self._report(f"tokens: {revoked} that were revoked since stay revoked")
        return replace(recovered, target=replace(recovered.target, tokens_index=last))

    def newest_tokens(self) -> TokenTable:
        """Returns the tokens as of the end of the store. Raises like `state`."""
        return self._stored_tokens().at(self._last_index, Machine())

    def _stored_tokens(self) -> StoredTokens:
        return StoredTokens(
            self._store,
            self.snapshots,
            self.log,
            self.catalogue,
            self.newest,
            self._report,
            end_is_unknown=self._end_is_unknown,
        )


class _Replayer:
    """Reaches a state from the nearest snapshot before it. It serves one call of `state` or `search`."""

    def __init__(
        self,
        history: History,
        report: Reporter,
        progress: Progress,
        *,
        earlier: Recovered | None = None,
        changes: Changes | None = None,
    ) -> None:
        self._history = history
        self._report = report
        self._progress = progress
        self._earlier = earlier  # Only the first replay may continue from it, because that changes it.
        self._changes = changes  # It collects what each replay changes.

    def from_snapshot(self, name: str) -> Recovered:
        upload = self._history.catalogue.snapshot(name)
        machine, manifest = self._load(upload)
        later = self._history.last_revision
        if later > machine.revision:
            self._report(f"the store has {later - machine.revision} revisions after this snapshot")
        return self._recovered(Replay(machine, manifest.term), manifest)

    def up_to_snapshot(self, index: int) -> Recovered:
        """Reaches the state of the snapshot at `index` through the log before it."""
        bases = [snapshot for snapshot in self._history.catalogue.snapshots if snapshot.index < index]
        return self._replay_from(bases, Replay(to_index=index), f"log entry {index}")

    def at_index(self, index: int) -> Recovered:
        bases = [snapshot for snapshot in self._history.catalogue.snapshots if snapshot.index <= index]
        return self._replay_from(bases, Replay(to_index=index), f"log entry {index}")

    def at_revision(self, revision: int) -> Recovered:
        """Returns the state right after the command that created the revision. It starts from an earlier
        snapshot, so that the result doesn't depend on which snapshots exist.
        """
        snapshots = self._history.catalogue.snapshots
        bases = [snapshot for snapshot in snapshots if snapshot.revision < revision]
        try:
            return self._replay_from(bases, Replay(to_revision=revision), f"revision {revision}")
        except NotRestorable:
            exact = [snapshot for snapshot in snapshots if snapshot.revision == revision]
            if not exact:
                raise
            return self._replay_from(exact, Replay(to_index=exact[0].index), f"revision {revision}")

    def _replay_from(self, bases: list[Upload], replay: Replay, description: str) -> Recovered:
        """Starts from the newest readable snapshot of `bases`, which are in order. If none is readable,
        replays the log from its first entry."""
        earlier, self._earlier = self._earlier, None
        if earlier is not None and _can_continue(earlier, bases, replay):
            replay.start(earlier.machine, earlier.term)
            return self._replay(replay, earlier.snapshot, description)
        damage = ""
        for upload in reversed(bases):
            try:
                machine, manifest = self._load(upload)
            except SnapshotDamaged as error:
                damage = f" ({error})"
                self._report(f"DAMAGED: {error}")
                continue
            replay.start(machine, manifest.term)
            return self._replay(replay, manifest, description + damage)
        if self._history.catalogue.log and self._history.catalogue.log[0].first == FOUNDED_INDEX + 1:
            self._report("replaying the log from its first entry")
            replay.start(Machine(), 0)
            replay.machine.advance(FOUNDED_INDEX)
            return self._replay(replay, None, description + damage)
        raise NotRestorable(
            f"{description} can't be restored: no snapshot at or before it can be read{damage}",
            self._snapshot_after(replay),
        )

    def _replay(self, replay: Replay, manifest: Manifest | None, description: str) -> Recovered:
        machine = replay.machine
        if self._changes is not None:
            self._changes.begin(machine)
        stretch = self._history.stretch_with(machine.applied_index + 1)
        reason = "the store has no log after it"
        if not replay.reached_target() and stretch is not None:
            reason = "later entries never reached the store" if stretch.last else "the log ends there"
            try:
                for log_range in self._history.log.walk(stretch, machine.applied_index, self._history.newest):
                    ended = replay.run(log_range, self._changes)
                    self._progress("reading the log", *replay.progress)
                    if ended:
                        break
            except SnapshotDamaged as error:
                reason = str(error)
        if not replay.reached_target():
            position = Moment(machine.applied_index, machine.revision, replay.time_ms)
            raise NotRestorable(
                f"{description} can't be restored: what is in the store leads to entry "
                f"{machine.applied_index}; {reason}",
                (position, *self._snapshot_after(replay)),
            )
        return self._recovered(replay, manifest)

    def _snapshot_after(self, replay: Replay) -> list[Moment]:
        """Returns the first snapshot after the requested state, if there is one."""
        moments = self._history.snapshot_moments()
        if replay.to_revision:
            return [moment for moment in moments if moment.revision > replay.to_revision][:1]
        return [moment for moment in moments if moment.index > replay.to_index][:1]

    def _load(self, upload: Upload) -> tuple[Machine, Manifest]:
        manifest = self._history.snapshots.manifest(upload.snapshot)
        self._report(f"snapshot {manifest.id}: {manifest.keys} keys, {manifest.bytes} bytes")
        progress = partial(self._progress, "reading the snapshot")
        return load_machine(self._history.snapshots, manifest.id, progress), manifest

    def _recovered(self, replay: Replay, manifest: Manifest | None) -> Recovered:
        machine = replay.machine
        if replay.partly:
            target = Target(cluster=self._history.cluster, to_revision=machine.revision)
        else:
            target = Target(cluster=self._history.cluster, to_index=machine.applied_index)
        return Recovered(
            machine,
            replay.term,
            self._history.cluster,
            manifest,
            replay.entries,
            replay.ranges,
            replay.time_ms,
            target,
        )


def _moment(recovered: Recovered) -> Moment:
    created_ms = recovered.time_ms or (0 if recovered.snapshot is None else time_of(recovered.snapshot.id))
    return Moment(recovered.machine.applied_index, recovered.machine.revision, created_ms)


def _can_continue(earlier: Recovered, bases: list[Upload], replay: Replay) -> bool:
    """Whether the replay can continue from `earlier`, and no snapshot is closer to its end."""
    machine = earlier.machine
    if earlier.target.to_revision:  # a part of its last entry is missing
        return False
    if bases and bases[-1].index > machine.applied_index:
        return False
    if replay.to_revision:
        return machine.revision < replay.to_revision
    return machine.applied_index <= replay.to_index
