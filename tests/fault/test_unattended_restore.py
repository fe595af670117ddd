"""A production cluster on real Ceph loses every disk twice, and no operator intervenes."""

from __future__ import annotations

import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.client import LockHeld, NotFound
from tests.cluster.prometheus import Prometheus
from tests.deployed.cluster import DeployedCluster, deployed
from tests.support.ceph import Ceph
from tests.support.waiting import HANG_S, wait_settled, wait_until

OFFLOADED = b"large" * 500_000
ALERT = 'ALERTS{alertname="RaftkvRestoredAutomatically", alertstate="firing"}'


def wait_backed_up(cluster: DeployedCluster) -> None:
    def is_current() -> bool:
        return any(
            each["role"] == "leader" and each["log_archive"]["index"] >= index
            for each in filter(None, cluster.statuses().values())
        )

    index = max(each["commit_index"] for each in filter(None, cluster.statuses().values()))
    wait_until(is_current)


def lose_disks(cluster: DeployedCluster) -> None:
    cluster.kill_all()
    for directory in cluster.node_dirs().values():
        shutil.rmtree(directory)
    cluster.start_all()
    cluster.wait_ready(timeout_s=HANG_S)
    wait_settled(cluster)


def check_scheduled_jobs(cluster: DeployedCluster, directory: Path, replaced: list[str]) -> None:
    """A job that names no cluster uses the new one, and one that names a replaced cluster fails."""
    store, nightly = f"--from={cluster.settings['snapshots']}", directory / "nightly"

    def backup(*arguments: object, code: int = 0) -> str:
        result = cluster.run("backup", *arguments)
        assert result.returncode == code, result
        return result.stdout + (result.stderr if code else "")

    def download(name: str, *options: str, code: int = 0) -> str:
        return backup("download", "latest", directory / name, store, *options, code=code)

    backup("create", nightly)
    for source in ((), (store,), (f"--from={nightly}",)):
        backup("verify", *source)
    download("latest")
    for old in replaced:
        assert "is a successor" in backup("verify", store, f"--cluster={old}", code=1)
        assert "stale" in download(old, f"--cluster={old}", code=1)


@pytest.mark.pre_release
@pytest.mark.needs("prometheus")
def test_jobs_alerts_and_locks_outlast_two_losses_of_every_disk(
    tmp_path: Path, ceph: Ceph, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = ceph.new_location()
    for name in ("conf", "keyring", "user"):
        monkeypatch.setenv(f"RAFTKV_CEPH_{name.upper()}", str(getattr(location, name)))
    store, mirror = location.url, ceph.new_location().url
    settings = {"snapshots": store, "mirror": mirror, "values_in_store": True, "encrypt_data_dir": True}
    with (
        deployed(tmp_path / "nodes", settings | {"auto_restore": True}) as cluster,
        closing(Prometheus(cluster, tmp_path)) as prometheus,
        cluster.client() as holder,
        cluster.client() as contender,
    ):
        wait_until(lambda: all(each and each["values"] for each in cluster.statuses().values()))
        holder.put("offloaded", OFFLOADED)
        prometheus.wait("raftkv_auto_restore_timestamp_seconds == 0", HANG_S)
        assert not prometheus.query(ALERT)
        check_scheduled_jobs(cluster, tmp_path, replaced=[])

        replaced = []
        with holder.lock("migration", ttl_s=3600) as lock:
            for _ in range(2):
                replaced.append(holder.status()["cluster_id"])
                revision = holder.put("last", replaced[-1], lock=lock).revision
                wait_backed_up(cluster)
                lost_at = time.time()
                lose_disks(cluster)

                with pytest.raises(LockHeld), contender.lock("migration", wait_s=0):
                    pass
                with pytest.raises(NotFound, match="automatic restore"):
                    holder.keep_lease(lock.lease)
                assert holder.get("offloaded").value == OFFLOADED
                restored = holder.status()["restored"]
                assert restored["revision"] == revision
                assert restored["last_write_ms"] <= restored["source_as_of_ms"] <= restored["time_ms"]
                prometheus.wait(
                    f"{ALERT} and on () raftkv_auto_restore_timestamp_seconds > {lost_at}", HANG_S
                )
                check_scheduled_jobs(cluster, tmp_path, replaced)

            cluster.kill_all()
            cluster.start_all()
            cluster.wait_ready(timeout_s=HANG_S)
            assert holder.status()["restored"] == restored
            with pytest.raises(NotFound):
                holder.keep_lease(lock.lease)
            with pytest.raises(LockHeld), contender.lock("migration", wait_s=0):
                pass
        with contender.lock("migration", wait_s=0) as later:
            assert later.token > lock.token
        assert cluster.run("backup", "drill", f"--from={store}", "--nodes=1").returncode == 0
