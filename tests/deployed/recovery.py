"""The oracle for recovery on real nodes.

A checker of results accepts every refusal, so it can't see a protection that outlasts its cause. This oracle
demands the following, soon after any load or fault has ended:

1. Every team is served at the first attempt, at every node. That includes the team that caused the trouble.
2. No alarm stays, and no node has exceeded its memory limit, for which a container would have been killed.
3. No node holds anything for a client that has gone.
"""

from __future__ import annotations

import secrets
import time
from base64 import b64encode
from collections.abc import Collection, Iterator, Sequence
from typing import Any
from urllib.parse import quote

from tests.deployed.caller import Caller, NotServed
from tests.deployed.cluster import DeployedCluster, Team
from tests.model.history import Violation

SERVED_AFTER_S = 5.0  # A node measures its memory only periodically, and the leader hears of it later still.
# This leaves time for a busy machine. It is below the timeouts for idle and stalled connections, which would
# otherwise clean up what a node has leaked.
CLEAN_AFTER_S = 45.0
POLL_S = 0.25
HELD = ("connections", "streams", "watches", "waiters", "buffer_bytes", "leases")


def check_recovery(cluster: DeployedCluster, teams: Sequence[Team], *, sick: Collection[str] = ()) -> None:
    """Raises Violation. Call it once the nodes have a leader, and all clients have closed their connections.

    `sick` is a minority whose fault goes on. Nothing is demanded of it, but it must do the others no more
    harm than if it were dead.
    """
    began = time.monotonic()
    nodes = [node for node in cluster.running() if node not in sick]
    try:
        _wait_until_clean(cluster, nodes, began + SERVED_AFTER_S)
        for team in (*teams, cluster.neighbour):
            for node in nodes:
                use_once(cluster, team, node)
        remains = _wait_until_clean(cluster, nodes, time.monotonic() + CLEAN_AFTER_S)
    except NotServed as error:
        remains = [str(error)]
    for node in nodes:
        peak, limit = cluster.memory_bytes(node, peak=True), cluster.settings_of(node)["memory_bytes_max"]
        if peak > limit:
            remains.append(f"{node} has used {peak >> 20} MiB of memory, and its limit is {limit >> 20} MiB")
    if remains:
        raise Violation("recovery", f"after {time.monotonic() - began:.0f} s: {'; '.join(remains)}")


def use_once(cluster: DeployedCluster, team: Team, node: str) -> None:
    """Sends a request of each kind that some protection may refuse, and cleans up. Raises NotServed."""
    key = f"{team.prefixes[0]}probe/{secrets.token_hex(4)}"
    with Caller(cluster, node, team.token) as caller, Caller(cluster, node, cluster.neighbour.token) as other:
        other("PUT", "/v1/kv/neighbour/probe", b"")

        def call(*request: Any) -> Any:
            other("GET", "/v1/kv/neighbour/probe")  # Some protections act only while others are active.
            return caller(*request)

        call("GET", f"/v1/kv?prefix={key}")
        call("PUT", f"/v1/kv/{key}", bytes(20_000))
        call("GET", f"/v1/kv/{key}")
        call("POST", "/v3/kv/range", {"key": _base64(key), "range_end": _base64(key + "~")})
        call("GET", f"/v1/export?prefix={key}")
        lock = call("POST", f"/v1/locks/{quote(key, safe='')}", {"ttl": "30s"})
        call("DELETE", f"/v1/leases/{lock['lease']}")
        call("DELETE", f"/v1/kv?prefix={key}")
        if ("admin", team.prefixes[0]) in team.grants:
            token = call("POST", "/v1/tokens", {"name": "probe", "grants": [{"role": "read", "prefix": key}]})
            call("DELETE", f"/v1/tokens/{token['id']}")
        caller.open("GET", f"/v1/watch?prefix={key}").close()


def _wait_until_clean(cluster: DeployedCluster, nodes: Sequence[str], deadline: float) -> list[str]:
    """Returns what remains at the deadline."""
    while True:
        is_last = time.monotonic() > deadline
        remains = [f"{node} {each}" for node in nodes for each in _remains(cluster, node)]
        if is_last or not remains:
            return remains
        time.sleep(POLL_S)


def _remains(cluster: DeployedCluster, node: str) -> Iterator[str]:
    with Caller(cluster, node, cluster.token) as admin:
        own_id = admin("GET", "/v1/tokens/self")["id"]
        status = admin("GET", "/v1/status")
        clients = admin("GET", "/v1/usage/clients")["clients"]
    for alarm in status["alarms"]:
        yield f"has the alarm {alarm['name']}: {alarm['detail']}"
    for client in clients:
        if client["client"] == own_id:
            client["connections"] -= 1
        if held := {what: client[what] for what in HELD if client[what]}:
            yield f"holds {held} for {client['name'] or client['client']}"


def _base64(text: str) -> str:
    return b64encode(text.encode()).decode()
