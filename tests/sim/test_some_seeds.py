"""A few seeds of each simulation, for the first group. The other files run more, from seed 0.

They also run on the compiled build. Faults reach the rare paths, where compiled code could reject a value
that its annotation excludes.
"""

import pytest

from tests.sim.launcher import simulate
from tests.support.seeds import sample

SEEDS = {
    "--nodes 3": 10,
    "--members": 4,
    "--read-lease": 4,
    "--large-state": 2,
    "--backups": 2,
    "--program": 3,
    "--program --stores": 1,
    "--program --recovery": 2,
    "--program --histories": 12,
}
MARKS = {
    "--large-state": (pytest.mark.slow, pytest.mark.interpreted),  # It patches the engine.
    "--read-lease": pytest.mark.slow,
    "--program --stores": pytest.mark.slow,
    "--program --recovery": pytest.mark.slow,
    "--program --histories": pytest.mark.slow,
}


@pytest.mark.parametrize("mode", [pytest.param(mode, marks=MARKS.get(mode, ())) for mode in SEEDS])
def test_no_seed_breaks_a_guarantee(mode: str) -> None:
    result = simulate(*mode.split(), "--start", "1000", "--seeds", str(sample(SEEDS[mode])))

    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{sample(SEEDS[mode])} seeds, 0 violations" in result.stdout
