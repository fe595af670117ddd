"""Real nodes test-restore their backup automatically and report failures."""

from __future__ import annotations

from contextlib import chdir
from pathlib import Path
from typing import Any

from cluster.local import LocalCluster, find_base_port, get
from raftkv.client import SyncClient
from tests.support.waiting import wait_until

INTERVAL_S = 2


def drills_of(cluster: LocalCluster, field: str) -> dict[str, Any]:
    """Returns the drill status of each node that has one. On a busy machine, elections move the drills."""
    drills = {name: (cluster.status(name) or {}).get("drill") or {} for name in cluster.names}
    return {name: drill[field] for name, drill in drills.items() if drill.get(field)}


def test_follower_restores_the_backup_and_reports_corruption(tmp_path: Path) -> None:
    store = tmp_path / "store"
    arguments = ("--snapshots", store.as_uri(), "--drill-interval", f"{INTERVAL_S}s")
    key = {"RAFTKV_BACKUP_KEY": "ab" * 32}
    with LocalCluster(
        tmp_path / "nodes", base_port=find_base_port(), extra_args=arguments, env=key
    ) as cluster:
        (tmp_path / "asyncio.py").write_text("raise SystemExit('the wrong module')")
        with chdir(tmp_path):  # A drill must not import from the working directory.
            cluster.start_all()
        cluster.wait_ready()
        leader = cluster.wait_leader()
        term = (cluster.status(leader) or {})["term"]
        with SyncClient(cluster.api_urls()) as client:
            for number in range(200):
                client.put(f"key/{number}", b"value")
            client.create_snapshot()
            done = wait_until(lambda: sum(drills_of(cluster, "successes").values()), "no drill")
            client.put("later", b"value")
            wait_until(lambda: sum(drills_of(cluster, "successes").values()) > done, "no second drill")
        assert not drills_of(cluster, "failures")
        drilled = [*drills_of(cluster, "successes")]
        if (cluster.status(leader) or {})["term"] == term:
            assert drilled == [next(name for name in cluster.names if name != leader)]
        metrics = get(cluster.api_url(drilled[0]) + "/metrics")[1].decode()
        assert "raftkv_drill_succeeded_timestamp_seconds" in metrics

        def alarm_after_damage() -> str | None:
            """The leader replaces what a drill has found damaged, so every look damages the backup again."""
            for chunk in (store / "objects").glob("*.00000.0"):
                chunk.write_bytes(b"corrupt")
            for name, error in drills_of(cluster, "error").items():
                if b'raftkv_alarm{alarm="drill_failing"} 1.0' in get(cluster.api_url(name) + "/metrics")[1]:
                    return error
            return None

        assert ".00000.0" in wait_until(alarm_after_damage, "no alarm")
