"""The result of `raftkv backup verify`, whether a node or this machine has read the backup. PURE."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Self


class Coverage(Enum):
    FULL = auto()
    PARTIAL = auto()  # A restore may need something that was not read.


@dataclass(frozen=True, slots=True, kw_only=True)
class Verified:
    """A snapshot, or a later state, that was read back.

    `coverage` has no default, so that a check can't be reported as complete by omission.
    """

    coverage: Coverage
    snapshot: str | None  # the id of the snapshot that a restore starts from, or None for the log alone
    snapshot_bytes: int
    index: int | None
    revision: int
    time: str | None
    keys: int | None  # None if they were not counted
    log_entries: int = 0  # the entries after the snapshot that this state includes
    bypassed_damage: tuple[str, ...] = ()  # what is wrong with each snapshot that a restore has to skip
    log_damage: str = ""  # what is wrong with the log after the newest snapshot

    @classmethod
    def from_snapshot(cls, description: Mapping[str, Any], coverage: Coverage, *, log_damage: str) -> Self:
        """`description` has the format of `/v1/snapshots`."""
        return cls(
            coverage=coverage,
            snapshot=description["id"],
            snapshot_bytes=description.get("bytes", 0),
            index=description.get("index"),
            revision=description.get("revision", 0),
            time=description.get("time"),
            keys=description.get("keys"),
            log_damage=log_damage,
        )
