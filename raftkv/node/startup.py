"""Recovers the journal and the snapshot at startup, and reconciles them. Blocks.

They may disagree after a crash: a snapshot is renamed into place before the journal drops the entries that it
covers, and a snapshot from the leader is durable before the journal is reset to it. The action depends on the
snapshot's index S:

    the log                          action
    ends below S                     reset it to (S, term of S)
    has S with the snapshot's term   keep it, and replay the entries after S
    has S with another term          reset it, because its suffix was superseded
    starts above S, or is missing    fail, because entries are missing

Keeping a stale suffix above S would lower the log's last term, and the node would grant wrong votes.

Every check comes before the first write (`Checkpoint.accept`). The operator of a node that refuses to start
can therefore put the missing files back, and finds the others as they were.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Literal

from raftkv.backup.reading.replay import apply_entry
from raftkv.errors import READMIT, JournalDamaged
from raftkv.kv.machine import Machine
from raftkv.model import BOOTSTRAP_INDEX, Membership
from raftkv.raft import protocol
from raftkv.raft.engine_setup import InitialState
from raftkv.raft.membership import decode_membership, encode_membership
from raftkv.raft.messages import MEMBERSHIP, NO_OP
from raftkv.raft.snapshots.retention import SNAPSHOTS_KEPT
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.disk import Volume
from raftkv.storage.journal.opening import read_all
from raftkv.storage.journal.record import INDEX, LogEntry
from raftkv.storage.journal.replay import Overflow
from raftkv.storage.journal.wal import Wal
from raftkv.storage.journal.writer import journal_failure
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import load_machine
from raftkv.storage.snapshot.store import write_snapshot

log = logging.getLogger("raftkv.snapshot")

# The entries that stay in memory may take this share of what is available. They are yet to be applied, and
# tiny keys take several times more memory in the state than in the log.
AVAILABLE_SHARE_DIVISOR = 4
# What a command keeps of a log while it reads on. All of it would not fit in the container of a full node.
LOG_BYTES_KEPT = 4 << 20

# Receives the disk's memberships and its last log index, and raises to refuse the start. The first membership
# is the oldest, and is committed.
Check = Callable[[Sequence[Membership], int], None]


def open_wal(disk: Volume, keys: DiskKeys, overflow: Overflow | None) -> Wal:
    return Wal.open(disk, keys=keys, overflow=overflow)


def open_state(
    disk: Volume,
    open_store: Callable[[], DirectoryStore],
    open_wal: Callable[[Volume, DiskKeys, Overflow | None], Wal] = open_wal,
    *,
    keys: DiskKeys = NOT_ENCRYPTED,
    log_bytes_kept: int = sys.maxsize,
    memory_available: Callable[[], int | None] = lambda: None,
    check: Check = lambda *_: None,
) -> InitialState:
    """Recovers the journal and loads the latest snapshot.

    `open_store` is called only once the journal is locked, because another process could be writing a
    snapshot there until then. `keys` decrypt the journal. If the log is longer than `log_bytes_kept`, or
    than `memory_available()` allows, its older part is applied and becomes a new snapshot.

    Raises JournalDamaged, JournalLocked, JournalFailed, SnapshotDamaged, ReleaseTooOld or ConfigError.
    """
    checkpoint = Checkpoint(open_store, log_bytes_kept, disk.directory, check, memory_available)
    wal = open_wal(disk, keys, checkpoint)
    try:
        store, snapshot, machine = checkpoint.store, checkpoint.snapshot, checkpoint.load()
        if snapshot is not None:
            align(wal, snapshot, disk.directory)
        configurations = configurations_of(wal, snapshot, disk.directory)
        return InitialState(wal, store, machine, snapshot, configurations)
    except BaseException:
        wal.close()
        raise


def read_memberships(disk: Volume, store: DirectoryStore, keys: DiskKeys) -> list[Membership]:
    """Returns the memberships in the snapshots and the log, in any order. It needs little memory, and takes
    no lock, so the files of a running node may look damaged. Raises like `open_state`."""
    older = _Memberships(disk.directory)
    older.apply(read_all(disk, keys, older).entries)
    return [*older.found, *(each.membership for each in store.list())]


def bootstrap(wal: Wal, membership: Membership) -> None:
    """Durably writes the first entry of a new cluster's log, which is the same on every member."""
    if len(wal) == 0:
        wal.add(encode_membership(membership), index=BOOTSTRAP_INDEX, term=0)
        sync(wal)


def align(wal: Wal, snapshot: Manifest, directory: str) -> None:
    """Reconciles the log with the snapshot, following the table in the module docstring."""
    if not _continues(wal[:], snapshot, directory):
        # The snapshot came from a leader whose term the journal had not recorded yet.
        if snapshot.term > wal.term:
            wal.set_hard_state(snapshot.term, None)
        wal.reset(snapshot.index, snapshot.term, NO_OP)
        sync(wal)


def _continues(entries: Sequence[LogEntry], snapshot: Manifest, directory: str) -> bool:
    """Whether the log continues the snapshot, rather than being superseded by it. Raises JournalDamaged."""
    verdict = reconcile_log([(index, term) for _, index, term in entries], snapshot.index, snapshot.term)
    if verdict == "refuse":
        raise JournalDamaged(
            f"the journal in {directory} starts at index {entries[0][INDEX] if entries else 'none'}, the "
            f"newest snapshot ends at {snapshot.index}: entries between are missing. Restore the missing "
            f"newer snapshot, or {READMIT}"
        )
    return verdict == "keep"


def reconcile_log(
    log: Sequence[tuple[int, int]], index: int, term: int
) -> Literal["keep", "reset", "refuse"]:
    """Decides what to do with a log, given the (index, term) of its entries and of the snapshot."""
    if not log:
        return "refuse"
    (first_index, _), (last_index, _) = log[0], log[-1]
    if first_index > index:
        return "refuse"
    if last_index < index:
        return "reset"
    _, logged_term = log[index - first_index]
    return "keep" if logged_term == term else "reset"


def sync(wal: Wal) -> None:
    """Writes and syncs the staged entries synchronously, for use before the engine runs."""
    batch = wal.cut()
    if batch is not None:
        wal.write(batch)
        wal.synced(batch)


def configurations_of(
    wal: Wal | Sequence[LogEntry], snapshot: Manifest | None, directory: str
) -> tuple[tuple[int, Membership], ...]:
    """Returns each membership in the snapshot and the log, with its index, oldest first. The membership at
    the snapshot's index comes from the snapshot, because the log's first entry may be a placeholder with only
    an index and a term.
    """
    if snapshot is None and len(wal) == 0:
        return ()
    if snapshot is None:
        payload, index, _ = wal[0]
        if index != BOOTSTRAP_INDEX or payload[:1] != MEMBERSHIP:
            raise JournalDamaged(
                f"the journal in {directory} starts at index {index} and there is no snapshot of the earlier "
                f"entries: restore the snapshots directory, or {READMIT}"
            )
        base_index, base = index, _read_membership(payload, index, directory)
    else:
        base_index, base = snapshot.index, snapshot.membership
    later = _memberships_after(base_index, wal[:], directory)
    return ((base_index, base), *later)


def _memberships_after(
    base_index: int, entries: Sequence[LogEntry], directory: str
) -> list[tuple[int, Membership]]:
    return [
        (index, _read_membership(payload, index, directory))
        for payload, index, _ in entries
        if index > base_index and payload[:1] == MEMBERSHIP
    ]


def _read_membership(payload: bytes, index: int, directory: str) -> Membership:
    try:
        return decode_membership(payload)
    except ValueError as error:
        raise JournalDamaged(
            f"entry {index} of the journal in {directory} can't be read: {error}. If a newer release wrote "
            "it, run that release"
        ) from error


class _Memberships:
    """Keeps only the memberships of a log that is read. Implements `journal.replay.Overflow`."""

    def __init__(self, directory: str) -> None:
        self.bytes_kept = LOG_BYTES_KEPT
        self.found: list[Membership] = []
        self._directory = directory

    def apply(self, entries: Sequence[LogEntry]) -> None:
        self.found += (each for _, each in _memberships_after(0, entries, self._directory))

    def fit_into_memory(self) -> None: ...
    def accept(self, entries: Sequence[LogEntry], *, has_journal: bool) -> None: ...
    def commit(self) -> None: ...


class Checkpoint:
    """The state from which a node starts: its latest snapshot, brought forward if the log is too long.
    Implements `journal.replay.Overflow`.

    With a lot of data, the journal grows about as large as the data between two snapshots. A starting node
    must not hold all of it in memory. So it applies the older, committed entries while it reads them, and
    writes the result as a new snapshot before the journal drops them. A crash at any point leaves either the
    old journal, which is read again, or the new snapshot with a journal that reaches it.

    While it is being opened, the journal keeps the last `bytes_kept` of the log in memory. It calls
    `apply` for the entries before those, and then `accept` and `commit`. Nothing is read from disk until it
    is first needed, because the snapshot directory may be opened only once the journal is locked.
    """

    def __init__(
        self,
        open_store: Callable[[], DirectoryStore],
        bytes_kept: int,
        journal_directory: str,
        check: Check = lambda *_: None,
        memory_available: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._check = check
        self._memory_available = memory_available
        self.bytes_kept = bytes_kept
        self._open_store = open_store
        self._journal_directory = journal_directory
        self._machine: Machine | None = None  # None while it is not loaded
        self._written: Manifest | None = None  # by `commit`
        self._term: int | None = None  # the term of the last entry applied after the snapshot, if any
        self._membership: Membership | None = None  # the latest one among those entries

    @cached_property
    def store(self) -> DirectoryStore:
        return self._open_store()

    @cached_property
    def _found_on_disk(self) -> Manifest | None:
        snapshots = self.store.list()
        return snapshots[-1] if snapshots else None

    @property
    def snapshot(self) -> Manifest | None:
        """The latest snapshot, or None if the node has never taken one."""
        return self._found_on_disk if self._written is None else self._written

    def load(self) -> Machine:
        """Returns the snapshot's state with the entries applied since. Reads the snapshot only once."""
        if self._machine is None:
            self._machine = Machine() if self.snapshot is None else load_machine(self.store, self.snapshot.id)
        return self._machine

    def _load_supported(self) -> Machine:
        """Like `load`, but raises ReleaseTooOld for a snapshot that needs a newer release."""
        if self.snapshot is not None:
            protocol.check_level(self.snapshot.membership, self._journal_directory)
        return self.load()

    def fit_into_memory(self) -> None:
        """Lowers `bytes_kept` to what fits beside the state. A node that was short of memory ran with only a
        small part of its journal in memory, and so must start with no more."""
        self._load_supported()
        if (available := self._memory_available()) is not None:
            self.bytes_kept = min(self.bytes_kept, available // AVAILABLE_SHARE_DIVISOR)

    def apply(self, entries: Sequence[LogEntry]) -> None:
        """Applies the committed entries that the snapshot lacks. Raises JournalDamaged or ReleaseTooOld."""
        machine = self._load_supported()
        for payload, index, term in entries:
            if index > machine.applied_index:
                self._check_no_gap(machine, index, payload)
                self._apply_entry(machine, index, payload)
                self._term = term

    def _check_no_gap(self, machine: Machine, index: int, payload: bytes) -> None:
        # A whole log begins with a membership. Anything else there is a placeholder for a snapshot.
        lacks_membership = index == BOOTSTRAP_INDEX and payload[:1] != MEMBERSHIP
        if index > machine.applied_index + 1 or lacks_membership:
            raise JournalDamaged(
                f"the journal in {self._journal_directory} starts at index {index}, and the newest snapshot "
                f"ends at {machine.applied_index}: the entries between are missing. Restore the missing "
                f"newer snapshot, or {READMIT}"
            )

    def _apply_entry(self, machine: Machine, index: int, payload: bytes) -> None:
        try:
            if payload[:1] == MEMBERSHIP:
                self._membership = decode_membership(payload)
                protocol.check_level(self._membership, self._journal_directory)
            apply_entry(machine, index, payload)
        except ValueError as error:
            raise JournalDamaged(
                f"entry {index} of the journal in {self._journal_directory} can't be read: {error}. If a "
                "newer release wrote it, run that release"
            ) from error

    def accept(self, entries: Sequence[LogEntry], *, has_journal: bool) -> None:
        """Raises like `open_state` if the node can't start from the snapshot and these entries. Otherwise
        removes unfinished snapshots, whose space the journal may need."""
        directory, snapshot, machine = self._journal_directory, self.snapshot, self.load()
        if snapshot is not None and not has_journal:
            raise JournalDamaged(
                f"{directory} contains no journal, but snapshot {snapshot.id} exists: the votes and entries "
                f"of this node are lost. Restore the journal in its latest state, or {READMIT}"
            )
        entries = self._unless_superseded(entries)
        if self._term is None:
            memberships = [each for _, each in configurations_of(entries, snapshot, directory)]
        else:  # `apply` has checked the log up to these entries.
            later = _memberships_after(machine.applied_index, entries, directory)
            memberships = [self._applied_membership, *(each for _, each in later)]
        for membership in memberships:
            protocol.check_level(membership, directory)
        last_index = entries[-1][INDEX] if entries else machine.applied_index
        self._check(memberships, last_index)
        self.store.remove_unfinished()

    def apply_rest(self, entries: Sequence[LogEntry]) -> tuple[int, Membership]:
        """In place of `accept`, applies the rest of the log, committed or not, and writes nothing. Returns
        the term and the membership of the resulting state. Raises like `apply`."""
        self.apply(self._unless_superseded(entries))
        term = self.snapshot.term if self._term is None and self.snapshot is not None else self._term
        return term or 0, self._applied_membership

    def _unless_superseded(self, entries: Sequence[LogEntry]) -> Sequence[LogEntry]:
        """Returns the end of the log, or nothing if the snapshot supersedes it. Raises JournalDamaged."""
        if self._term is not None or self.snapshot is None:
            return entries
        return entries if _continues(entries, self.snapshot, self._journal_directory) else ()

    @property
    def _applied_membership(self) -> Membership:
        if self._membership is not None:
            return self._membership
        assert self.snapshot is not None, "every log begins with a membership"
        return self.snapshot.membership

    def commit(self) -> None:
        """Makes what was applied durable as a snapshot, so that the journal may drop those entries."""
        if self._term is None:
            return
        try:
            self.store.retain(SNAPSHOTS_KEPT - 1)  # to make space for the new one
            self._written = write_snapshot(self.store, self.load(), self._term, self._applied_membership)
        except OSError as error:
            action = "replacing the older entries with a snapshot"
            failure = journal_failure(error, self._journal_directory, action, self.load().bytes)
            self._machine = None  # It is ahead of the snapshot, so it must be loaded again.
            raise failure from error
        log.info("snapshot_at_startup snapshot=%s", self._written.id)
