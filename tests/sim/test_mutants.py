"""Checks that every mutant still applies to the code, much sooner than the campaigns would."""

from __future__ import annotations

import pytest

from tests.sim import mutants
from tests.sim.program import history_world, queue_world, recovery_world, retry_world, sites_world
from tests.sim.program import mutants as program_mutants

ALL = (
    *mutants.MUTANTS,
    *program_mutants.MUTANTS,
    *history_world.MUTANTS,
    *queue_world.MUTANTS,
    *recovery_world.MUTANTS,
    *retry_world.MUTANTS,
    *sites_world.MUTANTS,
)


@pytest.mark.parametrize("mutant", ALL, ids=lambda mutant: mutant.name)
def test_a_planted_bug_fits_the_code(mutant: mutants.Mutant) -> None:
    with mutants.planted(mutant):
        pass
