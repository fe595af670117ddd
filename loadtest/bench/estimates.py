"""Medians and their confidence intervals. PURE.

Each sample falls below the true median with a chance of one half, so the number that do is binomial. That
gives an interval between two of the sorted samples, without an assumption about their distribution.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal
from itertools import accumulate
from math import comb
from statistics import median
from typing import Final

CONFIDENCE: Final = 0.95
SAMPLES_MIN: Final = 6  # With fewer, even the lowest and the highest miss the median too often.


@dataclass(frozen=True, slots=True)
class Estimate:
    median: float
    low: float
    high: float

    @property
    def width(self) -> float:
        """How many times higher one end of the interval is than the other."""
        return self.high / self.low

    def overlaps(self, low: float, high: float) -> bool:
        return self.low <= high and low <= self.high

    def __str__(self) -> str:
        return f"{_digits(self.median)} ({_digits(self.low)} to {_digits(self.high)})"


def estimate(samples: Iterable[float]) -> Estimate | None:
    """Returns None if there are fewer than `SAMPLES_MIN`."""
    ordered = sorted(samples)
    count = len(ordered)
    tails = accumulate(comb(count, below) / 2**count for below in range(count))
    rank = sum(2 * tail <= 1 - CONFIDENCE for tail in tails)
    return Estimate(median(ordered), ordered[rank - 1], ordered[-rank]) if rank else None


def _digits(ratio: float) -> str:
    """Returns two decimals, or two significant digits of a small ratio."""
    return f"{ratio:.2f}" if ratio >= 0.1 else f"{Decimal(f'{ratio:.1e}'):f}"
