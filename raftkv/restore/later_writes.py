"""Finds the running members and the backups that have writes which a surviving disk is missing.

Logs are compared by their last term and index, as in an election (Raft §5.4.1). Revisions alone would
mislead: a member without a leader has not applied the end of its log, and a deposed leader's uncommitted
entries raise its revision.

`raftkv cluster recover` rebuilds a cluster from such a disk (`Salvaged`), and would lose those writes. A
restore compares its source in the same way (`source_check.py`).
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from itertools import permutations, product
from typing import NamedTuple

from raftkv.backup.layout.markers import successor_of
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.histories import History, precedes
from raftkv.backup.reading.survey import Relation, read_survey
from raftkv.backup.reading.timeline import Timeline
from raftkv.errors import RaftkvError, without_credentials
from raftkv.model import DiscardedBackup, StoreIdentity, StoreList
from raftkv.node.salvage import LogEnd, Salvaged
from raftkv.restore.branches import advice as branch_advice
from raftkv.restore.locations import new_store_url

OpenStore = Callable[[str], AbstractContextManager[BackupStore]]


class Position(NamedTuple):
    """A running member's applied revision and the end of its log."""

    revision: int
    log_end: LogEnd


class OwnLog(NamedTuple):
    """How far the log reaches that a new cluster is created from."""

    last: LogEnd
    committed: int  # a lower bound on its commit index
    revision: int
    histories: Sequence[History] = ()  # if the log is a backup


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
        if end > disk.last:
            advice = (
                f"has revision {revision}, and a log up to index {end.log_index} of term {end.term} that may "
                f"contain acknowledged writes beyond that revision: recover from {name}"
            )
            yield LaterWrites(f"member {name}", revision, advice)


def in_backups(
    disk: Salvaged,
    urls: Collection[str],
    open_store: OpenStore,
    warn: Callable[[str], None],
    on_unchecked: Callable[[str, str], None],
    on_replaced: Callable[[set[DiscardedBackup]], None] = lambda _: None,
) -> list[LaterWrites]:
    """`on_unchecked` gets the location of each store that could not be compared, and the reason.
    `on_replaced` gets the backups that a recovery from the disk would replace."""
    found: list[LaterWrites] = []

    def compare(store: BackupStore, url: str) -> None:
        found.extend(_in_store(disk, store, url, warn, partial(on_unchecked, location_of(url)), on_replaced))

    # Once backups have ended, their store may have been deleted. It counts only if the operator names it.
    has_ended = disk.recovered.source.protections.has_backups is False
    named = {location_of(url) for url in urls if url}
    for location, reason in search_stores(
        disk.recovered.cluster, disk.stores, urls, open_store, compare
    ).items():
        if location in named or not has_ended:
            on_unchecked(location, f"{location} may have later writes than this disk, but {reason}")
    return found


def search_stores(
    cluster: str,
    stores: StoreList | None,
    urls: Iterable[str],
    open_store: OpenStore,
    compare: Callable[[BackupStore, str], None],
) -> dict[str, str]:
    """Calls `compare` for the stores at `urls`, and for the directories among the cluster's recorded
    `stores`. The others can't be opened, because the record has neither their endpoints nor credentials.

    Returns the location of each store that could not be compared, and the reason. A store that was lost with
    the members looks the same as one that is only unmounted or unreachable.
    """
    recorded = () if stores is None else (stores.primary, *stores.copies)
    directories = [each.url for each in recorded if each.url.startswith("file:")]
    locations = {new_store_url(url).rstrip("/"): location_of(url) for url in (*directories, *urls) if url}
    unchecked: dict[str, str] = {}
    compared: set[str] = set()  # locations and store IDs
    identified: set[str] = set()  # locations with backups of the cluster, and a store ID
    expected = {location_of(each.url): each.id for each in recorded}
    for url, location in locations.items():
        try:
            with open_store(url) as store:
                compare(store, url)
                if store_id := store.id():
                    compared.add(store_id)
                if cluster in store.clusters():
                    if store_id:
                        identified.add(location)
                    if moved_to := successor_of(store, cluster):
                        expected.setdefault(location_of(moved_to), "")
                    if moved_to and location_of(moved_to) == location:
                        expected[location] = ""  # Only another store with this name can be the successor.
                    else:
                        compared.add(location)
                # If other stores are recorded, an empty location is meant for the new cluster.
                elif store_id is None and not recorded:
                    expected[location] = ""
        except RaftkvError as error:
            # A mirror comes last. If it has the primary's name, that name stands for the primary.
            unchecked.setdefault(location, f"it can't be read: {error}")
    for location, reason in _not_found(recorded, expected, compared, identified, locations.values()):
        unchecked.setdefault(location, reason)
    return unchecked


def _not_found(
    recorded: Sequence[StoreIdentity],
    expected: Mapping[str, str],
    compared: set[str],
    identified: set[str],
    searched: Collection[str],
) -> Iterator[tuple[str, str]]:
    """Yields the location of each store that `search_stores` has missed, and the reason.

    Pools of two Ceph clusters can have the same location. Only their store IDs then tell them apart.
    """
    ambiguous = identified | {one.url for one, other in permutations(recorded, 2) if one.url == other.url}
    missing = [url for url, store_id in expected.items() if compared.isdisjoint((url, store_id))]
    missing += [each.url for each in recorded if each.url in ambiguous and each.id not in compared]
    for location in map(location_of, missing):
        if location in ambiguous:
            reason = "it names two stores, and one was not found: specify both with --snapshots and --mirror"
        elif location in searched:
            reason = "the cluster's backups were not found: mount it"
        else:
            reason = "the cluster's backups were not found: specify it with --snapshots or --mirror"
        yield location, reason
    for mirror in recorded[1:]:  # One --lost-store must not give up both.
        if mirror.url == recorded[0].url and compared.isdisjoint((mirror.id, recorded[0].id)):
            yield mirror_name(mirror.url), "neither store with this name could be read"


def location_of(url: str) -> str:
    """Returns a store's URL without credentials and options. A directory may be given by its path."""
    return without_credentials(new_store_url(url)).partition("?")[0].rstrip("/")


def mirror_name(location: str) -> str:
    """Returns what reports and `--lost-store` call a mirror that has the same location as its primary. They
    can't use the store's ID, because that of a lost store may be unknown."""
    return f"{location} (mirror)"


def _in_store(
    disk: Salvaged,
    store: BackupStore,
    url: str,
    warn: Callable[[str], None],
    on_unreadable: Callable[[str], None],
    on_replaced: Callable[[set[DiscardedBackup]], None],
) -> Iterator[LaterWrites]:
    cluster, ancestors = disk.recovered.cluster, {each.cluster for each in disk.predecessors}
    survey = read_survey(store)
    for other, relation, _ in survey.branches(
        cluster, ancestors, disk.recovered.machine.revision, on_unreadable
    ):
        if relation is not Relation.PREDECESSOR:  # The disk was missing its writes before the loss too.
            branch = survey.backup(other)
            on_replaced(branch.as_discarded())
            advice = branch_advice(relation, branch, url)
            yield LaterWrites(f"cluster {other}", branch.last_revision, advice, is_other_cluster=True)
    if cluster not in store.clusters():
        warn(f"{store.url} has no backup of this cluster to compare the disk with")
        return
    backup = Timeline(store, cluster)
    yield from in_backup(
        OwnLog(disk.last, disk.committed, disk.recovered.machine.revision), backup, url, warn
    )
    on_replaced(backup.as_discarded())


def in_backup(own: OwnLog, backup: Timeline, url: str, warn: Callable[[str], None]) -> Iterator[LaterWrites]:
    if _has_later_writes(backup, own, warn):
        revision, options = backup.last_revision, f"--from {shlex.quote(url)} --cluster {backup.cluster}"
        yield LaterWrites("the backup", revision, f"has revision {revision}: restore it ({options})")


def _has_later_writes(backup: Timeline, own: OwnLog, warn: Callable[[str], None]) -> bool:
    pairs = product(own.histories, backup.histories)
    if not all(precedes(one, other) or precedes(other, one) for one, other in pairs):
        return True
    if log_end_of(backup) <= own.last:
        return False
    if backup.last_revision != own.revision or not _contains(backup, own):
        return True
    # Every election appends entries, so this is common, and no reason to stop.
    warn(
        f"the backup's log continues to index {backup.last_index}. Those entries change no key, but may "
        "change leases, tokens or quotas"
    )
    return False


def log_end_of(backup: Timeline) -> LogEnd:
    ends = [LogEnd(0, 0)]
    if backup.newest is not None:
        ends.append(LogEnd(backup.newest.range.last_term, backup.newest.last))
    for upload in backup.catalogue.intact[-1:]:
        if upload.index > ends[-1].log_index:
            ends.append(LogEnd(backup.snapshots.manifest(upload.snapshot).term, upload.index))
    return max(ends)


def _contains(backup: Timeline, own: OwnLog) -> bool:
    """Whether the whole of `own` is known to be a prefix of the backup's."""
    term, index = own.last
    if own.committed >= index or log_end_of(backup).term == term:
        return True
    following = next(iter(backup.log.ranges_after(backup.catalogue, index, backup.newest)), None)
    return following is not None and following.head.first <= index + 1 and following.term_at(index) == term
