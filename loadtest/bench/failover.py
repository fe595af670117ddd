"""Measures a new cluster's idle memory, and how long writes stop after kill -9 of its leader."""

from __future__ import annotations

import json
import os
import signal
import time
from dataclasses import dataclass
from typing import Final

from loadtest.bench.processes import memory_bytes
from loadtest.bench.requests import encoded
from loadtest.bench.systems import EtcdGateway, Raftkv, Refused, http_request

# A write that went to the dead leader may get no response. A short timeout keeps that out of the result.
WRITE_TIMEOUT_S: Final = 0.1
WARM_UP_S: Final = 1.0
OUTAGE_S_MAX: Final = 30.0
_PUT: Final = json.dumps({"key": encoded("failover"), "value": encoded("x")})


@dataclass(frozen=True, slots=True)
class Failover:
    idle_bytes: int  # the resident memory of the largest node
    outage_s: float  # from the kill to the next acknowledged write through a follower


def measure(cluster: Raftkv | EtcdGateway) -> Failover:
    """Leaves the cluster without one node. Raises Refused if it does not recover."""
    cluster.find_leader()
    idle_bytes = max(memory_bytes(cluster.pids))
    leader = cluster.addresses.index(cluster.address)
    follower = cluster.addresses[leader - 1]
    warm_at = time.monotonic() + WARM_UP_S
    while time.monotonic() < warm_at:
        _write_until_acknowledged(follower)
    killed_at = time.monotonic()
    os.kill(cluster.pids[leader], signal.SIGKILL)
    _write_until_acknowledged(follower)
    return Failover(idle_bytes, time.monotonic() - killed_at)


def _write_until_acknowledged(address: str) -> None:
    deadline = time.monotonic() + OUTAGE_S_MAX
    while True:
        try:
            http_request(address, "POST", "/v3/kv/put", _PUT, "application/json", timeout_s=WRITE_TIMEOUT_S)
        except Refused:
            if time.monotonic() > deadline:
                raise
        else:
            return
