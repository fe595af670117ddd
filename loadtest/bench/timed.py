"""Runs `raftkv` and times every step of its event loop.

    python -m loadtest.bench.timed serve …        like python -m raftkv

It uses asyncio's loop instead of uvloop, whose steps Python cannot time. Steps are measured in thread CPU
time, so other processes don't count. At exit, the node logs the longest step of each kind in ms, as JSON.
"""

from __future__ import annotations

import asyncio
import atexit
import gc
import json
import time

import uvloop

from raftkv.kv import collector

REPORTED_MS_MIN = 1.0

_run, _freeze = asyncio.Handle._run, collector.freeze_startup_objects
_longest: dict[str, float] = {}
_collection_started = 0.0
_started = float("inf")  # thread CPU time at the end of startup


def _timed(handle: asyncio.Handle) -> None:
    callback = handle._callback  # type: ignore[attr-defined]
    began = time.thread_time()
    _run(handle)
    elapsed_ms = (time.thread_time() - began) * 1000
    if elapsed_ms > REPORTED_MS_MIN and began >= _started:
        task = getattr(callback, "__self__", None)
        called = task.get_coro() if isinstance(task, asyncio.Task) else callback
        name = getattr(called, "__qualname__", repr(called))
        _longest[name] = max(_longest.get(name, 0.0), elapsed_ms)


def _freeze_and_start() -> None:
    global _started
    _freeze()
    _started = time.thread_time()


def _on_collection(phase: str, info: dict[str, int]) -> None:
    """Times garbage collections separately, although each is also part of some step."""
    global _collection_started
    if phase == "start":
        _collection_started = time.thread_time()
    elif _collection_started >= _started:
        name = f"garbage collection, generation {info['generation']}"
        _longest[name] = max(_longest.get(name, 0.0), (time.thread_time() - _collection_started) * 1000)


gc.callbacks.append(_on_collection)
asyncio.Handle._run = _timed  # type: ignore[method-assign,assignment]
collector.freeze_startup_objects = _freeze_and_start
uvloop.new_event_loop = asyncio.new_event_loop  # type: ignore[assignment]
atexit.register(lambda: print(json.dumps({"longest_steps_ms": _longest}), flush=True))

if __name__ == "__main__":
    from cluster.cli import main

    main()
