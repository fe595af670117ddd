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
from raftkv.backup.restore.moments import text_of
from raftkv.backup.restore.timeline import Timeline
from raftkv.errors import RaftkvError, StoreUnavailable
from raftkv.node.salvage import LogEnd, Salvaged


class Position(NamedTuple):
    """A running member's applied revision and the end of its log, which releases before 0.8.0 omit."""

    revision: int
    log_end: LogEnd | None


@dataclass(frozen=True, slots=True)
class LaterWrites:
    """A member or a backup with writes that the disk is missing."""

    source: str
    revision: int  # the source's latest
    advice: str  # what the source has, and how to use it
    is_other_cluster: bool = False

    def __str__(self) -> str:
        return f"{self.source} {self.advice}"


def on_members(disk: Salvaged, positions: Mapping[str, Position]) -> Iterator[LaterWrites]:
    for name, (revision, end) in sorted(positions.items()):
        is_later = revision > disk.recovered.machine.revision if end is None else end > disk.last
        if not is_later:
            continue
        advice = f"has revision {revision}"
        if end is not None:
            advice += (
                f", and a log up to index {end.log_index} of term {end.term} that may contain acknowledged "
                "writes beyond that revision"
            )
        yield LaterWrites(f"member {name}", revision, f"{advice}: recover from {name}")


def in_backups(
    disk: Salvaged,
    urls: Iterable[str],
    keys: Sequence[bytes],
    warn: Callable[[str], None],
    on_missing_key: Callable[[str], None],
) -> list[LaterWrites]:
    """Searches the stores at `urls`, and the directories that the disk records as the cluster's stores.

    Other recorded stores are only named, because the record has neither their endpoints nor credentials. An
    unreadable store only causes a warning, because it may have been lost with the other members. A store that
    needs another backup key is clearly not lost, and is reported to `on_missing_key`.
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
                    found.append(_describe(backup, url))
        except RaftkvError as error:
            is_key_missing = isinstance(error, StoreUnavailable) and error.reason in ("no_key", "other_key")
            report = on_missing_key if is_key_missing else warn
            report(f"the backup may have later writes than this disk, but can't be read: {error}")
    return found


def _in_successors(disk: Salvaged, store: BackupStore, url: str) -> Iterator[LaterWrites]:
    ancestors = {each.cluster for each in disk.predecessors}
    for cluster in sorted(set(store.clusters()) - ancestors - {disk.recovered.cluster}):
        with suppress(RaftkvError):  # Damage to another cluster's backups must not stop a recovery.
            backup = Timeline(store, cluster)
            if disk.recovered.cluster in backup.predecessors():
                yield _describe_branch("was created from this one", backup, url)
            # Both clusters were restored from a common ancestor. A restore skips ahead to a revision that is
            # derived from the wall clock, so an earlier, abandoned restore has lower revisions than this
            # cluster, and is ignored.
            elif (
                ancestors.intersection(backup.predecessors())
                and backup.last_revision > disk.recovered.machine.revision
            ):
                yield _describe_branch("is another replacement of the same cluster", backup, url)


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


def _describe(backup: Timeline, url: str) -> LaterWrites:
    revision = backup.last_revision
    return LaterWrites(
        "the backup", revision, f"has revision {revision}: restore it ({_options(backup, url)})"
    )


def _describe_branch(relation: str, backup: Timeline, url: str) -> LaterWrites:
    """Describes another cluster with a common history. Each of the two may have writes that the other is
    missing, and a restore skips revisions, so only the operator knows which one the clients have used."""
    return LaterWrites(
        f"cluster {backup.cluster}",
        backup.last_revision,
        f"{relation}, and its backup ends at {text_of(backup.last_time_ms)} with "
        f"revision {backup.last_revision}. If your clients have moved to that cluster, restore it "
        f"({_options(backup, url)}). If it was abandoned or was only a test, do NOT restore it, because it "
        "has none of this cluster's writes since the two diverged",
        is_other_cluster=True,
    )


def _options(backup: Timeline, url: str) -> str:
    return f"--from {shlex.quote(url)} --cluster {backup.cluster}"
