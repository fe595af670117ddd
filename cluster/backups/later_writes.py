"""Finds the running members and the backups that have writes which a surviving disk is missing.

Logs are compared by their last term and index, as in an election (Raft §5.4.1). Revisions alone would
mislead: a member without a leader has not applied the end of its log, and a deposed leader's uncommitted
entries raise its revision.

`raftkv cluster recover` rebuilds a cluster from such a disk (`Salvaged`), and would lose those writes. A
`Timeline` is one cluster's snapshots and log in a backup store.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from cluster.backups.restore import open_store
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.restore.timeline import Timeline
from raftkv.errors import RaftkvError
from raftkv.node.salvage import LogEnd, Salvaged


class Position(NamedTuple):
    """A running member's applied revision and the end of its log, which releases before 0.8.0 omit."""

    revision: int
    log_end: LogEnd | None


@dataclass(frozen=True, slots=True)
class LaterWrites:
    """`description` names the source and explains how to use it. `revision` is the source's latest."""

    revision: int
    description: str


def on_members(disk: Salvaged, positions: Mapping[str, Position]) -> Iterator[LaterWrites]:
    for name, (revision, end) in sorted(positions.items()):
        is_later = revision > disk.recovered.machine.revision if end is None else end > disk.last
        if is_later:
            log = (
                "" if end is None else f" or later, with a log up to index {end.log_index} of term {end.term}"
            )
            yield LaterWrites(revision, f"member {name} has revision {revision}{log}: recover from {name}")


def in_backups(
    disk: Salvaged, urls: Iterable[str], keys: Sequence[bytes], warn: Callable[[str], None]
) -> list[LaterWrites]:
    """Searches the stores at `urls`, and the directories that the disk records as the cluster's stores.

    Other recorded stores are only named, because the record has neither their endpoints nor credentials. An
    unreadable store only causes a warning, because it may have been lost with the other members.
    """
    by_location = {url.partition("?")[0].rstrip("/"): url for url in urls if url}
    for recorded in () if disk.stores is None else (disk.stores.primary, *disk.stores.copies):
        if recorded.url.startswith("file:"):
            by_location.setdefault(recorded.url, recorded.url)
        elif recorded.url not in by_location:
            warn(f"{recorded.url} may have later writes. To check, specify it with --snapshots or --mirror")
    found: list[LaterWrites] = []
    for url in by_location.values():
        try:
            with open_store(url, keys) as store:
                found += _in_successors(disk, store, url)
                if disk.recovered.cluster not in store.clusters():
                    warn(f"{store.url} has no backup of this cluster to compare the disk with")
                elif _has_later_writes(backup := Timeline(store, disk.recovered.cluster), disk, warn):
                    found.append(_describe("the backup", backup, url))
        except RaftkvError as error:
            warn(f"the backup may have later writes than this disk, but can't be read: {error}")
    return found


def _in_successors(disk: Salvaged, store: BackupStore, url: str) -> Iterator[LaterWrites]:
    ancestors = {each.cluster for each in disk.predecessors}
    for cluster in sorted(set(store.clusters()) - ancestors - {disk.recovered.cluster}):
        with suppress(RaftkvError):  # Damage to another cluster's backups must not stop a recovery.
            backup = Timeline(store, cluster)
            if disk.recovered.cluster in backup.predecessors():
                yield _describe("the backup of a cluster that was created from this one", backup, url)
            # Both clusters were restored from a common ancestor. A restore skips ahead to a revision that is
            # derived from the wall clock, so an earlier, abandoned restore has lower revisions than this
            # cluster, and is ignored.
            elif (
                ancestors.intersection(backup.predecessors())
                and backup.last_revision > disk.recovered.machine.revision
            ):
                yield _describe("the backup of another replacement of the same cluster", backup, url)


def _has_later_writes(backup: Timeline, disk: Salvaged, warn: Callable[[str], None]) -> bool:
    if _log_end(backup) <= disk.last:
        return False
    if backup.last_revision != disk.recovered.machine.revision or not _contains(backup, disk):
        return True
    # Every election appends entries, so this is common, and no reason to stop.
    warn(
        f"the backup's log continues to index {backup.last_index}. Those entries change no key, but may "
        "change leases, tokens or quotas"
    )
    return False


def _log_end(backup: Timeline) -> LogEnd:
    ends = [LogEnd(0, 0)]
    if backup.newest is not None:
        ends.append(LogEnd(backup.newest.range.last_term, backup.newest.last))
    for upload in backup.catalogue.intact[-1:]:
        if upload.index > ends[-1].log_index:
            ends.append(LogEnd(backup.snapshots.manifest(upload.snapshot).term, upload.index))
    return max(ends)


def _contains(backup: Timeline, disk: Salvaged) -> bool:
    """Whether the disk's whole log is known to be a prefix of the backup's."""
    term, index = disk.last
    if disk.committed >= index or _log_end(backup).term == term:
        return True
    following = next(iter(backup.log.ranges_after(backup.catalogue, index, backup.newest)), None)
    return following is not None and following.head.first <= index + 1 and following.term_at(index) == term


def _describe(source: str, backup: Timeline, url: str) -> LaterWrites:
    options = f"--from {shlex.quote(url)} --cluster {backup.cluster}"
    revision = backup.last_revision
    return LaterWrites(revision, f"{source} has revision {revision}: restore it ({options})")
