"""A short run of `scripts/campaigns/siege.py`, with only the checks that hold on a busy machine."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.campaigns.siege import MEMORY_OVER_MAX, besiege, cluster_of

MEMORY_BYTES_MAX = 320 << 20
HOLDING = (
    "unread_lists",
    "unread_exports",
    "unfinished_heads",
    "unfinished_bodies",
    "pipelined",
    "http2_streams",
)


def test_resource_hogs_do_not_starve_other_clients(tmp_path: Path) -> None:
    with cluster_of(tmp_path, MEMORY_BYTES_MAX) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        result = asyncio.run(besiege(cluster, rounds=1, seconds=3, times=1, only=HOLDING))
    assert not result.failures
    assert result.memory_bytes < MEMORY_BYTES_MAX * MEMORY_OVER_MAX
