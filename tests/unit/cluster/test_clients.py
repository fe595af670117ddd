"""How `raftkv usage` adds up and ranks the clients of several nodes."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from cluster.diagnosis.clients import ClientLoad, NodeReadings, loads
from raftkv.api.pipeline.accounting import Usage


def entry(client: str, **amounts: float) -> dict[str, Any]:
    return {"client": client, "name": None, **asdict(Usage()), **amounts}


def test_what_nodes_hold_adds_up_but_leases_count_once() -> None:
    one = NodeReadings([entry("a", requests=10)], [entry("a", requests=30, watches=2, leases=5)], seconds=2)
    other = NodeReadings([], [entry("a", requests=4, watches=1, leases=3, busy_seconds=0.5)], seconds=2)
    assert loads([one, other]) == [ClientLoad("a", None, requests_per_s=12, busy=0.25, watches=3, leases=5)]


def test_a_few_long_requests_outrank_many_short_ones_and_idle_clients_are_left_out() -> None:
    before = [entry("idle", requests=9), entry("restarted", requests=9)]
    after = [
        entry("idle", requests=9),
        entry("restarted", requests=1),
        entry("short", requests=2_000),
        entry("long", requests=5, busy_seconds=0.25),
    ]
    assert [load.client for load in loads([NodeReadings(before, after, seconds=1)])] == ["long", "short"]
