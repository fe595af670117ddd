"""Reads the latest tokens and roles from a backup store, without restoring any keys.

A restore takes them from the end of the store, whatever its target. Otherwise, revoked tokens would become
valid again, and a recently created administrator token would not work. Damage after the target must not
prevent the restore, so this reads what it can, and warns if a revocation may be missing.

A downloaded snapshot has no log, and may be older than a revocation. So the stored object
`<cluster>.download` has what was known about the tokens at the time of the download.
"""

from __future__ import annotations

import msgspec

from raftkv.backup.layout import ranges
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.replay import OnDamage, Reporter
from raftkv.backup.reading.timeline import Timeline
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.command import decode_entry
from raftkv.kv.image import Section
from raftkv.kv.machine import Machine
from raftkv.kv.operations import TokenCommand
from raftkv.kv.operations.history import BeginTerm
from raftkv.kv.tokens import TokenTable, User
from raftkv.levels import WITH_LASTING_TOKENS
from raftkv.storage.snapshot.codec import time_of
from raftkv.storage.snapshot.loader import read_section


def tokens_at(
    timeline: Timeline,
    last: int,
    earlier: Machine,
    report: Reporter,
    *,
    on_damage: OnDamage,
    ends_inside_entry: bool = False,
    is_other_history: bool = False,
) -> TokenTable:
    """Returns the tokens as of log index `last`, starting from `earlier` or a later snapshot. Blocks.

    With `ends_inside_entry`, `earlier` has only some of the commands of its last entry. If the store has two
    histories, the tokens are from that of the log, unless `is_other_history`.
    """
    machine, index = _closest_tokens(timeline, last, earlier, on_damage, is_other_history=is_other_history)
    lacks_commands = index < last or (ends_inside_entry and earlier.applied_index == last)
    if is_other_history:
        problem = (
            "the log in the store has another history" if lacks_commands and timeline.catalogue.log else ""
        )
    else:
        problem = _replay_tokens(timeline, machine, index, last) if lacks_commands else ""
    if not problem and timeline.end_is_unknown:
        problem = f"{timeline.cluster}.log, the newest part of the log, is lost or damaged"
    if not problem and not timeline.catalogue.log:
        known_ms = _apply_download(timeline, machine, last)
        problem = f"the store has no log, and knows of no revocation after {text_of(known_ms)}"
    if problem and list(machine.tokens):
        report(
            f"WARNING: recently revoked tokens may be valid again, so check `raftkv token list`: {problem}"
        )
    return machine.tokens


def _closest_tokens(
    timeline: Timeline, last: int, earlier: Machine, on_damage: OnDamage, *, is_other_history: bool
) -> tuple[Machine, int]:
    """Returns a machine with only the tokens of the newest readable state up to `last`, and that state's
    index."""
    machine, snapshots = Machine(), timeline.snapshots
    for upload in reversed(timeline.catalogue.snapshots):
        if not earlier.applied_index < upload.index <= last:
            continue
        try:
            manifest = snapshots.manifest(upload.snapshot)
            if timeline.is_other_history(manifest.epochs or (), upload.index) != is_other_history:
                continue
            pages = read_section(snapshots, manifest, Section.TOKENS)
        except (SnapshotDamaged, SnapshotMissing) as error:
            timeline.unreadable.add(upload.index)
            on_damage(str(error))
            continue
        for page in pages:
            machine.tokens.table.extend(page.keys, page.records)
        machine.tokens.load()
        _raise_level(machine, manifest.membership.level)
        return machine, upload.index
    machine.tokens.replace(earlier.tokens)
    _raise_level(machine, earlier.level)
    return machine, earlier.applied_index


def _raise_level(machine: Machine, level: int) -> None:
    """Token commands must be replayed by the rules that the cluster applied."""
    machine.open_history.raise_level(level, machine.log_time_ms)


def _apply_download(timeline: Timeline, machine: Machine, last: int) -> int:
    """Applies what a download knew about the tokens. Returns the Unix time up to which they are now known."""
    download = load_download(timeline.store, timeline.cluster, last)
    if download is None:
        return max((time_of(upload.snapshot) for upload in timeline.catalogue.snapshots), default=0)
    download.update(machine.tokens)
    return download.time_ms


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


class Download(msgspec.Struct, frozen=True, kw_only=True):
    """The tokens at the time of a download.

    It has either `records`, the complete table of tokens, or only `valid_ids`, the ids of the tokens that
    were still valid. A download through a node has only the ids, because the node's API lists tokens without
    the hashes that the table needs. This object is ignored once the store has a log entry after `index`.
    """

    time_ms: int
    index: int = 0
    records: tuple[tuple[bytes, bytes], ...] | None = None
    valid_ids: tuple[str, ...] | None = None
    warning: str = ""  # why the newest snapshot may be older than its time says

    def update(self, tokens: TokenTable) -> None:
        """Brings a snapshot's tokens up to the time of the download."""
        if self.records is not None:
            newest = TokenTable()
            for key, record in self.records:
                newest.table.set(key, record)
            newest.load()
            tokens.replace(newest)
        elif self.valid_ids is not None:
            for token in list(tokens):
                # Users are in the same table, but `valid_ids` omits them.
                if token.id not in self.valid_ids and not isinstance(token, User):
                    tokens.revoke(token, WITH_LASTING_TOKENS)
            if self.valid_ids and tokens.accepts_bootstrap_token:  # The snapshot is older than all of them.
                tokens.note_revoked(is_root=True)


def records_of(tokens: TokenTable) -> tuple[tuple[bytes, bytes], ...]:
    keys, records, _ = tokens.table.read(b"", None, tokens.table.count + 1)
    return tuple(zip(keys, records, strict=True))


def load_download(store: BackupStore, cluster: str, last_index: int) -> Download | None:
    download, _ = store.load(f"{cluster}.download", Download)
    return download if download is not None and download.index >= last_index else None


def staleness_of(timeline: Timeline) -> str:
    """Says why the newest state may lack writes from before its time, or returns ""."""
    download = load_download(timeline.store, timeline.cluster, timeline.last_index)
    return supersession_of(timeline) or ("" if download is None else download.warning)


def supersession_of(timeline: Timeline) -> str:
    """Says why the newest state is not from the history in use, or returns ""."""
    if (abandoned := timeline.abandoned_snapshot) is None:
        return ""
    return (
        f"snapshot {abandoned.superseded_by} was taken later, but from another history, as after a rollback "
        f"of the cluster's disks. A restore prefers {abandoned.manifest.id} unless you pass --id. Save "
        "further backups in a new directory"
    )


def save_download(store: BackupStore, cluster: str, download: Download) -> None:
    """Call this after the snapshot is in `store`."""
    name = f"{cluster}.download"
    index = max(upload.index for upload in store.catalogue(cluster).snapshots)
    store.save(name, msgspec.structs.replace(download, index=index), store.load(name, Download).version)
