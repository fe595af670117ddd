"""Keeps the errors of the program's log handlers out of the client's work."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress


@contextmanager
def despite_log_errors() -> Iterator[None]:
    """Prints the error of a log call, as the standard handlers do. A handler that uses Django's database
    raises one on an event loop, which would end a worker or a mirror, or hide the loss of a lock.

    It surrounds each call, because a wrapper would change the record's origin."""
    try:
        yield
    except Exception:  # noqa: BLE001 (the program's handlers and filters can raise anything)
        with suppress(Exception):  # stderr may be closed
            traceback.print_exc()
