"""The limit for a hang, and polling helpers. Their deadlines only guard against hangs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.support.local_cluster import LocalCluster

HANG_S = 300.0  # The limit for any one wait. Only a hang reaches it, even on a busy machine.
TEST_HANG_S = 3 * HANG_S  # The limit for a whole test. It is longer, so that a wait can report what it lacks.


async def until(condition: Callable[[], object]) -> None:
    """Waits for a condition in this process."""
    async with asyncio.timeout(HANG_S):
        while not condition():  # noqa: ASYNC110  # there is no event to wait on
            await asyncio.sleep(0.001)


def wait_until(condition: Callable[[], Any], what: str = "") -> Any:
    """Waits for a condition in another process and returns its value. `what` is the timeout message."""
    began = time.monotonic()
    while not (result := condition()):
        waited_s = time.monotonic() - began
        assert waited_s < HANG_S, what
        # Each poll takes CPU time from the process that is waited for, so a long wait polls less often.
        time.sleep(min(0.02 + waited_s / 25, 0.2))
    return result


def wait_settled(cluster: LocalCluster) -> None:
    """Waits until the founders are ready, and all running nodes reach each other and follow the same leader.

    A ready node may have reached only the leader. That is not enough for a health check, nor for a change
    that relies on a connection between two followers.
    """

    def is_settled() -> bool:
        running = set(filter(cluster.alive, cluster.names))
        leaders = set()
        for status in map(cluster.status, running):
            if status is None or not running <= {
                peer["name"] for peer in status["peers"] if peer["reachable"]
            }:
                return False
            if any(member.get("awaits_report") for member in status.get("members", ())):
                return False
            leaders.add(status["leader"])
        return len(leaders) == 1 and leaders <= running

    cluster.wait_ready()
    wait_until(is_settled, "the nodes don't all reach each other")
