"""Lets a bulk command finish its writes in flight after Ctrl-C, so that the printed undo covers them all."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import click

_interrupted = threading.Event()


@contextmanager
def deferring_interrupt() -> Iterator[None]:
    """On a terminal, the first Ctrl-C takes effect at the next `check_interrupt`, or at the end of the block.
    A second one takes effect immediately."""
    previous = signal.getsignal(signal.SIGINT)
    if not (
        sys.stderr.isatty() and callable(previous) and threading.current_thread() is threading.main_thread()
    ):
        yield
        return

    def defer(*_: object) -> None:
        signal.signal(signal.SIGINT, previous)
        _interrupted.set()
        with suppress(RuntimeError):  # The signal may have interrupted another write to stderr.
            click.echo("\nraftkv: finishing the writes in progress. Press Ctrl-C again to stop now", err=True)

    signal.signal(signal.SIGINT, defer)
    try:
        yield
        check_interrupt()
    finally:
        signal.signal(signal.SIGINT, previous)
        _interrupted.clear()


def check_interrupt() -> None:
    """Raises Abort after Ctrl-C. Call it before starting a write, from any thread."""
    if _interrupted.is_set():
        raise click.Abort
