"""promtool checks that each alert rule fires when it should, and only then. Each alert has a runbook.

tests/cluster/test_monitoring.py checks that their metrics exist.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

from tests.unit.cluster.alert_rules import MONITORING, ROOT, RULES

RECORDINGS_DIR = Path(__file__).parents[1] / "recordings"
OPERATIONS = (ROOT / "docs" / "operations.md").read_text()


STEP_S = 30
Series = Mapping[str, str]


class Case(NamedTuple):
    """Series that must raise the alert within `minutes`, and others that must never raise it in that time.

    Values use promtool's notation: `a+bxn` is a, then b added n times. Samples are 30 seconds apart.
    """

    alert: str
    bad: Series
    good: Series
    minutes: int = 20


def node(metric: str, instance: str = "n1:8402", **labels: str) -> str:
    all_labels = {"job": "raftkv", "instance": instance} | labels
    return metric + "{" + ",".join(f'{name}="{value}"' for name, value in all_labels.items()) + "}"


def per_node(metric: str, *values: str, **labels: str) -> Series:
    return {node(metric, f"n{index + 1}:8402", **labels): value for index, value in enumerate(values)}


def steady(value: float) -> str:
    return f"{value}+0x400"


def histogram(metric: str, slow: str, fast: str, **labels: str) -> Series:
    """Returns a histogram with 100 fast observations per step."""
    return {node(metric + "_bucket", le=bound, **labels): "0+100x400" for bound in (fast, slow, "+Inf")}


def slowed(series: Series, fast: str) -> Series:
    """Returns the same histogram with an empty fast bucket."""
    return {name: steady(0) if f'le="{fast}"' in name else values for name, values in series.items()}


def requests(*counts: tuple[str, str], route: str = "/v1/kv/{key}") -> Series:
    return {
        node("raftkv_http_requests_total", route=route, method="PUT", status=status): values
        for status, values in counts
    }


def owner_quota(*, used: int, limit: int) -> Series:
    return {
        **per_node("raftkv_owner_quota_used", steady(used), owner="shop/", what="keys"),
        **per_node("raftkv_owner_quota_limit", steady(limit), owner="shop/", what="keys"),
    }


UP = per_node("up", *[steady(1)] * 3)
ONE_LEADER = per_node("raftkv_is_leader", steady(1), steady(0))
VOTERS = per_node("raftkv_members", *[steady(3)] * 3, role="voter")
SYNCS = histogram("raftkv_journal_sync_seconds", slow="0.25", fast="0.001")
LOOP_LAG = histogram("raftkv_loop_late_seconds", slow="0.25", fast="0.001")
PUTS = histogram("raftkv_http_request_seconds", slow="1.0", fast="0.005", route="/v1/kv/{key}", method="PUT")
TRANSACTIONS = histogram(
    "raftkv_http_request_seconds", slow="1.0", fast="0.005", route="/etcdserverpb.KV/Txn", method="POST"
)
RANGES = histogram(
    "raftkv_http_request_seconds", slow="9.0", fast="1.0", route="/etcdserverpb.KV/Range", method="POST"
)
REACHABLE = per_node("raftkv_peer_reachable", steady(1), peer="n2")
FULL = per_node("raftkv_disk_bytes", steady(100e9))
WRITTEN = per_node("raftkv_revision", "0+10x400")
NOTHING_WRITTEN = per_node("raftkv_revision", steady(10))
LOG_ARCHIVED = per_node("raftkv_log_archive_lag_seconds", steady(1))

CASES = [
    Case(
        "RaftkvUnavailable",  # no node leads
        bad={**per_node("raftkv_is_leader", *[steady(0)] * 3), **UP, **VOTERS},
        good={
            **per_node("raftkv_is_leader", "0x1 1x400", "1x3 0x400", "0x400"),
            **UP,
            **VOTERS,
        },  # an election
        minutes=3,
    ),
    Case(
        "RaftkvUnavailable",  # no node responds
        bad=per_node("up", *[steady(0)] * 3),
        good={**per_node("up", "1x9 0x2 1x400", "1x5 0x2 1x400", "1x1 0x2 1x400"), **VOTERS},  # one by one
        minutes=6,
    ),
    Case(
        "RaftkvUnavailable",  # no nodes exist, or only a minority
        bad={node("up", job="another"): steady(1)},
        good={**per_node("up", steady(1), steady(1)), **VOTERS},
        minutes=3,
    ),
    Case(
        "RaftkvUnavailable",
        bad={**per_node("up", steady(1)), **VOTERS, **per_node("raftkv_is_leader", steady(1))},
        good={**per_node("up", steady(1)), **per_node("raftkv_members", steady(1), role="voter")},
        minutes=3,
    ),
    Case(
        "RaftkvUnavailable",  # all respond, but a majority stores nothing
        bad={**per_node("raftkv_health", *[steady(1)] * 3, state="down"), **UP, **VOTERS, **ONE_LEADER},
        good={**per_node("raftkv_health", steady(0), steady(1), state="down"), **UP, **VOTERS, **ONE_LEADER},
        minutes=3,
    ),
    Case(
        "RaftkvQuorumAtRisk",
        bad={
            **per_node(
                "raftkv_failures_tolerated", *[steady(0)] * 3, "-1+0x400"
            ),  # one can't reach the others
            **per_node("raftkv_members", steady(5), role="voter"),
        },
        good={  # one node down must not page
            **per_node("raftkv_failures_tolerated", steady(0), steady(0)),
            **VOTERS,
        },
        minutes=30,
    ),
    Case(
        "RaftkvDegraded",
        bad=per_node("raftkv_health", steady(0), steady(0), state="healthy"),
        good=per_node("raftkv_health", "0x40 1x400", "0x40 1x400", state="healthy"),  # a rolling restart
        minutes=40,
    ),
    Case(
        "RaftkvMemberAway",
        bad={
            **per_node("raftkv_peer_reachable", steady(0), steady(0), peer="n3"),
            **per_node("raftkv_peer_reachable", steady(1), peer="n2"),
        },
        good={  # one of the two reaches it, or it recovers
            **per_node("raftkv_peer_reachable", steady(0), steady(1), peer="n3"),
            **per_node("raftkv_peer_reachable", "0x20 1x400", peer="n2"),
        },
        minutes=30,
    ),
    Case(
        "RaftkvNodeNotReady",
        bad={**per_node("raftkv_ready", steady(1), steady(0)), **ONE_LEADER},
        good={**per_node("raftkv_ready", "0x20 1x400", steady(1)), **ONE_LEADER},
        minutes=30,
    ),
    Case(
        "RaftkvNodeNotReady",  # another alert fires if no node can be ready
        bad={**per_node("raftkv_ready", steady(1), steady(0)), **ONE_LEADER},
        good={
            **per_node("raftkv_ready", *[steady(0)] * 3),
            **per_node("raftkv_is_leader", *[steady(0)] * 3),
        },
        minutes=30,
    ),
    Case(
        "RaftkvNodeUnfit",
        bad=per_node("raftkv_alarm", steady(0), steady(1), alarm="store_unreachable"),
        good=per_node("raftkv_alarm", steady(0), "1x10 0x400", alarm="store_unreachable"),
    ),
    Case(
        "RaftkvRestarting",
        bad=per_node("raftkv_process_start_time_seconds", "1000+0x8 2000+0x8 3000+0x8 4000+0x100"),
        good=per_node("raftkv_process_start_time_seconds", "1000+0x30 2000+0x400"),
        minutes=16,
    ),
    Case(
        "RaftkvLeaderFlapping",
        bad=per_node("raftkv_leader_changes_total", "0+1x400"),
        good=per_node(
            "raftkv_leader_changes_total", "0x9 1x2 2x2 3x2 4x2 5x400"
        ),  # a five-node cluster restarts
    ),
    Case(
        "RaftkvPeerUnreachable",
        bad=per_node("raftkv_peer_reachable", steady(0), steady(1), peer="n3"),
        good=per_node("raftkv_peer_reachable", steady(0), steady(0), peer="n3"),  # it is down for all peers
    ),
    Case(
        "RaftkvClientUrlFailing",
        bad=per_node("raftkv_alarm", steady(0), steady(1), alarm="client_url_failing"),
        good=per_node("raftkv_alarm", steady(0), steady(0), alarm="client_url_failing"),
    ),
    Case(
        "RaftkvPredecessorRunning",
        bad=per_node("raftkv_alarm", steady(0), steady(1), alarm="predecessor_running"),
        good=per_node("raftkv_alarm", steady(0), steady(0), alarm="predecessor_running"),
    ),
    Case(
        "RaftkvCompetingCluster",
        bad=per_node("raftkv_alarm", steady(0), steady(1), alarm="competing_cluster"),
        good=per_node("raftkv_alarm", steady(0), steady(0), alarm="competing_cluster"),
    ),
    Case(
        "RaftkvFollowerLagging",
        bad={**per_node("raftkv_member_dependable", steady(0), peer="n2"), **REACHABLE},
        good={  # a distant member of a busy cluster
            **per_node("raftkv_member_dependable", steady(1), peer="n2"),
            **per_node("raftkv_peer_lag", steady(5000), peer="n2"),
            **REACHABLE,
        },
    ),
    Case(
        "RaftkvFollowerLagging",
        bad={**per_node("raftkv_member_dependable", "1x5 0x400", peer="n2"), **REACHABLE},
        good={**per_node("raftkv_member_dependable", "1x20 0x3 1x400", peer="n2"), **REACHABLE},  # briefly
    ),
    Case(
        "RaftkvFollowerLagging",
        bad={**per_node("raftkv_member_dependable", "0x4 _x400", "_x5 0x400", peer="n2"), **REACHABLE},
        good={  # for its new leader
            **per_node("raftkv_member_dependable", "_x10 0 1x400", peer="n2"),
            **REACHABLE,
        },
    ),
    Case(
        "RaftkvFollowerLagging",  # another alert covers a member that is down
        bad={**per_node("raftkv_member_dependable", steady(0), peer="n2"), **REACHABLE},
        good={
            **per_node("raftkv_member_dependable", steady(0), peer="n2"),
            **per_node("raftkv_peer_reachable", "1x5 0x400", peer="n2"),
        },
    ),
    Case(
        "RaftkvStateDiverged",
        bad=per_node("raftkv_state_diverged", steady(0), steady(1)),
        good=per_node("raftkv_state_diverged", steady(0), steady(0)),
    ),
    Case("RaftkvFsyncSlow", bad=slowed(SYNCS, "0.001"), good=SYNCS),
    Case(
        "RaftkvDiskLow",
        bad=per_node("raftkv_alarm", steady(1), alarm="disk_low"),
        good={
            **per_node("raftkv_alarm", steady(0), alarm="disk_low"),
            **per_node("raftkv_alarm", steady(1), alarm="no_leader"),
        },
    ),
    Case(
        "RaftkvDiskFilling",
        bad={**per_node("raftkv_disk_free_bytes", "20000000000-60000000x400"), **FULL},
        good={**per_node("raftkv_disk_free_bytes", "20000000000-100000x400"), **FULL},
        minutes=45,
    ),
    Case(
        "RaftkvSnapshotFailing",
        bad=per_node("raftkv_snapshot_failing", steady(1)),
        good=per_node("raftkv_snapshot_failing", steady(0)),
    ),
    Case(
        "RaftkvBackupFailing",
        bad={
            **per_node("raftkv_archive_failing", steady(0)),
            **per_node("raftkv_log_archive_failing", steady(1)),
        },
        good={
            **per_node("raftkv_archive_failing", steady(0)),
            **per_node("raftkv_log_archive_failing", steady(0)),
            **per_node("raftkv_alarm", steady(0), alarm="log_archive_gap"),
        },
    ),
    Case(
        "RaftkvBackupFailing",  # only the leader has no store
        bad={**ONE_LEADER, node("raftkv_archive_failing", "n2:8402"): steady(0)},
        good={**ONE_LEADER, node("raftkv_archive_failing"): steady(0)},
    ),
    Case(
        "RaftkvBackupOld",
        bad={**per_node("raftkv_archive_age_seconds", "3000+10x400"), **WRITTEN},
        good={**per_node("raftkv_archive_age_seconds", "3000+10x400"), **NOTHING_WRITTEN},
        minutes=60,
    ),
    Case(
        "RaftkvBackupOld",  # with the log in the store, a snapshot may be old
        bad=per_node("raftkv_log_archive_lag_seconds", steady(200)),
        good={**per_node("raftkv_archive_age_seconds", "3000+10x400"), **WRITTEN, **LOG_ARCHIVED},
        minutes=60,
    ),
    Case(
        "RaftkvRestoredAutomatically",
        bad=per_node("raftkv_auto_restore_timestamp_seconds", "0x3 90x400", steady(0)),
        good=per_node("raftkv_auto_restore_timestamp_seconds", steady(0)),
    ),
    Case(
        "RaftkvDrillFailing",
        bad=per_node("raftkv_alarm", steady(0), steady(1), alarm="drill_failing"),
        good=per_node("raftkv_alarm", steady(0), steady(0), alarm="drill_failing"),
    ),
    Case(
        "RaftkvDrillFailing",  # the member that ran them is down
        bad={
            **per_node("raftkv_drill_succeeded_timestamp_seconds", "60x4"),
            **per_node("raftkv_drill_interval_seconds", steady(300), steady(300)),
        },
        good={
            **per_node("raftkv_drill_succeeded_timestamp_seconds", "0+30x400"),
            **per_node("raftkv_drill_interval_seconds", steady(300), steady(300)),
        },
    ),
    Case(
        "RaftkvDrillFailing",  # none ever succeeded, or the last success is past Prometheus's retention
        bad={
            **per_node("raftkv_process_start_time_seconds", steady(0), "0+30x400"),
            **per_node("raftkv_drill_interval_seconds", steady(300), steady(300)),
        },
        good={  # a new cluster, and nodes without drills
            **per_node("raftkv_process_start_time_seconds", "0+30x400", steady(0)),
            **per_node("raftkv_drill_interval_seconds", steady(300)),
        },
    ),
    Case(
        "RaftkvValuesLost",
        bad=per_node("raftkv_alarm", steady(0), steady(1), alarm="values_lost"),
        good=per_node("raftkv_alarm", steady(0), steady(0), alarm="values_lost"),
    ),
    *(
        Case(
            "RaftkvValuesUnprotected",
            bad=per_node("raftkv_alarm", steady(0), steady(1), alarm=alarm),
            good=per_node("raftkv_alarm", steady(0), steady(0), alarm=alarm),
            minutes=20,
        )
        for alarm in ("scrub_failing", "mirror_failing")
    ),
    Case(
        "RaftkvValuesAtRisk",
        bad=per_node("raftkv_alarm", steady(0), steady(1), alarm="values_at_risk"),
        good=per_node("raftkv_alarm", steady(0), steady(0), alarm="values_at_risk"),
    ),
    *(
        Case(
            "RaftkvStoreMoveUnfinished",
            bad=per_node("raftkv_alarm", steady(0), steady(1), alarm=alarm),
            good=per_node("raftkv_alarm", steady(0), steady(0), alarm=alarm),
            minutes=20,
        )
        for alarm in ("store_mismatch", "store_moving")
    ),
    *(
        Case(
            alert,
            bad=per_node("raftkv_alarm", steady(0), steady(1), alarm=alarm),
            good=per_node("raftkv_alarm", steady(0), steady(0), alarm=alarm),
            minutes=20,
        )
        for alert, alarm in (
            ("RaftkvBackupDamaged", "backup_damaged"),
            ("RaftkvRetentionMismatch", "retention_mismatch"),
        )
    ),
    Case(
        "RaftkvNoRoom",
        bad={
            **per_node("raftkv_room_refusing", steady(0), steady(1), what="disk"),
            **per_node("raftkv_is_leader", steady(0), steady(1)),
        },
        good={  # concerns only a follower
            **per_node("raftkv_room_refusing", steady(0), steady(1), what="disk"),
            **per_node("raftkv_is_leader", steady(1), steady(0)),
        },
    ),
    Case(
        "RaftkvQuotaNear",
        bad=per_node("raftkv_alarm", steady(1), alarm="quota_near"),
        good=per_node("raftkv_alarm", steady(0), alarm="quota_near"),
    ),
    Case(
        "RaftkvOwnerQuotaNear",
        bad=owner_quota(used=80, limit=100),
        good=owner_quota(used=79, limit=100),
    ),
    Case(
        "RaftkvIdempotencyFull",
        bad=per_node("raftkv_alarm", steady(1), alarm="idempotency_full"),
        good=per_node("raftkv_alarm", steady(0), alarm="idempotency_full"),
    ),
    Case(
        "RaftkvHistoryCut",
        bad=per_node("raftkv_alarm", steady(1), alarm="history_cut"),
        good=per_node("raftkv_alarm", steady(0), alarm="history_cut"),
    ),
    Case(
        "RaftkvHighErrorRate",
        bad={**requests(("200", "0+90x400"), ("503", "0+10x400")), **ONE_LEADER},
        good={**requests(("200", "0+99x400"), ("404", "0+50x400"), ("503", "0+1x400")), **ONE_LEADER},
    ),
    Case(
        "RaftkvHighErrorRate",
        bad={**requests(("200", "0+0x400"), ("504", "0+10x400")), **ONE_LEADER},
        good={**requests(("200", "0+1x400"), ("503", "0+0.1x400")), **ONE_LEADER},  # one in ten, at night
        minutes=60,
    ),
    Case(
        "RaftkvHighErrorRate",
        bad={
            **requests(("200", "0+90x400"), ("503", "0+10x400"), route="/etcdserverpb.KV/Txn"),
            **ONE_LEADER,
        },
        good={
            **requests(("200", "0+90x400")),
            **requests(("503", "0+50x400"), route="/readyz"),
            **ONE_LEADER,
        },
    ),
    Case(
        "RaftkvOverloaded",
        bad=requests(("200", "0+90x400"), ("429", "0+100x400")),
        good=requests(("200", "0+90x400"), ("429", "0+1x400")),
    ),
    Case("RaftkvWritesSlow", bad=slowed(PUTS, "0.005"), good=PUTS),
    Case("RaftkvWritesSlow", bad=slowed(TRANSACTIONS, "0.005"), good={**TRANSACTIONS, **RANGES}),
    Case("RaftkvLoopBlocked", bad=slowed(LOOP_LAG, "0.001"), good=LOOP_LAG),
    Case(
        "RaftkvMemoryNear",
        bad={
            **per_node("raftkv_memory_available_bytes", steady(100e6)),
            **per_node("raftkv_memory_limit_bytes", steady(1e9)),
        },
        good={
            **per_node("raftkv_memory_available_bytes", steady(500e6)),
            **per_node("raftkv_memory_limit_bytes", steady(1e9)),
        },
    ),
    Case(
        "RaftkvFilesNear",
        bad={
            **per_node("raftkv_process_open_fds", steady(900)),
            **per_node("raftkv_process_max_fds", steady(1024)),
        },
        good={
            **per_node("raftkv_process_open_fds", steady(100)),
            **per_node("raftkv_process_max_fds", steady(1024)),
        },
    ),
    Case(
        "RaftkvCertificateExpiring",
        bad={
            **per_node("raftkv_tls_certificate_expiry_seconds", "1209700-10x400", use="api"),
            **per_node("raftkv_alarm", steady(1), alarm="certificate_expiring"),
        },
        good={  # valid for a day, and renewed in time
            **per_node("raftkv_tls_certificate_expiry_seconds", "86400-30x60 86400-30x340", use="api"),
            **per_node("raftkv_alarm", steady(0), alarm="certificate_expiring"),
        },
        minutes=45,
    ),
    Case(
        "RaftkvCertificateReloadFailing",
        bad=per_node("raftkv_tls_reload_failing", steady(1), port="api"),
        good=per_node("raftkv_tls_reload_failing", steady(0), port="api"),
    ),
    Case(
        "RaftkvIssuerFailing",
        bad=per_node("raftkv_alarm", steady(1), alarm="issuer_failing"),
        good=per_node("raftkv_alarm", steady(0), alarm="issuer_failing"),
    ),
    Case(
        "RaftkvAuditFailing",
        bad=per_node("raftkv_alarm", steady(0), steady(1), alarm="audit_failing"),
        good=per_node("raftkv_alarm", steady(0), steady(0), alarm="audit_failing"),
    ),
    Case(
        "RaftkvDenials",
        bad=per_node("raftkv_auth_denials_total", "0+100x400", code="unauthenticated"),
        good=per_node("raftkv_auth_denials_total", "0+1x400", code="unauthenticated"),
    ),
    Case(
        "RaftkvSecurityOff",
        bad=per_node("raftkv_security_on", steady(1), steady(0), what="auth"),
        good=per_node("raftkv_security_on", steady(1), steady(1), what="auth"),
        minutes=65,
    ),
]


def promtool_test(alert: str, series: Series, minutes: int, *, fires: bool) -> dict[str, Any]:
    firing = f'ALERTS{{alertname="{alert}", alertstate="firing"}}'
    return {
        "name": f"{alert} {'fires' if fires else 'is silent'}",
        "interval": f"{STEP_S}s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {
                "expr": f"clamp_max(count(count_over_time({firing}[{minutes}m])), 1) or vector(0)",
                "eval_time": f"{minutes}m",
                "exp_samples": [{"labels": "{}", "value": int(fires)}],
            }
        ],
    }


@pytest.mark.needs("promtool")
def test_every_alert_fires_only_when_it_should(tmp_path: Path) -> None:
    """Each case evaluates only its own rule."""
    files = []
    for rule in RULES:
        rule_file = tmp_path / f"{rule['alert']}.yml"
        rule_file.write_text(yaml.safe_dump({"groups": [{"name": "alone", "rules": [rule]}]}))
        tests = [
            promtool_test(case.alert, series, case.minutes, fires=fires)
            for case in CASES
            if case.alert == rule["alert"]
            for series, fires in ((case.bad, True), (case.good, False))
        ]
        document = {"rule_files": [rule_file.name], "evaluation_interval": f"{STEP_S}s", "tests": tests}
        files.append(tmp_path / f"{rule['alert']}_test.yml")
        files[-1].write_text(json.dumps(document))  # JSON is valid YAML
    result = subprocess.run(["promtool", "test", "rules", *files], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


class Recorded(NamedTuple):
    """The only alerts that must fire, each with its deadline in minutes from the start."""

    minutes: int
    alerts: Mapping[str, int]


# Recorded by tests/campaigns/record_metrics.py, which describes each scenario. Each starts after five quiet
# minutes.
RECORDINGS = {
    "outage": Recorded(15, {"RaftkvUnavailable": 8}),
    "lost_quorum": Recorded(15, {"RaftkvUnavailable": 8}),
    "member_away": Recorded(30, {"RaftkvMemberAway": 22}),
    "rolling_restart": Recorded(20, {}),
    "drain": Recorded(25, {}),
    "full_disk": Recorded(11, {"RaftkvDiskLow": 8, "RaftkvNoRoom": 8}),
    "slow_disk": Recorded(25, {"RaftkvFsyncSlow": 16}),
    "stale_backup": Recorded(25, {"RaftkvBackupFailing": 13, "RaftkvBackupOld": 20}),
}


@pytest.mark.needs("promtool")
@pytest.mark.parametrize("name", RECORDINGS)
def test_recorded_metrics_raise_only_the_expected_alerts_in_time(name: str, tmp_path: Path) -> None:
    recorded = RECORDINGS[name]
    firing = 'ALERTS{alertstate="firing"}'

    def alert_test(expression: str, minute: int, alerts: Iterable[str]) -> dict[str, Any]:
        samples = [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts]
        return {
            "expr": f"group by (alertname) ({expression})",
            "eval_time": f"{minute}m",
            "exp_samples": samples,
        }

    lines = (RECORDINGS_DIR / f"{name}.txt").read_text().splitlines()
    series = [line.split("} ") for line in lines]
    test = {
        "interval": f"{STEP_S}s",
        "input_series": [{"series": f"{labels}}}", "values": values} for labels, values in series],
        "promql_expr_test": [
            alert_test(f"count_over_time({firing}[{recorded.minutes}m])", recorded.minutes, recorded.alerts),
            *(
                alert_test(f'{firing} and on (alertname) ALERTS{{alertname="{alert}"}}', minute, [alert])
                for alert, minute in recorded.alerts.items()
            ),
        ],
    }
    document = {"rule_files": [str(MONITORING / "alerts.yml")], "evaluation_interval": f"{STEP_S}s"}
    file = tmp_path / "recording_test.yml"
    file.write_text(json.dumps({**document, "tests": [test]}))
    result = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_alert_has_test_cases() -> None:
    assert list(dict.fromkeys(case.alert for case in CASES)) == [rule["alert"] for rule in RULES]


@pytest.mark.needs("promtool")
@pytest.mark.parametrize("check", [("rules", "alerts.yml"), ("config", "prometheus.yml")])
def test_promtool_accepts_the_files(check: tuple[str, str]) -> None:
    command = ["promtool", "check", check[0], str(MONITORING / check[1])]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule["alert"])
def test_every_alert_has_a_description_and_runbook_link(rule: dict[str, Any]) -> None:
    annotations = rule["annotations"]
    assert set(annotations) == {"summary", "description", "runbook"}
    assert all(annotations.values())
    assert rule["labels"]["severity"] in ("critical", "warning", "info")
    assert annotations["runbook"] == f"docs/operations.md#alert-{rule['alert'].lower()}"
    heading = rf"^### Alert: {rule['alert']}$"
    assert re.search(heading, OPERATIONS, re.MULTILINE), (
        f"docs/operations.md has no '### Alert: {rule['alert']}'"
    )


def test_every_runbook_belongs_to_an_alert() -> None:
    documented = re.findall(r"^### Alert: (\w+)$", OPERATIONS, re.MULTILINE)
    assert documented == [rule["alert"] for rule in RULES]


def test_dashboard_matches_its_generator() -> None:
    generated = subprocess.run(
        [sys.executable, ROOT / "scripts/generate/dashboard.py", "--check"], capture_output=True
    )
    assert generated.returncode == 0, generated.stderr.decode()


def test_the_dashboard_shows_one_cluster_of_one_namespace() -> None:
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    for query in queries:
        metrics = re.findall(r"\b(?:raftkv_\w+|up|kube_\w+)\b(.{0,23})", query)
        assert metrics
        assert set(metrics) == {'{namespace="$namespace"'}, query
