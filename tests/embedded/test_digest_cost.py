"""Measures what verifying and comparing checkpoints costs.

`pytest -s -m soak tests/embedded/test_digest_cost.py` prints the figures. They are shares of CPU time, so a
busy machine hardly changes them. The rate of calls depends on a writer, a reader and the node, which all run
in this process. A growing state is the worst case, and here it ends just after a checkpoint.
"""

from __future__ import annotations

import asyncio
import time

import pytest
from pysyncobj.batteries import ReplDict

from raftkv.client import Client
from raftkv.objects import Replica
from raftkv.objects.replication.checkpointer import Checkpointer
from raftkv.objects.state.checkpoints import Checkpoints

ENTRIES = 640  # five segments, and so at least two checkpoints


def record(number: int) -> dict:
    return {"name": f"user {number}", "tags": {"a", "b"}, "orders": [[number, "hat", 1.5]] * 3}


@pytest.mark.soak
@pytest.mark.parametrize(
    ("in_flight", "keys", "value"),
    [(1, 1000, record), (25, 1000, int), (25, 10**9, int), (25, 2500, record), (25, 10**9, record)],
    ids=["one at a time", "small state", "growing state", "replaced records", "growing records"],
)
async def test_digests_cost_at_most_a_tenth(client: Client, monkeypatch, in_flight, keys, value) -> None:
    checks_s: list[float] = []

    def timed(method):
        def run(*arguments):
            began = time.thread_time()
            try:
                return method(*arguments)
            finally:
                checks_s.append(time.thread_time() - began)

        return run

    for kind, name in (
        (Checkpoints, "_verify"),
        (Checkpoints, "difference"),
        (Checkpointer, "begin_comparison"),
    ):
        monkeypatch.setattr(kind, name, timed(getattr(kind, name)))
    async with (
        Replica(client, "app", {"it": (writer := ReplDict())}),
        Replica(client, "app", {"it": ReplDict()}) as reading,
    ):
        began, began_in_thread = time.process_time(), time.thread_time()
        for first in range(0, ENTRIES * in_flight, in_flight):
            await asyncio.gather(*(writer.set(n % keys, value(n)) for n in range(first, first + in_flight)))
        await reading.refresh()
        share = sum(checks_s) / (time.process_time() - began)
        without_node = sum(checks_s) / (time.thread_time() - began_in_thread)
    print(f"checks took {share:.1%} of the time, and {without_node:.1%} without the node's")
    assert len(checks_s) >= 6
    assert without_node <= 0.1
