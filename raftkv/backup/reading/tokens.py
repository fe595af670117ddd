"""Reads the latest tokens and roles from a backup store, without restoring any keys.

A restore takes them from the end of the store, whatever its target. Otherwise, revoked tokens would become
valid again, and a recently created administrator token would not work. Damage after the target must not
prevent the restore, so this reads what it can, and warns if a revocation may be missing.

A downloaded snapshot has no log, and may be older than a revocation. So each one has a `Download` beside it,
with the tokens that its source had at the time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import reduce

import msgspec
from msgspec.structs import replace

from raftkv.backup.layout import ranges
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.uploads import Upload
from raftkv.backup.reading.histories import precedes
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.replay import OnDamage, Reporter
from raftkv.backup.reading.timeline import Timeline
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.command import decode_entry, epoch_of
from raftkv.kv.image import Section
from raftkv.kv.machine import Machine
from raftkv.kv.operations import TokenCommand
from raftkv.kv.operations.history import BeginTerm
from raftkv.kv.tokens import Token, TokenTable, User
from raftkv.levels import WITH_LASTING_TOKENS
from raftkv.model import Epoch, epoch_at
from raftkv.storage.snapshot.codec import Manifest, time_of
from raftkv.storage.snapshot.loader import read_section
from raftkv.storage.snapshot.store import Reader


def tokens_at(
    timeline: Timeline,
    last: int,
    earlier: Machine,
    report: Reporter,
    *,
    on_damage: OnDamage,
    ends_inside_entry: bool = False,
) -> Download:
    """Returns the tokens as of log index `last`, starting from `earlier` or a later snapshot. Blocks.

    With `ends_inside_entry`, `earlier` has only some of the commands of its last entry.
    """
    machine, index = _closest_tokens(timeline, last, earlier, on_damage)
    lacks_commands = index < last or (ends_inside_entry and earlier.applied_index == last)
    problem = _replay_tokens(timeline, machine, index, last) if lacks_commands else ""
    if not problem and timeline.end_is_unknown:
        problem = f"{timeline.cluster}.log, the newest part of the log, is lost or damaged"
    tokens = replace(Download.in_machine(machine), index=last)
    if not timeline.catalogue.log:
        tokens = _with_downloads(timeline, tokens)
        problem = (
            problem or f"the store has no log, and knows of no revocation after {text_of(tokens.time_ms)}"
        )
    if problem and list(tokens.table()):
        report(
            f"WARNING: recently revoked tokens may be valid again, so check `raftkv token list`: {problem}"
        )
    return tokens


def _closest_tokens(
    timeline: Timeline, last: int, earlier: Machine, on_damage: OnDamage
) -> tuple[Machine, int]:
    """Returns a machine with only the tokens and epochs of the newest readable state up to `last`, and that
    state's index."""
    machine, snapshots = Machine(), timeline.snapshots
    for upload in reversed(timeline.catalogue.snapshots):
        if not earlier.applied_index < upload.index <= last:
            continue
        try:
            manifest = snapshots.manifest(upload.snapshot)
            machine.tokens.replace(Download.in_snapshot(snapshots, manifest).table())
        except (SnapshotDamaged, SnapshotMissing) as error:
            timeline.unreadable.add(upload.index)
            on_damage(str(error))
            continue
        machine.epochs = manifest.epochs or ()
        _raise_level(machine, manifest.membership.level)
        return machine, upload.index
    machine.tokens.replace(earlier.tokens)
    machine.epochs = earlier.epochs
    _raise_level(machine, earlier.level)
    return machine, earlier.applied_index


def _raise_level(machine: Machine, level: int) -> None:
    """Token commands must be replayed by the rules that the cluster applied."""
    machine.open_history.raise_level(level, machine.log_time_ms)


def _with_downloads(timeline: Timeline, newest: Download) -> Download:
    """Brings the tokens of the newest snapshot up to the latest download that continues its history.
    If several histories do, a token must be valid in all."""
    snapshots = timeline.catalogue.snapshots
    records = filter(None, (_load_download(timeline.store, each) for each in snapshots))
    if later := [each for record in records for each in record.tables if precedes(newest, each)]:
        return reduce(Download.common_with, _latest_in_each_history(later))
    if (shared := _shared_download(timeline, newest.index)) is None:
        return replace(newest, time_ms=max((time_of(each.snapshot) for each in snapshots), default=0))
    newest = replace(newest, time_ms=shared.time_ms)
    if shared.valid_ids is not None:
        return newest.only_ids(shared.valid_ids)
    if shared.records is None:
        return newest
    recorded = replace(newest, records=shared.records)
    return recorded if len(timeline.histories) == 1 else newest.common_with(recorded)


def _replay_tokens(timeline: Timeline, machine: Machine, index: int, last: int) -> str:
    """Applies every token command that the store has from entry `index` to entry `last`. Returns why some
    entries could not be read, or "".

    Entry `index` may have been applied in part, so it is applied again: token commands are idempotent.
    """
    problem = ""
    reached = index  # No entry up to here was skipped.
    for log_range in timeline.log.ranges_after(timeline.catalogue, index - 1, timeline.newest):
        try:
            for at, (_, payload) in enumerate(log_range.entries, log_range.head.first):
                if index <= at <= last:
                    _apply_token_commands(machine, payload)
                    if at > index and (epoch := epoch_of(payload)):
                        machine.epochs += (Epoch(at, epoch),)
            if log_range.head.first <= reached + 1:
                reached = max(reached, log_range.head.last)
        except ValueError as error:
            problem = str(error)
    if reached >= last:
        return ""
    timeline.unreadable.add(reached + 1)
    return problem or f"log entry {reached + 1} is not in the store"


def _apply_token_commands(machine: Machine, payload: bytes) -> None:
    if payload[:1] == ranges.COMMANDS:
        _, commands = decode_entry(payload[1:])
        for command in commands:
            if isinstance(command, TokenCommand):
                command.apply(machine, machine.revision + 1)
            elif isinstance(command, BeginTerm):
                _raise_level(machine, command.cluster_level)


_Records = tuple[tuple[bytes, bytes], ...]


class Download(msgspec.Struct, frozen=True, kw_only=True):
    """A table of tokens, as of the log entry that `index` and `epochs` identify."""

    index: int
    epochs: tuple[Epoch, ...]
    records: _Records
    time_ms: int = 0  # the Unix time up to which it has every revocation, for messages

    @classmethod
    def in_machine(cls, machine: Machine) -> Download:
        return cls(index=machine.applied_index, epochs=machine.epochs, records=_records_of(machine.tokens))

    @classmethod
    def in_snapshot(cls, reader: Reader, manifest: Manifest) -> Download:
        pages = read_section(reader, manifest, Section.TOKENS)
        records = tuple(row for page in pages for row in zip(page.keys, page.records, strict=True))
        return cls(index=manifest.index, epochs=manifest.epochs or (), records=records)

    @property
    def epoch(self) -> str | None:
        return self.epoch_at(self.index)

    def epoch_at(self, index: int) -> str | None:
        return epoch_at(self.epochs, index)

    def table(self) -> TokenTable:
        tokens = TokenTable()
        for key, record in self.records:
            tokens.table.set(key, record)
        tokens.load()
        return tokens

    def common_with(self, other: Download) -> Download:
        """Revokes each token and user that `other` lacks, or has differently."""
        theirs = other.table()
        return self._only(
            lambda token: theirs.get(token.id) == token, has_root=any(each.is_root for each in theirs)
        )

    def only_ids(self, ids: tuple[str, ...]) -> Download:
        """Revokes all other tokens, but no user. A node of 0.11.0 tells nothing else about its tokens."""
        return self._only(lambda token: token.id in ids or isinstance(token, User), has_root=bool(ids))

    def _only(self, is_valid: Callable[[Token], bool], *, has_root: bool) -> Download:
        """`has_root` says that the bootstrap token was used, even if this table is older than that."""
        tokens = self.table()
        for token in list(tokens):
            if not is_valid(token):
                tokens.revoke(token, WITH_LASTING_TOKENS)
        if has_root and tokens.accepts_bootstrap_token:
            tokens.note_revoked(is_root=True)
        return replace(self, records=_records_of(tokens))


def _latest_in_each_history(tables: Iterable[Download]) -> tuple[Download, ...]:
    """Two tables of the same entry are merged, because either may know of later revocations."""
    latest: list[Download] = []
    for table in tables:
        same = (each for each in latest if precedes(each, table) and precedes(table, each))
        merged = reduce(Download.common_with, same, table)
        latest = [each for each in latest if not precedes(each, table)]
        if not any(precedes(table, each) for each in latest):
            latest.append(merged)
    return tuple(latest)


class _DownloadRecord(msgspec.Struct, frozen=True):
    """`<upload>.download`. A snapshot can be downloaded again after a rollback, from another history."""

    tables: tuple[Download, ...]
    warning: str = ""  # why the snapshot beside it may be older than its time says


class _SharedDownload(msgspec.Struct, frozen=True, kw_only=True):
    """`<cluster>.download`, which served a whole directory up to 0.11.0. It names no history, and has either
    the table or the IDs of the valid tokens. It is ignored once the store has a log entry after `index`."""

    time_ms: int
    index: int = 0
    records: _Records | None = None
    valid_ids: tuple[str, ...] | None = None
    warning: str = ""


def _records_of(tokens: TokenTable) -> _Records:
    keys, records, _ = tokens.table.read(b"", None, tokens.table.count + 1)
    return tuple(zip(keys, records, strict=True))


def _load_download(store: BackupStore, upload: Upload) -> _DownloadRecord | None:
    return store.load(upload.download_object, _DownloadRecord).document


def _shared_download(timeline: Timeline, last_index: int) -> _SharedDownload | None:
    download, _ = timeline.store.load(f"{timeline.cluster}.download", _SharedDownload)
    return download if download is not None and download.index >= last_index else None


def staleness_of(timeline: Timeline) -> str:
    """Says why the newest state may lack writes from before its time, or returns ""."""
    last = timeline.last_index
    own = [
        _load_download(timeline.store, each) for each in timeline.catalogue.snapshots if each.index == last
    ]
    download = next(filter(None, reversed(own)), None) or _shared_download(timeline, last)
    return "" if download is None else download.warning


def save_download(
    store: BackupStore, upload: Upload, download: Download, warning: str, *, is_named: bool = False
) -> None:
    """If the snapshot was downloaded before, what that download knew of revocations still counts. So does its
    warning if the snapshot `is_named`, because only a download of the latest state compares it anew."""
    before, version = store.load(upload.download_object, _DownloadRecord)
    warning = before.warning if before and is_named else warning
    tables = _latest_in_each_history((*(before.tables if before else ()), download))
    store.save(upload.download_object, _DownloadRecord(tables, warning), version)
