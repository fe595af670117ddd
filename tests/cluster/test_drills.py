"""Real nodes test-restore a backup, automatically or on command, and report failures."""

from __future__ import annotations

from contextlib import chdir
from pathlib import Path
from typing import Any

import pytest

from cluster.backups import drill
from cluster.local import find_base_port, get
from raftkv.access.secret import COST, without_password
from raftkv.backup.reading.recovery import Target
from raftkv.client import SyncClient
from raftkv.kv.operations import CreateToken, Put
from raftkv.kv.operations.users import AddUser, GrantRole, SwitchAuth
from raftkv.kv.tokens import ROOT, TOKENS_MAX, Grant, Token
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until
from tests.unit.restore.backups import Backup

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


@pytest.mark.parametrize(
    ("has_auth_enabled", "tokens"),
    [(True, 0), (False, 1), pytest.param(True, TOKENS_MAX - 1, marks=pytest.mark.pre_release)],
)
def test_the_command_drills_a_protected_backup_without_opening_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_auth_enabled: bool, tokens: int
) -> None:
    backup, root = Backup(tmp_path), without_password("00", ROOT, created_ms=0)
    backup.append(Put(b"key", b"secret"))
    for number in range(tokens):
        backup.append(CreateToken(Token(f"1{number}", "admin", (Grant("admin"),), b"", b"", COST, 0)))
    if has_auth_enabled:
        for command in (AddUser(False, root), GrantRole(False, ROOT, ROOT), SwitchAuth(False, True)):
            backup.append(command)
    backup.publish()
    anonymous, observe = [], drill._observe

    def observe_and_read(cluster: LocalCluster, name: str, *arguments: Any) -> Any:
        anonymous.append(get(cluster.api_url(name) + "/v1/kv/key")[0])
        return observe(cluster, name, *arguments)

    monkeypatch.setattr(drill, "_observe", observe_and_read)
    nodes = 1 if tokens else 3
    checks = drill.drill(backup.source.store.url, Target(), nodes, tmp_path / "drill", keys=(), report=print)

    assert [check for check in checks if not check.ok] == []
    assert anonymous == [401] * nodes
