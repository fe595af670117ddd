"""Builds the statuses that nodes report."""

from __future__ import annotations

from typing import Any

from cluster.diagnosis.survey import Node
from raftkv.raft.health.records import shared_settings
from raftkv.raft.protocol import PREVIOUS_RELEASE


def peers(*reachable: bool) -> list[dict[str, Any]]:
    return [
        {
            "name": f"n{index + 1}",
            "client_url": f"http://h{index + 1}:8400",
            "peer": f"h{index + 1}:8401",
            "role": "follower",
            "reachable": up,
            "lag": 0,
            "old_secret": False,
            "round_trip_ms": None,
        }
        for index, up in enumerate(reachable)
    ]


def quorum(responding: int, voters: int = 3) -> dict[str, Any]:
    needed = voters // 2 + 1
    names = [f"n{index + 1}" for index in range(voters)]
    return {"voters": names, "quorum": needed, "reachable": responding, "tolerance": responding - needed}


def node(number: int, *, leads: bool = False, ready: bool = True, **fields: Any) -> Node:
    """Unless `members` is given, the records agree with the node's peers, alarms and backup store."""
    status = {
        "name": f"n{number}",
        "cluster_id": "c",
        "role": "leader" if leads else "follower",
        "term": 3,
        "leader": "n1",
        "peers": peers(True, True, True),
        "quorum": quorum(3),
        "alarms": [],
        "ready": ready,
        "commit_index": 7,
        "applied_index": 7,
        "revision": 5,
        "keys": 1,
        "bytes": 10,
        "build": "interpreted",
        "cluster_secrets": 1,
        "auto_restore": {"enabled": False, "join": False, "members": []},
        "other_clusters": [],
        "expired_predecessors": [],
        **dict.fromkeys(("archive", "disk_key", "mirror", "restored", "scrub", "values")),
        "version": PREVIOUS_RELEASE,
        "time": 0.0,
    }
    status |= fields
    status.setdefault("members", [_record(peer, status) for peer in status["peers"]])
    return Node(f"http://h{number}:8400", f"n{number}", status, ready_error=None if ready else "no majority")


def single_node_status(**fields: Any) -> dict[str, Any]:
    """Returns the status of a cluster's only member, so that a survey has no other node to query."""
    return dict(node(1, leads=True, peers=peers(True), quorum=quorum(1, voters=1), **fields).status)


def _record(peer: dict[str, Any], status: dict[str, Any]) -> dict[str, Any]:
    record = {"name": peer["name"], "is_voter": peer["role"] != "learner", "responds": peer["reachable"]}
    if peer["name"] != status["name"]:
        return record
    store = status["archive"]["store"] if status["archive"] else ""
    return record | {
        "unreached": [each["name"] for each in status["peers"] if not each["reachable"]],
        "alarms": status["alarms"],
        "settings": shared_settings(store=store, requires_token=False, has_client_ca=False),
    }


def unreachable_node(number: int) -> Node:
    return Node(f"http://h{number}:8400", f"n{number}", error="refused")
