"""Reaches a past state: chooses a snapshot before it, loads that, and replays the stored log from there.

The newest such snapshot is tried first. If it is damaged, an older one takes longer and gives the same
result, and so does an empty machine while the store has the log from its first entry. Nothing can replace a
missing part of the log, so a replay that needs one fails.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from raftkv.backup.changes import Changes
from raftkv.backup.moments import Moment, NotRestorable
from raftkv.backup.replay import Base, Goal, Replay
from raftkv.backup.timeline import Timeline
from raftkv.backup.uploads import Upload
from raftkv.errors import SnapshotDamaged
from raftkv.kv.machine import Machine
from raftkv.model import FOUNDED_INDEX
from raftkv.snapshot.loader import load_machine

Reporter = Callable[[str], None]
OnDamage = Callable[[str], None]  # gets what is wrong with each snapshot that is passed over
Progress = Callable[[str, int, int], None]  # (current step, amount done, total)


class _Choice(NamedTuple):
    base: Base | None  # None if no state before the goal can be read
    damage: str | None  # what is wrong with the last snapshot that was passed over, if any


class Replayer:
    """Reaches the moments of one timeline.

    Its methods block, and return a finished replay or raise NotRestorable, unless they say otherwise. Errors
    of the store pass through.

    `earlier` is a state that is in memory already, and may save loading a snapshot. Only the first replay can
    continue from it, because that changes its machine. `changes` collects what each replay changes.
    """

    def __init__(
        self,
        timeline: Timeline,
        report: Reporter,
        progress: Progress,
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
        if obstacle := self._run(replay):
            raise NotRestorable(
                f"{requested}{remark} can't be restored: what is in the store leads to entry "
                f"{replay.machine.applied_index}; {obstacle}",
                (replay.moment, *self._snapshot_after(goal)),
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
        if self._catalogue.log and self._catalogue.log[0].first == FOUNDED_INDEX + 1:
            self._report("replaying the log from its first entry")
            machine = Machine()
            machine.advance(FOUNDED_INDEX)
            return _Choice(Base(machine, term=0, snapshot=None), damage)
        return _Choice(None, damage)

    def _load(self, upload: Upload) -> Base:
        manifest = self._timeline.snapshots.manifest(upload.snapshot)
        self._report(f"snapshot {manifest.id}: {manifest.keys} keys, {manifest.bytes} bytes")
        progress = partial(self._progress, "reading the snapshot")
        return Base(load_machine(self._timeline.snapshots, manifest.id, progress), manifest.term, manifest)

    def _run(self, replay: Replay) -> str | None:
        """Feeds the log to the replay. Returns None at its goal, or else why it can go no further."""
        timeline, index = self._timeline, replay.machine.applied_index
        if self._changes is not None:
            self._changes.begin(replay.machine)
        if replay.is_done():
            return None
        stretch = timeline.stretch_with(index + 1)
        if stretch is None:
            return "the store has no log after it"
        try:
            for log_range in timeline.log.walk(stretch, index, timeline.newest):
                replay.run(log_range, self._changes)
                self._progress("reading the log", *replay.progress)
                if replay.is_done():
                    return None
        except SnapshotDamaged as error:
            return None if replay.is_done() else str(error)
        return "the log ends there" if stretch.is_growing else "later entries never reached the store"

    def _snapshot_after(self, goal: Goal) -> list[Moment]:
        """Returns the first snapshot after the goal, if there is one."""
        moments = self._timeline.snapshot_moments()
        return [each for each in moments if goal.position_of(each.index, each.revision) > goal.number][:1]


def _is_closest(machine: Machine, goal: Goal, snapshots: list[Upload]) -> bool:
    """Whether a replay can continue on `machine`, and no snapshot is closer to the goal."""
    if snapshots and snapshots[-1].index > machine.applied_index:
        return False
    if goal.unit == "revision":
        return machine.revision < goal.number
    return machine.applied_index <= goal.number
