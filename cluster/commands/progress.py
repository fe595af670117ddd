"""A running count on stderr, for commands that handle many keys."""

from __future__ import annotations

import sys
import time
from typing import Self

import click

REDRAW_SECONDS = 0.2
PLAIN_PROGRESS_SECONDS = 5.0  # between two lines in a log


class Progress:
    """Updates one line on a terminal, and prints a line every few seconds anywhere else."""

    def __init__(self, label: str, unit: str = "lines") -> None:
        self._label = label
        self._unit = unit
        self._started_at = self._drawn_at = time.monotonic()
        self._on_terminal = sys.stderr.isatty()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._clear()

    def show(self, count: int) -> None:
        now = time.monotonic()
        if now - self._drawn_at < (REDRAW_SECONDS if self._on_terminal else PLAIN_PROGRESS_SECONDS):
            return
        self._drawn_at = now
        self._clear()
        text = f"{self._label}: {count} {self._unit}, {count / (now - self._started_at):.0f}/s"
        click.echo(text, err=True, nl=not self._on_terminal)

    def report(self, text: str) -> None:
        self._clear()
        click.echo(text, err=True)

    def _clear(self) -> None:
        if self._on_terminal:
            click.echo("\r\x1b[K", err=True, nl=False)
