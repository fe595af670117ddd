"""Durations in settings and command-line options: `500ms`, `30s`, `1h30m`, `7d`, or a plain number."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Literal

Unit = Literal["ms", "s", "m", "h", "d"]

_MILLISECONDS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_PART = r"(\d{1,18}(?:\.\d{1,9})?)\s*(ms|s|m|h|d)\s*"


def parse_duration(text: str, unit: Unit = "s") -> float:
    """Returns the duration in `unit`, which is also the unit of a plain number. Raises ValueError."""
    if re.fullmatch(r"\d{1,18}(\.\d{1,9})?", text, re.ASCII):
        return float(text)
    if not re.fullmatch(f"(?:{_PART})+", text, re.ASCII):
        raise ValueError("not a duration such as 500ms, 30s, 5m, 12h or 7d")
    milliseconds = sum(Decimal(number) * _MILLISECONDS[suffix] for number, suffix in re.findall(_PART, text))
    return float(milliseconds / _MILLISECONDS[unit])


def format_duration(value: float, unit: Unit = "s") -> str:
    """Formats a duration, given in `unit`, in the largest unit that keeps the number whole."""
    milliseconds = round(value * _MILLISECONDS[unit])
    suffix = next(suffix for suffix, size in _MILLISECONDS.items() if milliseconds % size == 0)
    return f"{milliseconds // _MILLISECONDS[suffix]}{suffix}" if milliseconds else "0"
