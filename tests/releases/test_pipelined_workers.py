"""Today's workers on the last releases that decline `/v1/queues/next` in a shared request, or lack it."""

from pathlib import Path

import pytest

from raftkv.client import Client
from tests.contract.test_pipelined_workers import ONCE_EACH, work_in_step
from tests.releases.history import RELEASES, MixedCluster, checkout


@pytest.mark.parametrize(
    "version", [pytest.param("0.9.1", marks=pytest.mark.soak), pytest.param("0.10.0", marks=pytest.mark.slow)]
)
async def test_older_nodes_serve_workers_that_share_a_client(tmp_path: Path, version: str) -> None:
    (release,) = (each for each in RELEASES if each.version == version)
    with MixedCluster(tmp_path, checkout(release)) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        cluster.wait_level()
        async with Client(cluster.api_urls(), timeout_s=100) as client:
            assert await work_in_step(client.queue("mail", ttl_s=3_600), 3, 3) == ONCE_EACH
