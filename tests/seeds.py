"""The seeds of a sweep: fixed by default, and fresh when `scripts/soak` sets TEST_FIRST_SEED."""

from __future__ import annotations

import os

FIRST_SEED = "TEST_FIRST_SEED"


def seeds(count: int) -> range:
    first = int(os.environ.get(FIRST_SEED, "1"))
    return range(first, first + count)
