"""Draws the manual's bar chart. PURE."""

from __future__ import annotations

from collections.abc import Mapping
from html import escape
from typing import Final

from loadtest.bench.jobs import duration

COLOURS: Final = {"raftkv": "#1f6feb", "etcd": "#9aa4af"}
LABEL_PX, BAR_PX_MAX, FIGURE_PX = 430, 360, 60  # from left to right
ROW_PX, BAR_HEIGHT_PX, GAP_PX = 32, 12, 6


def durations_svg(durations: Mapping[str, tuple[float | None, float | None]]) -> str:
    """Returns two bars for each job, from raftkv's seconds and etcd's. None means that the job failed."""
    longest_s = max(seconds or 0 for pair in durations.values() for seconds in pair)
    width, height = LABEL_PX + BAR_PX_MAX + FIGURE_PX, ROW_PX * (len(durations) + 1) + GAP_PX
    shapes = [f'<rect width="{width}" height="{height}" fill="white"/>']  # for dark themes
    for at, (system, colour) in enumerate(COLOURS.items()):
        shapes.append(_bar(LABEL_PX + at * FIGURE_PX, GAP_PX, BAR_HEIGHT_PX, colour, system))
    for row, (job, pair) in enumerate(durations.items(), 1):
        top, label = row * ROW_PX, escape(job.replace("`", ""))
        shapes.append(
            f'<text x="{LABEL_PX - GAP_PX}" y="{top + ROW_PX // 2}" text-anchor="end">{label}</text>'
        )
        for at, (seconds, colour) in enumerate(zip(pair, COLOURS.values(), strict=True)):
            length = round(BAR_PX_MAX * seconds / longest_s) if seconds else 0
            shapes.append(_bar(LABEL_PX, top + at * BAR_HEIGHT_PX, length, colour, duration(seconds)))
    style = f'viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {style}>', *shapes, "</svg>\n"])


def _bar(x: int, y: int, length: int, colour: str, text: str) -> str:
    return (
        f'<rect x="{x}" y="{y}" width="{length}" height="{BAR_HEIGHT_PX}" fill="{colour}"/>'
        f'<text x="{x + length + GAP_PX}" y="{y + BAR_HEIGHT_PX - 2}" font-size="11">{text}</text>'
    )
