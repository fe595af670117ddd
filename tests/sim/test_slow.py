"""Slowness that never heals stops nothing and alarms nobody, and the oracles detect the bugs that did."""

from __future__ import annotations

import re

import pytest

from tests.sim.launcher import simulate
from tests.sim.mutants import planted
from tests.sim.program.slow_mutants import MUTANTS, Mutant
from tests.sim.program.slow_operator import EPISODES


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_bug_can_be_planted(mutant: Mutant) -> None:
    with planted(mutant):
        assert mutant.can_show(mutant.seed)


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--read-lease", "--nodes", "5", "--start", "9")], ids=["3", "5"])
def test_every_episode_makes_progress_without_a_false_alarm(options: tuple[str, ...]) -> None:
    result = simulate("--program", "--slow", "--seeds", str(len(EPISODES)), *options)

    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
def test_a_call_survives_the_goaway_of_a_slow_handover() -> None:
    result = simulate("--program", "--slow", "--seed", "926086800")

    assert result.returncode == 0, result.stdout + result.stderr
    assert "response after GOAWAY" in result.stdout


@pytest.mark.slow
@pytest.mark.soak
def test_each_planted_bug_is_found_from_its_recorded_seed() -> None:
    result = simulate("--program", "--slow", "--mutant", "all", "--seeds", "180")

    found = re.findall(r"seed +\d+ \((?:progress|false alarm|fatal): ", result.stdout)
    assert len(found) == len(MUTANTS), result.stdout + result.stderr
