"""Health records of members."""

from __future__ import annotations

from typing import Any

from raftkv.raft.health.records import MemberRecord

STALLED = {"stalled": "the disk is full"}
BEHIND = {"behind_s": 20.0}


def records(count: int = 3, **fields: dict[str, Any]) -> list[MemberRecord]:
    names = [f"n{number}" for number in range(1, count + 1)]
    return [MemberRecord(name, **fields.get(name, {})) for name in names]
