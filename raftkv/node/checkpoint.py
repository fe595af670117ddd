"""The state from which a node starts: its latest snapshot, brought forward if the log is too long.

With a lot of data, the journal grows about as large as the data between two snapshots
(`raft/snapshot_schedule.py`). A starting node must not hold all of it in memory. So it applies the older,
committed entries while it reads them, and writes the result as a new snapshot before the journal drops them.
A crash at any point leaves either the old journal, which is read again, or the new snapshot with a journal
that reaches it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import cached_property

from raftkv.backup.replay import apply_entry
from raftkv.errors import READMIT, JournalDamaged
from raftkv.journal.record import LogEntry
from raftkv.journal.writer import journal_failure
from raftkv.kv.machine import Machine
from raftkv.model import FOUNDED_INDEX, Membership
from raftkv.raft import protocol
from raftkv.raft.entries import MEMBERSHIP
from raftkv.raft.local_snapshots import SNAPSHOTS_KEPT
from raftkv.raft.membership import decode_membership
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryStore
from raftkv.snapshot.loader import load_machine
from raftkv.snapshot.store import write_snapshot

log = logging.getLogger("raftkv.snapshot")


class Checkpoint:
    """Implements `journal.replay.Overflow`, and then has the state from which the node starts.

    While the journal is opened, it keeps the last `bytes_kept` of the log in memory. It calls `apply` for the
    entries before those, and then `commit`. Nothing is read from disk until it is first needed, because the
    store may be opened only once the journal is locked.
    """

    def __init__(
        self, open_store: Callable[[], DirectoryStore], bytes_kept: int, journal_directory: str
    ) -> None:
        self.bytes_kept = bytes_kept
        self._open_store = open_store
        self._journal_directory = journal_directory
        self._machine: Machine | None = None  # None while it is not loaded
        self._written: Manifest | None = None  # by `commit`
        self._term: int | None = None  # of the last entry applied after the snapshot; None if there is none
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

    def apply(self, entries: Sequence[LogEntry]) -> None:
        """Applies the committed entries that the snapshot lacks. Raises JournalDamaged or ReleaseTooOld."""
        if self.snapshot is not None:
            protocol.check_level(self.snapshot.membership, self._journal_directory)
        machine = self.load()
        for payload, index, term in entries:
            if index > machine.applied_index:
                self._check_no_gap(machine, index, payload)
                self._apply_entry(machine, index, payload)
                self._term = term

    def _check_no_gap(self, machine: Machine, index: int, payload: bytes) -> None:
        # A whole log begins with a membership. Anything else there is a placeholder for a snapshot.
        lacks_founding = index == FOUNDED_INDEX and payload[:1] != MEMBERSHIP
        if index > machine.applied_index + 1 or lacks_founding:
            raise JournalDamaged(
                f"the journal in {self._journal_directory} starts at index {index}, and the newest "
                f"snapshot ends at {machine.applied_index}: the entries between are missing. Put back "
                f"the newer snapshot that was there, or {READMIT}"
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

    def commit(self) -> None:
        """Makes what was applied durable as a snapshot, so that the journal may drop those entries."""
        if self._term is None:
            return
        membership = self._membership
        if membership is None:
            assert self.snapshot is not None, "every log begins with a membership"
            membership = self.snapshot.membership
        try:
            self.store.retain(SNAPSHOTS_KEPT - 1)  # to make room for the new one
            self._written = write_snapshot(self.store, self.load(), self._term, membership)
        except OSError as error:
            action = "replacing the older entries with a snapshot"
            failure = journal_failure(error, self._journal_directory, action, self.load().bytes)
            self._machine = None  # It is ahead of the snapshot, so it must be loaded again.
            raise failure from error
        log.info("snapshot_at_startup snapshot=%s", self._written.id)
