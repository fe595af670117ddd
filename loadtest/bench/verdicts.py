"""Decides whether a run needs more rounds, may be published, agrees with another, and meets its targets.
PURE."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from loadtest.bench import cases
from loadtest.bench.cases import CONTROL, CPU, DURATION, ETCD, GRPC, RATE, Requests
from loadtest.bench.estimates import SAMPLES_MIN, Estimate
from loadtest.bench.results import Comparison, Results

NARROW: Final = 1.12  # An interval of this width needs no more rounds.
WIDE: Final = 1.4  # Beyond this width, a ratio is shown only if it tells which side is ahead.
CONTROL_BIAS_MAX: Final = 1.03  # Two processes of one program differ a little, by their memory layout.
IDLE_CORES_MAX: Final = 0.01


def is_clear(ratio: Estimate) -> bool:
    return ratio.width <= WIDE or not ratio.overlaps(1, 1)


def control_passes(ratio: Estimate | None) -> bool:
    if ratio is None:
        return False
    return ratio.width <= WIDE and ratio.overlaps(1 / CONTROL_BIAS_MAX, CONTROL_BIAS_MAX)


def needs_more_rounds(results: Results, case: Requests) -> bool:
    ratios = map(results.ratio, cases.comparisons(results, case))
    if any(ratio is None or ratio.width > NARROW for ratio in ratios):
        return True
    return control_is_off(results, case)


def control_is_off(results: Results, case: Requests) -> bool:
    return CONTROL in case.sides and not control_passes(_control(results, case))


def failed_controls(results: Results) -> Iterator[str]:
    """Describes each control that was measured, and is off."""
    ratios = {case.name: _control(results, case) for case in cases.HEADLINES}
    ratios[cases.PYTHON_PUT.name] = results.ratio(cases.PYTHON_PUT.against(CONTROL))
    for name, ratio in ratios.items():
        if ratio is not None and not control_passes(ratio):
            yield f"{name}: raftkv against itself gives {ratio}"


def objections(results: Results) -> Iterator[str]:
    """Yields each reason not to publish this run."""
    yield from failed_controls(results)
    for comparison in cases.all_comparisons(results):
        # A job that a system fails is a result, unlike a job that was never run.
        if comparison.figure == DURATION:
            rounds = min(len(results.turns(comparison.case, side)) for side in (GRPC, ETCD))
            if rounds < SAMPLES_MIN:
                yield f"{comparison}: fewer than {SAMPLES_MIN} rounds"
        elif results.ratio(comparison) is None:
            yield f"{comparison}: too few rounds have succeeded"
    # A peer that was not measured might be the fastest.
    expected = [(case.name, side) for case in cases.RATE_CASES for side in case.sides]
    for name, side in (*expected, (cases.IDLE, GRPC)):
        if len(results.by_round(name, CPU, side)) < SAMPLES_MIN:
            yield f"{name}: {side} has too few turns that succeeded"


def paired_ratios(first: Results, second: Results) -> Iterator[tuple[Comparison, Estimate, Estimate]]:
    """Yields each ratio that the manual would show for either run, if both have measured it."""
    for comparison in dict.fromkeys([*cases.all_comparisons(first), *cases.all_comparisons(second)]):
        one, other = first.ratio(comparison), second.ratio(comparison)
        if one is not None and other is not None:
            yield comparison, one, other


def agree(one: Estimate, other: Estimate) -> bool:
    return one.overlaps(other.low, other.high)


def targets(results: Results) -> Iterator[tuple[str, bool]]:
    """Yields a description of each target that the run has measured, and whether its median meets it."""
    for comparison, least in (
        (cases.against_fastest_peer(results, cases.PUT_ALONE), 1.1),
        (cases.against_fastest_peer(results, cases.PUT), 1.1),
        (cases.against_fastest_peer(results, cases.STALE_GET), 1),
        (cases.against_etcd(cases.SUSTAINED.name, RATE), 2),
        *((case.against(ETCD), case.target) for case in cases.PYTHON_CASES if case.target),
        *((case.against_nats, case.target) for case in cases.QUEUE_CASES if case.target),
    ):
        if ratio := results.ratio(comparison):
            yield f"{comparison} is {ratio}, at least {least}", ratio.median >= least
    jobs = cases.jobs(results.about.keys)
    for comparison, most in (
        *((cases.against_etcd(case.name, CPU), 0.5) for case in cases.CPU_CASES),
        *((cases.against_etcd(job.name, DURATION), 1) for job in jobs),
        *(
            (cases.against_etcd(case.name, figure), 1)
            for case in (cases.LIGHT, cases.MODERATE)
            for figure in case.figures
        ),
        (cases.against_etcd(cases.SNAPSHOTTING.name, cases.P99), 1.5),
        (cases.against_etcd(cases.SUSTAINED.name, cases.MEMORY), 1),
    ):
        if ratio := results.ratio(comparison):
            yield f"{comparison} is {ratio}, at most {most}", ratio.median <= most
    if (cores := results.median(cases.IDLE, CPU, GRPC)) is not None:
        yield f"an idle node takes {cores:.2%} of a core, below {IDLE_CORES_MAX:.0%}", cores < IDLE_CORES_MAX


def _control(results: Results, case: Requests) -> Estimate | None:
    return results.ratio(cases.against_compiled(case, RATE, CONTROL))
