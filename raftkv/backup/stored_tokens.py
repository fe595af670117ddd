"""Reads the latest tokens and roles from a backup store, without restoring any keys.

A restore takes them from the end of the store, whatever its target. Otherwise, revoked tokens would become
valid again, and a recently created administrator token would not work. Damage after the target must not
prevent the restore, so this reads what it can, and warns if a revocation may be missing.
"""

from __future__ import annotations

from raftkv.backup import ranges
from raftkv.backup.download import load_download
from raftkv.backup.moments import text_of
from raftkv.backup.replayer import OnDamage, Reporter
from raftkv.backup.timeline import Timeline
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.command import decode_entry
from raftkv.kv.image import Section
from raftkv.kv.machine import Machine
from raftkv.kv.operations import TokenCommand
from raftkv.kv.tokens import TokenTable
from raftkv.snapshot.codec import time_of
from raftkv.snapshot.loader import read_section


def tokens_at(
    timeline: Timeline, last: int, earlier: Machine, report: Reporter, *, on_damage: OnDamage
) -> TokenTable:
    """Returns the tokens as of log index `last`, starting from `earlier` or a later snapshot. Blocks."""
    machine, index = _closest_tokens(timeline, last, earlier, on_damage)
    problem = _replay_tokens(timeline, machine, index, last)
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
    timeline: Timeline, last: int, earlier: Machine, on_damage: OnDamage
) -> tuple[Machine, int]:
    """Returns a machine with only the tokens of the newest readable state up to `last`, and that state's
    index."""
    machine, snapshots = Machine(), timeline.snapshots
    for upload in reversed(timeline.catalogue.snapshots):
        if not earlier.applied_index < upload.index <= last:
            continue
        try:
            pages = read_section(snapshots, snapshots.manifest(upload.snapshot), Section.TOKENS)
        except (SnapshotDamaged, SnapshotMissing) as error:
            on_damage(str(error))
            continue
        for page in pages:
            machine.tokens.table.extend(page.keys, page.records)
        machine.tokens.load()
        return machine, upload.index
    machine.tokens.replace(earlier.tokens)
    return machine, earlier.applied_index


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
    if index >= last:
        return ""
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
    return problem or f"log entry {reached + 1} is not in the store"


def _apply_token_commands(machine: Machine, payload: bytes) -> None:
    if payload[:1] == ranges.COMMANDS:
        _, commands = decode_entry(payload[1:])
        for command in commands:
            if isinstance(command, TokenCommand):
                command.apply(machine, machine.revision + 1)
