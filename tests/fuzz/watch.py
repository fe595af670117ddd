"""Runs a fuzz target on one input, and enforces its bounds on errors, time and memory."""

from __future__ import annotations

import resource
import sys
import time
import tracemalloc
from typing import Any

from tests.fuzz.targets import Target

SECONDS_MAX = 2.0  # CPU time for a few KiB; the slowest target takes milliseconds
MEASURED_EVERY = 16  # tracing allocations costs a few times the run itself
ADDRESS_SPACE_BYTES = 1 << 30  # above current usage; an input that needs more fails


class Finding(AssertionError):
    """An input exceeded a bound."""


class Watch:
    """`run` raises Finding, or whatever the target raises."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self.inputs = 0
        self.slowest_s = 0.0
        self.hungriest_bytes = 0
        target.run(b"")  # warm up, so that imports and caches are not charged to an input

    def run(self, data: bytes) -> None:
        measured = self.inputs % MEASURED_EVERY == 0
        self.inputs += 1
        bound = self._target.bytes_fixed + self._target.bytes_per_input_byte * len(data)
        peak = self._peak_bytes(data, measured=measured)
        if peak > bound:  # Any input may be the one at which Python resizes its table of interned strings.
            peak = self._peak_bytes(data, measured=True)
        self.hungriest_bytes = max(self.hungriest_bytes, peak)
        if peak > bound:
            raise Finding(f"{peak} bytes allocated for an input of {len(data)}; {bound} are allowed")

    def _peak_bytes(self, data: bytes, *, measured: bool) -> int:
        """Runs the target, and checks its time. Returns 0 unless the allocations are `measured`."""
        if measured:
            tracemalloc.start()
        started = time.thread_time()
        try:
            self._target.run(data)
        finally:
            seconds = time.thread_time() - started
            peak = 0
            if measured:
                peak = tracemalloc.get_traced_memory()[1]
                tracemalloc.stop()
        self.slowest_s = max(self.slowest_s, seconds)
        if seconds > SECONDS_MAX:
            raise Finding(f"{seconds:.2f} s for {len(data)} bytes; {SECONDS_MAX} s are allowed")
        return peak


def limit_memory() -> None:
    """Caps the address space. A larger allocation raises MemoryError, which no target documents."""
    if sys.platform != "linux":  # macOS does not enforce this limit.
        return
    with open("/proc/self/statm", encoding="ascii") as file:
        now = int(file.read().split()[0]) * resource.getpagesize()
    limits: Any = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (now + ADDRESS_SPACE_BYTES, limits[1]))
