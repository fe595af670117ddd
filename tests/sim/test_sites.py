"""Placement and rehearsals in the simulation; `program/sites_world.py` has the oracles."""

import pytest

from tests.sim.launcher import simulate


@pytest.mark.slow
def test_every_episode_across_sites_ends_with_the_best_leader() -> None:
    result = simulate("--program", "--sites", "--seeds", "8")

    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.soak
def test_the_planted_bugs_across_sites_are_found() -> None:
    result = simulate("--program", "--sites", "--mutant", "all")

    assert result.returncode == 0, result.stdout + result.stderr
