"""The benchmarks run: real servers, a real load generator, for a second or two each."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from loadtest.bench.campaign import measure
from loadtest.bench.load import Load
from loadtest.bench.requests import Case
from loadtest.bench.results import from_document
from loadtest.bench.systems import EtcdGateway, Raftkv

ROOT = Path(__file__).parents[2]
PUT = Case("put", 128, 16)


def bench(directory: Path, *args: str) -> tuple[subprocess.CompletedProcess[str], dict[str, Any]]:
    result = subprocess.run(
        [sys.executable, str(ROOT / "scripts" / "bench.py"), "--directory", str(directory), *args],
        capture_output=True,
        text=True,
        check=False,
    )
    return result, json.loads((directory / "results.json").read_text())


@pytest.mark.needs("wrk")
def test_bench_measures_raftkv_against_its_ceiling(tmp_path: Path) -> None:
    result, document = bench(
        tmp_path,
        *("--systems", "raftkv", "ceiling", "--operations", "put", "get", "--connections", "16"),
        *("--value-bytes", "4096", "--seconds", "1", "--rounds", "1"),
    )
    assert result.returncode == 0, result.stdout + result.stderr
    samples = [from_document(sample) for sample in document["samples"]]
    assert {(sample.system, sample.case.operation) for sample in samples} == {
        (system, operation) for system in ("raftkv", "ceiling") for operation in ("put", "get")
    }
    assert all(sample.operations > 0 and sample.server_cpu_seconds > 0 for sample in samples)
    assert [path.name for path in tmp_path.iterdir() if path.name.startswith("data-")] == []


@pytest.mark.soak
@pytest.mark.needs("wrk")
def test_bench_measures_raftkv_with_tls_and_tokens(tmp_path: Path) -> None:
    result, document = bench(
        tmp_path,
        *("--systems", "raftkv-guarded", "--operations", "put", "get", "batch", "--connections", "16"),
        *("--value-bytes", "128", "--seconds", "1", "--rounds", "1"),
    )
    assert result.returncode == 0, result.stdout + result.stderr
    samples = [from_document(sample) for sample in document["samples"]]
    assert {sample.case.operation for sample in samples} == {"put", "get", "batch"}
    assert all(sample.operations > 0 for sample in samples)


@pytest.mark.needs("etcd")
@pytest.mark.soak  # It compiles etcd, for minutes.
@pytest.mark.needs("wrk")
def test_etcd_retains_acknowledged_writes(tmp_path: Path) -> None:
    system = EtcdGateway(tmp_path)
    try:
        system.start(tmp_path)
        sample = measure(1, system, PUT, seconds=1)
    finally:
        system.stop()
    assert sample.problem == ""
    assert sample.operations > 0


@pytest.mark.needs("wrk")
def test_failed_requests_invalidate_a_sample(tmp_path: Path) -> None:
    """The keys were never written, so every read returns 404."""

    class Misdirected(Raftkv):
        def run(self, case: Case, tag: str, seconds: int) -> Load:
            return super().run(Case("stale", 128, 16), tag, seconds)

    system = Misdirected(tmp_path)
    try:
        system.start(tmp_path)
        sample = measure(1, system, PUT, seconds=1)
    finally:
        system.stop()
    assert "requests failed" in sample.problem
