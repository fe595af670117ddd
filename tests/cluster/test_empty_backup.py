"""The bootstrap token takes a revision, but must not make the backup of an empty cluster look like data."""

import pytest

from cluster.local import find_base_port
from raftkv.backup.reading.timeline import Timeline
from raftkv.client import SyncClient
from raftkv.restore.restore import open_store
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until

TOKEN = f"rkv_{'a' * 12}_{'b' * 48}"


@pytest.mark.parametrize("token", [TOKEN, None], ids=["a token", "a key"])
def test_only_a_key_counts_as_the_first_write(tmp_path, token):
    url = (tmp_path / "backups").as_uri()
    settings = {"RAFTKV_AUTH": "tokens", "RAFTKV_BOOTSTRAP_TOKEN": token} if token else {}
    with LocalCluster(
        tmp_path / "data", nodes=1, base_port=find_base_port(1), extra_args=["--snapshots", url], env=settings
    ) as cluster:
        cluster.start_all()
        cluster.wait_ready(timeout_s=HANG_S)
        with SyncClient(cluster.api_urls(), token=token) as client, open_store(url, ()) as store:
            if token is None:
                client.put("key", b"value")
            cluster_id = client.status()["cluster_id"]
            wait_until(
                lambda: cluster_id in store.clusters() and Timeline(store, cluster_id).last_revision == 2
            )
            assert Timeline(store, cluster_id).has_writes == (token is None)
            client.create_snapshot()
            wait_until(
                lambda: any(each.revision == 2 for each in Timeline(store, cluster_id).catalogue.snapshots)
            )
            assert Timeline(store, cluster_id).has_writes == (token is None)
