"""A monotonic clock that keeps running while the machine is suspended.

On Linux, CLOCK_MONOTONIC stops during a suspend. After an hour's suspend, a node would consider buffered
requests new, its last contact with the leader recent, and its read lease valid. A suspend goes unnoticed on
systems without CLOCK_BOOTTIME, such as macOS. So does the pause of a virtual machine by its host.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

now_s: Callable[[], float] = time.monotonic
if hasattr(time, "CLOCK_BOOTTIME"):
    # `partial` avoids a Python frame on this hot path.
    now_s = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
