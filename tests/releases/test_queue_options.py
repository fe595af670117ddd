"""Today's queue client on the last release that has neither delays nor `/v1/queues/next`."""

import threading
from pathlib import Path

import pytest

from raftkv.client import BadRequest, SyncClient
from raftkv.levels import WITH_DELAYED_JOBS
from tests.releases.history import RELEASES, MixedCluster, checkout


@pytest.mark.slow
def test_older_nodes_ignore_no_option_and_serve_a_worker(tmp_path: Path) -> None:
    older = checkout([each for each in RELEASES if each.level < WITH_DELAYED_JOBS][-1])
    with MixedCluster(tmp_path, older) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        cluster.wait_level()
        with SyncClient(cluster.api_urls(), timeout_s=100) as client:
            queue, stop = client.queue("mail", ttl_s=3_600), threading.Event()
            for options in ({"delay_s": 60}, {"idempotency_key": "k", "idempotency_ttl_s": 600}):
                with pytest.raises(BadRequest, match=r"needs raftkv 0\.10\.0"):
                    queue.put("job", **options)
            assert [queue.put("job", idempotency_key=key) for key in "aabc"] == [1, 1, 2, 3]
            queue.work(lambda job: job.id == 3 and stop.set(), stop=stop)
            assert list(queue.jobs()) == []
