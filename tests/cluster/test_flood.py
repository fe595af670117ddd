"""A real node bounds idle and slow connections, over HTTP and TLS, without harming other clients."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.campaigns.flood import flooding, resident_bytes
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

IDLE, DRIPPING = 100, 50
HEADER_SECONDS = 2
CONNECTION_BYTES_MAX = 128 << 10
CUT = re.compile(rb'^raftkv_http_requests_total\{[^}]*status="408"[^}]*\} ([0-9.]+)$', re.MULTILINE)


def count_cut(cluster: LocalCluster) -> int:
    return sum(int(float(count)) for count in CUT.findall(cluster.get("n1", "/metrics")[1]))


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_slow_requests_are_closed_and_idle_connections_are_kept(tmp_path: Path, tls: bool) -> None:
    limit = ("--header-seconds-max", str(HEADER_SECONDS))
    # On a busy machine, the other two timeouts would close healthy connections.
    limit += ("--tls-handshake-seconds-max", "60", "--idle-seconds-max", "3600")
    with LocalCluster(tmp_path, nodes=1, base_port=find_base_port(1), tls=tls, extra_args=limit) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        pid = cluster.pid("n1")
        assert pid is not None
        ca_file = cluster.tls_dir / "ca.pem" if tls else None
        with SyncClient(cluster.api_url("n1"), tls=cluster.client_tls) as client:
            client.put("a", b"v")
            before = resident_bytes(pid)
            with flooding(cluster.api_url("n1"), idle=IDLE, dripping=DRIPPING, ca_file=ca_file) as flood:
                # A replacement connection opens only after the first was seen to close.
                wait_until(lambda: client.put("a", b"v") and count_cut(cluster) >= 2 * DRIPPING)
                after = resident_bytes(pid)
                stats = flood.end()
        assert len(stats.cut_after_s) >= DRIPPING
        assert min(stats.cut_after_s) >= HEADER_SECONDS - 0.5  # none was closed early
        assert (stats.idle_lost, stats.failed) == (0, 0)
        assert after - before < (IDLE + DRIPPING) * CONNECTION_BYTES_MAX
        assert cluster.stop("n1") == 0
