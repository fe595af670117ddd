"""Deadlines, and a monotonic clock that keeps running while the machine is suspended.

A request gets one deadline when it arrives, and each step of its handling uses that deadline. A timeout that
was passed on as a duration would start again at each step. `Deadline` is a distinct type so that mypy tells
deadlines from durations.

On Linux, CLOCK_MONOTONIC stops during a suspend. After an hour's suspend, a node would consider buffered
requests new, its last contact with the leader recent, and its read lease valid. A suspend goes unnoticed on
systems without CLOCK_BOOTTIME, such as macOS. So does the pause of a virtual machine by its host.

The client imports this module, so it is not compiled. Every command would have to load the compiled library.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import NewType

Deadline = NewType("Deadline", float)  # a moment on the clock of `time.monotonic`

now_s: Callable[[], float] = time.monotonic
if hasattr(time, "CLOCK_BOOTTIME"):
    # `partial` avoids a Python frame on this hot path.
    now_s = partial(time.clock_gettime, time.CLOCK_BOOTTIME)


def deadline_in(seconds: float) -> Deadline:
    return Deadline(monotonic() + seconds)


def seconds_until(deadline: Deadline) -> float:
    """Returns 0 once the deadline has passed."""
    seconds = deadline - monotonic()
    return seconds if seconds > 0 else 0.0
