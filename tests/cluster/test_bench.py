"""The parts of the benchmark measure real nodes. No figure is compared with a limit."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtest.bench import cases, features, growth, parts
from loadtest.bench.clusters import TIMEOUT_S, Raftkv, running
from loadtest.bench.results import About, Results

pytestmark = pytest.mark.needs("linux")

PASSED_DEADLINE = 0.0  # so that a part takes only one round


@pytest.fixture
def run(tmp_path: Path) -> parts.Run:
    about = About("", "", "", {}, cases.KEYS_STEP)
    return parts.Run(Results(about), tmp_path / "run.jsonl", tmp_path, rounds_min=1)


def test_failover_is_measured_and_leaves_no_data(run: parts.Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "WRITE_TIMEOUT_S", TIMEOUT_S)  # On a busy machine, no write is that fast.
    monkeypatch.setattr(parts, "OUTAGE_S_MAX", 12 * TIMEOUT_S)
    parts.failover(run, [Raftkv(cases.GRPC)], PASSED_DEADLINE)
    assert run.results.failed() == []
    assert run.results.median(cases.FAILOVER, cases.DURATION, cases.GRPC)
    assert list(run.directory.iterdir()) == [run.path]


@pytest.mark.soak
def test_a_feature_is_measured_with_distant_members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(features, "READ_KEYS", 10)
    with features.Setup(tmp_path) as setup:
        sides = features.batch_of_gets(setup, is_distant=True)
        (durations,) = features.take_rounds(sides, features.DURATION, rounds=1)
    assert min(durations) >= features.ROUND_TRIP_S  # Load can only add to the proxy's delay.
    assert list(tmp_path.iterdir()) == []


@pytest.mark.soak
def test_growth_is_measured(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    growth.run(tmp_path, "kv list", rounds=1, sizes=(10, 100))
    name, *figures = capsys.readouterr().out.splitlines()[-1].strip("| ").split(" | ")
    assert (name, [" to " in each for each in figures]) == ("kv list", [True] * len(growth.FIGURES))


@pytest.mark.soak
def test_queues_and_the_command_line_are_measured(run: parts.Run) -> None:
    parts.work_queues(run, [Raftkv(cases.GRPC)], PASSED_DEADLINE)
    parts.command(run, [Raftkv(cases.GRPC)], PASSED_DEADLINE)
    assert run.results.failed() == []
    assert all(run.results.median(case.name, cases.RATE, cases.HTTP) for case in cases.QUEUE_CASES)
    assert run.results.median(cases.COMMAND, cases.DURATION, cases.GRPC)


@pytest.mark.soak  # It builds the load generator.
@pytest.mark.needs("go")
def test_every_small_request_gets_the_right_response(run: parts.Run) -> None:
    selected = (*cases.RATE_CASES, *cases.CPU_CASES)
    parts.requests(run, [Raftkv(cases.GRPC)], PASSED_DEADLINE, selected)
    assert run.results.failed() == []
    assert all(run.results.median(case.name, cases.RATE, cases.GRPC) for case in selected)


@pytest.mark.soak
@pytest.mark.needs("go")
def test_each_load_has_its_own_generator_until_the_cluster_stops(tmp_path: Path) -> None:
    cluster = Raftkv(cases.GRPC)
    loads = [(cases.PUT, cases.GRPC), (cases.PUT, cases.HTTP), (cases.STALE_GET, cases.GRPC)]
    with running([cluster], tmp_path):
        generators = [cluster.generator(*load) for load in loads]
        assert len(set(generators)) == len(loads)
        for (case, _), generator in zip(loads, generators, strict=True):
            assert generator.run(0).checked().requests == case.clients
    assert all(generator.is_closed for generator in generators)


@pytest.mark.soak
@pytest.mark.needs("go")
def test_every_heavy_job_gets_the_right_response(run: parts.Run) -> None:
    parts.heavy_jobs(run, [Raftkv(cases.GRPC)], PASSED_DEADLINE)
    assert run.results.failed() == []
    assert all(
        run.results.median(job.name, cases.DURATION, cases.GRPC) for job in cases.jobs(cases.KEYS_STEP)
    )


@pytest.mark.soak
@pytest.mark.needs("go")
def test_a_deployed_cluster_serves_every_kind_of_traffic(tmp_path: Path) -> None:
    cluster = Raftkv(cases.GRPC, is_deployed=True)
    with running([cluster], tmp_path):
        cluster.fill(cases.KEYS_STEP)
        for case in cases.DEPLOYED_CASES:
            assert len(cluster.send(case, 0.25).latencies_ns) == case.rate // 4
        assert len(cluster.snapshots()) == len(cluster.addresses)
