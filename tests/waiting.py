"""Polling helpers. Their deadlines only guard against hangs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

HANG_S = 300.0


async def until(condition: Callable[[], object]) -> None:
    """Waits for a condition in this process."""
    async with asyncio.timeout(HANG_S):
        while not condition():  # noqa: ASYNC110  # there is no event to wait on
            await asyncio.sleep(0.001)


def wait_until(condition: Callable[[], Any], what: str = "") -> Any:
    """Waits for a condition in another process and returns its value. `what` is the timeout message."""
    deadline = time.monotonic() + HANG_S
    while not (result := condition()):
        assert time.monotonic() < deadline, what
        time.sleep(0.02)
    return result
