"""The progress bar of a restore."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Final, Self, TextIO

QUIET_SECONDS: Final = 1.0  # shorter steps get no bar
REDRAW_SECONDS: Final = 0.1
WIDTH: Final = 30


class ProgressBar:
    """A bar for the current step, on stderr if that is a terminal. `report` prints lines above it."""

    def __init__(
        self,
        report: Callable[[str], None],
        terminal: TextIO | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._report = report
        self._terminal = terminal or sys.stderr
        self._on_terminal = self._terminal.isatty()
        self._clock = clock
        self._step = ""
        self._step_started_at = 0.0
        self._draw_at = 0.0  # The bar is not drawn before this time.

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._draw("")

    def report(self, text: str) -> None:
        self._draw("")
        self._report(text)

    def show(self, step: str, done: int, total: int) -> None:
        """`done` and `total` may be in any unit."""
        now = self._clock()
        if step != self._step:
            self._step, self._step_started_at = step, now
            self._draw_at = now + QUIET_SECONDS
        if now < self._draw_at or not done:
            return
        self._draw_at = now + REDRAW_SECONDS
        share = min(done / total, 1.0)
        filled = round(share * WIDTH)
        remaining_s = (now - self._step_started_at) * (1 / share - 1)
        self._draw(f"{step} [{'#' * filled}{'-' * (WIDTH - filled)}] {share:.0%}, {remaining_s:.0f} s left")

    def _draw(self, text: str) -> None:
        if self._on_terminal:
            self._terminal.write(f"\r\x1b[K{text}")
            self._terminal.flush()
