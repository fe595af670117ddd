"""How many cases a random test tries, and which.

The seeds are fixed by default, and fresh when `scripts/soak` sets TEST_FIRST_SEED.
"""

from __future__ import annotations

import math
import os

FIRST_SEED = "TEST_FIRST_SEED"
FIRST_GROUP_DIVISOR = 5

is_sampled = False  # `groups.py` sets it before any test is imported.


def sample(count: int) -> int:
    """Returns `count`, or a fifth of it in the first group, which is run after every edit."""
    return math.ceil(count / FIRST_GROUP_DIVISOR) if is_sampled else count


def seeds(count: int) -> range:
    first = int(os.environ.get(FIRST_SEED, "1"))
    return range(first, first + sample(count))
