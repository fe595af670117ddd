"""Tests for parsing k6 summaries and detecting that k6 itself is the bottleneck."""

from __future__ import annotations

from typing import Any

import pytest

from loadtest.bench.loadtest import DURATIONS, SCRIPTS, Run, read_summary, seconds_of

SUMMARY: dict[str, Any] = {
    "metrics": {
        "http_req_duration": {"med": 1.5, "p(99)": 9.0},
        "http_reqs": {"count": 1000, "rate": 100.0},
        "dropped_iterations": {"count": 11},
    }
}


def run(**changes: Any) -> Run:
    numbers = {"passed": True, "seconds": 10.0, "k6_cpu_seconds": 2.0, "node_cpu_seconds": 9.0, **changes}
    return read_summary(SUMMARY, **numbers)


def test_a_summary_reports_requests_percentiles_and_dropped_iterations() -> None:
    summary = run()
    assert (summary.requests, summary.p50_ms, summary.p99_ms, summary.dropped) == (1000, 1.5, 9.0, 11)


def test_a_summary_may_omit_the_dropped_iterations_metric() -> None:
    metrics = {name: value for name, value in SUMMARY["metrics"].items() if name != "dropped_iterations"}
    summary = read_summary(
        {"metrics": metrics}, passed=True, seconds=1, k6_cpu_seconds=0.1, node_cpu_seconds=1
    )
    assert summary.dropped == 0
    assert summary.kept_rate
    assert summary.notes() == []


def test_a_run_that_drops_over_one_percent_misses_its_rate() -> None:
    assert not run().kept_rate
    assert any("dropped 11" in note for note in run().notes())


@pytest.mark.parametrize(("k6", "nodes"), [(8.5, 9.0), (3.0, 2.0)])
def test_a_k6_bottleneck_is_reported(k6: float, nodes: float) -> None:
    assert any("bottleneck" in note for note in run(k6_cpu_seconds=k6, node_cpu_seconds=nodes).notes())
    assert not any("bottleneck" in note for note in run().notes())


def test_every_script_has_thresholds_and_a_duration_of_its_own() -> None:
    scripts = {path.stem for path in SCRIPTS.glob("*.js")} - {"cluster"}
    assert scripts == set(DURATIONS)
    for name in scripts:
        assert "thresholds: {" in (SCRIPTS / f"{name}.js").read_text(), name
        assert seconds_of(DURATIONS[name]) >= 10


def test_the_manual_names_every_script() -> None:
    page = (SCRIPTS.parent / "docs/performance/load-testing.md").read_text()
    assert [name for name in DURATIONS if f"| `{name}` |" not in page] == []
