"""Runs `raftkv` without its counters and timers, to measure their cost.

    python -m loadtest.bench.uncounted serve …        like python -m raftkv

The per-request clock read and the inputs of flow control remain, since they are not instrumentation. Use
it only for measurements: the node's /metrics shows no activity.
"""

from __future__ import annotations

from raftkv.metrics import Histogram, RequestTimes
from raftkv.node.measures import Measures


def _nothing(*_: object) -> None:
    pass


# mypy forbids replacing methods, but that leaves the rest of the measured code as it is.
RequestTimes.add = Histogram.add = _nothing  # type: ignore[method-assign,assignment]
Measures.synced = Measures.note_leader = _nothing  # type: ignore[method-assign,assignment]
Measures.watch_collector = _nothing  # type: ignore[method-assign,assignment]

if __name__ == "__main__":
    from cluster.cli import main

    main()
