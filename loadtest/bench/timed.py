"""`raftkv` that times every step of its event loop.

python -m loadtest.bench.timed serve …        as python -m raftkv

Runs on asyncio's own loop, whose steps Python can time, and not on uvloop. A step counts in CPU time of the
loop's thread, so neighbours on the machine don't matter. When the node ends, its log gets one line of JSON:
the longest step of each kind, in ms.
"""

from __future__ import annotations

import asyncio
import atexit
import gc
import json
import time

import uvloop

from raftkv.kv import collector

SHOWN_MS = 1.0

_run, _freeze = asyncio.Handle._run, collector.freeze_startup_objects
_longest: dict[str, float] = {}
_began = 0.0
_started = float("inf")  # CPU time of the thread when all was built


def _timed(handle: asyncio.Handle) -> None:
    callback = handle._callback  # type: ignore[attr-defined]
    began = time.thread_time()
    _run(handle)
    took = (time.thread_time() - began) * 1000
    if took > SHOWN_MS and began >= _started:
        task = getattr(callback, "__self__", None)
        called = task.get_coro() if isinstance(task, asyncio.Task) else callback
        name = getattr(called, "__qualname__", repr(called))
        _longest[name] = max(_longest.get(name, 0.0), took)


def _frozen() -> None:
    global _started
    _freeze()
    _started = time.thread_time()


def _collected(phase: str, info: dict[str, int]) -> None:
    """The collector works within a step, whichever it meets."""
    global _began
    if phase == "start":
        _began = time.thread_time()
    elif _began >= _started:
        name = f"garbage collection, generation {info['generation']}"
        _longest[name] = max(_longest.get(name, 0.0), (time.thread_time() - _began) * 1000)


gc.callbacks.append(_collected)
asyncio.Handle._run = _timed  # type: ignore[method-assign,assignment]
collector.freeze_startup_objects = _frozen
uvloop.new_event_loop = asyncio.new_event_loop  # type: ignore[assignment]
atexit.register(lambda: print(json.dumps({"longest_steps_ms": _longest}), flush=True))

if __name__ == "__main__":
    from cluster.cli import main

    main()
