"""A short fuzzing run with fixed inputs. `scripts/campaigns/fuzz.py` searches for new ones."""

from __future__ import annotations

import itertools

import pytest

from tests.fuzz.mutation import inputs
from tests.fuzz.targets import TARGETS, Target
from tests.fuzz.watch import Watch
from tests.support.seeds import sample

INPUTS = sample(2_000)  # multiplied by a target's share; scripts/soak tries many more


@pytest.mark.parametrize("target", TARGETS.values(), ids=TARGETS)
def test_arbitrary_bytes_are_parsed_or_rejected_within_bounds(target: Target) -> None:
    watch = Watch(target)
    for data in itertools.islice(inputs(target.samples(), seed=1), int(INPUTS * target.share)):
        watch.run(data)
