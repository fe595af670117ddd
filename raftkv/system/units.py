"""Formats sizes for people to read. PURE."""

from __future__ import annotations


def readable_size(value: float) -> str:
    """Formats a number of bytes, as in "512 B", "1.5 KiB" or "12 MiB"."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if value < 1024:
            return f"{value:.0f} {unit}" if value >= 10 or unit == "B" else f"{value:.1f} {unit}"
        value /= 1024
    return f"{value:.1f} TiB"
