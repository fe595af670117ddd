"""Waits for work that takes a node longer the more data it has."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import click

from cluster.backups.progress import ProgressBar
from cluster.commands.connection import timeout_was_given
from cluster.commands.exit_codes import EXIT_UNAVAILABLE

# A node reports no progress while it reads a snapshot back, and one of an earlier release never does.
STALL_S: Final = 600.0


class _Stalled(click.ClickException):
    exit_code = EXIT_UNAVAILABLE


@contextmanager
def showing_progress(step: str) -> Iterator[Callable[[float], None] | None]:
    """Yields a client's `on_progress`, or None if the user has limited the whole work with `--timeout`."""
    if timeout_was_given():
        yield None
        return
    last_share, changed_at = 0.0, time.monotonic()

    def on_progress(share: float) -> None:
        nonlocal last_share, changed_at
        if share != last_share:
            last_share, changed_at = share, time.monotonic()
        elif time.monotonic() > changed_at + STALL_S:
            raise _Stalled(f"{step} has made no progress for {STALL_S:g} s: see `raftkv status`")
        bar.show(step, round(share * 1000), 1000)

    with ProgressBar(click.echo) as bar:
        yield on_progress
