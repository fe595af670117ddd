"""The benchmark's arithmetic, its verdicts and its pages, on made-up runs."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from loadtest.bench import cases, pages, parts, results, verdicts
from loadtest.bench.cases import CONTROL, CPU, DURATION, ETCD, GRPC, HTTP, NATS, PUT, RATE, ZOOKEEPER
from loadtest.bench.clusters import Snapshots
from loadtest.bench.estimates import SAMPLES_MIN, Estimate, estimate
from loadtest.bench.load import Report
from loadtest.bench.processes import Failed
from loadtest.bench.results import About, Comparison, Results, Turn

ROOT = Path(__file__).parents[3]
ABOUT = About(
    "2026-01-02", "abc123", "Two cores", {"raftkv": "9.9", ETCD: "8.8"}, cases.KEYS, cases.DEPLOYED_KEYS
)
SPEEDS = {
    HTTP: 5,
    GRPC: 4,
    CONTROL: 4,
    cases.INTERPRETED: 3,
    cases.INTERPRETED_HTTP: 3,
    ETCD: 1,
    NATS: 2,
    ZOOKEEPER: 2.5,
    cases.AIOHTTP: 2,
}


def complete_turns() -> Iterator[Turn]:
    """In round n, the whole machine is n + 1 times as fast."""
    sides = {case.name: case.sides for case in (*cases.REQUEST_CASES, *cases.PYTHON_CASES)}
    sides |= {job.name: (GRPC, ETCD) for job in cases.jobs(ABOUT.keys)}
    sides |= {case.name: (GRPC, ETCD) for case in cases.DEPLOYED_CASES}
    sides |= {cases.FAILOVER: (GRPC, ETCD), cases.IDLE: (GRPC, *cases.PEERS)}
    sides |= {case.name: (HTTP, NATS) for case in cases.QUEUE_CASES} | {cases.COMMAND: (GRPC, ETCD)}
    for case, its_sides in sides.items():
        for side in its_sides:
            for number in range(SAMPLES_MIN):
                is_http_control = (case, side) == (cases.PYTHON_PUT.name, CONTROL)
                speed = SPEEDS[HTTP if is_http_control else side] * (number + 1)
                figures = dict.fromkeys((CPU, DURATION, cases.P99, cases.WAIT), 0.01 / speed)
                figures |= {RATE: 1000 * speed, cases.MEMORY: 2**20, cases.FAILURES: 0, cases.ELECTIONS: 0}
                yield Turn(case, side, number, figures)


def run_with(
    case: str = "", side: str = "", change: Callable[[Turn], Turn | None] = lambda _: None
) -> Results:
    """Returns a complete run, in which `change` has replaced or dropped the turns of one side in one case."""
    turns = (change(turn) if (turn.case, turn.side) == (case, side) else turn for turn in complete_turns())
    return Results(ABOUT, filter(None, turns))


def scaled(*factors: float) -> Callable[[Turn], Turn]:
    def change(turn: Turn) -> Turn:
        factor = factors[turn.round % len(factors)]
        return replace(turn, figures={name: value * factor for name, value in turn.figures.items()})

    return change


def failing(turn: Turn) -> Turn:
    return replace(turn, figures={}, error="timeout")


@pytest.mark.parametrize(("count", "low", "high"), [(6, 1, 6), (9, 2, 8), (20, 6, 15), (100, 40, 61)])
def test_the_interval_has_the_ranks_of_the_sign_test(count: int, low: int, high: int) -> None:
    assert estimate(range(count, 0, -1)) == Estimate((count + 1) / 2, low, high)


@pytest.mark.parametrize("count", range(SAMPLES_MIN))
def test_too_few_samples_give_no_estimate(count: int) -> None:
    assert estimate([1.0] * count) is None


def test_pairing_cancels_the_speed_of_the_machine() -> None:
    assert run_with().ratio(Comparison(PUT.name, RATE, GRPC, ETCD)) == Estimate(4, 4, 4)


def test_a_round_that_one_side_has_failed_is_no_pair() -> None:
    run = run_with(PUT.name, ETCD, lambda turn: turn if turn.round else failing(turn))
    assert run.ratio(Comparison(PUT.name, RATE, GRPC, ETCD)) is None


def test_http_meets_the_fastest_peer() -> None:
    assert cases.against_fastest_peer(run_with(), PUT) == Comparison(PUT.name, RATE, HTTP, ZOOKEEPER)
    assert cases.against_fastest_peer(run_with(PUT.name, NATS, scaled(2)), PUT).other == NATS


@pytest.mark.parametrize(
    ("factors", "passes"),
    [((1.02,), True), ((0.9, 1.1), True), ((1.05,), False), ((0.95,), False), ((0.8, 1.2), False)],
)
def test_a_control_that_is_off_or_wide_blocks_the_run(factors: tuple[float, ...], passes: bool) -> None:
    objections = list(verdicts.objections(run_with(PUT.name, CONTROL, scaled(*factors))))
    assert [text.partition(" gives")[0] for text in objections] == (
        [] if passes else [f"{PUT.name}: raftkv against itself"]
    )


@pytest.mark.parametrize(
    ("side", "factors", "goes_on"),
    [(ZOOKEEPER, (1, 1.1), False), (ZOOKEEPER, (1, 1.2), True), (CONTROL, (1.05,), True)],
)
def test_a_case_goes_on_until_it_is_settled(side: str, factors: tuple[float, ...], goes_on: bool) -> None:
    assert verdicts.needs_more_rounds(run_with(PUT.name, side, scaled(*factors)), PUT) == goes_on


@pytest.mark.parametrize(
    ("case", "side"),
    [
        (PUT.name, CONTROL),
        (PUT.name, NATS),
        (cases.PYTHON_PUT.name, ETCD),
        (cases.PYTHON_PUT.name, CONTROL),
        (cases.CPU_CASES[0].name, ETCD),
        ("hash", ETCD),
        *((case.name, ETCD) for case in cases.DEPLOYED_CASES),
        (cases.QUEUE_CASES[0].name, NATS),
        (cases.COMMAND, ETCD),
        (cases.FAILOVER, GRPC),
        (cases.IDLE, GRPC),
    ],
)
def test_a_run_that_lacks_a_side_is_not_published(case: str, side: str) -> None:
    assert {text.partition(":")[0] for text in verdicts.objections(run_with(case, side))} == {case}


def test_a_job_that_a_system_fails_is_published_as_such() -> None:
    run = run_with("delete", ETCD, failing)
    assert list(verdicts.objections(run)) == []
    assert "| delete all keys | 729 µs | failed in 6 of 6 rounds |  |" in pages.texts(run)["jobs"]


@pytest.mark.parametrize(("factors", "differing"), [((0.9, 1.5), []), ((1.1, 1.5), ["hash"])])
def test_runs_agree_where_their_intervals_overlap(factors: tuple[float, ...], differing: list[str]) -> None:
    pairs = list(verdicts.paired_ratios(run_with(), run_with("hash", GRPC, scaled(*factors))))
    assert len(pairs) == len(cases.all_comparisons(run_with()))
    assert [each.case for each, one, other in pairs if not verdicts.agree(one, other)] == differing


@pytest.mark.parametrize(
    ("case", "side", "meeting", "missing"),
    [
        (PUT.name, ZOOKEEPER, 1.8, 1.9),
        (cases.PYTHON_PUT.name, ETCD, 2.4, 2.6),
        (cases.STALE_GET.name, ZOOKEEPER, 1.9, 2.1),
        (cases.CPU_CASES[0].name, GRPC, 1.9, 2.1),
        (cases.QUEUE_CASES[1].name, NATS, 3.5, 3.6),
        ("hash", GRPC, 3.9, 4.1),
        (cases.SNAPSHOTTING.name, GRPC, 5.9, 6.1),
        (cases.SUSTAINED.name, ETCD, 1.9, 2.1),
        (cases.SUSTAINED.name, GRPC, 0.9, 1.1),
        (cases.IDLE, GRPC, 13, 14),
    ],
)
def test_each_kind_of_target_is_judged(case: str, side: str, meeting: float, missing: float) -> None:
    def missed(factor: float) -> list[str]:
        return [text for text, is_met in verdicts.targets(run_with(case, side, scaled(factor))) if not is_met]

    assert missed(meeting) == []
    assert [case in text for text in missed(missing)] == [True]


def test_the_pages_report_http_even_if_grpc_is_faster() -> None:
    texts = pages.texts(run_with(PUT.name, GRPC, scaled(2)))
    assert f"| {PUT.name} | **17,500** | 3,500 | 7,000 | 8,750 | 5.00 | 2.00 |" in texts["headlines"]
    assert f"| {PUT.name} | 17,500 | **28,000** | 3,500 | 7,000 | 8,750 | 2.00 (" in texts["requests"]


def test_the_headlines_show_whichever_system_wins() -> None:
    ahead, behind = (pages.texts(run_with(PUT.name, NATS, scaled(by)))["headlines"] for by in (1, 5))
    assert f"| {PUT.name} | **17,500** | 3,500 | 7,000 | 8,750 | 5.00 | 2.00 |" in ahead
    assert f"| {PUT.name} | 17,500 | 3,500 | **35,000** | 8,750 | 5.00 | 0.50 |" in behind


@pytest.mark.parametrize(
    ("factors", "cell"), [((1, 2), "0.38 (0.25 to 0.50)"), ((2, 8), "unclear (0.50 to 2.00)")]
)
def test_a_wide_ratio_is_shown_only_if_it_tells_who_is_ahead(factors: tuple[float, ...], cell: str) -> None:
    assert f"| {cell} |" in pages.texts(run_with(cases.FAILOVER, GRPC, scaled(*factors)))["failover"]


def test_the_headlines_give_no_ratio_if_the_rounds_disagree() -> None:
    assert "| unclear |" in pages.texts(run_with(PUT.name, NATS, scaled(1, 8)))["headlines"]


def test_the_headlines_have_the_sustained_rate_and_the_default_build() -> None:
    text = pages.texts(run_with(PUT.name, cases.INTERPRETED, scaled(0.8)))["headlines"]
    assert "| put, 64 clients, sustained, over gRPC | **14,000** | 3,500 |  |  | 4.00 |  |" in text
    assert "| put, 64 tasks, from Python | **17,500** | 3,500 |  |  | 5.00 |  |" in text
    assert "reaches 60% to 75%" in text


def test_the_headlines_show_a_blocking_put_that_etcd_wins() -> None:
    text = pages.texts(run_with(cases.PYTHON_BLOCKING_PUT.name, cases.ETCD, scaled(10)))["headlines"]
    assert "| blocking put, from Python | 17,500 | **35,000** |  |  | 0.50 |  |" in text


def test_the_headlines_leave_out_an_unclear_result_of_the_default_build() -> None:
    texts = pages.texts(run_with(PUT.name, cases.INTERPRETED, scaled(0.5, 4)))
    assert "unclear" in texts["builds"]
    assert "reaches 75% to 75%" in texts["headlines"]


class ScriptedCluster:
    """Each node's script has a character for each time that it is asked about snapshots: "r" while its
    first snapshot runs, or else the number that it has finished. The requests of slice n take 10 - n ms."""

    def __init__(self, *scripts: str) -> None:
        self.scripts, self.slices, self.pids = scripts, 0, [os.getpid()]
        self.asked = 0

    def fill(self, keys: int) -> None:
        pass

    def send(self, case: cases.Traffic, seconds: float) -> Report:
        self.slices += 1
        return Report(100, 0, "", seconds, 0, 0, [(10 - self.slices) * 10**6] * 100)

    def snapshots(self) -> list[Snapshots]:
        self.asked += 1
        states = (script[: self.asked][-1] for script in self.scripts)
        return [Snapshots(0, 1) if state == "r" else Snapshots(int(state), 0) for state in states]


def test_only_the_seconds_with_a_snapshot_count_after_a_bulk_load() -> None:
    parts.after_bulk_load(ScriptedCluster("000rr1", "00000001", "1"), cases.DEPLOYED_KEYS, figures := {})
    assert figures == {cases.P99: 0.007, cases.SNAPSHOTS: 2, DURATION: 4}


@pytest.mark.needs("linux")
def test_sustained_load_lasts_until_each_node_has_another_snapshot() -> None:
    parts.sustain(ScriptedCluster("123", "1112"), cases.DEPLOYED_KEYS, figures := {})
    assert figures[cases.SNAPSHOTS] == 3
    assert figures[RATE] == 400 / (cases.SUSTAINED.turn_s + 3 * parts.SUSTAINED_SLICE_S)


@pytest.mark.parametrize("turn", [parts.after_bulk_load, parts.sustain])
@pytest.mark.parametrize("scripts", [("01", "0r"), ("1", "1")])
def test_a_turn_without_its_snapshots_has_no_figures(
    turn: Callable[..., None], scripts: tuple[str, ...]
) -> None:
    with pytest.raises(Failed, match="no snapshot"):
        turn(ScriptedCluster(*scripts), cases.DEPLOYED_KEYS, figures := {})
    assert figures == {}


def test_publishing_rewrites_every_place_or_none(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    files = {"headlines": tmp_path / "README.md", "jobs": tmp_path / "docs" / "any.md"}
    page = "above\n<!-- measured: {} -->\n{}<!-- end -->\nbelow\n"
    for name, file in files.items():
        file.write_text(page.format(name, "outdated\n"))

    assert pages.publish(run_with(PUT.name, CONTROL, scaled(2)), tmp_path)
    assert all("outdated" in file.read_text() for file in files.values())

    assert pages.publish(run_with(), tmp_path) == []
    for name, file in files.items():
        assert file.read_text() == page.format(name, f"\n{pages.texts(run_with())[name]}\n\n")


def test_the_pages_have_each_place_once() -> None:
    found = [place[2] for page in pages.pages(ROOT) for place in pages.PLACE.finditer(page.read_text())]
    assert sorted(found) == sorted([*pages.PLACES, *(f"{name}-excerpt" for name in pages.EXCERPTS)])


def test_the_manual_has_excerpts_of_the_published_tables() -> None:
    places = (place for page in pages.pages(ROOT) for place in pages.PLACE.finditer(page.read_text()))
    published = {place[2]: place[0].removeprefix(place[1]).removesuffix(place[3]).strip() for place in places}
    assert pages.excerpts(published).items() <= published.items()


def test_an_excerpt_keeps_the_ratio_and_drops_later_tables() -> None:
    lines = pages.excerpts(pages.texts(run_with()))["jobs-excerpt"].splitlines()
    assert lines[0].endswith(" keys | raftkv | Ratio to etcd |")
    assert lines[-1].endswith("| 0.25 (0.25 to 0.25) |")


def test_the_load_generator_has_every_job_but_the_restart() -> None:
    source = (ROOT / "loadtest/bench/go/load/jobs.go").read_text()
    assert {*re.findall(r'case "(.+)":', source), "restart"} == {job.name for job in cases.jobs(cases.KEYS)}


def test_a_saved_run_keeps_its_failed_turns_and_can_be_extended(tmp_path: Path) -> None:
    def fail_midway(figures: parts.Figures) -> None:
        figures[cases.WAIT] = 2.0
        raise Failed("timeout")

    path = tmp_path / "run.jsonl"
    results.append(path, ABOUT)
    for _ in range(2):
        saved = results.read(path)
        parts.Run(saved, path, tmp_path, 1, saved.next_round()).take_turn("hash", ETCD, 0, fail_midway)
    saved = results.read(path)
    assert saved.about == ABOUT
    assert saved.failed() == [Turn("hash", ETCD, number, {cases.WAIT: 2.0}, "timeout") for number in (0, 1)]


@pytest.mark.parametrize("content", ["", "{", '{"samples": []}'])
def test_another_file_is_not_taken_for_a_run(content: str, tmp_path: Path) -> None:
    (tmp_path / "other").write_text(content)
    with pytest.raises(ValueError, match="other is not the file of a run"):
        results.read(tmp_path / "other")


def test_a_small_ratio_keeps_two_digits() -> None:
    assert str(Estimate(0.016, 0.0000304, 1.234)) == "0.016 (0.000030 to 1.23)"
