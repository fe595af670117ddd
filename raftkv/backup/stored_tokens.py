"""Reads the latest tokens and roles from a backup store, without restoring any keys.

A restore takes them from the end of the store, whatever its target. Otherwise, revoked tokens would become
valid again, and a recently created administrator token would not work. Damage after the target must not
prevent the restore, so this reads what it can, and warns if a revocation may be missing.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.backup import ranges
from raftkv.backup.catalogue import Catalogue
from raftkv.backup.download import load_download
from raftkv.backup.log_reader import Newest
from raftkv.backup.moments import text_of
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.store import BackupStore
from raftkv.backup.stored_log import StoredLog
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.command import decode_entry
from raftkv.kv.image import Section
from raftkv.kv.machine import Machine
from raftkv.kv.operations import TokenCommand
from raftkv.kv.tokens import TokenTable
from raftkv.snapshot.codec import time_of
from raftkv.snapshot.loader import read_section


class StoredTokens:
    """`catalogue` and `newest` are what the store had at one moment. `end_is_unknown` means that the log may
    have gone on after `newest`. The methods block."""

    def __init__(
        self,
        store: BackupStore,
        snapshots: PublishedSnapshots,
        log: StoredLog,
        catalogue: Catalogue,
        newest: Newest | None,
        report: Callable[[str], None],
        *,
        end_is_unknown: bool,
    ) -> None:
        self._store = store
        self._cluster = log.cluster
        self._snapshots = snapshots
        self._log = log
        self._catalogue = catalogue
        self._newest = newest
        self._report = report
        self._end_is_unknown = end_is_unknown

    def at(self, last: int, earlier: Machine) -> TokenTable:
        """Returns the tokens as of log index `last`, starting from `earlier` or a later snapshot."""
        machine, index = Machine(), earlier.applied_index
        machine.tokens.replace(earlier.tokens)
        for upload in reversed(self._catalogue.snapshots):
            if not index < upload.index <= last:
                continue
            try:
                manifest = self._snapshots.manifest(upload.snapshot)
                pages = read_section(self._snapshots, manifest, Section.TOKENS)
            except (SnapshotDamaged, SnapshotMissing) as error:
                self._report(f"DAMAGED: {error}")
                continue
            machine, index = Machine(), upload.index
            for page in pages:
                machine.tokens.table.extend(page.keys, page.records)
            break
        problem = self._replay_tokens(machine, index, last)
        if not problem and self._end_is_unknown:
            problem = f"{self._cluster}.log, the newest part of the log, is lost or damaged"
        if not self._catalogue.log and not problem:
            problem = self._tokens_without_log(machine, last)
        if problem and list(machine.tokens):
            self._report(
                "WARNING: recently revoked tokens may be valid again, so check `raftkv token list`: "
                f"{problem}"
            )
        return machine.tokens

    def _tokens_without_log(self, machine: Machine, last: int) -> str:
        """Applies what a download knew about the tokens. Returns why a revocation may be missing."""
        known_ms = max((time_of(upload.snapshot) for upload in self._catalogue.snapshots), default=0)
        if (download := load_download(self._store, self._cluster, last)) is not None:
            download.update(machine.tokens)
            known_ms = download.time_ms
        return f"the store has no log, and knows of no revocation after {text_of(known_ms)}"

    def _replay_tokens(self, machine: Machine, index: int, last: int) -> str:
        """Applies every token command that the store has from entry `index` to entry `last`. Returns why
        some entries could not be read, or "".

        Entry `index` may have been applied in part, so it is applied again: token commands are idempotent.
        """
        if index >= last:
            return ""
        problem, reached = "", index
        for log_range in self._log.ranges_after(self._catalogue, index - 1, self._newest):
            try:
                for at, (_, payload) in enumerate(log_range.entries, log_range.head.first):
                    if index <= at <= last:
                        _apply_token_commands(machine, payload)
                if log_range.head.first <= reached + 1:
                    reached = max(reached, log_range.head.last)
            except ValueError as error:
                problem = str(error)
        return "" if reached >= last else problem or f"log entry {reached + 1} is not in the store"


def _apply_token_commands(machine: Machine, payload: bytes) -> None:
    if payload[:1] == ranges.COMMANDS:
        for command in decode_entry(payload[1:])[1]:
            if isinstance(command, TokenCommand):
                command.apply(machine, machine.revision + 1)
