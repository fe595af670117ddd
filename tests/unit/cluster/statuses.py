"""Builds the statuses that nodes report."""

from __future__ import annotations

from typing import Any

from cluster.diagnosis.survey import Node


def peers(*reachable: bool, lag: int = 0) -> list[dict[str, Any]]:
    return [
        {
            "name": f"n{index + 1}",
            "client_url": f"http://h{index + 1}:8400",
            "peer": f"h{index + 1}:8401",
            "role": "follower",
            "reachable": up,
            "lag": lag if index else 0,
        }
        for index, up in enumerate(reachable)
    ]


def quorum(responding: int, voters: int = 3) -> dict[str, Any]:
    needed = voters // 2 + 1
    names = [f"n{index + 1}" for index in range(voters)]
    return {"voters": names, "quorum": needed, "reachable": responding, "tolerance": responding - needed}


def node(number: int, *, leads: bool = False, ready: bool = True, **fields: Any) -> Node:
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
    }
    status |= fields
    return Node(f"http://h{number}:8400", f"n{number}", status, ready_error=None if ready else "no majority")


def unreachable_node(number: int) -> Node:
    return Node(f"http://h{number}:8400", f"n{number}", error="refused")
