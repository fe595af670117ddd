"""Reaches a past state: chooses a snapshot before it, loads that, and replays the stored log from there.

The newest such snapshot is tried first. If it is damaged, an older one takes longer and gives the same
result, and so does an empty machine while the store has the log from its first entry. Nothing can replace a
missing part of the log, so a replay that needs one fails.

The entry at `BOOTSTRAP_INDEX`, with which every log begins, is never stored.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple

import msgspec

from raftkv.backup.layout import ranges
from raftkv.backup.layout.ranges import Range
from raftkv.backup.layout.uploads import Upload
from raftkv.backup.reading.changes import Changes
from raftkv.backup.reading.moments import NotRestorable, RestorePoint
from raftkv.backup.reading.timeline import Timeline
from raftkv.errors import SnapshotDamaged
from raftkv.kv.command import decode_entry, epoch_of
from raftkv.kv.machine import Machine
from raftkv.levels import LEVEL_MAX
from raftkv.model import BOOTSTRAP_INDEX
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.loader import load_machine
from raftkv.system.phrases import counted
from raftkv.system.units import readable_size

Reporter = Callable[[str], None]
OnDamage = Callable[[str], None]  # gets what is wrong with each snapshot that is skipped
StepProgress = Callable[[str, int, int], None]  # (current step, amount done, total)


class _Choice(NamedTuple):
    base: Base | None  # None if no state before the goal can be read
    damage: str | None  # what is wrong with the last snapshot that was skipped, if any


class Replayer:
    """Reaches the restore points of one timeline.

    Its methods block, and return a finished replay or raise NotRestorable, unless they say otherwise. Errors
    of the store pass through.

    `earlier` is a state that is in memory already, and may save loading a snapshot. Only the first replay can
    continue from it, because that changes its machine. `changes` collects what each replay changes.
    """

    def __init__(
        self,
        timeline: Timeline,
        report: Reporter,
        progress: StepProgress,
        *,
        on_damage: OnDamage,
        earlier: Base | None = None,
        changes: Changes | None = None,
    ) -> None:
        self._timeline = timeline
        self._catalogue = timeline.catalogue
        self._report = report
        self._progress = progress
        self._on_damage = on_damage
        self._earlier = earlier
        self._changes = changes
        self.skipped_index = 0  # of the newest snapshot that was skipped because the log has another history

    def from_snapshot(self, name: str) -> Replay:
        """Only loads a snapshot. Raises SnapshotMissing or SnapshotDamaged."""
        base = self._load(self._catalogue.snapshot(name))
        later = self._timeline.last_revision - base.machine.revision
        if later > 0:
            self._report(f"the store has {later} revisions after this snapshot")
        return Replay(base, Goal("log entry", base.machine.applied_index))

    def up_to_snapshot(self, index: int) -> Replay:
        """Reaches the state of the snapshot at `index` through the log before it."""
        before = [snapshot for snapshot in self._catalogue.snapshots if snapshot.index < index]
        if not before and all(chain.first > BOOTSTRAP_INDEX + 1 for chain in self._catalogue.log):
            raise NotRestorable(
                f"the backups begin with the snapshot at log entry {index}", [RestorePoint(index)]
            )
        return self._reach(Goal("log entry", index), before)

    def at_index(self, index: int) -> Replay:
        before = [snapshot for snapshot in self._catalogue.snapshots if snapshot.index <= index]
        return self._reach(Goal("log entry", index), before)

    def at_revision(self, revision: int) -> Replay:
        """Reaches the state right after the command that created the revision.

        A snapshot with that revision may include later commands that created none. It is only the last
        resort, so that the result doesn't depend on which snapshots exist.
        """
        goal, snapshots = Goal("revision", revision), self._catalogue.snapshots
        try:
            return self._reach(goal, [snapshot for snapshot in snapshots if snapshot.revision < revision])
        except NotRestorable:
            exact = [snapshot for snapshot in snapshots if snapshot.revision == revision]
            if not exact:
                raise
            return self._reach(Goal("log entry", exact[0].index), exact, requested=goal)

    def _reach(self, goal: Goal, snapshots: list[Upload], requested: Goal | None = None) -> Replay:
        """Replays from one of `snapshots`, which are in order. Errors name `requested`, or else the goal."""
        requested = requested or goal
        base, damage = self._take_base(goal, snapshots)
        remark = "" if damage is None else f" ({damage})"
        if base is None:
            raise NotRestorable(
                f"{requested} can't be restored: no snapshot at or before it can be read{remark}",
                self._snapshot_after(goal),
            )
        replay = Replay(base, goal)
        obstacle = self._run(replay)
        if obstacle and replay.has_other_history and base.snapshot is not None:
            # It has no epochs, so only its term has shown that. An earlier one may lead through the log.
            self._on_damage(obstacle)
            self.skipped_index = max(self.skipped_index, base.snapshot.index)
            earlier = [each for each in snapshots if each.index < base.snapshot.index]
            return self._reach(goal, earlier, requested)
        if obstacle:
            raise NotRestorable(
                f"{requested}{remark} can't be restored: the backup only reaches entry "
                f"{replay.machine.applied_index}; {obstacle}",
                (replay.point, *self._snapshot_after(goal)),
            )
        if goal.unit == "revision" and replay.machine.revision != goal.number:
            # A restored cluster skips ahead to a higher revision, so some revisions never existed.
            raise NotRestorable(
                f"cluster {self._timeline.cluster} never had {goal}: when it was restored, it skipped to "
                f"revision {replay.machine.revision}",
                [replay.point],
            )
        return replay

    def _take_base(self, goal: Goal, snapshots: list[Upload]) -> _Choice:
        """Loads the readable state that is closest to the goal. This uses up `earlier`, chosen or not."""
        earlier, self._earlier = self._earlier, None
        if earlier is not None and _is_closest(earlier.machine, goal, snapshots):
            return _Choice(earlier, damage=None)
        damage: str | None = None
        for upload in reversed(snapshots):
            try:
                return _Choice(self._load(upload), damage)
            except SnapshotDamaged as error:
                damage = str(error)
                self._on_damage(damage)
        if self._catalogue.log and self._catalogue.log[0].first == BOOTSTRAP_INDEX + 1:
            self._report("replaying the log from its first entry")
            machine = Machine()
            machine.advance(BOOTSTRAP_INDEX)
            return _Choice(Base(machine, term=0, snapshot=None), damage)
        return _Choice(None, damage)

    def _load(self, upload: Upload) -> Base:
        snapshots, progress = self._timeline.snapshots, partial(self._progress, "reading the snapshot")
        try:
            manifest = snapshots.manifest(upload.snapshot)
            self._report(
                f"snapshot {manifest.id}: {counted(manifest.keys, 'key')}, {readable_size(manifest.bytes)}"
            )
            return Base(load_machine(snapshots, manifest.id, progress), manifest.term, manifest)
        except SnapshotDamaged:
            self._timeline.unreadable.add(upload.index)
            raise

    def _run(self, replay: Replay) -> str | None:
        """Feeds the log to the replay. Returns None at its goal, or else why it can go no further."""
        timeline, index = self._timeline, replay.machine.applied_index
        if self._changes is not None:
            self._changes.begin(replay.machine)
        if replay.is_done():
            return None
        chain = timeline.chain_with(index + 1)
        if chain is None:
            return "the backup store has no log after it"
        try:
            for log_range in timeline.log.walk(chain, index, timeline.newest):
                replay.run(log_range, self._changes)
                self._progress("reading the log", *replay.progress)
                if replay.is_done():
                    return None
        except SnapshotDamaged as error:
            if not replay.has_other_history:
                timeline.unreadable.add(replay.machine.applied_index + 1)
            return str(error)
        return "the log ends there" if chain.is_growing else "later entries never reached the backup store"

    def _snapshot_after(self, goal: Goal) -> list[RestorePoint]:
        """Returns the first snapshot after the goal, if there is one."""
        points = self._timeline.snapshot_points()
        return [each for each in points if goal.position_of(each.index, each.revision) > goal.number][:1]


def _is_closest(machine: Machine, goal: Goal, snapshots: list[Upload]) -> bool:
    """Whether a replay can continue on `machine`, and no snapshot is closer to the goal."""
    if snapshots and snapshots[-1].index > machine.applied_index:
        return False
    if goal.unit == "revision":
        return machine.revision < goal.number
    return machine.applied_index <= goal.number


@dataclass(frozen=True, slots=True)
class Goal:
    """Where a replay ends: after a log entry, or after the command that created a revision."""

    unit: Literal["log entry", "revision"]
    number: int

    def __str__(self) -> str:
        return f"{self.unit} {self.number}"

    def position_of(self, index: int, revision: int) -> int:
        """Returns how far a state has come, in the unit of `number`."""
        return revision if self.unit == "revision" else index


@dataclass(frozen=True, slots=True)
class Base:
    """The state that a replay starts from. It has all of its last entry, whose term is `term`."""

    machine: Machine
    term: int
    snapshot: Manifest | None  # what the machine was loaded from; None if it began empty


class Replay:
    """Advances the machine of `base` in place, until it reaches `goal`."""

    def __init__(self, base: Base, goal: Goal) -> None:
        self.machine = base.machine
        self.snapshot = base.snapshot
        self.term = base.term  # The term of the last applied entry.
        self.time_ms = 0  # the Unix time by which that entry was written; 0 until one is replayed
        self.ends_inside_entry = False  # whether only some of its commands were applied
        self.has_other_history = False  # whether the log does not continue the snapshot
        self.entries = 0
        self.ranges = 0
        self._goal = goal
        self._start = self._position

    @property
    def _position(self) -> int:
        return self._goal.position_of(self.machine.applied_index, self.machine.revision)

    @property
    def point(self) -> RestorePoint:
        return RestorePoint(self.machine.applied_index, self.machine.revision, self.time_ms)

    @property
    def progress(self) -> tuple[int, int]:
        """The amount done and the total, in the goal's unit."""
        return self._position - self._start, self._goal.number - self._start

    def is_done(self) -> bool:
        return self._position >= self._goal.number

    def run(self, log_range: Range, changes: Changes | None = None) -> None:
        """Applies those entries of the range that lead up to the goal. Raises SnapshotDamaged."""
        machine = self.machine
        # A range knows the terms of its entries and of the one before them. A replay from the bootstrap entry
        # has no snapshot, and so no term to compare.
        knows_last_term = log_range.head.first <= machine.applied_index + 1
        if knows_last_term and machine.applied_index > BOOTSTRAP_INDEX:
            self._check_same_history(log_range)
        self.ranges += 1
        for index, written in enumerate(log_range.times(), log_range.head.first):
            if index <= machine.applied_index:
                continue
            payload = log_range.payload_at(index)
            try:
                self.ends_inside_entry = not apply_entry(machine, index, payload, self._reached_revision)
            except ValueError as error:
                raise SnapshotDamaged(f"the archived log entry {index} can't be read: {error}") from error
            self.term, self.time_ms = log_range.term_at(index), written.latest_ms
            self.entries += 1
            if changes is not None:
                changes.add(machine, self.time_ms)
            if self.is_done():
                return

    def _check_same_history(self, log_range: Range) -> None:
        index, epochs = self.machine.applied_index, self.machine.epochs
        if (term := log_range.term_at(index)) != self.term:
            difference = f"the log has term {term} at entry {index}, and the snapshot {self.term}"
        elif epochs and log_range.epoch_at(index) != epochs[-1].id:
            difference = f"the log has another epoch at entry {index} than the snapshot"
        else:
            return
        self.has_other_history = not self.entries
        raise SnapshotDamaged(f"{difference}: they belong to different histories")

    def _reached_revision(self) -> bool:
        return self._goal.unit == "revision" and self.is_done()


def apply_entry(
    machine: Machine, index: int, payload: bytes, should_stop: Callable[[], bool] = lambda: False
) -> bool:
    """Applies one command at a time until `should_stop()` is true. Returns False if some commands were left
    out. Raises ValueError for an entry of unknown form, or one that meets an unreadable row of the state."""
    log_time_ms, commands = decode_entry(payload[1:]) if payload[:1] == ranges.COMMANDS else (0, ())
    if commands and machine.level > LEVEL_MAX:  # Known commands may have another effect there.
        raise ValueError(f"it has protocol level {machine.level}: use the release that wrote it")
    machine.advance(index, epoch_of(payload))
    for command in commands:
        if should_stop():
            return False
        try:
            machine.apply(index, log_time_ms, command)
        except msgspec.MsgspecError as error:  # Some rows of a snapshot are decoded only when they are used.
            raise ValueError(f"a row of the state can't be read: {error}") from error
    return True
