"""The client's logger, which keeps the errors of the program's log handlers out of the client's work."""

from __future__ import annotations

import logging
import traceback
from contextlib import suppress
from typing import Any, Final


class _GuardedLog(logging.LoggerAdapter[logging.Logger]):
    """Prints the error of a log call, as the standard handlers do. A handler that uses Django's database
    raises one on an event loop, which would end a worker or a mirror, or hide the loss of a lock."""

    def log(self, level: int, msg: object, *args: object, stacklevel: int = 1, **options: Any) -> None:
        try:
            # The record's file, line and function must be the caller's, so this frame is skipped.
            super().log(level, msg, *args, stacklevel=stacklevel + 1, **options)
        except Exception:  # noqa: BLE001 (the program's handlers and filters can raise anything)
            with suppress(Exception):  # stderr may be closed
                traceback.print_exc()


log: Final = _GuardedLog(logging.getLogger("raftkv.client"))
