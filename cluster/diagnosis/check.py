"""The result of one check of `raftkv doctor`, and what the checks share."""

from __future__ import annotations

from typing import Literal, NamedTuple

# Every write waits for a disk sync on the leader and on a majority. Slower syncs begin to disturb elections.
SYNC_S_P99_MAX = 0.05


class Check(NamedTuple):
    name: str
    state: Literal["ok", "warn", "fail"]
    detail: str  # what was found and, unless that is ok, what to do


def warning_if(has_problem: bool, name: str, detail: str, advice: str) -> Check:
    """Returns a measurement as a warning with the advice, or else as "ok"."""
    return Check(name, "warn", f"{detail}: {advice}") if has_problem else Check(name, "ok", detail)


def gib(size: float) -> str:
    return f"{size / (1 << 30):.1f} GiB"
