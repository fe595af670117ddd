"""Groups the cluster's problems by their cause, for the console and the terminal. Pure.

Members often raise the same alarm, and one failed backup store makes every job that uses it raise its own.
That includes the mirror's job, which copies from the backup store, although the mirror itself is intact.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftkv.raft.health.records import MemberRecord
from raftkv.raft.health.verdict import Problem

_STORE_ALARMS: Final = ("store_unreachable", "log_archive_failing", "archive_failing")
_STORE_READER_ALARMS: Final = ("scrub_failing", "mirror_failing", "drill_failing")


@dataclass(frozen=True, slots=True)
class ProblemGroup:
    """A group of problems with a common cause."""

    cause: str
    """`backup_store`, `not_ready`, the name of an alarm, or empty for any other problem."""
    alarms: tuple[str, ...]
    """Names of the alarms attributed to this cause."""
    details: tuple[str, ...]
    """Distinct messages, each prefixed with the names of the members that report it."""
    kind: str
    """Type of problem: `alarm`, `not_ready`, `unresponsive`, `stalled`, `lagging`, `broken_link`,
    `partition`, `settings` or `other`."""


def group_problems(problems: Sequence[Problem], members: Sequence[MemberRecord]) -> list[ProblemGroup]:
    """No message is lost, but none appears twice in a group."""
    groups = []
    by_cause: dict[str, list[Problem]] = {}
    for problem in problems:
        if problem.kind not in ("alarm", "not_ready"):
            groups.append(ProblemGroup("", (), (str(problem),), problem.kind))
        elif _is_caused_by_store(problem, problems, members):
            by_cause.setdefault("backup_store", []).append(problem)
        else:
            by_cause.setdefault(problem.alarm or problem.kind, []).append(problem)
    return groups + [_group(cause, related) for cause, related in by_cause.items()]


def _is_caused_by_store(
    problem: Problem, problems: Sequence[Problem], members: Sequence[MemberRecord]
) -> bool:
    """A job fails because of the store if it has the same error as the uploads, or if its member can't reach
    the store. Each member probes the mirror separately, which shows whether that has failed too."""
    if problem.alarm not in (*_STORE_READER_ALARMS, "job_failing"):
        return problem.alarm in _STORE_ALARMS
    if any(each.alarm in _STORE_ALARMS and each.detail in problem.detail for each in problems):
        return True
    defects = next((each.unfit for each in members if each.name == problem.member), ())
    if problem.alarm == "mirror_failing" and "mirror_unreachable" in defects:
        return False
    return problem.alarm in _STORE_READER_ALARMS and "store_unreachable" in defects


def _group(cause: str, problems: Sequence[Problem]) -> ProblemGroup:
    members_by_message: dict[str, set[str]] = {}
    for problem in problems:
        # One job may add a prefix to an error that another one reports as it is.
        errors = (each.detail for each in problems if f": {problem.detail}".endswith(f": {each.detail}"))
        members_by_message.setdefault(min(errors, key=len), set()).add(problem.member)
    return ProblemGroup(
        cause,
        alarms=tuple(sorted({each.alarm for each in problems if each.alarm})),
        details=tuple(f"{', '.join(sorted(names))}: {text}" for text, names in members_by_message.items()),
        kind=problems[0].kind,
    )
