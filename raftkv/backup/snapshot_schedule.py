"""Decides when the store needs a snapshot, from what the last job found there. No I/O.

It answers two questions for `snapshot_shipper.py`:

- **Is a job due?** A new leader runs one to read the store. After that, a job offers the store a newer local
  snapshot at most every `spacing_s`. Without one, jobs still run now and then, to apply retention.
- **Must the node take a snapshot?** Compaction usually provides them. The node takes an extra one if the
  store's is older than `interval_s`, and the data has changed since.

A gap in the archived log, or damage to the newest backup, skips both pauses: until a later snapshot is in the
store, the newest data can't be restored.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.backup.catalogue import Catalogue
from raftkv.backup.failures import LONG_AGO
from raftkv.backup.retention import DEFAULT_RETENTION, Retention, Window, horizon_ms
from raftkv.backup.snapshot_job import Outcome
from raftkv.backup.uploads import Upload
from raftkv.snapshot.codec import Manifest

HOUSEKEEPING_S: Final = 600.0  # between clean-ups (retention, abandoned uploads), also without new snapshots


@dataclass(frozen=True, slots=True)
class ArchivePolicy:
    """How often snapshots are taken and sent, as the module describes.

    With an `interval_s` of 0, age alone never causes a snapshot. A gap, damage or a request still does.
    """

    interval_s: float = 600.0
    spacing_s: float = 60.0
    keep: Retention = DEFAULT_RETENTION  # this node's own setting


@dataclass(frozen=True, slots=True)
class ShipperInput:
    """The node's current state. An index is 0 if there is no such entry."""

    term: int | None  # None unless the node is the leader
    newest: Manifest | None  # durable on the local disk
    revision: int  # applied
    log_time_ms: int
    gap: int = 0  # the last entry that is missing in the archived log
    # The entry that last retired an object of values which still exists. That object can be deleted only
    # after a later snapshot is in the store, so even an idle cluster needs one.
    retired_index: int = 0
    released_index: int = 0  # The moments before it have lost values that expired while the store was full.


class SnapshotSchedule:
    """What one shipper knows about its store's snapshots. Only the event loop changes it.

    Call `observe` on every tick, before any question. `keep` returns the retention that the members agree
    on. `clock` is monotonic, in seconds."""

    def __init__(
        self, cluster: str, policy: ArchivePolicy, keep: Callable[[], Retention], clock: Callable[[], float]
    ) -> None:
        self._policy = policy
        self._keep = keep
        self._clock = clock
        # The node as of the last tick. It is replaced as a whole, so a job may read it from its thread.
        self.now = ShipperInput(term=None, newest=None, revision=0, log_time_ms=0)

        # What the last successful job found in the store. Other leaders change the store, so this decides
        # nothing unless `_checked_term` is the current term.
        self.catalogue = Catalogue(cluster=cluster)
        self.published: Upload | None = None  # the newest intact snapshot
        self._checked_term: int | None = None
        self._checked_at = LONG_AGO
        self._first_checked_at = LONG_AGO  # the first time in that term
        self._decided_at = LONG_AGO  # when a job last uploaded a new snapshot, or found it not worth sending

    def observe(self, now: ShipperInput) -> None:
        if now.gap != self.now.gap:  # A store that has lost its log may have lost the snapshots too.
            self.published, self._checked_at = None, LONG_AGO
        self.now = now

    def on_not_leading(self) -> None:
        self._checked_term = None

    def on_checked(self, term: int, outcome: Outcome) -> None:
        """Takes the outcome of a job that began in `term`."""
        if self._checked_term != term:
            self._first_checked_at = self._clock()
        self._checked_term, self._checked_at = term, self._clock()
        self.published, self.catalogue = outcome.published, outcome.catalogue
        if outcome.decided:
            self._decided_at = self._clock()

    @property
    def age_s(self) -> float | None:
        """Age of the newest published snapshot, in log time; None if this node knows of none."""
        if self.published is None:
            return None
        return max(0.0, (self.now.log_time_ms - self.published.log_time_ms) / 1000)

    @property
    def open_gap(self) -> bool:
        """Whether no stored snapshot covers the log's last gap yet, so the newest data is not backed up."""
        return self.now.gap > (0 if self.published is None else self.published.index)

    @property
    def _needed_index(self) -> int:
        """The index from which the store needs a snapshot, because of a gap or damage, or else 0."""
        index = max(self.now.gap, self.catalogue.damaged_index)
        return index if self.published is None or index > self.published.index else 0

    @property
    def has_checked(self) -> bool:
        """Whether this node knows which snapshots the store has."""
        return self._checked_at > LONG_AGO

    def newest_may_lack_values(self) -> bool:
        """Whether values of the newest local snapshot may have expired while it waited for room in a full
        store. The leader must then take another."""
        now, snapshot = self.now, self.now.newest
        if snapshot is None or now.term is None:
            return False
        if snapshot.index < now.released_index:
            return True
        # What an earlier leader has released is not known, so for its snapshots the age decides.
        has_expired = snapshot.log_time_ms < horizon_ms(self._keep(), now.log_time_ms)
        return has_expired and snapshot.term < now.term and snapshot.index < now.retired_index

    def is_job_due(self, newest: Manifest | None) -> bool:
        """`newest` is the local snapshot that the job could publish."""
        if self._checked_term != self.now.term or self._clock() - self._checked_at >= self._housekeeping_s:
            return True
        if newest is None or (self.published is not None and self.published.index >= newest.index):
            return False
        if self._needed_index:
            return True
        pause_s = self._policy.spacing_s
        if self._policy.interval_s:
            pause_s = min(pause_s, self._policy.interval_s)
        return self._clock() - self._decided_at >= pause_s

    @property
    def _housekeeping_s(self) -> float:
        """The longest pause between jobs. It is shorter if values or backups may expire sooner than that."""
        if self.now.retired_index and self._policy.interval_s:
            return min(HOUSEKEEPING_S, self._policy.interval_s)
        keep = self._keep()
        return min(HOUSEKEEPING_S, max(keep.seconds, 1.0)) if isinstance(keep, Window) else HOUSEKEEPING_S

    def wants_snapshot(self) -> bool:
        """Whether the store needs a snapshot that compaction has not made."""
        now = self.now
        if self._checked_term != now.term:
            return False
        if self._needed_index:
            return now.newest is None or now.newest.index < self._needed_index
        return self._has_interval_passed and self._has_unpublished_changes

    @property
    def _has_interval_passed(self) -> bool:
        """The interval counts from the store's newest snapshot, or from when this leader found none. It
        starts again with each decision about a new one."""
        if not self._policy.interval_s:
            return False
        age_s = self.age_s
        since = self._first_checked_at if age_s is None else self._clock() - age_s
        return self._clock() - max(since, self._decided_at) >= self._policy.interval_s

    @property
    def _has_unpublished_changes(self) -> bool:
        now = self.now
        if self.published is None:
            return now.revision > 0 or now.retired_index > 0
        return now.revision > self.published.revision or now.retired_index > self.published.index

    def describe_damage(self, url: str) -> str:
        """Returns the text of the alarm about damage that no later snapshot makes up for, or ""."""
        if self._needed_index > self.now.gap:  # A gap has an alarm of its own.
            return f"{url} has lost {', '.join(self.catalogue.losses)}, and has no later snapshot yet"
        for snapshot in self.catalogue.snapshots:
            if snapshot.damage and snapshot.pinned:
                return (
                    f"the pinned snapshot {snapshot.snapshot} is damaged. If no copy of it is left, give it "
                    f"up: raftkv backup unpin {snapshot.snapshot} --from {url}"
                )
        return ""
