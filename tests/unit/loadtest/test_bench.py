"""The pure parts of the benchmarks: building requests and evaluating results."""

from __future__ import annotations

import base64
import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from loadtest.bench import campaign, jobs, pages, results
from loadtest.bench.load import Load, parse
from loadtest.bench.loadtest import DURATIONS
from loadtest.bench.requests import (
    KEYS,
    OPERATION_NAMES,
    Case,
    Dialect,
    Operation,
    key,
    operations_per_request,
    pack,
    requests,
    value,
    writes_expected,
    written,
)
from loadtest.bench.results import BARS, Bar, Sample, bars_table, from_document, summaries, table, verdicts
from loadtest.bench.systems import SYSTEMS, Raftkv

PUT = Case("put", 128, 64)
GET = Case("get", 128, 64)


def parsed(request: bytes) -> tuple[str, str, bytes]:
    """Returns (method, target, body); the body must have the length in its header."""
    head, _, body = request.partition(b"\r\n\r\n")
    lines = head.decode().split("\r\n")
    method, target, version = lines[0].split()
    headers = dict(line.split(": ") for line in lines[1:])
    assert version == "HTTP/1.1"
    assert int(headers.get("Content-Length", 0)) == len(body)
    return method, target, body


def stored(dialect: Dialect, request: bytes) -> tuple[str, str] | None:
    """Returns the key and value that a request puts, or None for a read."""
    method, target, body = parsed(request)
    if dialect == "etcd":
        document = json.loads(body)
        if target != "/v3/kv/put":
            return None
        return base64.b64decode(document["key"]).decode(), base64.b64decode(document["value"]).decode()
    if method == "GET":
        return None
    return target.removeprefix("/v1/kv/"), body.decode()


@pytest.mark.parametrize("size", [128, 4096])
@pytest.mark.parametrize("dialect", ["raftkv", "etcd"])
def test_every_dialect_puts_the_same_keys_and_values(dialect: Dialect, size: int) -> None:
    puts = [stored(dialect, request) for request in requests(dialect, Case("put", size, 1), "tag")]
    assert puts == [(key(number), value(number, "tag", size)) for number in range(KEYS)]


@pytest.mark.parametrize("dialect", ["raftkv", "etcd"])
def test_mixed_load_is_ten_percent_puts(dialect: Dialect) -> None:
    puts = [stored(dialect, request) for request in requests(dialect, Case("mix", 128, 1), "tag")]
    assert sum(request is not None for request in puts) == len(puts) / 10


def test_only_stale_reads_request_stale_consistency() -> None:
    for dialect, word in (("raftkv", b"consistency=stale"), ("etcd", b'"serializable": true')):
        assert all(word in request for request in requests(dialect, Case("stale", 128, 1), ""))  # type: ignore[arg-type]
        assert not any(word in request for request in requests(dialect, GET, ""))  # type: ignore[arg-type]


@pytest.mark.parametrize(("size", "count"), [(128, 1000), (4096, 256)])
def test_a_batch_is_one_body_of_bounded_size(size: int, count: int) -> None:
    case = Case("batch", size, 4)
    (request,) = requests("raftkv", case, "tag")
    lines = [json.loads(line) for line in parsed(request)[2].splitlines()]
    assert len(lines) == operations_per_request(case) == count
    assert writes_expected(case, 3) == 3 * count
    assert lines[7] == {"op": "put", "key": key(7), "value": value(7, "tag", size)}


def test_values_have_their_size_and_differ_by_key_and_tag() -> None:
    values = {value(number, tag, 128) for number in range(KEYS) for tag in ("a", "b")}
    assert len(values) == 2 * KEYS
    assert {len(value) for value in values} == {128}


@pytest.mark.parametrize("operation", ["put", "mix"])
@pytest.mark.parametrize("completed", [0, 1, 11, 5000])
def test_only_keys_known_to_be_written_are_verified(operation: Operation, completed: int) -> None:
    case = Case(operation, 128, 1)
    sent = requests("raftkv", case, "tag")[:completed]
    puts = {pair for request in sent if (pair := stored("raftkv", request)) is not None}
    assert {(key(number), value(number, "tag", 128)) for number in written(case, completed)} <= puts
    assert len(written(case, 5000)) == 5
    assert writes_expected(case, completed) <= completed * len(puts) / max(1, len(sent)) + 1


def test_packed_requests_can_be_separated() -> None:
    items = [b"GET / HTTP/1.1\r\n\r\n", b"12\n34\n", b""]
    packed, unpacked = pack(items), []
    while packed:
        size, _, rest = packed.partition(b"\n")
        unpacked.append(rest[: int(size)])
        packed = rest[int(size) :]
    assert unpacked == items


# --- results ---------------------------------------------------------------------------------------------


def sample(system: str, number: int, rate: float, case: Case = PUT, problem: str = "") -> Sample:
    return Sample(system, number, case, 1000, rate, 1.0, 2.0, 3.0, 0.5, 0.1, 0, 0.02, problem)


def test_medians_and_ratios_exclude_failed_runs() -> None:
    samples = [
        *(sample("raftkv", number, rate) for number, rate in enumerate((900.0, 3000.0, 1100.0))),
        sample("raftkv", 3, 9e9, problem="7 requests failed"),
        *(sample("etcd-json", number, rate) for number, rate in enumerate((300.0, 200.0, 310.0))),
    ]
    summary = summaries(samples)["raftkv", PUT]
    assert (summary.operations_per_second, summary.rounds, summary.failed_rounds) == (1100.0, 3, 1)
    assert summary.server_cpu_per_1000 == 0.5
    (verdict,) = verdicts(samples, [Bar("", ("raftkv", PUT), ("etcd-json", PUT), 3.6)])
    assert verdict.ratio == pytest.approx(1100 / 300)
    assert verdict.lowest == pytest.approx(3.0)
    assert verdict.highest == pytest.approx(15.0)
    assert verdict.cpu_ratio == 1.0
    assert verdict.met
    assert "7 requests failed" in results.problems(samples)[0]


def test_side_without_valid_samples_has_no_ratio() -> None:
    samples = [sample("raftkv", 1, 5.0), sample("etcd-json", 1, 0.0, problem="it did not start")]
    (verdict,) = verdicts(samples, [Bar("", ("raftkv", PUT), ("etcd-json", PUT), 3)])
    assert verdict.ratio is None
    assert verdict.met is None
    assert "not measured" in bars_table(samples)


def test_missed_target_is_reported() -> None:
    samples = [sample("raftkv", 1, 100.0), sample("etcd-json", 1, 100.0)]
    assert "| NO" in bars_table(samples).splitlines()[2]
    assert "1.00" in bars_table(samples).splitlines()[2]


def test_samples_round_trip_through_a_file() -> None:
    before = sample("raftkv", 1, 5.0)
    assert from_document(json.loads(json.dumps(before.document()))) == before
    assert "PUT, 128 B, 64 connections" in table([before])


def test_every_target_names_a_case_that_its_systems_run() -> None:
    for system, case in {side for bar in BARS for side in (bar.over, bar.under)}:
        assert case.operation in SYSTEMS[system].operations


def test_the_documentation_names_every_system_case_and_script() -> None:
    root = Path(__file__).parents[3]
    files = ("docs/benchmarks.md", "docs/load-testing.md", "loadtest/README.md")
    page = "".join((root / file).read_text() for file in files)
    rows = {*(f"`{name}`" for name in (*SYSTEMS, *DURATIONS)), *OPERATION_NAMES.values()}
    assert {row for row in rows if f"| {row} |" not in page} == set()


def test_load_counts_every_kind_of_failure() -> None:
    document = {
        "requests": 10, "bytes": 1000, "duration_us": 2_000_000,
        "p50_us": 1500, "p99_us": 2500, "max_us": 9000,
        "connect": 1, "read": 2, "write": 3, "status": 4, "timeout": 5,
    }  # fmt: skip
    load = parse(document, 0.25)
    assert (load.errors, load.seconds, load.p50_ms, load.bytes_per_response) == (15, 2.0, 1.5, 100.0)


# --- checks on a system ----------------------------------------------------------------------------------


class FakeSystem(Raftkv):
    """Returns canned responses, which `check` must detect as wrong."""

    def __init__(self, writes: int, stored: str) -> None:
        super().__init__(Path("/nonexistent"))
        self.writes, self.stored = writes, stored

    def writes_made(self) -> int:
        return self.writes

    def fetch(self, number: int) -> str:
        return self.stored


def make_load(**changes: Any) -> Load:
    return dataclasses.replace(Load(1, 0, 1.0, 1.0, 1.0, 1.0, 0.0, 500.0), **changes)


def wrong_results() -> Iterator[tuple[str, Case, Load, FakeSystem]]:
    correct = value(0, "tag", 128)
    yield "3 requests failed", PUT, make_load(errors=3), FakeSystem(11, correct)
    yield "no request", PUT, make_load(requests=0), FakeSystem(11, correct)
    yield "1 writes were acknowledged, 0 were applied", PUT, make_load(), FakeSystem(10, correct)
    yield "holds 'other", PUT, make_load(), FakeSystem(11, "other")
    yield "a response has 90 bytes", GET, make_load(bytes_per_response=90.0), FakeSystem(10, correct)


@pytest.mark.parametrize(("words", "case", "load", "system"), list(wrong_results()))
def test_wrong_response_is_detected(words: str, case: Case, load: Load, system: FakeSystem) -> None:
    assert words in campaign.check(system, case, "tag", load, writes_before=10)


def test_correct_responses_pass() -> None:
    system = FakeSystem(11, value(0, "tag", 128))
    assert campaign.check(system, PUT, "tag", make_load(), writes_before=10) == ""
    assert campaign.check(system, GET, "tag", make_load(), writes_before=10) == ""


@pytest.mark.parametrize(
    ("name", "ours", "expected"),
    [
        ("keys", {}, []),
        ("keys", {"seconds": 2.1}, ["duration"]),
        ("keys", {"seconds": None}, ["duration"]),
        ("snapshot", {"seconds": 2.9}, []),
        ("restart", {"seconds": 1.1}, ["duration"]),
        ("delete", {"longest_wait_s": 0.11}, ["wait"]),
        ("delete", {"longest_wait_s": 0.1}, []),
        ("keys", {"failed_requests": 1, "elections": 1}, ["failed requests", "election"]),
    ],
)
def test_a_heavy_job_is_judged_against_etcd(name: str, ours: dict[str, Any], expected: list[str]) -> None:
    theirs = jobs.Outcome(2.0, 1.0, 1 << 20, longest_wait_s=0.5, failed_requests=0, elections=0)
    assert jobs.misses(jobs.JOBS[name], dataclasses.replace(theirs, **ours), theirs) == expected


def test_a_job_without_etcd_is_judged_by_its_failures_and_its_growth() -> None:
    small = jobs.Outcome(2.0, 1.0, 1 << 20, longest_wait_s=9.0, failed_requests=0, elections=0)
    assert jobs.misses(jobs.JOBS["keys"], small, None) == []
    failing = dataclasses.replace(small, seconds=None, failed_requests=1, elections=1)
    assert jobs.misses(jobs.JOBS["keys"], failing, None) == ["duration", "failed requests", "election"]
    assert not jobs.grows_too_fast(dataclasses.replace(small, seconds=23.0), small, 10)
    assert jobs.grows_too_fast(dataclasses.replace(small, seconds=25.0), small, 10)


def test_results_replace_only_their_own_place_in_the_manual(tmp_path: Path) -> None:
    (tmp_path / "docs/images").mkdir(parents=True)
    other = "<!-- measured: rates -->\nkept\n<!-- end -->\n"
    for page in pages.PAGES:
        (tmp_path / page).write_text(f"{other}<!-- measured: jobs -->\noutdated\n<!-- end -->\n{other}")
    ours = jobs.Outcome(2.0, 1.0, 1 << 20, longest_wait_s=0.05, failed_requests=0, elections=0)
    theirs = dataclasses.replace(ours, seconds=None, elections=1)
    jobs.save(tmp_path, jobs.Run(jobs.KEYS, dict.fromkeys(jobs.JOBS, ours), dict.fromkeys(jobs.JOBS, theirs)))

    assert pages.write(tmp_path, tmp_path) == ["jobs"]

    text = (tmp_path / "docs/benchmarks.md").read_text()
    assert (text.count(other), text.count("outdated")) == (2, 0)
    assert "| list all keys | 2.00 s (50 ms) | failed (50 ms) |" in text
    assert f"| elections in all jobs | 0 | {len(jobs.JOBS)} |" in text
    chart = list(ElementTree.parse(tmp_path / "docs" / pages.CHART).getroot().itertext())
    assert chart.count("2.00 s") == chart.count("failed") == len(jobs.JOBS)
