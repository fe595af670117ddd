"""What `raftkv doctor` reports about a machine and its nodes, given unhealthy readings."""

from __future__ import annotations

import re
import resource
from collections.abc import Mapping
from pathlib import Path

import pytest

from cluster.diagnosis.check import Check
from cluster.diagnosis.cluster_checks import (
    auto_restore_checks,
    backup_check,
    capacity_check,
    clocks_check,
    disk_key_check,
    members_check,
    node_checks,
    readings_checks,
    secret_check,
)
from cluster.diagnosis.machine_checks import disk_space_check, file_system_check, files_check, sync_check
from cluster.diagnosis.readings import Readings
from cluster.diagnosis.survey import Node
from raftkv.metrics import SHORT_BUCKETS, Distribution, Histogram, Metrics, Sample
from tests.unit.cluster.statuses import node, peers, unreachable_node

LIMITS = {"limits": [{"name": "connections_max", "value": 10_000}]}
HEALTHY: Mapping[str, float] = {
    "memory_limit_bytes": 8e9,
    "open_fds": 100,
    "max_fds": 20_000,
    "round_trip": 0.0003,
    "sync": 0.002,
    "late": 0.001,
    "count": 100,  # of both
    "slow": 0,  # additional syncs
    "certificate": 86_400.0,  # which may be normal
    "expiring": 0.0,
}


def readings(**changed: float) -> Readings:
    values = {**HEALTHY, "memory_left": 7e9, **changed}
    histograms = {name: Histogram(SHORT_BUCKETS) for name in ("sync", "late")}
    for name, histogram in histograms.items():
        histogram.add(values[name])
        histogram.counts = [count * int(values["count"]) for count in histogram.counts]
    for _ in range(int(values["slow"])):
        histograms["sync"].add(0.2)
    metrics = Metrics(process=False)
    metrics.source(
        lambda: [
            Sample("memory_limit_bytes", "", values["memory_limit_bytes"], {}),
            Sample("memory_available_bytes", "", values["memory_left"], {}),
            Sample("process_open_fds", "", values["open_fds"], {}),
            Sample("process_max_fds", "", values["max_fds"], {}),
            Sample("peer_round_trip_seconds", "", values["round_trip"], {"peer": "n2"}),
            Sample("tls_certificate_expiry_seconds", "", values["certificate"], {"use": "api"}),
            Sample("alarm", "", values["expiring"], {"alarm": "certificate_expiring"}),
            Distribution("journal_sync_seconds", "", histograms["sync"]),
            Distribution("loop_late_seconds", "", histograms["late"]),
        ]
    )
    return Readings(b"".join(metrics.parts()).decode(), 1.0)


def test_healthy_node_passes_all_checks() -> None:
    checks = list(readings_checks(readings(), LIMITS))
    names = {"fsync", "cpu", "round trip", "memory", "open files", "certificates"}
    assert {check.name for check in checks} == names
    assert {check.state for check in checks} == {"ok"}


@pytest.mark.parametrize(
    ("changed", "name", "state"),
    [
        ({"sync": 0.2}, "fsync", "warn"),
        ({"late": 0.4}, "cpu", "warn"),
        ({"round_trip": 0.3}, "round trip", "warn"),
        ({"memory_left": 0.1e9}, "memory", "warn"),
        ({"open_fds": 19_000}, "open files", "warn"),
        ({"max_fds": 1024}, "open files", "warn"),
        ({"expiring": 1.0}, "certificates", "warn"),
        ({"certificate": -1.0}, "certificates", "fail"),
    ],
)
def test_each_bad_reading_fails_its_own_check(changed: dict[str, float], name: str, state: str) -> None:
    failed = [check for check in readings_checks(readings(**changed), LIMITS) if check.state != "ok"]
    assert [(check.name, check.state) for check in failed] == [(name, state)]
    assert len(failed[0].detail) > 20


def test_recently_slow_disk_is_reported() -> None:
    """It is reported no matter how many fast syncs came before."""
    earlier, now = readings(count=1_000_000), readings(count=1_000_000, slow=10)
    assert [check for check in readings_checks(now, LIMITS) if check.state != "ok"] == []
    failed = [check for check in readings_checks(now, LIMITS, earlier) if check.state != "ok"]
    assert [check.name for check in failed] == ["fsync"]
    assert failed[0].detail.startswith("median 175.0 ms now, p99 2.5 ms since its start: ")


@pytest.mark.parametrize(
    ("alarm", "state"), [("no_room", "fail"), ("disk_low", "warn"), ("quota_near", "warn")]
)
def test_space_check_follows_the_nodes_alarms(alarm: str, state: str) -> None:
    room = {"disk_free_bytes": 5 << 30, "quota_bytes": 2000}
    assert capacity_check(node(1, room=room)) == Check(
        "room", "ok", "5.0 GiB of disk free, 10 B of 2.0 KiB used"
    )
    low_on_space = node(1, room=room, alarms=[{"name": alarm, "detail": "delete keys"}])
    assert capacity_check(low_on_space) == Check("room", state, "delete keys")


def node_with_clock(number: int, offset_s: float, latency_s: float = 0.01) -> Node:
    status = node(number)
    status.offset_s, status.latency_s = offset_s, latency_s
    return status


def test_secret_rotation_steps_are_reported() -> None:
    def report(secrets: tuple[int, int], old: str = "", unreachable: str = "") -> str:
        listed = peers(unreachable != "n1", unreachable != "n2")
        listed = [peer | {"old_secret": peer["name"] == old} for peer in listed]
        nodes = [node(number, cluster_secrets=count, peers=listed) for number, count in enumerate(secrets, 1)]
        check = secret_check(nodes)
        return f"{check.state} {check.detail}"

    assert report((1, 1)).startswith("ok")
    assert report((1, 1), unreachable="n3").startswith("ok")
    assert "firewall, or the secret files differ" in report((1, 1), unreachable="n2")
    assert report((2, 1), old="n2").startswith("warn n2 still uses ")
    assert report((2, 2), unreachable="n2").endswith("keep it")
    assert "remove the old one from the secret file of n1, n2" in report((2, 2))


def test_differing_data_directory_keys_are_reported() -> None:
    assert disk_key_check([node(1), node(2)]).state == "ok"
    nodes = [node(number, disk_key="ab") for number in (1, 2, 3)]
    assert disk_key_check(nodes).state == "ok"
    check = disk_key_check(nodes[:2])
    assert (check.state, check.detail.startswith("n3 did not respond")) == ("warn", True)
    check = disk_key_check([node(1, disk_key="ab"), node(2, disk_key=None)])
    assert (check.state, "n1 ab, n2 with none" in check.detail) == ("warn", True)


def test_backup_configured_on_only_some_members_is_reported() -> None:
    store = {"store": "file:///b"}
    assert backup_check([node(1), node(2)]) == Check("backup", "ok", "off")
    assert backup_check([node(1, archive=store), node(2, archive=store)]).detail == "file:///b"
    assert backup_check([node(1), node(2, archive=store)]).state == "warn"


def test_clock_skew_beyond_network_latency_is_reported() -> None:
    assert clocks_check([node_with_clock(1, 0.0), node_with_clock(2, 0.2)]).state == "ok"
    check = clocks_check([node_with_clock(1, 0.0), node_with_clock(2, -7.0), node_with_clock(3, 0.1)])
    assert check.state == "warn"
    assert "n2 and n3" in check.detail
    assert clocks_check([node_with_clock(1, 0.0), node_with_clock(2, 1.5, latency_s=2.0)]).state == "ok"


def test_even_and_single_member_clusters_are_reported() -> None:
    assert members_check([node(1), node(2), node(3)]).state == "ok"
    assert "odd" in members_check([node(1, peers=peers(*[True] * 4))]).detail
    assert members_check([node(1, peers=peers(True))]).state == "warn"


@pytest.mark.parametrize("alarm", ["no_room", "certificate_expiring"])
def test_a_node_without_metrics_still_reports_its_alarms(alarm: str) -> None:
    hidden = node(1, leads=True, alarms=[{"name": alarm, "detail": "act now"}])
    hidden.metrics_error = "behind a load balancer"
    checks = list(node_checks([hidden], LIMITS))
    assert Check("n1: metrics", "warn", "behind a load balancer") in checks
    assert Check("n1: alarm", "fail", "act now") in checks


def test_unreachable_unready_and_alarmed_nodes_are_reported() -> None:
    nodes = [
        node(1, leads=True, version="1", peers=peers(True, False, True)),
        node(2, ready=False, ready_reason="no leader is known here", version="2"),
        node(4, version="1", alarms=[{"name": "archive_failing", "detail": "pool is full"}]),
        unreachable_node(3),
    ]
    checks = list(node_checks(nodes, LIMITS))
    assert Check("node", "warn", "n1 at http://h1:8400 can't reach n2 at its raft address") in checks
    assert Check("node", "fail", "n2 at http://h2:8400: no leader is known here") in checks
    assert Check("node", "fail", "n3: refused") in checks
    assert Check("n4: alarm", "fail", "pool is full") in checks
    assert next(check for check in checks if check.name == "versions").state == "warn"
    assert [check.state for check in node_checks([unreachable_node(1)], {})] == ["fail"]


# --- The host ----------------------------------------------------------------------------------------------


def test_disk_is_timed_and_left_unchanged(tmp_path: Path) -> None:
    check = sync_check(tmp_path)
    assert "p99" in check.detail
    assert list(tmp_path.iterdir()) == []
    assert disk_space_check(tmp_path).name == "room"
    assert sync_check(tmp_path / "not there").state == "fail"


@pytest.mark.parametrize(
    ("kind", "state"), [("ext4", "ok"), ("xfs", "ok"), ("tmpfs", "fail"), ("nfs4", "warn"), ("overlay", "ok")]
)
def test_file_system_type_is_detected(tmp_path: Path, kind: str, state: str) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text(f"/dev/a / ext4 rw 0 0\nb {tmp_path} {kind} rw 0 0\nc {tmp_path}-other nfs rw 0 0\n")
    check = file_system_check(tmp_path, mounts)
    assert check.state == state
    assert kind in check.detail


def test_low_open_file_limit_is_reported() -> None:
    assert files_check(1024).state == "warn"
    assert files_check(65_536).state == "ok"
    assert files_check(resource.RLIM_INFINITY).state == "ok"


MEMBERS = ["n1=h1:8401", "n2=h2:8401", "n3=h3:8401"]
RESTORES = {"enabled": True, "join": False, "members": MEMBERS}


@pytest.mark.parametrize(
    ("third", "state", "detail"),
    [
        (RESTORES, "ok", "enabled on n1, n2, n3"),
        (RESTORES | {"enabled": False}, "warn", "set --auto-restore on n3."),
        (RESTORES | {"join": True}, "warn", "remove --join on n3."),
        (RESTORES | {"members": MEMBERS[1:]}, "warn", "n3=h3:8401 in --member on n3."),
        (RESTORES | {"members": [*MEMBERS, "n4=h4:8401"]}, "warn", "in --member on n3."),
        (RESTORES | {"members": [*MEMBERS[:2], "n3=old:8401"]}, "warn", "in --member on n3."),
    ],
)
def test_settings_that_would_block_an_automatic_restore_are_named(third, state: str, detail: str) -> None:
    last = node(3, auto_restore=third)
    (check,) = auto_restore_checks(
        [node(1, leads=True, auto_restore=RESTORES), node(2, auto_restore=RESTORES), last]
    )
    assert (check.state, detail in check.detail) == (state, True), check


def test_stale_settings_do_not_matter_without_automatic_restore() -> None:
    stale = {"enabled": False, "join": True, "members": []}
    assert not list(auto_restore_checks([node(1, leads=True, auto_restore=stale, restored=None)]))


def test_an_automatic_restore_is_reported_as_healthy_with_the_age_of_its_backup() -> None:
    restored = {"time_ms": 9000, "revision": 57, "last_write_ms": 1000, "source_as_of_ms": 8000}
    (check,) = auto_restore_checks([node(1, leads=True, restored=restored)])
    assert check.state == "ok"
    assert re.findall(r"revision 57|:0\d\.", check.detail) == [":09.", "revision 57", ":01.", ":08."]
