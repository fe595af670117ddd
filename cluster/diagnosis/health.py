"""Derives a cluster's health from the status of its nodes. PURE.

`raftkv status`, `member list`, `cluster health`, `doctor` and `top` all report the result of `assess_health`.
Of these, only `cluster health` tries a linearizable read. The others trust a node that says it is ready.

The count of responding voters is the cluster's own (`raftkv/raft/core/quorum.py`), because a voter that only
this machine can't reach, as behind a port forward, still votes.

- healthy: every member serves linearizable reads, all peer links are up, and no alarm is raised.
- degraded: the cluster works, but is not healthy.
- down: no node serves linearizable reads, because there is no quorum or it is unreachable from here.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal

from cluster.diagnosis.survey import Node

LAG_ENTRIES_MAX = 10_000  # a follower beyond this would take seconds to take over
State = Literal["healthy", "degraded", "down"]
EXIT_CODES: dict[State, int] = {"healthy": 0, "degraded": 1, "down": 2}


@dataclass(frozen=True, slots=True)
class Health:
    """The verdict on a cluster. If no node responded, the fields after `problems` keep their defaults."""

    state: State
    summary: str  # one line
    problems: tuple[str, ...]
    leader: str | None = None
    term: int = 0
    voters: int = 0
    quorum: int = 0  # how many voters must respond
    reachable: int = 0  # how many do
    failures_tolerated: int = 0  # how many more may fail; never negative


def assess_health(nodes: Sequence[Node]) -> Health:
    problems = tuple(_problems(nodes))
    best = best_informed(nodes)
    if best is None:
        return Health("down", _why_nothing_is_known(nodes), problems)
    leader, term = best.status.get("leader"), int(best.status["term"])
    quorum = _reported_quorum(best)
    voters, reachable = len(quorum["voters"]), quorum["reachable"]
    tolerated = max(0, quorum["tolerance"])
    state: State
    if any(node.serves for node in nodes):
        state = "degraded" if problems else "healthy"
        led = f"{leader} leads in term {term}" if leader else "no leader"
        tolerance = f"{tolerated} more may fail" if tolerated else "none may fail"
        summary = f"{reachable} of {voters} voters respond, {led}, {tolerance}"
    else:
        state, summary = "down", best.why_not_ready
    return Health(
        state,
        summary,
        problems,
        leader=leader,
        term=term,
        voters=voters,
        quorum=quorum["quorum"],
        reachable=reachable,
        failures_tolerated=tolerated,
    )


def _why_nothing_is_known(nodes: Sequence[Node]) -> str:
    if any(node.access_denied for node in nodes):
        return "nothing is known: the nodes require a token with permission for this; give --token-file"
    return f"none of {len(nodes)} nodes can be reached"


def _reported_quorum(node: Node | None) -> Mapping[str, Any]:
    """Returns the `Quorum` of `raft/core/quorum.py` from a node's status, or an empty one without it."""
    status = {} if node is None else node.status
    return status.get("quorum") or {"voters": [], "quorum": 0, "reachable": 0, "tolerance": 0}


def best_informed(nodes: Sequence[Node]) -> Node | None:
    """Returns a node with the highest term, preferably its leader, or None if no node responded."""
    reachable = (node for node in nodes if node.responded)
    return max(
        reachable, key=lambda node: (int(node.status["term"]), node.status["role"] == "leader"), default=None
    )


def _problems(nodes: Sequence[Node]) -> Iterator[str]:
    clusters = {node.status["cluster_id"] for node in nodes if node.status.get("cluster_id")}
    if len(clusters) > 1:
        yield f"the nodes belong to {len(clusters)} different clusters: {', '.join(sorted(clusters))}"
    if backup := backup_problem(nodes):
        yield backup
    yield from access_problems(nodes)
    down = {node.name for node in nodes if not node.responded}
    for node in nodes:
        yield from _problems_of(node, down)


def backup_problem(nodes: Sequence[Node]) -> str | None:
    """Describes a mismatch between the backup stores of the responding nodes, if there is one."""
    names: dict[str, list[str]] = {}
    for node in nodes:
        if node.responded:
            names.setdefault(store_of(node), []).append(node.name)
    if len(names) < 2:
        return None
    summary = ", ".join(f"{' and '.join(members)} {url or 'none'}" for url, members in sorted(names.items()))
    return (
        f"the members have different --snapshots: {summary}. Only the leader sends backups, so all need the "
        "same"
    )


def access_problems(nodes: Sequence[Node]) -> Iterator[str]:
    """Reports members that admit clients by different rules: the most lenient one lets everybody in."""
    security = {node.name: node.status["security"] for node in nodes if "security" in node.status}
    enabled_by_flag = {
        "--auth": {name: settings["auth"] == "tokens" for name, settings in security.items()},
        "--tls-client-ca": {
            name: any(certificate["use"] == "client_ca" for certificate in settings["certificates"])
            for name, settings in security.items()
        },
    }
    for flag, enabled in enabled_by_flag.items():
        lenient = [name for name, is_on in enabled.items() if not is_on]
        if 0 < len(lenient) < len(enabled):
            yield f"the members have different {flag}: it is off on {', '.join(lenient)}. Set it on all"


def store_of(node: Node) -> str:
    """Returns the URL of the node's backup store, or "" if it has none."""
    return str((node.status.get("archive") or {}).get("store", ""))


def _problems_of(node: Node, down: set[str]) -> Iterator[str]:
    label = node.name or node.url
    if not node.responded:
        yield f"{label} can't be reached: {node.error}"
        return
    if not node.serves:
        yield f"{label} is not ready: {node.why_not_ready}"
    for peer in node.status["peers"]:
        if not peer["reachable"] and peer["name"] not in down:  # a node that is down is reported already
            yield f"{label} can't reach {peer['name']} at its raft address {peer['peer']}"
        if (peer["lag"] or 0) > LAG_ENTRIES_MAX:
            yield f"{peer['name']} is {peer['lag']} entries behind its leader"
    for alarm in node.status.get("alarms", ()):
        if alarm["name"] != "no_leader":  # reported already, as "not ready"
            yield f"{label} raises {alarm['name']}: {alarm['detail']}"


def document(health: Health, nodes: Sequence[Node]) -> dict[str, Any]:
    """Returns the JSON output. `ready` counts the voters that serve clients."""
    voters = _reported_quorum(best_informed(nodes))["voters"]
    return {
        **asdict(health),
        "ready": len({node.name for node in nodes if node.serves and node.name in voters}),
        "nodes": [
            {
                "name": node.name,
                "url": node.url,
                "answers": node.responded,
                "ready": node.serves,
                "role": node.status.get("role"),
                "error": node.error or node.why_not_ready,
            }
            for node in nodes
        ],
    }
