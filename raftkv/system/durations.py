"""Durations in settings, options and requests: `500ms`, `30s`, `1h30m`, `7d`, or a plain number."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Literal

Unit = Literal["ms", "s", "m", "h", "d"]

_MILLISECONDS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_NUMBER = re.compile(r"\d{1,18}(?:\.\d{1,20})?", re.ASCII)  # Programs print a float with up to 20 decimals.
_PART = re.compile(rf"({_NUMBER.pattern})\s*(ms|s|m|h|d)\s*", re.ASCII)
_PARTS = re.compile(f"(?:{_PART.pattern}){{1,16}}", re.ASCII)  # The limit bounds the work for a request.


def parse_duration(text: str, unit: Unit = "s") -> float:
    """Returns the duration in `unit`, which is also the unit of a plain number. Raises ValueError."""
    if _NUMBER.fullmatch(text):
        return float(text)
    if not _PARTS.fullmatch(text):
        raise ValueError("not a duration such as 500ms, 30s, 5m, 12h or 7d")
    milliseconds = sum(Decimal(number) * _MILLISECONDS[suffix] for number, suffix in _PART.findall(text))
    return float(milliseconds / _MILLISECONDS[unit])


def format_duration(value: float, unit: Unit = "s") -> str:
    """Formats a duration, given in `unit`, in the largest unit that keeps the number whole."""
    milliseconds = round(value * _MILLISECONDS[unit])
    suffix = next(suffix for suffix, size in _MILLISECONDS.items() if milliseconds % size == 0)
    return f"{milliseconds // _MILLISECONDS[suffix]}{suffix}" if milliseconds else "0"
