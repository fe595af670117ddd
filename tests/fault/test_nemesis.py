"""A short fault campaign. `scripts/soak` runs long ones, and reports how long writes were delayed. The
machine may be busy here, so time limits only guard against hangs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns import churn, nemesis

pytestmark = pytest.mark.needs("namespaces")

WRITE_GAP_S_MAX = 60.0  # Unlike the limit for a hang, this is a requirement.
OPERATIONS_MIN = 50  # the minimum for a meaningful run


SEED = 1899  # overlapping in nine seconds: kill the leader, split, isolate, pause the leader
DEPLOYED_SEED = 16536  # kill the leader, let its successor's certificate expire, and cut links
MINUTES = 0.15


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """The campaign's limit includes the start of a killed node, which takes long beside other tests."""
    monkeypatch.setattr(nemesis, "RESUME_SECONDS_MAX", WRITE_GAP_S_MAX)


@pytest.mark.parametrize(
    "deployed", [pytest.param(False, marks=pytest.mark.soak), True], ids=["plain", "deployed"]
)
def test_guarantees_hold_under_overlapping_faults(tmp_path: Path, deployed: bool) -> None:
    report = nemesis.run(
        tmp_path, nodes=3, seed=DEPLOYED_SEED if deployed else SEED, minutes=MINUTES, deployed=deployed
    )
    print("\n".join(report.lines()))
    assert report.violations == []
    assert sum(report.faults.values()) >= 3
    assert report.operations >= OPERATIONS_MIN


@pytest.mark.soak
def test_guarantees_hold_when_tls_is_turned_on(tmp_path: Path) -> None:
    report = nemesis.run(tmp_path, nodes=3, seed=SEED, minutes=MINUTES, turn_on_tls=True)
    print("\n".join(report.lines()))
    assert report.violations == []
    assert report.faults["tls"] == 1


@pytest.mark.pre_release
def test_writes_resume_soon_after_each_kill_of_the_leader(tmp_path: Path) -> None:
    report = nemesis.run(tmp_path, nodes=3, seed=3, minutes=0, elections=3)
    print("\n".join(report.lines()))
    assert report.violations == []
    assert len(report.elections_s) == 3
    assert len(report.starts_s) == 3
    assert max(report.elections_s) < WRITE_GAP_S_MAX


def test_guarantees_hold_during_membership_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(churn, "WRITE_GAP_SECONDS_MAX", WRITE_GAP_S_MAX)
    report = churn.run(tmp_path, seed=3, minutes=0.12)  # a partition comes early
    print("\n".join(report.lines()))
    assert report.violations == []
    assert len({"add", "remove", "promote", "replace"} & report.faults.keys()) >= 2
    assert report.operations >= OPERATIONS_MIN
