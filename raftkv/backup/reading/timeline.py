"""Which restore points of a cluster's past a store has, and which log index belongs to a time.

Most answers come from the catalogue and the headers of the ranges. `index_at` and `last_membership` also read
entries. No snapshot is loaded and no entry is applied, so a point that is offered here can still turn out to
be damaged. `recovery.py` restores it.

Every command takes its restore points from here, so a time or a revision that one of them prints selects a
state that `raftkv backup status` lists as restorable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from functools import cache, cached_property
from itertools import pairwise, product
from typing import Self

from msgspec.structs import replace

from raftkv.backup.comparison import StoreContents
from raftkv.backup.layout import ranges
from raftkv.backup.layout.catalogue import Chain, Section
from raftkv.backup.layout.damage import Extent
from raftkv.backup.layout.ranges import TimeBounds
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import LogReader
from raftkv.backup.layout.uploads import Upload
from raftkv.backup.reading.histories import BackupEnd, History, histories_of
from raftkv.backup.reading.moments import (
    AmbiguousTime,
    Block,
    NotRestorable,
    RestorePoint,
    Span,
    index_at,
    spans,
    text_of,
    without,
)
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.command import decode_entry
from raftkv.kv.operations import Command, CreateToken
from raftkv.model import BOOTSTRAP_INDEX, DiscardedBackup, Membership
from raftkv.storage.snapshot.codec import Manifest, time_of


class Timeline:
    """One cluster's backups, as of the creation of this object. Its methods block."""

    def __init__(self, store: BackupStore, cluster: str) -> None:
        self.cluster = cluster
        self.store = store.for_restore()
        self.snapshots = PublishedSnapshots(self.store, cluster)
        self.log = LogReader(self.store, cluster)
        held = StoreContents.read(self.store, cluster)
        self.newest, self.catalogue, self.last_index = held.newest, held.catalogue, held.last_index
        self.unreadable: set[int] = set()  # the indexes of the snapshots and entries that failed a read

    @property
    def as_of_ms(self) -> int:
        """The time up to which the stored log is complete, or 0 if unknown."""
        return 0 if self.newest is None else self.newest.range.head.as_of_ms

    @property
    def last_revision(self) -> int:
        in_log = 0 if self.newest is None else self.newest.range.head.revision
        return max([in_log, *(snapshot.revision for snapshot in self.catalogue.snapshots)])

    @cached_property
    def has_writes(self) -> bool:
        """False if it is known that no key was ever written."""
        newest = self.newest
        is_unknown = newest is not None and newest.last > BOOTSTRAP_INDEX and not newest.range.head.revision
        return is_unknown or has_client_writes(self.last_revision, self._has_only_first_token)

    def _has_only_first_token(self) -> bool:
        with suppress(SnapshotDamaged, SnapshotMissing, ValueError):
            for upload in self.catalogue.intact:
                if upload.revision == self.last_revision:
                    return not self.snapshots.manifest(upload.snapshot).keys
            return any(
                isinstance(command, CreateToken) and command.only_first
                for command in self.commands_after(BOOTSTRAP_INDEX)
            )
        return False

    def commands_after(self, index: int) -> Iterator[Command]:
        """Yields the commands in the readable part of the log. Raises ValueError for an unknown one."""
        for log_range in self.log.ranges_after(self.catalogue, index, self.newest):
            for entry_index, (_, payload) in enumerate(log_range.entries, log_range.head.first):
                if entry_index > index and payload[:1] == ranges.COMMANDS:
                    yield from decode_entry(payload[1:])[1]

    @property
    def last_time_ms(self) -> int:
        """The latest time that can be restored, or else that of the latest data, or 0."""
        if not self.offered:
            return max([self.as_of_ms, *(time_of(each.snapshot) for each in self.catalogue.snapshots)])
        end = self.offered[-1].end
        is_end_of_log = self.newest is not None and self.newest.last == end.index
        return max(end.time_ms, self.as_of_ms if is_end_of_log else 0)

    @property
    def end_is_unknown(self) -> bool:
        """Whether the newest part of the log may be lost: the store has or may have had a log, but the object
        that records where it ends is missing or damaged.
        """
        log_expected = bool(self.catalogue.log) or self.catalogue.rebuilt
        return log_expected and (self.newest is None or not self.newest.stated)

    @cached_property
    def histories(self) -> list[History]:
        """The cluster has several if it was backed up before and after a rollback of its disks."""
        ends = [self._end_of(each) for each in self.catalogue.snapshots]
        if (newest := self.newest) is not None:
            ends.append(BackupEnd(newest.last, newest.range.epoch_at(newest.last), self._epoch_in_log))
        return histories_of(ends)

    def _end_of(self, upload: Upload) -> BackupEnd:
        @cache
        def manifest() -> Manifest | None:
            with suppress(SnapshotDamaged, SnapshotMissing):
                return self.snapshots.manifest(upload.snapshot)
            return None

        def epoch_at(index: int) -> str | None:
            return None if (found := manifest()) is None else found.epoch_at(index)

        return BackupEnd(upload.index, upload.epoch or epoch_at(upload.index), epoch_at, upload)

    def _epoch_in_log(self, index: int) -> str | None:
        """A log also has "" for an epoch that its leader no longer listed."""
        assert self.newest is not None
        found = self.newest.range
        if index < found.head.first - 1:
            found = next(self.log.ranges_after(self.catalogue, index - 1, self.newest), found)
        return (found.epoch_at(index) or None) if index >= found.head.first - 1 else None

    def within(self, history: History) -> Self:
        """Returns a timeline with only the backups of this history. Its `histories` are still all of them."""
        if len(self.histories) == 1:
            return self
        view = copy(self)
        for name in ("has_writes", "peer_addresses", "all_blocks", "offered"):  # the cached properties
            vars(view).pop(name, None)
        view.catalogue, view.last_index = replace(self.catalogue, uploads=history.snapshots), history.index
        if not history.has_log:
            view.catalogue, view.newest = replace(view.catalogue, log=(), rebuilt=False), None
        return view

    @property
    def ambiguity(self) -> str:
        """Lists the histories if there is no latest backup. Otherwise it is ""."""
        if len(self.histories) < 2:
            return ""
        listing = ""
        for history in self.histories:
            last, view = history.backups[0].snapshot, self.within(history)
            name = f"--to-index {history.index}" if last is None else f"--id {last.snapshot}"
            listing += f"  {name} (revision {view.last_revision}, {text_of(view.last_time_ms)})\n"
        return (
            f"{self.store.url} has {len(self.histories)} histories of cluster {self.cluster}, as after a "
            f"rollback of its disks, so no backup is the latest. They end at:\n{listing}Name the one that "
            "has your data: `raftkv backup restore`, `export` and `drill` take that option, and `verify` and "
            "`download` take the ID alone. Keep further backups in a new, empty location"
        )

    def last_membership(self) -> Membership | None:
        """Returns the newest membership in the readable part of the store."""
        membership, index = None, BOOTSTRAP_INDEX
        for upload in reversed(self.catalogue.snapshots):
            with suppress(SnapshotDamaged, SnapshotMissing):
                membership, index = self.snapshots.manifest(upload.snapshot).membership, upload.index
                break
        for log_range in self.log.ranges_after(self.catalogue, index, self.newest):
            membership = [membership, *log_range.memberships()][-1]
        return membership

    @cached_property
    def peer_addresses(self) -> frozenset[str]:
        membership = self.last_membership()
        return frozenset(() if membership is None else (member.peer for member in membership.members))

    def predecessors(self) -> list[str]:
        """Returns the clusters that this one was restored from, the latest first."""
        return [each.cluster for each in self.origin.predecessors]

    @cached_property
    def origin(self) -> Membership:
        """Any one of the cluster's memberships, for the record of the restore that has created it."""
        for upload in reversed(self.catalogue.snapshots):
            with suppress(SnapshotDamaged, SnapshotMissing):
                return self.snapshots.manifest(upload.snapshot).membership
        # The first snapshot may be damaged, or not uploaded yet.
        return self.last_membership() or Membership(self.cluster, (), ())

    def as_discarded(self) -> set[DiscardedBackup]:
        """Returns what a restore records of the backups that it replaces. That is nothing if the cluster
        writes here without a log, because it could then run again without changing the store."""
        own_ids = {each.id for each in (self.origin.store, *self.origin.copies) if each is not None}
        if self.newest is None and self.store.id() in own_ids:
            return set()
        return {
            DiscardedBackup(self.cluster, each.index, self.as_of_ms, each.recent_epochs)
            for each in self.histories
        }

    def is_current(self) -> bool:
        """Whether the store still lists everything that it had when this object was created."""
        before, now = self.catalogue, self.snapshots.catalogue()
        names = {snapshot.name for snapshot in now.snapshots}
        same_log = [old.first for old in before.log] == [new.first for new in now.log[: len(before.log)]]
        return same_log and all(snapshot.name in names for snapshot in before.snapshots)

    def chain_with(self, index: int) -> Chain | None:
        """Returns the chain that has this entry, or will have it next."""
        return next((chain for chain in reversed(self.catalogue.log) if chain.covers(index)), None)

    def snapshot_points(self) -> list[RestorePoint]:
        return [
            RestorePoint(snapshot.index, snapshot.revision, time_of(snapshot.snapshot))
            for snapshot in self.catalogue.intact
        ]

    @cached_property
    def all_blocks(self) -> list[Block]:
        """The whole log in order, without the entries that are known to be lost."""
        blocks: list[Block] = []
        for chain in self.catalogue.log:
            for part in self._parts(chain):
                if not self.catalogue.has_lost(part.first, part.last):
                    after = blocks[-1].last if blocks else 0
                    blocks.append(
                        Block(part.first, part.last, *part.bounds_ms, part.revision, after, part.raw_bytes)
                    )
        return blocks

    def _parts(self, chain: Chain) -> Iterator[Section | ranges.Head]:
        """Yields the sections that are whole, and the ranges of everything else."""
        for section in chain.sections:
            if self.catalogue.has_lost(section.first, section.last):
                yield from self.log.sealed_heads(Extent(section.first, section.last))
            else:
                yield section
        yield from self.log.heads(chain, self.newest)

    def _readable_spans(self) -> list[Span]:
        return spans(self.all_blocks, self.snapshot_points(), BOOTSTRAP_INDEX, self.catalogue.values_floor)

    @cached_property
    def offered(self) -> list[Span]:
        """The restorable spans, considering only damage that the catalogue has recorded."""
        offered, snapshots = self._readable_spans(), self.snapshot_points()
        for hole in self.catalogue.without_values:
            offered = list(without(offered, hole, snapshots, self.all_blocks))
        return offered

    def is_restorable(self, index: int) -> bool:
        """Whether the state at this index can be restored. Next to states that have lost an offloaded value,
        this accepts more than `offered`, whose spans are shortened to points with a known time.
        """
        return any(span.covers(index) for span in self._readable_spans()) and not self.lacks_values(index)

    def listed_points(self) -> list[RestorePoint]:
        """Returns the restore points that the status names: its intact snapshots, and the ends of its
        spans."""
        snapshots = (each for each in self.snapshot_points() if not self.lacks_values(each.index))
        ends = (end for span in self.offered for end in (span.begin, span.end))
        return sorted((*snapshots, *ends), key=lambda each: each.index)

    def around(self, index: int) -> list[RestorePoint]:
        """Returns the nearest restore point on each side of a state, to offer instead."""
        edges = (edge for hole in self.catalogue.without_values for edge in (hole.first - 1, hole.last + 1))
        points = {edge: RestorePoint(edge) for edge in filter(self.is_restorable, edges)}
        points |= {each.index: each for each in self.listed_points()}
        before = [each for each in sorted(points) if each < index]
        after = [each for each in sorted(points) if each > index]
        return [points[each] for each in before[-1:] + after[:1]]

    def accepts(self, time_ms: int) -> bool:
        """Whether this time selects a restorable state. An entry's own time may not, if a later entry has the
        same time."""
        with suppress(NotRestorable):
            return self.is_restorable(self.index_at(time_ms))
        return False

    def lacks_values(self, index: int) -> bool:
        """Whether values of this state are known to be unreadable, or may have expired."""
        catalogue = self.catalogue
        has_expired = index < catalogue.values_floor and all(each.index != index for each in catalogue.intact)
        return has_expired or any(hole.overlaps(index, index) for hole in catalogue.without_values)

    def index_at(self, time_ms: int) -> int:
        """Returns the last log index of the state at `time_ms`. Raises NotRestorable.

        The times in the log decide if possible. If they give no answer, or a state that can't be restored,
        and `time_ms` is exactly the time of one of the `listed_points`, that point is chosen.
        """
        named = [each.index for each in self.listed_points() if each.time_ms == time_ms]
        try:
            index = self._index_in_log(time_ms)
        except NotRestorable:
            if not named:
                raise
            return named[-1]
        return named[-1] if named and not self.is_restorable(index) else index

    def _index_in_log(self, time_ms: int) -> int:
        snapshot_times, blocks, newest = self._snapshot_times(), self.all_blocks, self.newest
        # `as_of_ms` says that the log is complete up to that time, which holds for `blocks` only if they
        # include the last entries.
        has_end = newest is not None and bool(blocks) and blocks[-1].last >= newest.last
        if newest is not None and not has_end:  # An idle cluster's last entries may be expired or lost.
            idle_since_ms = snapshot_times.get(newest.last)
            if idle_since_ms is not None and idle_since_ms <= time_ms <= self.as_of_ms:
                return newest.last
        try:
            last = index_at(time_ms, blocks, self.as_of_ms if has_end else 0, self._times, snapshot_times)
            self._check_gaps(time_ms, blocks, last)
            return last
        except AmbiguousTime as error:
            nearest = (*error.nearest, *self._snapshots_around(time_ms))
            try:
                self._check_gaps(time_ms, blocks, error.candidates.last)
            except (NotRestorable, SnapshotDamaged):  # There may be later candidates.
                raise NotRestorable(error.reason, nearest) from None
            raise AmbiguousTime(error.reason, nearest, error.candidates) from None
        except NotRestorable as error:
            raise NotRestorable(error.reason, (*error.nearest, *self._snapshots_around(time_ms))) from None
        except SnapshotDamaged as error:
            raise NotRestorable(str(error), self._snapshots_around(time_ms)) from error

    def _snapshot_times(self) -> dict[int, int]:
        """Returns, by each snapshot's index, a time by which the cluster had reached that state. It is
        normally the time at which the snapshot was taken. If the log was pruned at that index, it is the time
        of the last pruned entry, which may be much earlier.
        """
        times = {point.index: point.time_ms for point in self.snapshot_points()}
        for chain in self.catalogue.log:
            if chain.pruned_ms and chain.first - 1 in times:
                times[chain.first - 1] = chain.pruned_ms
        return times

    def _times(self, block: Block) -> Iterator[tuple[int, TimeBounds]]:
        chain = self.chain_with(block.first)
        assert chain is not None
        index = block.first - 1
        try:
            for log_range in self.log.walk(chain, block.first - 1, self.newest):
                for index, times in enumerate(log_range.times(), log_range.head.first):
                    if index >= block.first:
                        yield index, times
                    if index == block.last:  # The next range may be lost.
                        return
        except SnapshotDamaged:
            self.unreadable.add(index + 1)
            raise

    def _check_gaps(self, time_ms: int, blocks: Sequence[Block], last: int) -> None:
        """Raises NotRestorable if entries in a gap after index `last` may have been written by `time_ms`.

        That can happen if a leader's wall clock was behind its predecessor's. Clocks are compared by their
        offsets from log time. A larger offset than the predecessor's is harmless, and is normal after an
        outage, because log time stands still without a leader.
        """
        for before, after in pairwise(blocks):
            if not after.follows_gap or after.first <= last + 1:
                continue
            leaders = self.log.leaders_at(after.first, self.newest)
            # How far each leader's clock was behind an earlier leader's, or how far it was set back.
            lags_ms = [
                offset_ms - later_offset_ms
                for (term, offset_ms), (later_term, later_offset_ms) in product(leaders, repeat=2)
                if term <= later_term
            ]
            if lags_ms and before.latest_ms - max(lags_ms) <= time_ms:
                raise NotRestorable(
                    f"entries {before.last + 1} to {after.first - 1} are not in the backup store, and may "
                    f"have been written before {text_of(time_ms)}: a leader's clock was behind another's",
                    [RestorePoint(last)],
                )

    def _snapshots_around(self, time_ms: int) -> list[RestorePoint]:
        """Returns the nearest snapshot on each side of the time, to offer instead."""
        points = self.snapshot_points()
        before = [point for point in points if point.time_ms <= time_ms]
        after = [point for point in points if point.time_ms > time_ms]
        return before[-1:] + after[:1]


def has_client_writes(revision: int, has_only_first_token: Callable[[], bool]) -> bool:
    """The first write has revision 2. With authentication, the cluster itself makes that write, to create the
    bootstrap token."""
    return revision > 2 or (revision == 2 and not has_only_first_token())
