"""The alarms and metrics that report the problems in a node's status."""

from dataclasses import replace

from raftkv.access.audit import Audit
from raftkv.api.pipeline.telemetry.alarms import ALARMS, alarms
from raftkv.backup.status import (
    ArchiveStatus,
    DrillStatus,
    LogArchiveStatus,
    MirrorStatus,
    MoveStatus,
    RelatedBackup,
    ScrubStatus,
)
from raftkv.config.limits import Limits
from raftkv.net.tls.credentials import Security
from raftkv.raft.health.assessment import Defect
from tests.contract.conftest import start_node

HEALTHY = {
    "archive": ArchiveStatus(
        "store", "publishing", "s1", 1, 0, 0, 1, 1, 0, failures=1, failures_in_row=0, error=""
    ),
    "log_archive": LogArchiveStatus("lagging", 1, 1, 1, gaps=1, failures=1),
    "drill": DrillStatus(60, failures=1),
    "scrub": ScrubStatus(bytes=1, repaired=1, lost=0, damage="", error=""),
    "mirror": MirrorStatus("mirror", lag_s=1, error=""),
    "store_move": MoveStatus("store", wanted="store", needed=(), error=""),
}
# An alarm, the field of the status that raises it, and that field's value or its changed parts.
PROBLEMS = [
    ("no_leader", "leader", None),
    ("predecessor_running", "running_predecessor", "n9"),
    ("competing_cluster", "competing_clusters", (RelatedBackup("b" * 32, "--from URL"),)),
    ("snapshot_failing", "snapshot", {"failures_in_row": 1}),
    ("archive_failing", "archive", {"state": "failing", "error": "cause"}),
    ("backup_damaged", "archive", {"damage": "cause"}),
    ("retention_mismatch", "archive", {"retention_mismatch": "cause"}),
    ("log_archive_failing", "log_archive", {"state": "failing", "error": "cause"}),
    ("log_archive_gap", "log_archive", {"open_gap": True}),
    ("drill_failing", "drill", {"error": "cause"}),
    ("values_lost", "scrub", {"lost": 1}),
    ("scrub_failing", "scrub", {"error": "cause"}),
    ("mirror_failing", "mirror", {"error": "cause"}),
    ("mirror_failing", "unfit", (Defect("mirror_unreachable", "cause"),)),
    ("values_at_risk", "mirror", {"unmirrored_bytes": 1}),
    ("store_mismatch", "store_move", {"wanted": "another"}),
    ("store_moving", "store_move", {"needed": ("old",)}),
    *(
        (name, "unfit", (Defect(name, "cause"),))
        for name in ("disk_slow", "store_unreachable", "job_failing", "state_diverged")
    ),
]


async def test_only_a_present_problem_raises_its_alarm() -> None:
    """The healthy status has failures that are over."""
    node = await start_node(Limits())
    healthy = replace(node.consensus.status(), **HEALTHY)
    assert not list(alarms(node.service, healthy, Security(), Audit()))
    for name, field, change in PROBLEMS:
        value = replace(getattr(healthy, field), **change) if isinstance(change, dict) else change
        (alarm,) = alarms(node.service, replace(healthy, **{field: value}), Security(), Audit())
        assert (alarm.name, bool(alarm.detail), name in ALARMS) == (name, True, True)
    await node.close()


async def test_the_metrics_for_alerts_on_backups_have_the_numbers_of_the_status(monkeypatch) -> None:
    node = await start_node(Limits())
    status = replace(
        node.consensus.status(),
        log_archive=LogArchiveStatus("failing", index=2, lag_entries=3, lag_s=4, gaps=5, failures=6),
        drill=DrillStatus(interval_s=7, succeeded_at=8, successes=9, failures=10),
        scrub=ScrubStatus(bytes=11, repaired=12, lost=13, damage="", error=""),
        mirror=MirrorStatus("mirror", lag_s=0, error=""),
    )
    monkeypatch.setattr(node.consensus, "status", lambda: status)
    lines = (await node.http("GET", "/metrics")).body.decode().splitlines()
    values = dict(line.rsplit(" ", 1) for line in lines if line.startswith("raftkv_"))
    expected = {
        "mirror_lag_seconds": 0,
        "log_archive_failing": 1,
        "log_archive_lagging": 1,
        "log_archive_index": 2,
        "log_archive_lag_entries": 3,
        "log_archive_lag_seconds": 4,
        "log_archive_gaps_total": 5,
        "log_archive_failures_total": 6,
        "drill_interval_seconds": 7,
        "drill_succeeded_timestamp_seconds": 8,
        "drills_total": 9,
        "drill_failures_total": 10,
        "scrub_bytes_total": 11,
        "scrub_repaired_objects_total": 12,
        "scrub_lost_objects": 13,
    }
    assert {name: float(values[f"raftkv_{name}"]) for name in expected} == expected
    await node.close()
