"""Fills a pipe."""

from __future__ import annotations

import os
from contextlib import suppress


def fill(descriptor: int) -> int:
    """Fills the pipe and returns the number of bytes written."""
    os.set_blocking(descriptor, False)
    size = 0
    with suppress(BlockingIOError):
        while True:
            size += os.write(descriptor, b"x" * 4096)
    return size
