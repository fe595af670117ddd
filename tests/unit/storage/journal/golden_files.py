"""The location of the golden journals."""

from __future__ import annotations

from pathlib import Path

GOLDEN = Path(__file__).parents[3] / "golden" / "journal"
