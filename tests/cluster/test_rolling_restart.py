"""No client notices a rolling restart. `python -m tests.campaigns.rolling` runs longer ones."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cluster.local import find_base_port
from tests.campaigns.rolling import Rolling
from tests.support.local_cluster import LocalCluster


# tests/releases/test_mixed_cluster.py restarts nodes that don't drain.
@pytest.mark.parametrize("drain", ["1s", pytest.param("0", marks=pytest.mark.soak)])
def test_no_request_fails_while_every_node_is_restarted(drain: str, tmp_path: Path) -> None:
    with LocalCluster(tmp_path, base_port=find_base_port(), extra_args=("--drain-seconds", drain)) as cluster:
        cluster.start_all()
        report = asyncio.run(Rolling(cluster, seed=1).run())
    print("\n".join(report.lines()))
    assert report.failed == []
    assert report.violations == []
    assert report.operations >= 50, "too few operations for a meaningful run"
    assert any(restart.led for restart in report.restarts)
    if drain != "0":
        assert all(restart.unready for restart in report.restarts), (
            "a load balancer could not have noticed the shutdown"
        )
