"""Earlier releases read comments and byte order marks as part of the secret. An upgrade still works."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.client import SyncClient
from tests.releases.history import RELEASES, TODAY, MixedCluster, Release, checkout
from tests.support.waiting import wait_until

COMMENTED = f"# the cluster secret, keep private\n{'0123456789abcdef' * 4}\n"


@pytest.mark.needs("git history")
@pytest.mark.parametrize(
    ("release", "encoding"),
    [
        pytest.param(RELEASES[0], "ascii", marks=pytest.mark.soak),
        pytest.param(RELEASES[1], "ascii", marks=pytest.mark.soak),
        (RELEASES[1], "utf-16"),
    ],
    ids=str,
)
def test_a_rolling_upgrade_locks_no_member_out(release: Release, encoding: str, tmp_path: Path) -> None:
    """With two members, no write succeeds unless they accept each other."""
    with MixedCluster(tmp_path, checkout(release), nodes=2) as cluster:
        cluster.secret_path.write_text(COMMENTED, encoding=encoding)
        cluster.start_all()
        cluster.wait_ready()
        for name in cluster.names:
            cluster.kill(name)
            cluster.builds[name] = TODAY
            cluster.start(name)
            cluster.wait_ready()
            with SyncClient(cluster.api_url(name), timeout_s=100) as client:
                client.put(name, b"upgraded")
        cluster.wait_level()

        def uses_the_real_secret() -> bool:
            peers = [
                peer for status in cluster.statuses().values() for peer in (status or {}).get("peers", ())
            ]
            return len(peers) == 4 and all(peer["reachable"] and not peer["old_secret"] for peer in peers)

        wait_until(uses_the_real_secret)
