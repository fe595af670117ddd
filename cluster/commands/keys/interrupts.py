"""Lets a bulk command finish its writes in flight after a signal, so that the printed undo covers them."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

import click

GRACE_S: Final = 3.0  # A CI system that cancels a job sends SIGKILL some seconds later.

_interrupted = threading.Event()


@contextmanager
def deferring_interrupt() -> Iterator[None]:
    """The first SIGINT or SIGTERM takes effect at the next `check_interrupt`, or at the end of the block. A
    second one takes effect immediately. Unless a user can press Ctrl-C again, a timer sends the second."""

    def defer(number: int) -> None:
        _interrupted.set()
        if number == signal.SIGINT and sys.stderr.isatty():
            with suppress(RuntimeError):  # The signal may have interrupted another write to stderr.
                click.echo(
                    "\nraftkv: finishing the writes in progress. Press Ctrl-C again to stop now", err=True
                )
            return
        if number == signal.SIGTERM:
            stack.callback(signal.raise_signal, number)
        timer = threading.Timer(GRACE_S, signal.pthread_kill, (threading.get_ident(), number))
        stack.callback(timer.cancel)
        timer.start()

    with ExitStack() as stack, _handling_once(signal.SIGINT, defer), _handling_once(signal.SIGTERM, defer):
        stack.callback(_interrupted.clear)
        yield
        check_interrupt()


@contextmanager
def before_termination(action: Callable[[], None]) -> Iterator[None]:
    """Runs the action if SIGTERM ends the process, which skips all `finally` blocks."""

    def terminate(number: int) -> None:
        try:
            action()
        finally:
            signal.raise_signal(number)

    with _handling_once(signal.SIGTERM, terminate):
        yield


@contextmanager
def _handling_once(number: int, handler: Callable[[int], None]) -> Iterator[None]:
    previous = signal.getsignal(number)
    if previous in (None, signal.SIG_IGN) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def handle(*_: object) -> None:
        signal.signal(number, previous)
        handler(number)

    signal.signal(number, handle)
    try:
        yield
    finally:
        signal.signal(number, previous)


def check_interrupt() -> None:
    """Raises Abort after a signal. Call it before starting a write, from any thread."""
    if _interrupted.is_set():
        raise click.Abort
