"""The cluster's health, from the records of its members. Pure.

    healthy    every member responds, has caught up, is ready, reaches the others and raises no alarm
    degraded   the cluster works, but is not healthy
    down       no member serves linearizable reads, or too few voters store entries to commit a write

Every node serves the result of `judge` in its status and its metrics, which the console and the alert rules
present. The command line calls it with the same records, after adding what each node has told it directly.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from raftkv.raft.health.records import MemberRecord, quorum_of
from raftkv.system.phrases import counted

State = Literal["healthy", "degraded", "down"]
Kind = Literal[
    "alarm",
    "not_ready",
    "unresponsive",
    "stalled",
    "lagging",
    "broken_link",
    "partition",
    "settings",
    "other",
]


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that is wrong with the cluster. `str` gives its sentence in `ClusterHealth.problems`."""

    kind: Kind
    detail: str
    member: str = ""  # The member that raises the alarm, or is not ready.
    alarm: str = ""

    def __str__(self) -> str:
        if self.kind == "alarm":
            return f"{self.member} raises {self.alarm}: {self.detail}"
        return f"{self.member} is not ready: {self.detail}" if self.kind == "not_ready" else self.detail


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    """Overall health of the cluster."""

    state: State
    """`healthy`, `degraded` (available, but with a problem) or `down`."""
    summary: str
    """One-line summary of the quorum status."""
    problems: tuple[str, ...]
    """Description of each current problem."""
    leader: str | None = None
    """Name of the leader, or None if unknown."""
    term: int = 0
    """Current Raft term."""
    voters: int = 0
    """Number of voters."""
    quorum: int = 0
    """Number of voters required for a quorum."""
    reachable: int = 0
    """Number of voters that are responding."""
    failures_tolerated: int = 0
    """Number of additional voter failures that can be tolerated in the worst case. Never negative."""


def find_problems(
    members: Sequence[MemberRecord], addresses: Mapping[str, str], known_down: Collection[str] = ()
) -> list[Problem]:
    """`addresses` are the members' Raft addresses. The caller reports those in `known_down` itself."""
    return [
        *(Problem("settings", detail) for detail in mismatched_settings(members).values()),
        *_broken_links(members, addresses, known_down),
        *(problem for member in members for problem in _problems_of(member)),
    ]


def judge(
    members: Sequence[MemberRecord], problems: Sequence[Problem], *, leader: str | None, term: int
) -> ClusterHealth:
    quorum = quorum_of(members)
    tolerated = max(0, quorum.tolerance)
    led = f"{leader} leads in term {term}" if leader else "no leader"
    tolerance = f"tolerates {counted(tolerated, 'failure')}" if tolerated else "the next failure stops it"
    summary = f"{quorum.reachable} of {len(quorum.voters)} voters respond, {led}, {tolerance}"
    state: State = "degraded" if problems else "healthy"
    if not any(map(serves, members)):
        state, summary = "down", next((member.not_ready for member in members if member.not_ready), summary)
    elif quorum.tolerance < 0:
        failed = [member.name for member in members if member.is_voter and not member.is_storing]
        needed = f"{quorum.quorum} of {len(quorum.voters)} needed"
        state, summary = "down", f"NO QUORUM: no entries are stored by {', '.join(failed)}; {needed}"
    return ClusterHealth(
        state,
        summary,
        tuple(map(str, problems)),
        leader=leader,
        term=term,
        voters=len(quorum.voters),
        quorum=quorum.quorum,
        reachable=quorum.reachable,
        failures_tolerated=0 if state == "down" else tolerated,
    )


def serves(member: MemberRecord) -> bool:
    return member.responds and member.has_reported and not member.not_ready


def mismatched_settings(members: Sequence[MemberRecord]) -> dict[str, str]:
    """Returns a problem for each flag in which the members differ."""
    names: dict[str, dict[str, list[str]]] = {}  # by flag and value
    for member in members:
        for flag, value in member.settings.items():
            names.setdefault(flag, {}).setdefault(value, []).append(member.name)
    return {flag: _mismatch(flag, by_value) for flag, by_value in names.items() if len(by_value) > 1}


def _mismatch(flag: str, names: Mapping[str, list[str]]) -> str:
    if flag == "--snapshots":
        stores = ", ".join(f"{' and '.join(each)} {url or 'none'}" for url, each in sorted(names.items()))
        advice = f"{stores}. Only the leader sends backups, so all need the same"
    else:  # The most lenient member lets everybody in.
        advice = f"it is off on {', '.join(names.get('', ()))}. Set it on all"
    return f"the members have different {flag}: {advice}"


def _broken_links(
    members: Sequence[MemberRecord], addresses: Mapping[str, str], known_down: Collection[str]
) -> Iterator[Problem]:
    """Reports a member as unresponsive if nobody reaches it, and otherwise reports each failed link. A
    network partition is reported once, so the links between its groups are not listed. The links of a single
    isolated member are listed, since its address may be wrong.
    """
    groups = _groups(members)
    if len(groups) > 1:
        listed = " and ".join(f"({', '.join(each.name for each in group)})" for group in groups)
        yield Problem(
            "partition",
            f"the members are split into {len(groups)} groups that can't reach each other: {listed}",
        )
    group_of = {each.name: number for number, group in enumerate(groups) if len(group) > 1 for each in group}
    for target in members:
        if target.name in known_down:
            continue
        others = [other for other in members if other.has_reported and other is not target]
        failing = [other.name for other in others if target.name in (other.unreached or ())]
        is_alive = target.responds or target.has_reported or len(failing) < len(others)
        if failing and is_alive:
            address = addresses.get(target.name, "")
            if (own := group_of.get(target.name)) is not None:
                failing = [name for name in failing if group_of.get(name, own) == own]
            for name in failing:
                yield Problem(
                    "broken_link", f"{name} can't reach {target.name} at its raft address {address}"
                )
        elif not target.responds:
            yield Problem("unresponsive", target.why_undependable)


def _groups(members: Sequence[MemberRecord]) -> list[list[MemberRecord]]:
    """Groups the members that have reported, so that no link between two groups works in either direction."""
    if any(member.responds and not member.has_reported for member in members):
        return []  # A member that has not reported its links may connect all the groups.
    groups: list[list[MemberRecord]] = []
    for member in (each for each in members if each.has_reported):
        joined = [group for group in groups if not all(_are_apart(member, other) for other in group)]
        groups = [group for group in groups if group not in joined]
        groups.append([*(other for group in joined for other in group), member])
    return groups


def _are_apart(one: MemberRecord, other: MemberRecord) -> bool:
    return other.name in (one.unreached or ()) and one.name in (other.unreached or ())


def _problems_of(member: MemberRecord) -> Iterator[Problem]:
    if member.awaits_report:
        yield Problem("other", f"{member.name} has not reported its health yet")
    if member.not_ready:
        yield Problem("not_ready", member.not_ready, member.name)
    if member.stalled or member.behind_s is not None:
        kind: Kind = "stalled" if member.stalled else "lagging"
        yield Problem(kind if member.responds else "unresponsive", member.why_undependable)
    for alarm in member.alarms:
        if alarm.name != "no_leader":  # reported already, as "not ready"
            yield Problem("alarm", alarm.detail, member.name, alarm.name)
